//! Requests and responses between clients and servers, after the handshake.
//!
//! Responses arrive in any order, and each contains the number of its request. If a connection closes, the outcome of
//! its pending requests is unknown.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    Body, Digest, Entry, Fault, LogIndex, MembershipChange, NodeId, Refusal, RoleName, SnapshotChunk, Status, Term,
};
use raft_kv::proof::{BlockProof, ChainHead, NoProof, PrefixProof};
use serde::{Deserialize, Serialize};

use crate::handshake::PROTOCOL_VERSION_MIN;
use crate::links::Link;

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
    /// Replicate and apply this command.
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
    /// Begin to transfer the leadership to this server, and return the [`ServerStatus`]. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin) and version 11.
    TransferLeadership {
        /// The next leader.
        target: NodeId,
    },
    /// Begin a snapshot on this server, which compacts its log, and return the [`ServerStatus`]. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin) and version 11.
    CreateSnapshot,
    /// Add a server that receives the log but does not vote, or make a voter such a server. Requires
    /// [`Role::Admin`](crate::handshake::Role::Admin) and version 11.
    AddLearner {
        /// The server.
        id: NodeId,
        /// Its host and port.
        address: &'a str,
    },
}

impl RequestBody<'_> {
    /// The first [version](crate::handshake::PROTOCOL_VERSION) with this request.
    pub(crate) const fn since_version(&self) -> u32 {
        match self {
            Self::TransferLeadership { .. } | Self::CreateSnapshot | Self::AddLearner { .. } => 11,
            _ => PROTOCOL_VERSION_MIN,
        }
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
    /// The leader refuses the membership change.
    ChangeRefused(ChangeRefusal),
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

/// Why the leader refuses to change the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefusal {
    /// The server to remove is not a member.
    #[error("server {id} is not a member")]
    NoMember {
        /// The server.
        id: NodeId,
    },
    /// The member to add has lost its disk (fault M10).
    #[error("server {id} has lost its disk: remove it, then add it again")]
    DiskLost {
        /// The member.
        id: NodeId,
    },
    /// Another member has the same address.
    #[error("{address} is the address of server {holder}: use the address on which the new server listens")]
    AddressTaken {
        /// The given address.
        address: String,
        /// The member that has it.
        holder: NodeId,
    },
    /// The leader cannot be removed while a new voter catches up.
    #[error(
        "the leader must remain a voter while server {id} is catching up: start server {id}, or cancel with remove {id}"
    )]
    PendingVoter {
        /// The new voter.
        id: NodeId,
    },
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The server.
    pub id: NodeId,
    /// Its role.
    pub role: MemberRole,
    /// Its address, if known.
    pub address: Option<String>,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberRole {
    /// Votes, and counts towards a quorum.
    Voter,
    /// Votes until the current membership change is complete.
    Leaving,
    /// Receives the log, and becomes a voter once it has caught up.
    CatchingUp,
    /// Receives the log and does not vote. Only the leader can distinguish this from `CatchingUp`.
    Learner,
    /// Has lost its disk, and does not count until it is removed and added again (fault M10).
    Replaced,
}

/// Programs may parse these texts.
impl std::fmt::Display for MemberRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Voter => "votes",
            Self::Leaving => "is leaving",
            Self::CatchingUp => "is catching up, votes then",
            Self::Learner => "receives, does not vote",
            Self::Replaced => "has lost its disk, does not count: remove it and add it again",
        })
    }
}

/// The status of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server.
    pub id: NodeId,
    /// Its role.
    pub role: RoleName,
    /// Its current term.
    pub term: Term,
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The current members.
    pub members: Vec<MemberStatus>,
    /// Whether a membership change is in progress. Only the leader knows whether it still waits for new voters to catch
    /// up.
    pub is_changing: bool,
    /// The entry that contains the current configuration.
    pub configuration_index: LogIndex,
    /// The last entry in the log, durable or not.
    pub last_index: LogIndex,
    /// The last durable entry.
    pub persisted_index: LogIndex,
    /// The last entry known to be committed.
    pub commit_index: LogIndex,
    /// The last applied entry.
    pub last_applied: LogIndex,
    /// The hash of the last entry's block, if the storage keeps a chain.
    pub head: Option<Digest>,
    /// On a leader: the `matchIndex` of each other member.
    pub followers: Vec<(NodeId, LogIndex)>,
    /// The connected servers.
    pub connected: Vec<NodeId>,
    /// The links that are cut on purpose.
    pub cut: Vec<Link>,
    /// Whether the disk has free space. Otherwise writes are refused (fault D6).
    pub has_free_space: bool,
    /// Remarks of the program that runs the server.
    pub remarks: Vec<String>,
    /// Why the server has halted.
    pub fault: Option<Fault>,
    /// Current activity.
    pub activity: ServerActivity,
}

/// Current activity of a server, for live displays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerActivity {
    /// Time since the server last received a message from a leader, granted a vote or asked for votes.
    pub silence: Duration,
    /// It asks for votes after this time.
    pub election_timeout: Duration,
    /// The number of votes that a candidate has, or of pre-votes.
    pub votes: usize,
    /// The number of commands applied since the start.
    pub applied_commands: u64,
    /// The number of messages sent to each server since the start.
    pub sent: Vec<(NodeId, SentMessages)>,
}

/// The number of messages sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentMessages {
    /// Heartbeats.
    pub heartbeats: u64,
    /// Entries and snapshots.
    pub entries: u64,
    /// Requests for votes and pre-votes.
    pub vote_requests: u64,
    /// Votes and pre-votes.
    pub votes: u64,
    /// All others, most of them responses.
    pub responses: u64,
}

impl SentMessages {
    /// The numbers with the names of their kinds.
    #[must_use]
    pub const fn by_kind(&self) -> [(&'static str, u64); 5] {
        [
            ("heartbeat", self.heartbeats),
            ("entries", self.entries),
            ("vote_request", self.vote_requests),
            ("vote", self.votes),
            ("response", self.responses),
        ]
    }

    pub(crate) const fn count(&mut self, message: &Body) {
        let counter = match message {
            Body::Heartbeat(_) => &mut self.heartbeats,
            Body::AppendEntries(_) | Body::InstallSnapshot(_) => &mut self.entries,
            Body::PreVote(_) | Body::RequestVote(_) => &mut self.vote_requests,
            Body::PreVoteResponse(..) | Body::RequestVoteResponse(..) => &mut self.votes,
            _ => &mut self.responses,
        };
        *counter = counter.saturating_add(1);
    }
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
    /// The other side is not a member of the cluster.
    #[error("the server is not a member of the cluster")]
    NotMember,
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

impl ServerStatus {
    pub(crate) fn new(
        status: &Status,
        deferred_change: Option<&MembershipChange>,
        connected: Vec<NodeId>,
        cut: Vec<Link>,
        remarks: Vec<String>,
        activity: ServerActivity,
        address: impl Fn(NodeId) -> Option<String>,
    ) -> Self {
        let ids = status.configuration.members().into_iter();
        let is_settled = !status.configuration.is_joint() && status.configuration_index <= status.commit_index;
        let pending = status.promotion.as_ref().or(deferred_change);
        let member = |id| MemberStatus { id, role: member_role(status, pending, id), address: address(id) };
        Self {
            id: status.id,
            role: status.role,
            term: status.term,
            leader: status.leader,
            members: ids.map(member).collect(),
            is_changing: !is_settled || pending.is_some(),
            configuration_index: status.configuration_index,
            last_index: status.last_index,
            persisted_index: status.persisted_index,
            commit_index: status.commit_index,
            last_applied: status.last_applied,
            head: status.head,
            followers: status.followers.iter().map(|(id, progress)| (*id, progress.match_index())).collect(),
            connected,
            cut,
            has_free_space: status.has_free_space,
            remarks,
            fault: status.fault.clone(),
            activity,
        }
    }

    /// Returns whether the configuration is committed and no second step of a joint change follows.
    pub(crate) fn is_settled(&self) -> bool {
        let is_leaving = |member: &MemberStatus| member.role == MemberRole::Leaving;
        self.configuration_index <= self.commit_index && !self.members.iter().any(is_leaving)
    }

    /// Returns `None` if the server is not a member.
    #[must_use]
    pub fn member_role(&self, id: NodeId) -> Option<MemberRole> {
        self.members.iter().find(|member| member.id == id).map(|member| member.role)
    }
}

pub(crate) fn member_role(status: &Status, pending: Option<&MembershipChange>, id: NodeId) -> MemberRole {
    let configuration = &status.configuration;
    let is_recognized = |(_, progress): &(NodeId, raft_core::Progress)| progress.is_recognized();
    let is_replaced = match id == status.id {
        true => status.is_replaced,
        false => {
            status.followers.iter().find(|(follower, _)| *follower == id).is_some_and(|found| !is_recognized(found))
        }
    };
    if is_replaced {
        MemberRole::Replaced
    } else if configuration.voters().contains(&id) {
        MemberRole::Voter
    } else if configuration.is_voter(id) {
        MemberRole::Leaving
    } else if pending.is_some_and(|change| change.voters.contains(&id)) {
        MemberRole::CatchingUp
    } else {
        MemberRole::Learner
    }
}
