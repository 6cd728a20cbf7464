//! A coarse classification of messages, for metrics and for pictures of a cluster.

use serde::{Deserialize, Serialize};

use super::{AppendEntriesResponse, Body, Message};

/// The meaning of a message. It separates a positive response from a negative one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MessageKind {
    /// A pre-candidate asks whether it could win (dissertation §9.6).
    PreVoteRequest,
    /// A granted pre-vote.
    PreVote,
    /// A refused pre-vote.
    PreVoteRefusal,
    /// `RequestVote` (§5.2).
    VoteRequest,
    /// A granted vote.
    Vote,
    /// A refused vote.
    VoteRefusal,
    /// `AppendEntries` (§5.3), with or without entries.
    Append,
    /// A follower has stored entries or a snapshot.
    Acknowledgement,
    /// Any other response to `AppendEntries`.
    Rejection,
    /// A heartbeat.
    Heartbeat,
    /// The response to a heartbeat.
    HeartbeatResponse,
    /// A chunk of a snapshot (§7).
    Snapshot,
    /// Any other message, such as a forwarded write.
    Other,
}

impl MessageKind {
    /// Returns the name of the variant in `snake_case`, for example as the label of a metric.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::PreVoteRequest => "pre_vote_request",
            Self::PreVote => "pre_vote",
            Self::PreVoteRefusal => "pre_vote_refusal",
            Self::VoteRequest => "vote_request",
            Self::Vote => "vote",
            Self::VoteRefusal => "vote_refusal",
            Self::Append => "append",
            Self::Acknowledgement => "acknowledgement",
            Self::Rejection => "rejection",
            Self::Heartbeat => "heartbeat",
            Self::HeartbeatResponse => "heartbeat_response",
            Self::Snapshot => "snapshot",
            Self::Other => "other",
        }
    }
}

impl Message {
    /// The kind of this message.
    #[must_use]
    pub const fn kind(&self) -> MessageKind {
        match &self.body {
            Body::PreVote(_) => MessageKind::PreVoteRequest,
            Body::PreVoteResponse(response) if response.vote_granted => MessageKind::PreVote,
            Body::PreVoteResponse(..) => MessageKind::PreVoteRefusal,
            Body::RequestVote(_) => MessageKind::VoteRequest,
            Body::RequestVoteResponse(response) if response.vote_granted => MessageKind::Vote,
            Body::RequestVoteResponse(..) => MessageKind::VoteRefusal,
            Body::AppendEntries(_) => MessageKind::Append,
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { .. }) => MessageKind::Acknowledgement,
            Body::AppendEntriesResponse(..) => MessageKind::Rejection,
            Body::Heartbeat(_) => MessageKind::Heartbeat,
            Body::HeartbeatResponse(..) => MessageKind::HeartbeatResponse,
            Body::InstallSnapshot(_) => MessageKind::Snapshot,
            _ => MessageKind::Other,
        }
    }
}
