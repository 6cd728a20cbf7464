//! A coarse classification of messages, for metrics and for pictures of a cluster.

use serde::{Deserialize, Serialize};

use super::{AppendEntriesResponse, Body};

/// The meaning of a message. Unlike the variants of [`Body`], it separates a positive response from a negative one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
    /// Any other [`AppendEntriesResponse`].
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

impl Body {
    /// The kind of this message.
    #[must_use]
    pub const fn kind(&self) -> MessageKind {
        match self {
            Self::PreVote(_) => MessageKind::PreVoteRequest,
            Self::PreVoteResponse(response) if response.vote_granted => MessageKind::PreVote,
            Self::PreVoteResponse(..) => MessageKind::PreVoteRefusal,
            Self::RequestVote(_) => MessageKind::VoteRequest,
            Self::RequestVoteResponse(response) if response.vote_granted => MessageKind::Vote,
            Self::RequestVoteResponse(..) => MessageKind::VoteRefusal,
            Self::AppendEntries(_) => MessageKind::Append,
            Self::AppendEntriesResponse(AppendEntriesResponse::Accepted { .. }) => MessageKind::Acknowledgement,
            Self::AppendEntriesResponse(..) => MessageKind::Rejection,
            Self::Heartbeat(_) => MessageKind::Heartbeat,
            Self::HeartbeatResponse(..) => MessageKind::HeartbeatResponse,
            Self::InstallSnapshot(_) => MessageKind::Snapshot,
            _ => MessageKind::Other,
        }
    }
}
