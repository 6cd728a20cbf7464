//! Decides when the log is compacted, and when a snapshot is needed (§7).
//!
//! A state in memory needs a snapshot for each compaction. A [database](crate::machine::DurableState) only has to flush. The log then
//! gets a *marker*: a snapshot without bytes. A real snapshot replaces the marker if a follower or a backup needs one.
//!
//! That snapshot is written to the storage, not streamed from the database. This costs disk space for one more copy. In
//! return, storages and transfers need only one kind of snapshot, and a slow transfer holds no read transaction open.
//!
//! Commands wait while a state is frozen or flushed, so the servers do so at different times (fault A6). A server whose interval begins at the same
//! entry as that of another one shortens it once, by less than half. The offset then remains, at no further cost.
//!
//! Invariant: a marker is before the last applied entry. So a real snapshot is always newer, as the storage requires.

use alloc::boxed::Box;

use bytes::Bytes;

use crate::node::state::progress::{Progress, ProgressState};
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::StorageError;
use crate::types::event::Event;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::{Digest, LogIndex, NodeId};

#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// Whether the latest snapshot must free space, and therefore keeps no entries for lagging followers (fault D17).
    pub(crate) discards_tail: bool,
    /// Size of the entries applied since the last snapshot has begun, or since the last flush.
    pub(crate) applied_bytes: usize,
    /// Size of the last real snapshot in bytes.
    pub(crate) snapshot_bytes: u64,
    /// The server whose interval has begun at the same entry.
    pub(crate) in_step_with: Option<NodeId>,
    /// The last marker; 0 if there was none.
    marker_index: LogIndex,
    /// A marker that is not installed yet. The database has flushed an entry after it.
    pub(crate) flushed: Option<Box<SnapshotMeta>>,
    /// A backup or a follower needs the installed snapshot, which therefore stays until this tick.
    pinned_until: u64,
    /// After a failed snapshot, followers and backups cause no other one before this tick.
    pub(crate) retry_at: u64,
    /// The last snapshot that was cancelled because the disk was full: its index, and the free space that it needs.
    pub(crate) cancelled: (LogIndex, u64),
}

impl Compaction {
    /// `snapshot_bytes` is the size of the `installed` snapshot, if known.
    pub(crate) fn new(installed: &SnapshotMeta, snapshot_bytes: u64, applied_bytes: usize) -> Self {
        let marker_index = if installed.state.is_none() { installed.last_included_index } else { LogIndex(0) };
        let in_step_with = (installed.last_included_index == LogIndex(0)).then_some(ALL_SERVERS);
        Self { applied_bytes, snapshot_bytes, in_step_with, marker_index, ..Self::default() }
    }

    pub(crate) fn begin_interval(&mut self) {
        let follows_upgrade = core::mem::take(&mut self.applied_bytes) == usize::MAX;
        self.in_step_with = follows_upgrade.then_some(ALL_SERVERS);
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// A chunk of the installed snapshot, for a backup; `None` if there is no snapshot. Compaction waits while a backup makes
    /// progress.
    ///
    /// If the state is in a database, this may first begin a snapshot. Until that is installed, the chunk is empty and not
    /// `done`: ask again later.
    ///
    /// # Errors
    /// The storage cannot be read, the snapshot is shorter than `offset`, or it cannot be written.
    pub fn snapshot_chunk(&mut self, offset: u64, max_bytes: usize) -> Result<Option<SnapshotChunk>, StorageError> {
        let meta = self.node.storage().snapshot_meta()?;
        let is_marker = meta.state.is_none() && meta.last_included_index > LogIndex(0);
        if is_marker && (self.is_halted() || self.node.now() < self.compaction.retry_at) {
            return Err(StorageError::Io { what: "no snapshot of the database can be written".into() });
        }
        self.pin_snapshot(BACKUP_TIMEOUTS);
        if meta.last_included_index == LogIndex(0) {
            return Ok(None);
        }
        if is_marker || !self.is_snapshot_durable() {
            self.run();
            return Ok(Some(SnapshotChunk { meta, offset, data: Bytes::new(), done: false }));
        }
        let data = self.node.storage().snapshot_chunk(meta.last_included_index, offset, max_bytes)?;
        Ok(Some(SnapshotChunk { meta, offset, done: data.len() < max_bytes, data }))
    }

    /// Delays compaction by at least this number of election timeouts.
    pub(crate) fn pin_snapshot(&mut self, timeouts: u64) {
        let until = self.node.now().saturating_add(self.election_timeouts(timeouts));
        self.compaction.pinned_until = self.compaction.pinned_until.max(until);
    }

    /// Whether a real snapshot should begin now.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        if self.facts.is_durable {
            return self.is_snapshot_awaited()
                && self.node.now() >= self.compaction.retry_at
                && self.may_begin_snapshot();
        }
        // Only the log can correct an unverified state (fault A1).
        let is_unverified = || self.dispute().is_some() || self.awaits_digest_entry();
        self.needs_compaction() && self.may_compact() && self.may_begin_snapshot() && !is_unverified()
    }

    /// Whether a snapshot may delay writes. Otherwise the log could grow faster than its snapshot is written.
    pub(crate) fn is_snapshot_urgent(&self) -> bool {
        self.needs_compaction()
            || self.is_snapshot_awaited()
            || self.compaction.discards_tail
            || self.snapshot_excess() > 0
    }

    /// The marker to install once the database has flushed the entries that are applied next, if one is due.
    pub(crate) fn next_marker(&mut self) -> Result<Option<SnapshotMeta>, StorageError> {
        if !(self.facts.is_durable && self.needs_compaction() && self.has_new_state()) {
            return Ok(None);
        }
        self.compaction.begin_interval();
        self.describe_state().map(Some)
    }

    /// Describes the state after the last applied entry, without its digest.
    pub(crate) fn describe_state(&self) -> Result<SnapshotMeta, StorageError> {
        let meta = self.node.describe_snapshot(Digest([0; 32]))?;
        Ok(SnapshotMeta { state: None, apply_state: self.apply_state.clone(), ..meta })
    }

    /// The event that installs the flushed marker, unless that must wait.
    pub(crate) fn take_marker(&mut self) -> Option<Event> {
        if self.compaction.flushed.is_none() || !self.may_install_marker() {
            return None;
        }
        let meta =
            *self.compaction.flushed.take().filter(|it| it.last_included_index > self.node.log().snapshot_index())?;
        mark!(DatabaseCompacted);
        self.compaction.marker_index = meta.last_included_index;
        let chunk = SnapshotChunk { meta, offset: 0, data: Bytes::new(), done: true }.into();
        Some(Event::SnapshotChunk { chunk, discards_tail: self.compaction.discards_tail })
    }

    fn may_install_marker(&self) -> bool {
        let is_writing_snapshot = self.snapshot.is_some() || self.node.active_incoming_snapshot().is_some();
        !is_writing_snapshot && !self.is_halted() && self.may_compact() && self.node.storage().has_space_for_snapshot(0)
    }

    /// A new snapshot must not replace one that a follower or a backup is reading.
    fn may_compact(&self) -> bool {
        !self.node.must_delay_compaction(|id| self.growth.is_reported_low(id))
            && self.node.now() >= self.compaction.pinned_until
    }

    fn may_begin_snapshot(&self) -> bool {
        self.has_new_state() && !self.is_halted() && self.snapshot.is_none() && !self.is_machine_away()
    }

    /// Whether the state is newer than the installed snapshot, and may replace it.
    fn has_new_state(&self) -> bool {
        self.node.last_applied() > self.node.log().snapshot_index() && !self.is_starting()
    }

    /// The interval grows with the state. Otherwise a large state would be written again and again for a few commands. For a
    /// database, this only applies while a follower would need another snapshot.
    fn needs_compaction(&self) -> bool {
        if self.growth.needs_compaction() {
            return true;
        }
        let Compaction { applied_bytes, snapshot_bytes, .. } = self.compaction;
        let applied_bytes = self.staggered(applied_bytes);
        if self.limits.snapshot_every_bytes.is_none_or(|every| applied_bytes < every.max(1)) {
            return false;
        }
        let removed = self.node.log().last_removed(self.node.last_applied(), self.node.config().tail_entries);
        let is_cheap = self.facts.is_durable && !self.has_active_follower(|its| its.match_index() < removed);
        is_cheap || crate::replica::disk::free_space::length_of(applied_bytes) >= snapshot_bytes
    }

    /// Counts applied bytes up to twice, by the distance among the voters from the server with which this one is in step.
    fn staggered(&self, bytes: usize) -> usize {
        // This runs after each event, so it returns early while no result could end the interval.
        let is_near = self.limits.snapshot_every_bytes.is_some_and(|every| bytes >= every / 2);
        let Some(other) = self.compaction.in_step_with.filter(|_| is_near) else { return bytes };
        let voters = self.node.configuration().voters();
        let rank = |id| voters.iter().filter(|voter| **voter < id).count();
        let count = voters.len().max(1);
        let distance = rank(self.node.id()).saturating_add(count).saturating_sub(rank(other)) % count;
        bytes.saturating_add((bytes / count).saturating_mul(distance))
    }

    /// Whether a follower or a backup needs a snapshot, but there is only a marker.
    pub(crate) fn is_snapshot_awaited(&self) -> bool {
        let index = self.compaction.marker_index;
        index > LogIndex(0)
            && index == self.node.log().snapshot_index()
            && (self.node.now() < self.compaction.pinned_until
                || self.has_active_follower(|its| its.state() == ProgressState::Snapshot { index }))
    }

    fn has_active_follower(&self, is_meant: impl Fn(&Progress) -> bool) -> bool {
        let timeout = self.node.config().election_timeout_ticks;
        let now = self.node.now();
        let followers = self.node.as_leader().map_or(&[][..], |leader| leader.followers());
        followers.iter().any(|(_, its)| is_meant(its) && its.has_responded_within(timeout, now))
    }
}

/// No server has this id. It has the rank of the first voter.
const ALL_SERVERS: NodeId = NodeId(0);

/// After this number of election timeouts without a request, a backup no longer delays compaction.
const BACKUP_TIMEOUTS: u64 = 16;
