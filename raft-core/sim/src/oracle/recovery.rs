//! Invariants 18 and 19, which also hold when the operator begins a new lineage (faults M12, M13).
//!
//! The oracle numbers the lineages itself, and does not rely on the ids that the servers send. It checks invariants 1
//! to 17 for the current lineage. For the *outsiders*, which belong to an earlier lineage or were wiped, it makes only
//! the checks that concern a single server.

use raft_core::error::StorageError;
use raft_core::{Configuration, LogIndex, NodeId, Storage};

use super::past::{ClusterPast, check};
use super::shadow::{EntryMark, ShadowState};
use super::{NodeView, ObservedServer, Oracle};
use crate::report::Failure;

/// The number of a lineage that wiped servers have begun.
const WIPED_LINEAGE: u32 = u32::MAX;

/// Where a server's data comes from.
#[derive(Debug, Default)]
pub(super) struct DiskHistory {
    pub(super) is_outsider: bool,
    /// `None` for an outsider that began with an empty disk, until it leads.
    lineage: Option<u32>,
    /// The newest acknowledged write that this disk has had.
    acknowledged: Option<(LogIndex, EntryMark)>,
    /// Whether the process has received a message from a server with acknowledged writes.
    has_reached_data: bool,
    /// The sender of the current input, if it belongs to another lineage, and the last entry before that input.
    foreign_input: Option<(NodeId, LogIndex)>,
}

impl Oracle {
    /// Call this when a server no longer belongs to the current lineage. It does again once it is
    /// [`wiped`](Self::wiped).
    pub(crate) fn excluded(&mut self, id: NodeId) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.disk_history.is_outsider = true;
            server.disk_history.lineage = server.is_known.then_some(self.recoveries.len() as u32);
        }
    }

    /// Call this when the operator has made a stopped server the only member. Its whole log will be committed.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub(crate) fn recovered(&mut self, id: NodeId, storage: &impl Storage) -> Result<(), StorageError> {
        let log = ShadowState::read(storage)?.log;
        self.past = ClusterPast::default();
        self.acknowledged = None;
        for index in (log.base().0..=log.last().0).map(LogIndex) {
            // The past is empty, so nothing can contradict the entry.
            let _ = log.get(index).map(|mark| self.past.record_commit(id, mark.term, index, mark));
        }
        self.lost_disks.clear();
        self.recoveries.push(log.last());
        if let Some(server) = self.servers.get_mut(&id) {
            server.is_known = false;
            server.disk_history.is_outsider = false;
        }
        Ok(())
    }

    /// Call this before a server handles a message.
    pub(crate) fn delivered(&mut self, from: NodeId, to: NodeId) {
        let Some(sender) = self.servers.get(&from) else { return };
        let has_data = sender.disk_history.acknowledged.is_some();
        let lineage = self.lineage_of(sender);
        let own = self.servers.get(&to).and_then(|receiver| self.lineage_of(receiver));
        let Some(receiver) = self.servers.get_mut(&to) else { return };
        receiver.disk_history.has_reached_data |= has_data;
        if receiver.disk_history.acknowledged.is_some() && lineage.zip(own).is_some_and(|(lineage, own)| lineage != own)
        {
            receiver.disk_history.foreign_input = Some((from, receiver.tap.borrow().live.log.last()));
        }
    }

    fn lineage_of(&self, server: &ObservedServer) -> Option<u32> {
        if server.disk_history.is_outsider { server.disk_history.lineage } else { Some(self.recoveries.len() as u32) }
    }

    pub(super) fn record_acknowledged(&mut self, index: LogIndex, mark: EntryMark) {
        self.acknowledged = self.acknowledged.filter(|(newest, _)| *newest > index).or(Some((index, mark)));
        self.servers.values_mut().for_each(|server| server.note_acknowledged(Some((index, mark))));
    }
}

impl ObservedServer {
    pub(super) fn note_acknowledged(&mut self, write: Option<(LogIndex, EntryMark)>) {
        let Some((index, mark)) = write.filter(|_| !self.disk_history.is_outsider) else { return };
        let is_newer = self.disk_history.acknowledged.is_none_or(|(known, _)| known < index);
        if is_newer && self.tap.borrow().durable.log.get(index).is_some_and(|held| held.agrees(mark)) {
            self.disk_history.acknowledged = Some((index, mark));
        }
    }

    /// A crash may undo what the server has learned from messages.
    pub(super) const fn forget_messages(&mut self) {
        self.disk_history.has_reached_data = false;
    }

    /// Checks the last input, which has changed the server from `before` to `now`.
    pub(super) fn check_disk_history(&mut self, before: &NodeView, now: &NodeView) -> Result<(), Failure> {
        let tap = self.tap.borrow();
        let disk_history = &mut self.disk_history;
        let id = tap.server;
        let log = &tap.live.log;
        if let Some((from, last)) = disk_history.foreign_input.take() {
            // After any input, a server may apply entries that it already knew to be committed.
            let is_unchanged = NodeView { applied: now.applied, ..*before } == *now && log.last() == last;
            check(is_unchanged, "lineages are not mixed", || {
                format!(
                    "a message from server {from} of another lineage changes server {id} from {before:?} to {now:?}"
                )
            })?;
        }
        if disk_history.is_outsider && now.leads() {
            // Wiped servers can only elect a leader of a lineage of their own.
            disk_history.lineage.get_or_insert(WIPED_LINEAGE);
        } else if disk_history.lineage == Some(WIPED_LINEAGE) && tap.live.hard_state.lineage.is_known() {
            // Until its log records disks, a former leader has no commands, and may join the lineage of another server.
            disk_history.lineage.take_if(|_| !tap.configurations.iter().any(|(_, held)| records_disks(held)));
        }
        let creates_cluster = now.leads() && !before.leads() && log.last() == LogIndex(1);
        check(!(creates_cluster && disk_history.has_reached_data), "no second cluster", || {
            format!("server {id} has reached a server with data, but creates a cluster")
        })?;
        let Some((index, mark)) = disk_history.acknowledged.filter(|_| tap.changes.any) else { return Ok(()) };
        check(log.holds(index, mark), "acknowledged writes stay", || {
            format!("server {id} has lost {mark} at {index}, which a client has seen acknowledged")
        })
    }
}

fn records_disks(configuration: &Configuration) -> bool {
    configuration.voters().iter().any(|id| configuration.incarnation(*id).is_known())
}
