//! Explains an event in one sentence.
//!
//! The result in a sentence comes from the messages that the node has sent, and from its new state. The reason is a
//! condition that held before the event. If no known reason holds, the sentence gives none.
//!
//! The first clause of a sentence must name its event, because the page shows no more while time runs.

mod reads;
mod sentence;

use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, MessageKind, PreVote, RequestVote};
use raft_core::status::{RoleName, Status};
use raft_core::{LogIndex, Message, NodeId, Term};

use super::client::Answer;
use crate::cluster::{Cluster, ELECTION_TIMEOUT};
pub use sentence::{Importance, Sentence, main_event};

/// The effect of one input on a server.
pub struct Transition {
    pub id: u64,
    pub before: ServerState,
    pub after: ServerState,
    pub sent: Vec<Message>,
    pub answers: Vec<Answer>,
}

pub struct ServerState {
    status: Status,
    voted_for: Option<NodeId>,
    votes: usize,
    elapsed_ticks: u32,
    /// The term of each entry. The playground compacts no log.
    log: Vec<u64>,
}

pub fn silence() -> Sentence {
    let text = "Time passes, and no message is sent or received.".into();
    Sentence::new(text, Importance::Routine, Some("paper/election.rs tick_election"))
}

pub fn crash(id: u64) -> Sentence {
    let text = format!("Server {id} crashes, and keeps only what is on its disk: its term, its vote and its log.");
    Sentence::new(text, Importance::Normal, None)
}

pub fn link(a: u64, b: u64, is_cut: bool) -> Sentence {
    let state = if is_cut { "is cut: it delivers no messages, and neither server is notified" } else { "works again" };
    let text = format!("The link between servers {a} and {b} {state}.");
    Sentence::new(text, Importance::Normal, None)
}

pub fn loss(message @ Message { from, to, body, .. }: &Message, reason: &str) -> Sentence {
    let text = format!("The {} from server {from} to server {to} is lost, because {reason}.", name(message));
    Sentence::new(text, if is_heartbeat(body) { Importance::Routine } else { Importance::NoEffect }, None)
}

impl Transition {
    pub fn restart(&self) -> Sentence {
        let Status { term, commit_index, .. } = self.after.status;
        let text = format!(
            "Server {} restarts in term {term} with the log on its disk; its commit index was only in memory, so it \
             begins at {commit_index}.",
            self.id
        );
        Sentence::new(text, Importance::Normal, None)
    }

    pub fn write(&self, command: &str) -> Sentence {
        let Status { last_index, commit_index, leader, role, .. } = self.after.status;
        let is_appended = last_index > self.before.status.last_index;
        let predicate = if is_appended && commit_index == last_index {
            format!("appends {command} as entry {last_index}, and commits it at once, because it alone is a majority")
        } else if is_appended {
            format!("appends {command} as entry {last_index}, and the client waits until that entry is committed")
        } else if role == RoleName::Leader {
            format!("refuses {command}")
        } else if let Some(leader) = leader {
            format!(
                "refuses {command}, because only a leader appends commands, and refers the client to server {leader}"
            )
        } else {
            format!("refuses {command}, because only a leader appends commands, and it follows none")
        };
        self.sentence(&predicate, "paper/replication.rs on_propose", false)
    }

    /// Returns no sentence if the ticks have had no effect.
    pub fn tick(&self) -> Vec<Sentence> {
        self.timer().or_else(|| self.repeated_read_request()).into_iter().chain(self.answers()).collect()
    }

    pub fn receive(&self, message: &Message) -> Vec<Sentence> {
        [self.message(message)].into_iter().chain(self.answers()).collect()
    }

    /// Explains the expiry of the timer for elections or for heartbeats.
    fn timer(&self) -> Option<Sentence> {
        let Status { term, role, .. } = self.after.status;
        let has_sent = self.has_sent(MessageKind::Heartbeat) || self.has_sent(MessageKind::PreVoteRequest);
        if role == self.before.status.role && !has_sent {
            return None;
        }
        let (predicate, code) = match (self.before.status.role, role) {
            (RoleName::Leader, RoleName::Leader) => {
                ("sends its heartbeats".into(), "paper/heartbeat.rs tick_heartbeat")
            }
            (RoleName::Leader, _) => (
                format!("steps down, because too few servers have responded in the last {ELECTION_TIMEOUT} ticks"),
                "paper/heartbeat.rs reason_to_step_down",
            ),
            (_, RoleName::Leader) => (
                format!("becomes the leader of term {term}, because it has timed out, and it alone is a majority"),
                "roles.rs become_leader",
            ),
            _ => (
                format!(
                    "times out, and asks for pre-votes: whether the others would vote for it in term {}",
                    term.next()
                ),
                "paper/election.rs start_pre_vote",
            ),
        };
        Some(self.sentence(&predicate, code, true))
    }

    fn message(&self, message: &Message) -> Sentence {
        if let Some(predicate) = self.term_rule(message) {
            return self.sentence(&predicate, "paper/term.rs adopt_term", false);
        }
        let Message { from, ref body, .. } = *message;
        let (predicate, code) = match body {
            Body::PreVote(request) => (self.pre_vote(from, request), "paper/election.rs on_pre_vote"),
            Body::RequestVote(request) => (self.vote(from, request), "paper/election.rs on_request_vote"),
            Body::PreVoteResponse(_) | Body::RequestVoteResponse(_) => {
                (self.vote_response(message), "paper/election.rs record_vote")
            }
            Body::AppendEntries(request) => (self.append(from, request), "paper/replication.rs on_append_entries"),
            Body::AppendEntriesResponse(_) | Body::HeartbeatResponse(_)
                if self.before.status.role != RoleName::Leader =>
            {
                let code = if is_heartbeat(body) { ON_HEARTBEAT_RESPONSE } else { ON_APPEND_RESPONSE };
                (format!("ignores {}, because it is not the leader", the(message)), code)
            }
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
                let predicate = self.acknowledgement(from, *match_index) + self.announcement_clause();
                (predicate, "paper/replication.rs update_commit_index")
            }
            Body::AppendEntriesResponse(_) => (self.retry(message), ON_APPEND_RESPONSE),
            Body::HeartbeatResponse(_) => self.confirmation().unwrap_or((self.retry(message), ON_HEARTBEAT_RESPONSE)),
            Body::ReadIndex(_) => self.read_request(message),
            Body::ReadIndexResponse(response) => reads::read_response(from, response),
            Body::Heartbeat(_) => (self.heartbeat(message), "paper/heartbeat.rs on_heartbeat"),
            _ => (format!("receives {}", the(message)), "paper/term.rs adopt_term"),
        };
        let is_request = matches!(body, Body::RequestVote(_) | Body::AppendEntries(_) | Body::Heartbeat(_));
        let plain = self.sentence(&predicate, code, is_heartbeat(body));
        match self.conversion() {
            Some(conversion) if is_request => {
                let whole = self.sentence(&format!("{conversion}, and {predicate}"), code, false);
                // A vote or an entry matters more than the conversion before it, unless a leader steps down.
                if plain.importance == Importance::Stored { Sentence { short: plain.short, ..whole } } else { whole }
            }
            _ => plain,
        }
    }

    /// Explains a message whose term alone decides its effect.
    fn term_rule(&self, message: &Message) -> Option<String> {
        let own = self.before.status.term;
        let term = message.term;
        let it = the(message);
        match message.kind() {
            // These concern a term that has not begun, so their terms are not compared.
            MessageKind::PreVoteRequest | MessageKind::PreVote => None,
            _ if term == own => None,
            _ if term < own => {
                let verb = if self.sent.is_empty() { "ignores" } else { "refuses" };
                Some(format!("{verb} {it}, because the message is of term {term}, and its own term is already {own}"))
            }
            _ if self.after.status.term == own => Some(format!("ignores {it}{}", because(self.before.active_leader()))),
            MessageKind::VoteRequest | MessageKind::Append | MessageKind::Heartbeat => None,
            _ => Some(format!("{}, because {it} carries that higher term", self.conversion()?)),
        }
    }

    /// Describes how a message has made this server a follower, or has raised its term.
    fn conversion(&self) -> Option<String> {
        let term = self.after.status.term;
        match self.before.status.role {
            role if role != self.after.status.role => {
                Some(format!("steps down from {role} to follower in term {term}"))
            }
            _ if term > self.before.status.term => Some(format!("adopts term {term}")),
            _ => None,
        }
    }

    fn pre_vote(&self, from: NodeId, request: &PreVote) -> String {
        if self.has_sent(MessageKind::PreVote) {
            return format!("grants server {from} a pre-vote, because it follows no active leader, and {UP_TO_DATE}");
        }
        let term = self.before.status.term;
        let reason = if request.next_term <= term {
            Some(format!("the request is for term {}, and its own term is already {term}", request.next_term))
        } else {
            // The log comes first, because waiting does not remove that reason.
            self.before.better_log(request.last_log_term, request.last_log_index).or(self.before.active_leader())
        };
        format!("refuses server {from} a pre-vote{}", because(reason))
    }

    fn vote(&self, from: NodeId, request: &RequestVote) -> String {
        if self.has_sent(MessageKind::Vote) {
            return format!(
                "votes for server {from}, because it has cast no other vote in this term, and {UP_TO_DATE}"
            );
        }
        // A higher term clears the vote and the leader, and a refusal changes neither. So the later state has decided.
        let Status { term, leader, .. } = self.after.status;
        let reason = match self.after.voted_for {
            Some(other) if other.0 == self.id => Some(format!("it has already voted for itself in term {term}")),
            Some(other) if other != from => Some(format!("it has already voted for server {other} in term {term}")),
            _ => {
                let has_leader = leader.map(|leader| format!("server {leader} has already won term {term}"));
                self.after.better_log(request.last_log_term, request.last_log_index).or(has_leader)
            }
        };
        format!("refuses server {from} its vote{}", because(reason))
    }

    fn vote_response(&self, message: &Message) -> String {
        let before = &self.before.status;
        let (votes, is_awaited) = match message.body {
            Body::PreVoteResponse(response) => {
                ("pre-votes", before.role == RoleName::PreCandidate && response.next_term == before.term.next())
            }
            _ => ("votes", before.role == RoleName::Candidate),
        };
        let it = the(message);
        if !is_awaited {
            return format!("ignores {it}, because it no longer collects {votes} for that term");
        }
        let term = self.after.status.term;
        let majority = self.before.majority();
        // The rounds of pre-votes for one term cannot be told apart, so a server may respond twice.
        let is_repeated = message.kind() == MessageKind::PreVote
            && before.configuration.is_voter(message.from)
            && self.after.votes == self.before.votes;
        match self.after.status.role {
            RoleName::PreCandidate if is_repeated => {
                format!("ignores {it}, because it has already counted a response of that server")
            }
            role if role == before.role => {
                format!("receives {it}, and still needs the {votes} of {majority}: it has {}", self.after.votes)
            }
            RoleName::Leader => format!("becomes the leader of term {term}, because {it} completes {majority}"),
            RoleName::Candidate => {
                format!("becomes a candidate in term {term}, and asks for votes, because {it} completes {majority}")
            }
            _ => format!("gives up its election, because after {it} too few {votes} are left for {majority}"),
        }
    }

    fn append(&self, from: NodeId, request: &AppendEntries) -> String {
        let AppendEntries { prev_log_index, prev_log_term, .. } = *request;
        if !self.has_sent(MessageKind::Acknowledgement) {
            let mut text = format!("rejects the AppendEntries from server {from}");
            if self.before.term_at(prev_log_index) != Some(prev_log_term) {
                text += &format!(", because it lacks the preceding entry: {prev_log_index} of term {prev_log_term}");
            }
            return text;
        }
        let old = &self.before.log;
        let new = &self.after.log;
        let kept = old.iter().zip(new).take_while(|(old, new)| old == new).count();
        let added = entry_range(kept + 1, new.len());
        let change = if let (Some(old_term), Some(new_term)) = (old.get(kept), new.get(kept)) {
            let removed = entry_range(kept + 1, old.len());
            format!(
                "replaces its {removed} by {added} from server {from}, because the terms differ at index {}: its own \
                 entry was of term {old_term}, and the leader's is of term {new_term}",
                kept + 1
            )
        } else if kept < new.len() {
            format!("stores and acknowledges {added} from server {from}")
        } else {
            format!("acknowledges the AppendEntries from server {from}, which has no new entry for it")
        };
        match self.new_commit() {
            Some(commit) => format!("{change}; it {commit}"),
            None => change,
        }
    }

    fn acknowledgement(&self, from: NodeId, index: LogIndex) -> String {
        let Status { commit_index, term, id, ref followers, .. } = self.after.status;
        let majority = self.before.majority();
        if commit_index > self.before.status.commit_index {
            return format!(
                "commits its log up to entry {commit_index}, which is of its own term, because the acknowledgement \
                 from server {from} completes {majority}"
            );
        }
        let has_entry =
            |voter| voter == id || followers.iter().any(|(id, known)| *id == voter && known.match_index() >= index);
        let result = if index <= commit_index {
            ", which commits nothing new".into()
        } else if !self.before.status.configuration.is_quorum(has_entry) {
            format!(", but needs {majority} to commit it")
        } else if self.after.term_at(index) != Some(term) {
            ", but does not commit it: a majority is enough only for an entry of its own term".into()
        } else {
            String::new()
        };
        format!("receives the acknowledgement of entry {index} from server {from}{result}")
    }

    /// Explains a response after which a leader may send entries again.
    fn retry(&self, message: &Message) -> String {
        let it = the(message);
        let from = message.from;
        let append = self.sent.iter().find_map(|sent| match &sent.body {
            Body::AppendEntries(request) if sent.to == from => Some(request),
            _ => None,
        });
        match append {
            Some(request) if request.entries.is_empty() => {
                format!("checks whether server {from} has entry {}, after {it}", request.prev_log_index)
            }
            Some(request) => {
                format!("sends server {from} entries from index {}, after {it}", request.prev_log_index.next())
            }
            None => format!("receives {it}, and sends it no entries"),
        }
    }

    fn heartbeat(&self, message: &Message) -> String {
        let response = format!("responds to {}, which restarts its election timer", the(message));
        match self.new_commit() {
            Some(commit) => format!("{commit}, as it {response}"),
            None => response,
        }
    }

    /// Describes the commit index of a follower, if it has advanced.
    fn new_commit(&self) -> Option<String> {
        let index = self.after.status.commit_index;
        if index > self.before.status.commit_index {
            Some(format!("marks its log as committed up to entry {index}"))
        } else {
            None
        }
    }

    /// Explains the heartbeats that an acknowledgement causes. The regular ones may follow in the same tick.
    fn announcement_clause(&self) -> &'static str {
        if self.has_sent(MessageKind::Heartbeat) { "; an extra heartbeat announces what is committed" } else { "" }
    }

    fn has_sent(&self, kind: MessageKind) -> bool {
        self.sent.iter().any(|message| message.kind() == kind)
    }
}

impl ServerState {
    pub fn of(cluster: &Cluster, id: u64) -> Self {
        let node = cluster.node(id);
        let (elapsed_ticks, _) = node.election_timer();
        let log = cluster.log(id);
        Self { status: node.status(), voted_for: node.voted_for(), votes: node.votes(), elapsed_ticks, log }
    }

    /// The reason to refuse a candidate, if this server leads or its leader seems to work.
    fn active_leader(&self) -> Option<String> {
        match self.status.leader? {
            leader if leader == self.status.id => Some("it is a leader itself".into()),
            leader if self.elapsed_ticks < ELECTION_TIMEOUT => Some(format!(
                "it still follows server {leader}, whose last message arrived less than {ELECTION_TIMEOUT} ticks ago"
            )),
            _ => None,
        }
    }

    /// The reason to refuse a candidate whose log ends with this entry, if the own log is more up-to-date.
    fn better_log(&self, term: Term, index: LogIndex) -> Option<String> {
        let own_index = self.status.last_index;
        let own_term = self.term_at(own_index)?;
        if index == LogIndex(0) {
            Some("it has entries, and the request shows an empty log".into())
        } else if own_term > term {
            Some(format!("its own log ends in a later term: {own_term}, against {term} in the request"))
        } else if own_term == term && own_index > index {
            Some(format!(
                "its own log ends in the same term but is longer: {own_index} entries, against {index} in the request"
            ))
        } else {
            None
        }
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        self.log.get((index.0 as usize).checked_sub(1)?).copied().map(Term)
    }

    fn majority(&self) -> &'static str {
        if self.status.configuration.is_joint() {
            "a majority of both the old and the new voters"
        } else {
            "a majority"
        }
    }
}

fn because(reason: Option<String>) -> String {
    reason.map(|reason| format!(", because {reason}")).unwrap_or_default()
}

fn entry_range(first: usize, last: usize) -> String {
    if first == last { format!("entry {first}") } else { format!("entries {first} to {last}") }
}

/// `the vote from server 2`.
fn the(message: &Message) -> String {
    format!("the {} from server {}", name(message), message.from)
}

fn name(message: &Message) -> &'static str {
    match message.kind() {
        MessageKind::PreVoteRequest => "pre-vote request",
        MessageKind::PreVote => "pre-vote",
        MessageKind::VoteRequest => "RequestVote",
        MessageKind::Vote => "vote",
        MessageKind::PreVoteRefusal | MessageKind::VoteRefusal => "refusal",
        MessageKind::Append => "AppendEntries",
        MessageKind::Acknowledgement => "acknowledgement",
        MessageKind::Rejection => "rejection",
        MessageKind::Heartbeat => "heartbeat",
        MessageKind::HeartbeatResponse => "heartbeat response",
        _ if matches!(message.body, Body::ReadIndex(_)) => "read request",
        _ if matches!(message.body, Body::ReadIndexResponse(_)) => "read response",
        _ => "message",
    }
}

fn is_heartbeat(body: &Body) -> bool {
    matches!(body, Body::Heartbeat(_) | Body::HeartbeatResponse(_))
}

/// The candidate's log may have changed since it sent the request.
const UP_TO_DATE: &str = "the request shows a log at least as up-to-date as its own";
const ON_APPEND_RESPONSE: &str = "paper/replication.rs on_append_entries_response";
const ON_HEARTBEAT_RESPONSE: &str = "paper/heartbeat.rs on_heartbeat_response";
