//! The past of a run, with which later states must agree.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::message::{AppendEntriesResponse, Body};
use raft_core::status::RoleName;
use raft_core::{Entry, LogIndex, Message, Node, NodeId, Storage, Term};

use crate::disk::ModelDisk;
use crate::membership::{configurations, is_quorum};
use crate::properties::{COMMIT_EVIDENCE, PROMISES};
use crate::state::{ClusterState, digest};

/// Identifies an entry at an index: term, kind of payload, and payload.
pub(crate) type EntryIdentity = (Term, u8, Bytes);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ClusterPast {
    pub(crate) leaders: Vec<(Term, NodeId)>,
    pub(crate) committed: Vec<EntryIdentity>,
    pub(crate) entry_removed: bool,
    pub(crate) configuration_reverted: bool,
    pub(crate) broken: Option<&'static str>,
}

impl ClusterState {
    pub(crate) fn record_leaders(&mut self) {
        for server in &self.servers {
            let status = server.node.status();
            let led = (status.term, status.id);
            if status.role == RoleName::Leader && !self.past.leaders.contains(&led) {
                self.past.leaders.push(led);
                self.past.leaders.sort_unstable();
            }
        }
    }

    /// A quorum must have the entries on disk.
    pub(crate) fn record_commits(&mut self, initial_voters: &[u32], at: usize, node: &Node<ModelDisk>, last: LogIndex) {
        let commit = node.commit_index().0 as usize;
        if commit <= self.past.committed.len() {
            return;
        }
        let log = node.storage().log();
        let mut configurations = configurations(initial_voters, &log);
        configurations.retain(|(index, _)| *index <= last.0);
        let (_, newest) = configurations.pop().unwrap();
        for entry in &log[self.past.committed.len()..commit] {
            let holds = |id: NodeId| {
                let place = id.0 as usize - 1;
                let disk = if place == at { node.storage() } else { self.servers[place].node.storage() };
                disk.durable_term(entry.index) == Some(entry.term)
            };
            if !is_quorum(&newest, holds) {
                self.past.broken.get_or_insert(COMMIT_EVIDENCE);
            }
            self.past.committed.push(identity(entry));
        }
    }

    /// Removes responses with a term that the server has durably left, and checks that they have no effect.
    pub(crate) fn drop_obsolete_responses(&mut self, at: usize) {
        let server = Arc::clone(&self.servers[at]);
        let durable = server.node.storage().durable_hard_state().current_term;
        let is_obsolete = |message: &Message| match &message.body {
            Body::PreVoteResponse(response) => response.next_term <= durable && message.term <= durable,
            Body::RequestVoteResponse(_) | Body::AppendEntriesResponse(_) | Body::HeartbeatResponse(_) => {
                message.term < durable
            }
            _ => false,
        };
        let mut have_no_effect = true;
        self.network.retain(|sent| {
            let obsolete = sent.message.to.0 as usize == at + 1 && is_obsolete(&sent.message);
            if obsolete {
                let mut node = server.node.clone();
                let actions = node.step(Message::clone(&sent.message));
                have_no_effect &= actions.is_empty() && digest(&node) == server.digest;
            }
            !obsolete
        });
        if !have_no_effect {
            self.past.broken.get_or_insert(PROMISES);
        }
    }
}

impl ClusterPast {
    pub(crate) fn check_promise(&mut self, message: &Message, disk: &ModelDisk) {
        let hard_state = disk.durable_hard_state();
        let kept = hard_state.current_term >= message.term
            && match &message.body {
                Body::RequestVoteResponse(response) => {
                    !response.vote_granted || hard_state.voted_for == Some(message.to)
                }
                Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => {
                    disk.durable_term(*match_index).is_some_and(|term| disk.term(*match_index) == Ok(term))
                }
                _ => true,
            };
        if !kept {
            self.broken.get_or_insert(PROMISES);
        }
    }

    pub(crate) fn agrees(&self, log: &[Entry]) -> bool {
        log.iter().zip(&self.committed).all(|(entry, committed)| identity(entry) == *committed)
    }
}

fn identity(entry: &Entry) -> EntryIdentity {
    (entry.term, entry.payload.kind(), Bytes::copy_from_slice(entry.payload.bytes()))
}
