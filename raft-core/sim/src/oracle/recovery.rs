//! Invariants 18 and 19: lineages are not mixed, and acknowledged writes stay (faults M12, M13 of
//! raft-core/tests/faults.md).
//!
//! A *lineage* is all logs that grew from one beginning: a new cluster, a forced recovery or a restore. The oracle
//! numbers the lineages itself, and does not rely on the ids that the servers send. It compares only the servers of the
//! current lineage. For the *outsiders*, which belong to an earlier lineage or were wiped, it makes only the checks
//! that concern a single server. A server *has data* if its disk has had a write that was acknowledged to a client.

use raft_core::error::StorageError;
use raft_core::status::RoleName;
use raft_core::{LogIndex, NodeId, Storage};

use super::past::{ClusterPast, check};
use super::shadow::{EntryMark, ShadowState};
use super::{NodeView, ObservedServer, Oracle};
use crate::report::Failure;

/// Where a server's data comes from.
#[derive(Debug, Default)]
pub(super) struct DiskHistory {
    pub(super) is_outsider: bool,
    /// The lineage of an outsider. `None` for one that began with an empty disk.
    lineage: Option<u32>,
    /// The newest acknowledged write that this disk has had.
    acknowledged: Option<(LogIndex, EntryMark)>,
    /// The sender of the current input, if it belongs to another lineage, the last entry before that input, and
    /// whether it's a greeting.
    foreign_input: Option<(NodeId, LogIndex, bool)>,
}

impl Oracle {
    /// Makes a server an outsider, until it is [`wiped`](Self::wiped) or [`recovered`](Self::recovered).
    pub(crate) fn excluded(&mut self, id: NodeId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.disk_history.is_outsider = true;
            server.reads.clear();
            server.disk_history.lineage = if server.is_known { Some(self.recoveries.len() as u32) } else { None };
        }
    }

    /// Begins a new lineage, after the operator has made a stopped server the only member. Its whole log counts as
    /// committed.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub(crate) fn recovered(&mut self, id: NodeId, storage: &impl Storage) -> Result<(), StorageError> {
        let log = ShadowState::read(storage)?.log;
        self.past = ClusterPast::default();
        self.acknowledged = None;
        for index in (log.base().0..=log.last().0).map(LogIndex) {
            let Some(mark) = log.get(index) else { continue };
            // The past is empty, so nothing can contradict the entry.
            let _ = self.past.record_commit(id, mark.term, index, mark);
        }
        self.lost_disks.clear();
        self.recoveries.push(log.last());
        if let Some(server) = self.servers.get_mut(&id) {
            // The recovery has bypassed the tap, so the next start must read the storage afresh.
            server.is_known = false;
            server.disk_history.is_outsider = false;
        }
        Ok(())
    }

    /// Records the origin of a message, for the checks after the input. Call this before the server handles it.
    pub(crate) fn delivered(&mut self, from: NodeId, to: NodeId, is_greeting: bool) {
        let Some(sender) = self.servers.get(&from) else { return };
        let lineage = self.lineage_of(sender);
        let own = self.servers.get(&to).and_then(|receiver| self.lineage_of(receiver));
        let Some(receiver) = self.servers.get_mut(&to) else { return };
        let is_foreign = lineage.zip(own).is_some_and(|(lineage, own)| lineage != own);
        // A server without data loses nothing if it joins another lineage.
        if is_foreign && receiver.disk_history.acknowledged.is_some() {
            receiver.disk_history.foreign_input = Some((from, receiver.tap.borrow().live.log.last(), is_greeting));
        }
    }

    /// Returns the number of a server's lineage, or `None` if it has none yet.
    fn lineage_of(&self, server: &ObservedServer) -> Option<u32> {
        if server.disk_history.is_outsider { server.disk_history.lineage } else { Some(self.recoveries.len() as u32) }
    }

    /// Records that a write was acknowledged to a client. Each disk that has the entry must keep it from now on.
    pub(super) fn record_acknowledged(&mut self, index: LogIndex, mark: EntryMark) {
        if self.acknowledged.is_none_or(|(newest, _)| newest <= index) {
            self.acknowledged = Some((index, mark));
        }
        self.servers.values_mut().for_each(|server| server.note_acknowledged(Some((index, mark))));
    }
}

impl ObservedServer {
    /// Records that this disk must keep an acknowledged write, if it has the entry.
    pub(super) fn note_acknowledged(&mut self, write: Option<(LogIndex, EntryMark)>) {
        // The write belongs to the current lineage, so it does not bind an outsider.
        if self.disk_history.is_outsider {
            return;
        }
        let Some((index, mark)) = write else { return };
        let is_newer = self.disk_history.acknowledged.is_none_or(|(known, _)| known < index);
        if is_newer && self.tap.borrow().durable.log.get(index).is_some_and(|held| held.agrees(mark)) {
            self.disk_history.acknowledged = Some((index, mark));
        }
    }

    /// Checks the last input, which has changed the server from `before` to `now`.
    pub(super) fn check_disk_history(&mut self, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
        let tap = self.tap.borrow();
        let disk_history = &mut self.disk_history;
        let id = tap.server;
        let log = &tap.live.log;
        let foreign_input = disk_history.foreign_input.take();
        if let Some((from, last, is_greeting)) = foreign_input {
            // After any input, a server may apply entries that it already knew to be committed.
            let mut expected = NodeView { applied: now.applied, ..*before };
            // A greeting may be the last one that the server's own campaign has waited for after its start. A candidate
            // that can't store its vote halts as a follower.
            let has_campaigned =
                now.role == RoleName::PreCandidate || (now.term == before.term.next() && now.voted_for == Some(id));
            if is_greeting && has_campaigned {
                expected = NodeView { commit: before.commit, ..*now };
            }
            let is_unchanged = expected == *now && log.last() == last;
            check(is_unchanged, "lineages are not mixed", || {
                format!(
                    "a message from server {from} of another lineage changes server {id} from {before:?} to {now:?}"
                )
            })?;
        }
        // A new leader whose only entry is its own was elected with an empty log.
        let creates_cluster = now.leads() && !before.leads() && log.last() == LogIndex(1);
        check(!(creates_cluster && self.incarnation.is_known()), "no second cluster", || {
            format!("server {id} is elected with an empty log")
        })?;
        // Only a write or a restart can remove an entry.
        if !tap.changes.any {
            return Ok(());
        }
        let Some((index, mark)) = disk_history.acknowledged else { return Ok(()) };
        check(log.holds(index, mark), "acknowledged writes stay", || {
            format!("server {id} has lost {mark} at {index}, which a client has seen acknowledged")
        })
    }
}
