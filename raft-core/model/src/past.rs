//! The past of a run, with which later states must agree.

use bytes::Bytes;
use raft_core::message::{AppendEntriesResponse, Body};
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{Entry, LogIndex, Message, NodeId, Storage, Term};

use crate::disk::ModelDisk;
use crate::membership::{configurations, is_quorum};
use crate::properties::COMMIT_EVIDENCE;
use crate::reads::PendingRead;
use crate::state::{ClusterState, SentMessage};

/// Identifies an entry at an index: term, kind of payload, and payload.
pub(crate) type EntryIdentity = (Term, u8, Bytes);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ClusterPast {
    pub(crate) leaders: Vec<(Term, NodeId)>,
    pub(crate) committed: Vec<EntryIdentity>,
    /// In the order of their ids.
    pub(crate) pending_reads: Vec<PendingRead>,
    pub(crate) served_reads: u8,
    pub(crate) entry_removed: bool,
    pub(crate) configuration_reverted: bool,
    pub(crate) broken: Option<&'static str>,
    pub(crate) lost_disk: Option<LostDisk>,
}

/// The disk that a server had before it was wiped.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LostDisk {
    /// The index of the server.
    pub(crate) at: usize,
    pub(crate) incarnation: Incarnation,
    /// The terms of the durable entries.
    pub(crate) terms: Vec<Term>,
}

/// An event has advanced the commit index of a server.
pub(crate) struct Commit {
    pub(crate) index: LogIndex,
    /// The last index of its log before the event.
    pub(crate) last: LogIndex,
    /// Its disk before the writes of the event.
    pub(crate) disk: ModelDisk,
}

impl ClusterState {
    pub(crate) fn record_lost_disk(&mut self, at: usize) {
        let server = &self.servers[at];
        let terms = (1..).map_while(|index| server.node.storage().durable_term(LogIndex(index))).collect();
        self.past.lost_disk = Some(LostDisk { at, incarnation: server.node.storage().incarnation(), terms });
    }

    pub(crate) fn record_leaders(&mut self) {
        for (server, id) in self.servers.iter().zip(1..) {
            let led = (server.node.current_term(), NodeId(id));
            if server.node.role() == RoleName::Leader && !self.past.leaders.contains(&led) {
                self.past.leaders.push(led);
                self.past.leaders.sort_unstable();
            }
        }
    }

    /// A quorum must have the entries on disk.
    pub(crate) fn record_commit(&mut self, at: usize, commit: &Commit) {
        let end = commit.index.0 as usize;
        if end <= self.past.committed.len() {
            return;
        }
        let log = commit.disk.log();
        let mut configurations = configurations(&commit.disk);
        configurations.retain(|(index, _)| *index <= commit.last.0);
        let (_, newest) = configurations.pop().unwrap();
        for entry in &log[self.past.committed.len()..end] {
            let holds = |id: NodeId| {
                let place = id.0 as usize - 1;
                // The acknowledgements of a lost disk were true when it sent them. The new disk is only a member if it
                // has replaced the other one before the founding.
                if let Some(lost) = &self.past.lost_disk
                    && lost.at == place
                    && lost.incarnation == newest.incarnation(id)
                {
                    return lost.terms.get(entry.index.0 as usize - 1) == Some(&entry.term);
                }
                let disk = if place == at { &commit.disk } else { self.servers[place].node.storage() };
                disk.durable_term(entry.index) == Some(entry.term)
            };
            if !is_quorum(&newest, holds) {
                self.past.broken.get_or_insert(COMMIT_EVIDENCE);
            }
            self.past.committed.push(identity(entry));
        }
    }

    /// Removes and returns the responses with a term that the server has durably left.
    pub(crate) fn remove_obsolete_responses(&mut self, at: usize) -> Vec<SentMessage> {
        let server = &self.servers[at];
        let hard_state = server.node.storage().durable_hard_state();
        let durable = hard_state.current_term;
        let lineage = hard_state.adopted_lineage();
        // A response for another lineage or disk causes a greeting, whatever its term.
        if !lineage.is_known() || self.remaining.wipe {
            return Vec::new();
        }
        let disk = server.node.storage().incarnation();
        let is_admitted = |message: &Message| message.lineage == lineage && message.to_incarnation.matches(disk);
        let is_obsolete = |message: &Message| match &message.body {
            Body::PreVoteResponse(response) => response.next_term <= durable && message.term <= durable,
            Body::RequestVoteResponse(_) | Body::AppendEntriesResponse(_) | Body::HeartbeatResponse(_) => {
                message.term < durable
            }
            _ => false,
        };
        let is_removed =
            |sent: &mut SentMessage| sent.receiver() == at && is_admitted(&sent.message) && is_obsolete(&sent.message);
        self.network.extract_if(.., is_removed).collect()
    }
}

impl ClusterPast {
    pub(crate) fn agrees(&self, log: &[Entry]) -> bool {
        log.iter().zip(&self.committed).all(|(entry, (term, kind, payload))| {
            (entry.term, entry.payload.kind(), entry.payload.bytes()) == (*term, *kind, &payload[..])
        })
    }
}

/// Whether the term, the vote and the entries that a message promises are durable.
pub(crate) fn is_durable(message: &Message, disk: &ModelDisk) -> bool {
    let hard_state = disk.durable_hard_state();
    hard_state.current_term >= message.term
        && match &message.body {
            Body::RequestVoteResponse(response) => !response.vote_granted || hard_state.voted_for == Some(message.to),
            Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
                disk.durable_term(*match_index).is_some_and(|term| disk.term(*match_index) == Ok(term))
            }
            _ => true,
        }
}

pub(crate) fn identity(entry: &Entry) -> EntryIdentity {
    (entry.term, entry.payload.kind(), Bytes::copy_from_slice(entry.payload.bytes()))
}
