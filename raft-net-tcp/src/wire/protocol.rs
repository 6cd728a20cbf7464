//! Requests and responses between clients and servers, after the handshake.
//!
//! Responses arrive in any order, and each contains the number of its request. If a connection closes, the outcome of
//! its pending requests is unknown.

use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{Obstacle, Refusal};
use raft_core::replica::ClusterRequest;
use raft_core::status::MemberStatus;
use raft_core::storage::SnapshotChunk;
use raft_core::{Digest, Entry, LogIndex, NodeId, Term};
use serde::{Deserialize, Serialize};

use super::host::HostGroups;
use super::status::{ServerStatus, named_fields};

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequest<'a> {
    /// Chosen by the client and repeated in the response.
    pub number: u64,
    /// The request itself.
    #[serde(borrow)]
    pub body: RequestBody<'a>,
}

/// The kinds of requests. Most need the role of an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody<'a> {
    /// Replicate and apply this command. A follower refuses it, and names the leader.
    Submit(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Answer this linearizable query.
    Query(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Return the [`ServerStatus`].
    Status,
    /// Return these blocks, committed or not: [`ResponseBody::Blocks`].
    Blocks {
        /// The first height.
        first: LogIndex,
        /// The last height.
        last: LogIndex,
    },
    /// Change the members, the leader or the version: [`ResponseBody::Changed`]. A follower refuses it, and names the
    /// leader.
    Change {
        /// The change.
        #[serde(serialize_with = "rare")]
        request: Box<ClusterRequest>,
        /// The server responds after this time, even if the change is not complete.
        timeout: Duration,
    },
    /// Pass this request to the [extension](crate::Tcp::extend) of the server.
    Extension(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Return a part of the snapshot for a backup: [`ResponseBody::SnapshotChunk`]. Offset 0 begins a backup, whose
    /// other parts must be requested in order on the same connection.
    SnapshotChunk {
        /// Position in the snapshot, in bytes.
        offset: u64,
    },
    /// Begin a snapshot on this server, which compacts its log.
    CreateSnapshot,
    /// Like [`Submit`](Self::Submit), but a follower forwards the command to the leader.
    Forward(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Check whether a server may be stopped now: [`ResponseBody::Done`] if so.
    CheckStoppable {
        /// The server.
        id: NodeId,
    },
    /// Check that a server responds at an address: [`ResponseBody::Done`] or [`ResponseBody::Unknown`].
    CheckAddress {
        /// The server.
        id: NodeId,
        /// Its host and port.
        address: &'a str,
    },
    /// Send the later requests of this connection with a [token](crate::Client::with_token): [`ResponseBody::Done`].
    Token(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Begin a check of this server's files: [`ResponseBody::Done`].
    Scrub,
    /// Create a cluster of the servers in this server's list: [`ResponseBody::Done`] once that has begun.
    Init,
    /// Never sent. A variant is encoded as its position, and the previous release has another meaning for this one.
    Reserved14,
}

impl RequestBody<'_> {
    /// Returns whether this request is allowed without [`Role::Admin`](crate::wire::handshake::Role::Admin).
    pub(crate) const fn is_for_clients(&self) -> bool {
        matches!(
            self,
            Self::Submit(_) | Self::Forward(_) | Self::Query(_) | Self::Status | Self::Extension(_) | Self::Token(_)
        )
    }

    /// Returns whether the response to this request of an operator may contain commands or a state. The exceptions are
    /// listed, so that a new kind of request counts as reading data.
    pub(crate) const fn reads_data(&self) -> bool {
        !matches!(
            self,
            Self::Change { .. }
                | Self::CreateSnapshot
                | Self::Scrub
                | Self::Init
                | Self::Reserved14
                | Self::CheckStoppable { .. }
                | Self::CheckAddress { .. }
        )
    }
}

/// A server's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The number of the request.
    pub number: u64,
    /// The result.
    pub body: ResponseBody,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResponseBody {
    /// The command was applied.
    Applied {
        /// The entry of the command.
        index: LogIndex,
        /// Its term.
        term: Term,
        /// The hash of its block, if the storage keeps a chain.
        #[serde(with = "raft_typed::internals::digest")]
        hash: Option<Digest>,
        /// The encoded reply.
        reply: Bytes,
    },
    /// The linearizable answer to a query.
    Answered {
        /// The last entry applied before the query.
        index: LogIndex,
        /// The hash of its block, if the server has it.
        #[serde(with = "raft_typed::internals::digest")]
        hash: Option<Digest>,
        /// The encoded reply.
        reply: Bytes,
    },
    /// The request had no effect and never will. The reason may name the leader.
    Refused(Refusal),
    /// The command may have been applied, or may be applied later.
    Unknown,
    /// Never sent. A variant is encoded as its position, so this keeps the later ones in place.
    Reserved4,
    /// The hash of the entry before the first requested one, and as many of the entries as the server has and can send.
    Blocks(Option<Digest>, #[serde(serialize_with = "rare")] Vec<Entry>),
    /// A snapshot has replaced the entries before this one.
    Compacted(LogIndex),
    /// The server cannot read its storage, or has halted.
    Unreadable,
    /// The change is complete, and these are the members.
    #[serde(serialize_with = "rare")]
    Changed(Vec<MemberStatus>),
    /// The response of the extension.
    Extension(Bytes),
    /// A part of the snapshot for a backup. `None` if there is no snapshot.
    #[serde(serialize_with = "rare")]
    SnapshotChunk(Option<Box<SnapshotChunk>>),
    /// The token is set, the snapshot or the scrub has begun, or the check has succeeded.
    Done,
    /// The query has panicked, with this message.
    Panicked(String),
    /// The change may have begun, but was not complete in time. The status shows what it waits for.
    #[serde(with = "named_fields")]
    ChangeTimedOut(Box<ServerStatus>),
    /// The change may have begun, but the server cannot continue it.
    ChangeInterrupted,
    /// The client may not send the request, for this reason.
    Denied(String),
    /// A new server does not get its vote, or an activation is not complete.
    #[serde(serialize_with = "rare")]
    Blocked(Box<Obstacle>),
    /// Never sent, like [`Reserved4`](Self::Reserved4).
    Reserved17,
    /// Never sent, like [`Reserved4`](Self::Reserved4).
    Reserved18,
    /// The current status.
    #[serde(with = "named_fields")]
    Status(Box<ServerStatus>),
    /// The groups of the host.
    #[serde(with = "named_fields")]
    Groups(Box<HostGroups>),
}

impl ResponseBody {
    /// Returns the status in a response to [`RequestBody::Status`], or `None` for any other response.
    pub(crate) fn into_status(self) -> Option<ServerStatus> {
        let Self::Status(status) = self else { return None };
        Some(*status)
    }
}

/// Encodes as usual, but lets the compiler optimize for the other responses (`benches/instructions`).
#[cold]
fn rare<S: serde::Serializer>(value: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
    value.serialize(serializer)
}

/// The body of a ping to a client. It shows that a slow request makes progress, so that the client does not send it
/// again (fault N12). The client cannot see this itself, because its system buffers megabytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RequestProgress {
    /// More bytes of an incomplete request have arrived.
    Receiving,
    /// The server executes the request.
    Executing,
}

/// Reasons for closing a connection after the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CloseReason {
    /// The other side sent invalid data.
    #[error("invalid data: {what}")]
    Malformed {
        /// The problem.
        what: String,
    },
    /// The role of the other side does not allow its request.
    #[error("the role of this connection does not allow this request")]
    NotAllowed,
    /// The server is shutting down.
    #[error("the server is shutting down: use another one")]
    ShuttingDown,
    /// The other side has sent nothing for too long.
    #[error("no data received for too long")]
    Idle,
    /// The other side does not read fast enough.
    #[error("messages were not read fast enough")]
    TooSlow,
    /// The connection was closed, or the network has failed.
    #[error("connection closed: {what}")]
    Closed {
        /// The reason.
        what: String,
    },
}
