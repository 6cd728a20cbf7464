//! Messages as text for logs and traces, for example `AppendEntries after 8/3: entries 9-12, commit 8`.

use core::fmt;

use super::{AppendEntries, AppendEntriesResponse, Body, Message, StateSource};
use crate::types::entry::batch::BatchHeader;

/// A summary in one line, for example `1 to 2 in term 3: AppendEntries after 8/3: entries 9-12, commit 8`.
impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} in term {}: {}", self.from, self.to, self.term, self.body)
    }
}

/// A summary in one line, without payloads. The first word is the name of the variant. `9/3` is entry 9 of term 3.
impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PreVote(request) => {
                write!(
                    f,
                    "PreVote for term {}, last {}/{}",
                    request.next_term, request.last_log_index, request.last_log_term
                )
            }
            Self::PreVoteResponse(response) => {
                write!(f, "PreVoteResponse for term {}: {}", response.next_term, yes_or_no(response.vote_granted))
            }
            Self::RequestVote(request) => {
                let reason = if request.leadership_transfer { ", for a leadership transfer" } else { "" };
                write!(f, "RequestVote last {}/{}{reason}", request.last_log_index, request.last_log_term)
            }
            Self::RequestVoteResponse(response) => {
                write!(f, "RequestVoteResponse {}", yes_or_no(response.vote_granted))
            }
            Self::AppendEntries(request) => write!(f, "AppendEntries {request}"),
            Self::AppendEntriesResponse(response) => write!(f, "AppendEntriesResponse {response}"),
            // The round numbers the heartbeats that a leader sends together. A response repeats it.
            Self::Heartbeat(request) => write!(f, "Heartbeat {}, commit {}", request.round, request.leader_commit),
            Self::HeartbeatResponse(response) => write!(f, "HeartbeatResponse {}", response.round),
            Self::InstallSnapshot(chunk) => write!(
                f,
                "InstallSnapshot {}/{}, {} bytes at {}{}",
                chunk.meta.last_included_index,
                chunk.meta.last_included_term,
                chunk.data.len(),
                chunk.offset,
                if chunk.done { ", last chunk" } else { "" }
            ),
            Self::InstallSnapshotResponse(response) => {
                write!(
                    f,
                    "InstallSnapshotResponse {}, {} bytes received",
                    response.last_included_index, response.next_offset
                )
            }
            // Reports that parts of a large message are arriving, so that it is not sent again.
            Self::Receiving => f.write_str("Receiving"),
            Self::TimeoutNow => f.write_str("TimeoutNow"),
            Self::ReadIndex(request) => write!(f, "ReadIndex request {}", request.token.sequence),
            Self::ReadIndexResponse(response) => {
                write!(f, "ReadIndexResponse request {}: ", response.token.sequence)?;
                match response.index {
                    Some(index) => write!(f, "read at {index}"),
                    None => f.write_str("refused"),
                }
            }
            // The first 8 hex digits of the hash of the sender's state after an entry. The source is how the sender has
            // got that state. The usual one, by applying each command for the first time, is not shown.
            Self::StateDigest(report) => {
                let source = match report.source {
                    StateSource::Live => "",
                    StateSource::Replayed => ", from a replay",
                    StateSource::Restored => ", from a snapshot",
                };
                write!(f, "StateDigest {:.8} after {}{source}", report.digest.state, report.digest.index)
            }
            // From or to a server that repairs or resets its damaged storage.
            Self::Recovery(message) => write!(f, "Recovery {message}"),
            // Requests about the cluster itself, such as membership changes, and the addresses of members.
            Self::Cluster(message) => write!(f, "Cluster {message}"),
            // Two servers check that they belong to the same cluster, and have the same settings.
            Self::Greeting(_) | Self::OpeningGreeting(_) => {
                f.write_str(if self.asks_for_greeting() { "Greeting" } else { "Greeting in response" })
            }
            // A follower passes a batch of commands to its leader. The floor is the lowest batch number that the
            // follower still awaits.
            Self::Forward(forward) => match BatchHeader::of(&forward.payload) {
                Some(batch) => write!(f, "Forward batch {}, floor {}", batch.number, batch.floor),
                // A user of `Node` may forward any bytes. Only a `Replica` numbers its batches.
                None => f.write_str("Forward without a number"),
            },
            Self::ForwardResponse(response) => write!(f, "ForwardResponse up to batch {}", response.number),
        }
    }
}

impl fmt::Display for AppendEntries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after {}/{}: ", self.prev_log_index, self.prev_log_term)?;
        match &*self.entries {
            // The leader only compares the logs.
            [] => f.write_str("nothing")?,
            [only] => write!(f, "entry {}", only.index)?,
            [first, .., last] => write!(f, "entries {}-{}", first.index, last.index)?,
        }
        write!(f, ", commit {}", self.leader_commit)
    }
}

impl fmt::Display for AppendEntriesResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accepted { match_index } => write!(f, "accepted up to {match_index}"),
            Self::Rejected { prev_log_index, hint_index, hint_term } => {
                write!(f, "rejected after {prev_log_index}, try {hint_index}/{hint_term}")
            }
            Self::Diverged { prev_log_index } => write!(f, "the logs differ at {prev_log_index}"),
            Self::EntriesLost { last_log_index } => write!(f, "entries after {last_log_index} are lost"),
            Self::SnapshotRejected { last_included_index } => {
                write!(f, "snapshot {last_included_index} rejected")
            }
        }
    }
}

const fn yes_or_no(granted: bool) -> &'static str {
    if granted { "yes" } else { "no" }
}
