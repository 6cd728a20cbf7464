//! The sentences about a get. They call a `ReadIndex` message a read request.

use raft_core::error::Refusal;
use raft_core::message::{Body, MessageKind, ReadIndexResponse};
use raft_core::status::{ReadKind, RoleName, Status};
use raft_core::{LogIndex, Message, NodeId};

use super::{Answer, Importance, Sentence, Transition, the};

/// A sentence without its subject, and the function that it quotes.
type Predicate = (String, &'static str);

impl Transition {
    pub fn get(&self, key: &str) -> Vec<Sentence> {
        if !self.answers.is_empty() {
            return self.answers().collect();
        }
        let (reason, code) = if self.after.status.role == RoleName::Leader {
            (self.reason_to_wait().into(), "paper/read_index.rs read_as_leader")
        } else if let Some(leader) = self.asked_leader() {
            (format!("its data may be old, so it first asks server {leader} for the commit index"), READ_AS_FOLLOWER)
        } else {
            (
                "its data may be old, and it still awaits the response to an earlier read request".into(),
                READ_AS_FOLLOWER,
            )
        };
        vec![self.sentence(&format!("does not answer “get {key}” yet: {reason}"), code, false)]
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = Sentence> {
        self.answers.iter().map(|answer| {
            let (predicate, code) = self.answer(answer);
            Sentence { importance: Importance::Answer, ..self.sentence(&predicate, code, false) }
        })
    }

    pub(super) fn repeated_read_request(&self) -> Option<Sentence> {
        let predicate = format!("again asks server {} for the commit index", self.asked_leader()?);
        // A repetition must not hide the progress of the first request.
        Some(Sentence { importance: Importance::NoEffect, ..self.sentence(&predicate, TICK_READS, false) })
    }

    pub(super) fn read_request(&self, message: &Message) -> Predicate {
        let predicate = if self.before.status.role != RoleName::Leader {
            format!("refuses {}, because it is not the leader", the(message))
        } else if let Some((to, index)) = self.sent_commit_index() {
            format!("sends server {to} the commit index {index}, because the two are a majority, and agree on the term")
        } else {
            format!("does not answer {} yet: {}", the(message), self.reason_to_wait())
        };
        (predicate, "paper/read_index.rs on_read_index")
    }

    /// Explains a heartbeat response after which a leader answers a read request.
    pub(super) fn confirmation(&self) -> Option<Predicate> {
        let (to, index) = self.sent_commit_index()?;
        let reason = "a majority has confirmed it as the leader since the read request arrived";
        Some((format!("sends server {to} the commit index {index}, because {reason}"), CONFIRM_READS))
    }

    fn answer(&self, Answer { key, result, .. }: &Answer) -> Predicate {
        let Status { id, role, ref configuration, .. } = self.before.status;
        let (reason, code) = match result {
            Ok(_) if configuration.voters() == [id] => ("it alone is a majority", CONFIRM_READS),
            Ok((_, ReadKind::Quorum)) => {
                ("a majority has confirmed it as the leader since the get arrived", CONFIRM_READS)
            }
            Ok(_) => ("it has executed its log up to the commit index of the read response", "settle.rs release_reads"),
            Err(Refusal::NotLeader { .. }) => ("its data may be old, and it has no leader to ask", READ_AS_FOLLOWER),
            Err(Refusal::ReadTimeout { .. }) => ("its data may be old, and it has waited too long", TICK_READS),
            Err(_) if role == RoleName::Leader => {
                ("its data may be old, and it no longer leads", "roles.rs become_follower")
            }
            Err(_) => (
                "its data may be old, and it has lost the leader that it asked",
                "dissertation/follower_read.rs fail_reads_of_former_leader",
            ),
        };
        match result {
            Ok((value, _)) => (format!("answers “get {key}” with {value}, because {reason}"), code),
            Err(_) => (format!("refuses “get {key}”, because {reason}"), code),
        }
    }

    /// Why a leader cannot use its commit index for a get that has just arrived.
    fn reason_to_wait(&self) -> &'static str {
        let Status { commit_index, term, .. } = self.after.status;
        if self.after.term_at(commit_index) != Some(term) {
            "its commit index may be too low until it has committed an entry of its own term"
        } else if self.has_sent(MessageKind::Heartbeat) {
            "another server may lead by now, so it sends heartbeats, and waits for a majority"
        } else {
            "another server may lead by now, so a majority must first respond to its heartbeats"
        }
    }

    fn asked_leader(&self) -> Option<NodeId> {
        self.sent.iter().find(|sent| matches!(sent.body, Body::ReadIndex(_))).map(|sent| sent.to)
    }

    fn sent_commit_index(&self) -> Option<(NodeId, LogIndex)> {
        self.sent.iter().find_map(|sent| match sent.body {
            Body::ReadIndexResponse(response) => Some((sent.to, response.index?)),
            _ => None,
        })
    }
}

pub fn read_response(from: NodeId, response: &ReadIndexResponse) -> Predicate {
    let predicate = match response.index {
        Some(index) => format!("receives the commit index {index} from server {from}, in a read response"),
        None => format!("receives no commit index from server {from}, which has refused a read request"),
    };
    (predicate, "dissertation/follower_read.rs on_read_index_response")
}

const CONFIRM_READS: &str = "paper/read_index.rs confirm_reads";
const READ_AS_FOLLOWER: &str = "dissertation/follower_read.rs read_as_follower";
const TICK_READS: &str = "dissertation/follower_read.rs tick_forwarded_reads";
