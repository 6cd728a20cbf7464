//! Decides when the log is compacted, and when a snapshot is needed (§7). `Replica::run` asks after each event.
//!
//! The log is compacted once per *interval*: after `Limits::snapshot_every_bytes` of entries were applied.
//!
//! A state in memory needs a snapshot for each compaction. A [database](crate::machine::DurableState) only has to
//! flush. The log then gets a *placeholder*: a snapshot without bytes. A real snapshot replaces the placeholder if a
//! follower or a backup needs one.
//!
//! That snapshot is written to the storage, not streamed from the database. This costs disk space for one more copy. In
//! return, storages and transfers need only one kind of snapshot, and a slow transfer holds no read transaction open.
//!
//! Commands wait while a state is frozen or flushed, so the servers should do so at different times. A server whose
//! interval begins at the same entry as that of another one is *in step* with it, and shortens that interval by less
//! than half. The offset then remains, at no further cost.
//!
//! Invariant: a placeholder is before the last applied entry. So a real snapshot is always newer, as the storage
//! requires.

use alloc::boxed::Box;

use bytes::Bytes;

use crate::node::state::progress::{Progress, ProgressState};
use crate::replica::Replica;
use crate::replica::request::length_of;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::StorageError;
use crate::types::event::Event;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::{LogIndex, NodeId};

/// The progress of the current interval, and the reasons to delay the next compaction.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// Whether the latest snapshot must free disk space, and therefore keeps no entries for lagging followers.
    pub(crate) discards_tail: bool,
    /// Size of the entries applied since the last snapshot has begun, or since the last flush. The work of costly
    /// commands counts too. An upgrade sets it to `usize::MAX`, so that a compaction is due at once.
    pub(crate) applied_bytes: usize,
    /// Size of the last real snapshot in bytes.
    pub(crate) snapshot_bytes: u64,
    /// The server whose interval has begun at the same entry, or `ALL_SERVERS`. `None` if the interval is not
    /// shortened.
    pub(crate) in_step_with: Option<NodeId>,
    /// The last placeholder; 0 if there was none.
    placeholder_index: LogIndex,
    /// A placeholder that is not installed yet. The database has flushed an entry after it.
    pub(crate) flushed: Option<Box<SnapshotMeta>>,
    /// A backup or a follower needs the installed snapshot, which is therefore *pinned*: it and the log stay until this
    /// tick.
    pinned_until: u64,
    /// After a failed snapshot, followers, backups and a low disk cause no other one before this tick.
    pub(crate) retry_at: u64,
    /// The last snapshot that was cancelled because the disk was full: its index, and the free space that it needs.
    pub(crate) cancelled: (LogIndex, u64),
}

impl Compaction {
    /// Returns the state at the start. `snapshot_bytes` is the size of the `installed` snapshot, if known.
    pub(crate) fn new(installed: &SnapshotMeta, snapshot_bytes: u64, applied_bytes: usize) -> Self {
        // A placeholder has no digest of the state.
        let placeholder_index = if installed.state.is_none() { installed.last_included_index } else { LogIndex(0) };
        // The first interval of all servers begins at the first entry.
        let in_step_with = if installed.last_included_index == LogIndex(0) { Some(ALL_SERVERS) } else { None };
        Self { applied_bytes, snapshot_bytes, in_step_with, placeholder_index, ..Self::default() }
    }

    /// Begins the next interval, because a snapshot or a flush begins.
    pub(crate) fn begin_interval(&mut self) {
        // An upgrade (the activation of a new version) sets the count to the maximum. All servers then compact at the
        // same entry, so they are in step again.
        let follows_upgrade = self.applied_bytes == usize::MAX;
        self.in_step_with = if follows_upgrade { Some(ALL_SERVERS) } else { None };
        self.applied_bytes = 0;
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Returns a chunk of the installed snapshot, for a backup; `None` if there is no snapshot. Compaction waits while
    /// a backup makes progress.
    ///
    /// If the state is in a database, this may first begin a snapshot. Until that is installed, the chunk is empty and
    /// not `done`: ask again later.
    ///
    /// # Errors
    /// The storage cannot be read, the snapshot is shorter than `offset`, or it cannot be written.
    pub fn snapshot_chunk(&mut self, offset: u64, max_bytes: usize) -> Result<Option<SnapshotChunk>, StorageError> {
        let meta = self.node.storage().snapshot_meta()?;
        let is_placeholder = meta.state.is_none() && meta.last_included_index > LogIndex(0);
        // The backup needs a real snapshot, and must not wait for one if the server has halted or the last attempt has
        // just failed. A backup that fails here sets no pin, which would only delay compaction.
        if is_placeholder && (self.node.is_halted() || self.node.now() < self.compaction.retry_at) {
            return Err(StorageError::Io { what: "no snapshot of the database can be written".into() });
        }

        // The pin is needed even without a snapshot: the backup then copies the log from its first entry.
        self.pin_snapshot(BACKUP_TIMEOUTS);
        if meta.last_included_index == LogIndex(0) {
            return Ok(None);
        }
        // There is nothing to read yet: the snapshot has no bytes, or its install is not synced to the disk. A pinned
        // placeholder makes a real snapshot due, and `run` begins it.
        if is_placeholder || !self.is_snapshot_durable() {
            self.run();
            return Ok(Some(SnapshotChunk { meta, offset, data: Bytes::new(), done: false }));
        }

        let data = self.node.storage().snapshot_chunk(meta.last_included_index, offset, max_bytes)?;
        Ok(Some(SnapshotChunk { meta, offset, done: data.len() < max_bytes, data }))
    }

    /// Delays compaction by at least this number of election timeouts.
    pub(crate) fn pin_snapshot(&mut self, timeouts: u64) {
        let until = self.node.now().saturating_add(self.node.election_timeouts(timeouts));
        self.compaction.pinned_until = self.compaction.pinned_until.max(until);
    }

    /// Whether a real snapshot should begin now.
    pub(crate) fn is_snapshot_due(&self) -> bool {
        // Here, *durable* means that the state is in a database. Its log is compacted with placeholders, so it only
        // needs a snapshot for a follower or a backup.
        if self.machine.facts().is_durable {
            return self.is_snapshot_awaited()
                && self.node.now() >= self.compaction.retry_at
                && self.may_begin_snapshot();
        }

        // The state may be wrong while the servers' digests differ or are still to be compared. Only the log can
        // correct it, so the log must stay (fault A1).
        let is_unverified = || self.machine.dispute().is_some() || self.machine.awaits_digest_entry(&self.node);
        self.needs_compaction() && self.may_compact() && self.may_begin_snapshot() && !is_unverified()
    }

    /// Whether the running snapshot may delay writes. It may if the next one is already due, so that the log does not
    /// grow faster than it is compacted. It also may if a follower or a backup waits for it, or if it must free disk
    /// space or memory.
    pub(crate) fn is_snapshot_urgent(&self) -> bool {
        self.needs_compaction()
            || self.is_snapshot_awaited()
            || self.machine.is_dry_run_ready()
            || self.compaction.discards_tail
            || self.snapshot_excess() > 0
    }

    /// Returns whether the database must flush the entries that are applied next, so that a placeholder can be installed.
    /// This begins the next interval.
    pub(crate) fn begin_flush(&mut self) -> bool {
        let is_due = self.machine.facts().is_durable && self.needs_compaction() && self.has_new_state();
        if is_due {
            self.compaction.begin_interval();
        }
        is_due
    }

    /// Returns the event that installs the flushed placeholder, unless that must wait.
    pub(crate) fn take_placeholder(&mut self) -> Option<Event> {
        if self.compaction.flushed.is_none() || !self.may_install_placeholder() {
            return None;
        }
        let meta = *self.compaction.flushed.take()?;
        // A newer snapshot was installed while the placeholder waited.
        if meta.last_included_index <= self.node.log().snapshot_index() {
            return None;
        }

        mark!(DatabaseCompacted);
        self.compaction.placeholder_index = meta.last_included_index;
        let chunk = SnapshotChunk { meta, offset: 0, data: Bytes::new(), done: true }.into();
        Some(Event::SnapshotChunk { chunk, discards_tail: self.compaction.discards_tail })
    }

    /// Whether a placeholder may be written now. It is stored like a snapshot, so it waits while a real one is being
    /// created or received.
    fn may_install_placeholder(&self) -> bool {
        let is_writing_snapshot = self.snapshot.is_some() || self.node.active_incoming_snapshot().is_some();
        !is_writing_snapshot
            && !self.node.is_halted()
            && self.may_compact()
            && self.node.storage().has_space_for_snapshot(0)
    }

    /// Whether the installed snapshot and the log may be replaced. They must stay while a follower or a backup is
    /// reading them.
    fn may_compact(&self) -> bool {
        // `growth` has the followers' reports that their disks are nearly full. Such a follower may drop all chunks, so
        // it only delays compaction once it has accepted one.
        !self.node.must_delay_compaction(|id| self.growth.is_reported_low(id))
            && self.node.now() >= self.compaction.pinned_until
    }

    fn may_begin_snapshot(&self) -> bool {
        // The state machine is *away* while a task on another thread has it. Its state may be changing then.
        let is_machine_free =
            !self.machine.is_away() && !self.machine.is_dry_run_ready() && !self.machine.is_database_in_backup();
        self.has_new_state() && !self.node.is_halted() && self.snapshot.is_none() && is_machine_free
    }

    /// Whether the state is newer than the installed snapshot, and may replace it.
    fn has_new_state(&self) -> bool {
        self.node.last_applied() > self.node.log().snapshot_index() && !self.machine.is_starting(&self.node)
    }

    /// Whether the interval has ended, or the disk needs space.
    fn needs_compaction(&self) -> bool {
        // `growth` watches the free space (`disk/growth.rs`), and asks for an early compaction to free some.
        if self.growth.needs_compaction() {
            return true;
        }
        let Compaction { applied_bytes, snapshot_bytes, .. } = self.compaction;
        let applied_bytes = self.staggered(applied_bytes);
        if self.limits.snapshot_every_bytes.is_none_or(|every| applied_bytes < every.max(1)) {
            return false;
        }

        // A placeholder is cheap, unless it removes entries that a follower still needs: that would cause a real
        // snapshot.
        let removed = self.node.log().last_removed(self.node.last_applied(), self.node.config().tail_entries);
        let is_cheap = self.machine.facts().is_durable && !self.has_active_follower(|its| its.match_index() < removed);
        // In all other cases, the interval grows with the state. Otherwise a large state would be written again and
        // again for a few commands.
        is_cheap || length_of(applied_bytes) >= snapshot_bytes
    }

    /// Scales the applied `bytes` up, so that servers that are in step end their intervals at different entries.
    ///
    /// The factor is `1 + distance / voters`, where `distance` counts the voters from the other server to this one, in
    /// the cyclic order of their ids. Three voters get the factors 1, 4/3 and 5/3.
    fn staggered(&self, bytes: usize) -> usize {
        let Some(other) = self.compaction.in_step_with else { return bytes };
        // This runs after each event. The factor is below 2, so the first half of the interval needs no calculation.
        let is_near_end = self.limits.snapshot_every_bytes.is_some_and(|every| bytes >= every / 2);
        if !is_near_end {
            return bytes;
        }

        let voters = self.node.configuration().voters();
        let rank = |id| voters.iter().filter(|voter| **voter < id).count();
        let count = voters.len().max(1);
        let distance = rank(self.node.id()).saturating_add(count).saturating_sub(rank(other)) % count;
        bytes.saturating_add((bytes / count).saturating_mul(distance))
    }

    /// Whether a follower or a backup needs a snapshot, but there is only a placeholder.
    pub(crate) fn is_snapshot_awaited(&self) -> bool {
        let index = self.compaction.placeholder_index;
        let is_placeholder_installed = index > LogIndex(0) && index == self.node.log().snapshot_index();
        if !is_placeholder_installed {
            return false;
        }
        let is_pinned = self.node.now() < self.compaction.pinned_until;
        is_pinned || self.has_active_follower(|its| its.state() == ProgressState::Snapshot { index })
    }

    /// Whether this server leads, and a follower for which `is_meant` holds has responded within an election timeout.
    fn has_active_follower(&self, is_meant: impl Fn(&Progress) -> bool) -> bool {
        let timeout = self.node.config().election_timeout_ticks;
        let now = self.node.now();
        let followers = self.node.as_leader().map_or(&[][..], |leader| leader.followers());
        followers.iter().any(|(_, its)| is_meant(its) && its.has_responded_within(timeout, now))
    }
}

/// Stands for all servers in `in_step_with`. No server has the id 0. It is below all others, so `staggered` counts the
/// distance from the first voter.
const ALL_SERVERS: NodeId = NodeId(0);

/// After this number of election timeouts without a request, a backup no longer delays compaction: about 5 s by
/// default.
const BACKUP_TIMEOUTS: u64 = 16;
