//! Decides when the log is compacted, and when a snapshot is needed (§7). The router asks after each event.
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

use super::MachineState;
use super::Snapshots;
use crate::node::Node;
use crate::node::state::progress::{Progress, ProgressState};
use crate::replica::request::length_of;
use crate::traits::storage::Storage;
use crate::types::WriteId;
use crate::types::error::StorageError;
use crate::types::event::Event;
use crate::types::message::Body;
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::{LogIndex, NodeId};

/// The progress of the current interval, and the reasons to delay the next compaction.
#[derive(Debug, Default)]
pub(super) struct Compaction {
    /// Whether the latest snapshot must free disk space, and therefore keeps no entries for lagging followers.
    pub(super) discards_tail: bool,
    /// Size of the entries applied since the last snapshot has begun, or since the last flush. The work of costly
    /// commands counts too. An upgrade sets it to `usize::MAX`, so that a compaction is due at once.
    pub(super) applied_bytes: usize,
    /// Size of the last real snapshot in bytes.
    pub(super) snapshot_bytes: u64,
    /// The server whose interval has begun at the same entry, or `ALL_SERVERS`. `None` if the interval is not
    /// shortened.
    pub(super) in_step_with: Option<NodeId>,
    /// The last placeholder; 0 if there was none.
    placeholder_index: LogIndex,
    /// A placeholder that is not installed yet. The database has flushed an entry after it.
    pub(super) flushed: Option<Box<SnapshotMeta>>,
    /// A backup or a follower needs the installed snapshot, which is therefore *pinned*: it and the log stay until this
    /// tick.
    pinned_until: u64,
    /// After a failed snapshot, followers, backups and a low disk cause no other one before this tick.
    pub(super) retry_at: u64,
    /// The last snapshot that was cancelled because the disk was full: its index, and the free space that it needs.
    pub(super) cancelled: (LogIndex, u64),
}

impl Compaction {
    /// Returns the state at the start. `snapshot_bytes` is the size of the `installed` snapshot, if known.
    pub(super) fn new(installed: &SnapshotMeta, snapshot_bytes: u64, applied_bytes: usize) -> Self {
        // A placeholder has no digest of the state.
        let placeholder_index = if installed.state.is_none() { installed.last_included_index } else { LogIndex(0) };
        // The first interval of all servers begins at the first entry.
        let in_step_with = if installed.last_included_index == LogIndex(0) { Some(ALL_SERVERS) } else { None };
        Self { applied_bytes, snapshot_bytes, in_step_with, placeholder_index, ..Self::default() }
    }

    /// Begins the next interval, because a snapshot or a flush begins.
    pub(super) fn begin_interval(&mut self) {
        // An upgrade (the activation of a new version) sets the count to the maximum. All servers then compact at the
        // same entry, so they are in step again.
        let follows_upgrade = self.applied_bytes == usize::MAX;
        self.in_step_with = if follows_upgrade { Some(ALL_SERVERS) } else { None };
        self.applied_bytes = 0;
    }
}

impl Snapshots {
    /// Returns a chunk of the installed snapshot for a backup, and delays compaction. An empty chunk that isn't `done`
    /// means that the snapshot has yet to be written.
    pub(in crate::replica) fn installed_chunk(
        &mut self,
        node: &Node<impl Storage>,
        offset: u64,
        max_bytes: usize,
        durable: WriteId,
    ) -> Result<Option<SnapshotChunk>, StorageError> {
        let meta = node.storage().snapshot_meta()?;
        let is_placeholder = meta.state.is_none() && meta.last_included_index > LogIndex(0);
        // The backup needs a real snapshot, and must not wait for one if the server has halted or the last attempt has
        // just failed. A backup that fails here sets no pin, which would only delay compaction.
        if is_placeholder && (node.is_halted() || node.now() < self.compaction.retry_at) {
            return Err(StorageError::Io { what: "no snapshot of the database can be written".into() });
        }

        // The pin is needed even without a snapshot: the backup then copies the log from its first entry.
        self.pin_snapshot(node, BACKUP_TIMEOUTS);
        if meta.last_included_index == LogIndex(0) {
            return Ok(None);
        }
        // There is nothing to read yet: the snapshot has no bytes, or its install is not synced to the disk. A pinned
        // placeholder makes a real snapshot due.
        if is_placeholder || !self.is_snapshot_durable(node, durable) {
            return Ok(Some(SnapshotChunk { meta, offset, data: Bytes::new(), done: false }));
        }

        let data = node.storage().snapshot_chunk(meta.last_included_index, offset, max_bytes)?;
        Ok(Some(SnapshotChunk { meta, offset, done: data.len() < max_bytes, data }))
    }

    /// Delays compaction by at least this number of election timeouts.
    pub(super) fn pin_snapshot(&mut self, node: &Node<impl Storage>, timeouts: u64) {
        let until = node.now().saturating_add(node.election_timeouts(timeouts));
        self.compaction.pinned_until = self.compaction.pinned_until.max(until);
    }

    /// Whether a real snapshot should begin now.
    fn is_snapshot_due(&self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        // Here, *durable* means that the state is in a database. Its log is compacted with placeholders, so it only
        // needs a snapshot for a follower or a backup.
        if self.is_durable {
            return self.is_snapshot_awaited(node)
                && node.now() >= self.compaction.retry_at
                && self.may_begin_snapshot(node, machine);
        }

        // The state may be wrong while the servers' digests differ or are still to be compared. Only the log can
        // correct it, so the log must stay (fault A1).
        self.needs_compaction(node)
            && self.may_compact(node)
            && self.may_begin_snapshot(node, machine)
            && !machine.is_unverified
    }

    /// Whether [`should_begin`](Self::should_begin) may be true. It's asked after each event, so it must be cheap.
    pub(in crate::replica) fn may_be_due(&self, node: &Node<impl Storage>) -> bool {
        self.is_requested || if self.is_durable { self.is_snapshot_awaited(node) } else { self.needs_compaction(node) }
    }

    /// Whether a snapshot is requested, or is due and has its permit.
    pub(in crate::replica) fn should_begin(&mut self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        self.is_requested || (self.is_snapshot_due(node, machine) && self.request_snapshot_permit(node))
    }

    /// Requests the permit to create a snapshot, and returns whether that may begin now.
    ///
    /// A snapshot that a follower awaits needs no permit. That follower may hold a permit of its own host, so two hosts
    /// could otherwise wait for each other.
    pub(super) fn request_snapshot_permit(&mut self, node: &Node<impl Storage>) -> bool {
        self.is_snapshot_awaited(node) || self.permit.request()
    }

    /// Requests the permit to receive a snapshot, if `body` is a chunk that needs one. Returns `false` if the chunk
    /// must be dropped until the permit is granted. The leader sends it again.
    pub(super) fn take_permit_for(&mut self, node: &Node<impl Storage>, body: &Body) -> bool {
        let Body::InstallSnapshot(chunk) = body else { return true };
        // A snapshot of one chunk costs no more than an append.
        let is_small = chunk.offset == 0 && chunk.done;
        // The node does not store a snapshot whose entries are already committed here.
        let is_obsolete = chunk.meta.last_included_index <= node.commit_index();
        // A group needs the permit only to begin, and not for each chunk.
        let has_begun = self.progress(node).is_some();
        if is_small || is_obsolete || has_begun {
            return true;
        }

        let has_permit = self.permit.request();
        // The leader is waiting, so this request overtakes routine snapshots.
        self.permit.make_urgent();
        // Only the first chunk begins a transfer. After any other one, the grant is kept until that chunk arrives.
        if has_permit && chunk.offset == 0 {
            self.permit.clear();
        }
        has_permit
    }

    /// Whether the running snapshot may delay writes. It may if the next one is already due, so that the log does not
    /// grow faster than it is compacted. It also may if a follower or a backup waits for it, or if it must free disk
    /// space or memory.
    pub(super) fn is_snapshot_urgent(&self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        self.needs_compaction(node)
            || self.is_snapshot_awaited(node)
            || machine.is_dry_run_ready
            || self.compaction.discards_tail
            || self.snapshot_excess(&machine.usage) > 0
    }

    /// Returns whether the database must flush the entries that are applied next, so that a placeholder can be
    /// installed. This begins the next interval.
    pub(in crate::replica) fn begin_flush(&mut self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        let is_due = self.is_durable && self.needs_compaction(node) && self.has_new_state(node, machine);
        if is_due {
            self.compaction.begin_interval();
        }
        is_due
    }

    /// Returns the event that installs the flushed placeholder, unless that must wait.
    pub(in crate::replica) fn take_placeholder(&mut self, node: &Node<impl Storage>) -> Option<Event> {
        if self.compaction.flushed.is_none() || !self.may_install_placeholder(node) {
            return None;
        }
        let meta = *self.compaction.flushed.take()?;
        // A newer snapshot was installed while the placeholder waited.
        if meta.last_included_index <= node.log().snapshot_index() {
            return None;
        }

        mark!(DatabaseCompacted);
        self.compaction.placeholder_index = meta.last_included_index;
        let chunk = SnapshotChunk { meta, offset: 0, data: Bytes::new(), done: true }.into();
        Some(Event::SnapshotChunk { chunk, discards_tail: self.compaction.discards_tail })
    }

    /// Whether a placeholder may be written now. It is stored like a snapshot, so it waits while a real one is being
    /// created or received.
    fn may_install_placeholder(&self, node: &Node<impl Storage>) -> bool {
        let is_writing_snapshot = self.new.is_some() || node.active_incoming_snapshot().is_some();
        !is_writing_snapshot && !node.is_halted() && self.may_compact(node) && node.storage().has_space_for_snapshot(0)
    }

    /// Whether the installed snapshot and the log may be replaced. They must stay while a follower or a backup is
    /// reading them.
    fn may_compact(&self, node: &Node<impl Storage>) -> bool {
        // `growth` has the followers' reports that their disks are nearly full. Such a follower may drop all chunks, so
        // it only delays compaction once it has accepted one.
        !node.must_delay_compaction(|id| self.growth.is_reported_low(id)) && node.now() >= self.compaction.pinned_until
    }

    fn may_begin_snapshot(&self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        // The state machine is *away* while a task on another thread has it. Its state may be changing then.
        let is_machine_free = !machine.is_away && !machine.is_dry_run_ready && !machine.is_in_backup;
        self.has_new_state(node, machine) && !node.is_halted() && self.new.is_none() && is_machine_free
    }

    /// Whether the state is newer than the installed snapshot, and may replace it.
    fn has_new_state(&self, node: &Node<impl Storage>, machine: &MachineState) -> bool {
        node.last_applied() > node.log().snapshot_index() && !machine.is_starting
    }

    /// Whether the interval has ended, or the disk needs space.
    fn needs_compaction(&self, node: &Node<impl Storage>) -> bool {
        // `growth` watches the free space (`growth.rs`), and asks for an early compaction to free some.
        if self.growth.needs_compaction() {
            return true;
        }
        let Compaction { applied_bytes, snapshot_bytes, .. } = self.compaction;
        let applied_bytes = self.staggered(node, applied_bytes);
        if self.limits.snapshot_every_bytes.is_none_or(|every| applied_bytes < every.max(1)) {
            return false;
        }

        // A placeholder is cheap, unless it removes entries that a follower still needs: that would cause a real
        // snapshot.
        let removed = node.log().last_removed(node.last_applied(), node.config().tail_entries);
        let is_cheap = self.is_durable && !self.has_active_follower(node, |its| its.match_index() < removed);
        // In all other cases, the interval grows with the state. Otherwise a large state would be written again and
        // again for a few commands.
        is_cheap || length_of(applied_bytes) >= snapshot_bytes
    }

    /// Scales the applied `bytes` up, so that servers that are in step end their intervals at different entries.
    ///
    /// The factor is `1 + distance / voters`, where `distance` counts the voters from the other server to this one, in
    /// the cyclic order of their ids. Three voters get the factors 1, 4/3 and 5/3.
    fn staggered(&self, node: &Node<impl Storage>, bytes: usize) -> usize {
        let Some(other) = self.compaction.in_step_with else { return bytes };
        // This runs after each event. The factor is below 2, so the first half of the interval needs no calculation.
        let is_near_end = self.limits.snapshot_every_bytes.is_some_and(|every| bytes >= every / 2);
        if !is_near_end {
            return bytes;
        }

        let voters = node.configuration().voters();
        let rank = |id| voters.iter().filter(|voter| **voter < id).count();
        let count = voters.len().max(1);
        let distance = rank(node.id()).saturating_add(count).saturating_sub(rank(other)) % count;
        bytes.saturating_add((bytes / count).saturating_mul(distance))
    }

    /// Whether a follower or a backup needs a snapshot, but there is only a placeholder.
    fn is_snapshot_awaited(&self, node: &Node<impl Storage>) -> bool {
        let index = self.compaction.placeholder_index;
        let is_placeholder_installed = index > LogIndex(0) && index == node.log().snapshot_index();
        if !is_placeholder_installed {
            return false;
        }
        let is_pinned = node.now() < self.compaction.pinned_until;
        is_pinned || self.has_active_follower(node, |its| its.state() == ProgressState::Snapshot { index })
    }

    /// Whether this server leads, and a follower for which `is_meant` holds has responded within an election timeout.
    fn has_active_follower(&self, node: &Node<impl Storage>, is_meant: impl Fn(&Progress) -> bool) -> bool {
        let timeout = node.config().election_timeout_ticks;
        let now = node.now();
        let followers = node.as_leader().map_or(&[][..], |leader| leader.followers());
        followers.iter().any(|(_, its)| is_meant(its) && its.has_responded_within(timeout, now))
    }
}

/// Stands for all servers in `in_step_with`. No server has the id 0. It is below all others, so `staggered` counts the
/// distance from the first voter.
const ALL_SERVERS: NodeId = NodeId(0);

/// After this number of election timeouts without a request, a backup no longer delays compaction: about 5 s by
/// default.
const BACKUP_TIMEOUTS: u64 = 16;
