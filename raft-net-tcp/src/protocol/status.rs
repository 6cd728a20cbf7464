//! The status that a server reports to clients.

use std::time::Duration;

use raft_core::{Body, Digest, Fault, HistoryId, LogIndex, MemberRole, MemberStatus, Mismatch, NodeId, RoleName, Term};
use serde::{Deserialize, Serialize};

use crate::server::Link;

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
    /// On a leader: the `matchIndex` of each other member, or `None` if it has not responded to this leader.
    pub followers: Vec<(NodeId, Option<LogIndex>)>,
    /// The connected servers.
    pub connected: Vec<NodeId>,
    /// The links that are cut on purpose.
    pub cut: Vec<Link>,
    /// Whether the disk has free space. Otherwise writes are refused (fault D6).
    pub has_free_space: bool,
    /// Remarks of the program that runs the server.
    pub remarks: Vec<String>,
    /// The history of its log.
    pub history: HistoryId,
    /// The servers whose messages it drops, with the reason.
    pub refused: Vec<(NodeId, Mismatch)>,
    /// Why the server has halted.
    pub fault: Option<Fault>,
    /// Current activity.
    pub activity: ServerActivity,
}

impl ServerStatus {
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
