//! The two lengths of a sentence, and the choice of the main one among those of a move.

use raft_core::message::MessageKind;
use raft_core::status::RoleName;
use serde::Serialize;

use super::{ServerState, Transition, is_heartbeat};

#[derive(Clone, Debug, Serialize)]
pub struct Sentence {
    pub text: String,
    /// The event without its reason.
    pub short: String,
    pub importance: Importance,
    /// The function that has decided: a file below `raft-core/src/node`, and a name. A fault has none.
    pub code: Option<&'static str>,
}

/// Each phase of an election or of a write ranks above the one before, so that the main sentences tell the one that is
/// furthest ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Importance {
    /// Heartbeats that change nothing.
    Routine,
    /// Any other message is lost, ignored or repeated.
    NoEffect,
    Normal,
    Timeout,
    /// A pre-vote, a vote or an append is refused.
    Refusal,
    PreVote,
    /// A server becomes a follower, or adopts a term or a commit index.
    State,
    /// A server stores a vote or entries.
    Stored,
    /// A leader commits.
    Commit,
    /// A get ends.
    Answer,
    /// A leader steps down.
    StepDown,
    Candidacy,
    /// A server becomes the leader.
    Election,
}

/// Chooses the sentence that stands for a whole move.
pub fn main_event(events: &[Sentence], voters: usize) -> Option<&Sentence> {
    let highest = events.iter().map(|event| event.importance).max()?;
    let all = |importance| events.iter().filter(move |event| event.importance == importance);
    match highest {
        // These pre-votes and the server's own are no majority, and a refusal has the reason.
        Importance::PreVote if all(highest).count() < voters / 2 => all(Importance::Refusal).chain(all(highest)).next(),
        // The first of several rivals usually wins, because its messages arrive first.
        Importance::Timeout | Importance::PreVote | Importance::Candidacy => all(highest).next(),
        // The last event has the numbers that the picture shows.
        _ => all(highest).next_back(),
    }
}

impl Sentence {
    pub(super) fn new(text: String, importance: Importance, code: Option<&'static str>) -> Self {
        let first_clause = text.split([',', ';', ':', '.']).next().unwrap_or(&text);
        Self { short: format!("{first_clause}."), text, importance, code }
    }
}

impl Transition {
    /// Makes this server the subject of a sentence. `is_periodic` marks an input that an idle cluster has too.
    pub(super) fn sentence(&self, predicate: &str, code: &'static str, is_periodic: bool) -> Sentence {
        Sentence::new(format!("Server {} {predicate}.", self.id), self.importance(is_periodic), Some(code))
    }

    fn importance(&self, is_periodic: bool) -> Importance {
        let Self { before, after, .. } = self;
        let has_new_role = before.status.role != after.status.role;
        let state = |it: &ServerState| (it.status.role, it.status.term, it.status.commit_index);
        let refusals = [MessageKind::PreVoteRefusal, MessageKind::VoteRefusal, MessageKind::Rejection];
        let has_counted = before.votes != after.votes || before.status.followers != after.status.followers;
        match after.status.role {
            RoleName::Leader if has_new_role => Importance::Election,
            RoleName::Candidate if has_new_role => Importance::Candidacy,
            RoleName::Follower if before.status.role == RoleName::Leader => Importance::StepDown,
            RoleName::Leader if after.status.commit_index > before.status.commit_index => Importance::Commit,
            _ if self.has_sent(MessageKind::Vote) || before.log != after.log => Importance::Stored,
            _ if self.has_sent(MessageKind::PreVoteRequest) => Importance::Timeout,
            _ if state(before) != state(after) => Importance::State,
            _ if self.has_sent(MessageKind::PreVote) => Importance::PreVote,
            _ if refusals.into_iter().any(|kind| self.has_sent(kind)) => Importance::Refusal,
            _ if is_periodic && self.sent.iter().all(|message| is_heartbeat(&message.body)) => Importance::Routine,
            _ if self.sent.is_empty() && !has_counted => Importance::NoEffect,
            _ => Importance::Normal,
        }
    }
}
