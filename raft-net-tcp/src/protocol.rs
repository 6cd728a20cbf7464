//! Requests and responses between clients and servers, after the handshake.
//!
//! Responses arrive in any order, and each contains the number of its request. If a connection closes, the outcome of
//! its pending requests is unknown.

use bytes::Bytes;
use raft_core::{Digest, Entry, LogIndex, NodeId, Refusal, SnapshotChunk, Term};
use raft_kv::proof::{BlockProof, ChainHead, NoProof, PrefixProof};
use serde::{Deserialize, Serialize};

mod status;

pub use status::{SentMessages, ServerActivity, ServerStatus};

/// A client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRequest<'a> {
    /// Chosen by the client and repeated in the response.
    pub number: u64,
    /// The request itself.
    #[serde(borrow)]
    pub body: RequestBody<'a>,
}

/// The kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestBody<'a> {
    /// Replicate and apply this command. A follower refuses it, and names the leader.
    Submit(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Answer this linearizable query.
    Query(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
    /// Return the [`ServerStatus`].
    Status,
    /// Return these blocks, committed or not: [`ResponseBody::Blocks`]. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    Blocks {
        /// The first height.
        first: LogIndex,
        /// The last height.
        last: LogIndex,
    },
    /// Add a server to the cluster, or change its address. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    AddMember {
        /// The server.
        id: NodeId,
        /// Its host and port.
        address: &'a str,
    },
    /// Remove a server from the cluster. Requires [`Role::Admin`](crate::handshake::Role::Admin).
    RemoveMember {
        /// The server.
        id: NodeId,
    },
    /// Return the head of the chain: [`ResponseBody::Head`].
    Head,
    /// Prove that a block belongs to a chain: [`ResponseBody::BlockProof`].
    ProveBlock {
        /// The height of the block.
        height: LogIndex,
        /// The height of the head, at most that of the server's own.
        head: LogIndex,
    },
    /// Prove that one chain is a prefix of another: [`ResponseBody::PrefixProof`].
    ProvePrefix {
        /// The height of the shorter chain.
        older: LogIndex,
        /// The height of the longer chain, at most that of the server's own.
        newer: LogIndex,
    },
    /// Return a part of the newest snapshot: [`ResponseBody::SnapshotChunk`]. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    SnapshotChunk {
        /// Position in the snapshot, in bytes.
        offset: u64,
    },
    /// Begin to transfer the leadership to this server. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    TransferLeadership {
        /// The next leader.
        target: NodeId,
    },
    /// Begin a snapshot on this server, which compacts its log. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    CreateSnapshot,
    /// Add a server that receives the log but does not vote, or make a voter such a server. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin).
    AddLearner {
        /// The server.
        id: NodeId,
        /// Its host and port.
        address: &'a str,
    },
    /// Like [`Submit`](Self::Submit), but a follower forwards the command to the leader.
    Forward(#[serde(borrow, with = "serde_bytes")] &'a [u8]),
}

impl RequestBody<'_> {
    /// Whether this request is allowed without [`Role::Admin`](crate::handshake::Role::Admin).
    pub(crate) const fn is_for_clients(&self) -> bool {
        let is_proof = matches!(self, Self::Head | Self::ProveBlock { .. } | Self::ProvePrefix { .. });
        is_proof || matches!(self, Self::Submit(_) | Self::Forward(_) | Self::Query(_) | Self::Status)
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
        #[serde(with = "raft_kv::codec::digest")]
        hash: Option<Digest>,
        /// The position of the command in that entry, from 0.
        number: u32,
        /// The encoded reply.
        reply: Bytes,
    },
    /// The linearizable answer to a query.
    Answered {
        /// The last entry applied before the query.
        index: LogIndex,
        /// The hash of its block, if the server has it.
        #[serde(with = "raft_kv::codec::digest")]
        hash: Option<Digest>,
        /// The encoded reply.
        reply: Bytes,
    },
    /// The request had no effect and never will. The reason may name the leader.
    Refused(Refusal),
    /// The command may have been applied, or may be applied later.
    Unknown,
    /// The current status.
    #[serde(serialize_with = "rare")]
    Status(Box<ServerStatus>),
    /// The requested blocks.
    #[serde(serialize_with = "rare")]
    Blocks(FetchedBlocks),
    /// The membership change is in the log. It is complete when [`ServerStatus::is_changing`] is `false`.
    ChangeBegun {
        /// Its first log entry.
        index: LogIndex,
        /// The term of that entry.
        term: Term,
    },
    /// The head of the chain up to the last applied block.
    Head(ChainHead),
    /// The proof for a block.
    #[serde(serialize_with = "rare")]
    BlockProof(Box<BlockProof>),
    /// The proof for a prefix, with both heads.
    #[serde(serialize_with = "rare")]
    PrefixProof(Box<PrefixProof>),
    /// The server cannot provide the head or proof.
    NoProof(NoProof),
    /// A part of the newest snapshot. `None` if there is no snapshot.
    #[serde(serialize_with = "rare")]
    SnapshotChunk(Option<Box<SnapshotChunk>>),
    /// The snapshot has begun.
    Done,
    /// The query has panicked, with this message.
    Panicked(String),
}

/// Encodes as usual, but lets the compiler optimize for the other responses (`benches/instructions`).
#[cold]
fn rare<S: serde::Serializer>(value: &impl Serialize, serializer: S) -> Result<S::Ok, S::Error> {
    value.serialize(serializer)
}

/// The requested blocks that a server has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchedBlocks {
    /// The first requested blocks, up to a size limit.
    Held {
        /// At least one entry, in order.
        entries: Vec<Entry>,
        /// The hash of the entry before the first one, if the storage keeps a chain and still has that entry.
        previous: Option<Digest>,
        /// The server's commit index. Entries after it may still be replaced.
        commit_index: LogIndex,
    },
    /// A snapshot has replaced the first requested block.
    Compacted {
        /// The first remaining block.
        first: LogIndex,
    },
    /// The server does not have the first requested block yet.
    Behind {
        /// The last block of the server.
        last: LogIndex,
    },
    /// The server cannot read the block, or its own log may be damaged.
    Unable,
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
