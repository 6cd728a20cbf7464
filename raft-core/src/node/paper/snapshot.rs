//! Log compaction (§7): snapshots that this server creates of its own state.
//!
//! The caller captures the state and describes it ([`Node::describe_snapshot`]), then passes its chunks one by one,
//! while commands are applied. The last chunk installs the snapshot and compacts the log.
//!
//! Chunks pass through the same ordered writes as the log. So an entry waits only for the chunks before it, and a crash
//! never leaves half a snapshot installed.
//!
//! Invariants: a snapshot is described by the entry that was applied last, and by that entry's term, hash and
//! configuration (faults S5, M8). At most one snapshot is written at a time. One that a leader sends has precedence,
//! because this server lacks its entries.

use alloc::boxed::Box;
use alloc::string::String;

use crate::node::Node;
use crate::node::state::snapshot_transfer::{IncomingSnapshot, OwnSnapshot, ReceivePhase};
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::entry::apply_state::ApplyState;
use crate::types::error::{Fault, Refusal, StorageError};
use crate::types::message::{SnapshotChunk, SnapshotMeta};
use crate::types::notice::Notice;
use crate::types::{Digest, EntryMeta, LogIndex};

impl<S: Storage> Node<S> {
    /// Describes a snapshot of the state machine's current state, whose digest is `state`.
    ///
    /// # Errors
    /// The storage cannot be read.
    pub fn describe_snapshot(&self, state: Digest) -> Result<SnapshotMeta, StorageError> {
        let index = self.log.last_applied();
        let EntryMeta { term, digest, .. } = self.log.entry_meta(&self.storage, index)?;
        let configuration = self.configurations.at(index).unwrap_or(self.configurations.current()).clone();
        Ok(SnapshotMeta {
            last_included_index: index,
            last_included_term: term,
            digest,
            configuration,
            state: Some(state),
            apply_state: ApplyState::new(),
        })
    }

    pub(crate) const fn max_chunk_bytes(&self) -> usize {
        self.config.max_chunk_bytes
    }

    /// Writes the next chunk of this server's own snapshot. The last one installs the snapshot, and compacts the log.
    pub(in crate::node) fn on_own_snapshot_chunk(
        &mut self,
        chunk: Box<SnapshotChunk>,
        discards_tail: bool,
    ) -> Result<(), Fault> {
        // A first chunk replaces an unfinished snapshot.
        if chunk.offset == 0 {
            self.own_snapshot = None;
            if let Some(refusal) = self.snapshot_refusal(&chunk.meta)? {
                self.notify(Notice::SnapshotRefused(refusal));
                return Ok(());
            }
            self.own_snapshot = Some(OwnSnapshot { meta: chunk.meta.clone(), next_offset: 0 }.into());
        }

        let is_next = |own: &mut Box<OwnSnapshot>| own.meta == chunk.meta && own.next_offset == chunk.offset;
        let Some(mut own) = self.own_snapshot.take_if(is_next) else {
            self.notify(Notice::SnapshotRefused(Refusal::OutOfOrder));
            return Ok(());
        };

        let index = chunk.meta.last_included_index;
        let is_last = chunk.done;
        // Without entry 1, an empty server gets the snapshot instead of replaying the whole log. It may lack the version
        // with which the log began (fault V1), and in a long history, `apply` may have been corrected since.
        let needs_snapshot = chunk.meta.apply_state.version() > 1 || index > REPLAYED_MAX;
        let removed_min = if needs_snapshot { LogIndex(1) } else { LogIndex(0) };
        own.next_offset = chunk.end();
        self.persist(WriteOp::SnapshotChunk(chunk));
        if is_last {
            // The tail is the entries that stay although the snapshot covers them, for followers that lag a little.
            let tail_entries = if discards_tail { 0 } else { self.config.tail_entries };
            self.compact_log(index, self.log.last_removed(index, tail_entries).max(removed_min).next());
        } else {
            self.own_snapshot = Some(own);
        }
        Ok(())
    }

    /// Returns the reason why this server cannot begin this snapshot, if there is one.
    fn snapshot_refusal(&mut self, meta: &SnapshotMeta) -> Result<Option<Refusal>, StorageError> {
        // An abandoned transfer must not block this server's own snapshots.
        if self.active_incoming_snapshot().is_none() {
            self.incoming_snapshot = None;
        }
        if meta.last_included_index <= self.log.snapshot_index() {
            return Ok(Some(Refusal::Unchanged));
        }
        if self.incoming_snapshot.is_some() {
            return Ok(Some(Refusal::SnapshotInProgress));
        }
        let is_applied = self.is_applied(meta);
        // The error halts the node, and the caller still needs an answer for its snapshot.
        if is_applied.is_err() {
            self.notify(Notice::SnapshotRefused(Refusal::Halted));
        }
        Ok((!is_applied?).then_some(Refusal::NotApplied))
    }

    /// The snapshot that a leader is sending, unless that leader was replaced, or the log has caught up meanwhile.
    pub(crate) fn active_incoming_snapshot(&self) -> Option<&IncomingSnapshot> {
        self.incoming_snapshot.as_deref().filter(|incoming| {
            let is_needed = incoming.term == self.current_term && incoming.index() > self.log.commit_index();
            is_needed || incoming.phase == ReceivePhase::Restoring
        })
    }

    /// Whether `meta` describes an applied entry of this log, with the configuration at that entry.
    fn is_applied(&self, meta: &SnapshotMeta) -> Result<bool, StorageError> {
        let index = meta.last_included_index;
        if index > self.log.last_applied() {
            return Ok(false);
        }
        let entry = self.log.entry_meta(&self.storage, index)?;
        let has_configuration = self.configurations.at(index).is_none_or(|known| *known == meta.configuration);
        Ok(has_configuration && entry == meta.last_entry())
    }

    pub(in crate::node) fn on_snapshot_unreadable(&mut self, reason: String) {
        if self.own_snapshot.take().is_some() {
            self.persist(WriteOp::DiscardSnapshot);
        }
        self.notify(Notice::SnapshotDiscarded(reason));
    }

    /// Discards the unfinished snapshot, because the disk is full. One that was received completely stays: it needs no
    /// more space.
    pub(in crate::node) fn on_snapshot_out_of_space(&mut self) {
        let had_own = self.own_snapshot.take().is_some();
        let is_incomplete = |incoming: &mut Box<IncomingSnapshot>| incoming.phase == ReceivePhase::Receiving;
        let had_incoming = self.incoming_snapshot.take_if(is_incomplete).is_some();
        if had_own || had_incoming {
            self.persist(WriteOp::DiscardSnapshot);
        }
        self.notify(Notice::SnapshotRefused(Refusal::DiskFull));
    }
}

/// A snapshot up to this entry leaves the log complete, so that a small cluster can still show its chain from the start.
const REPLAYED_MAX: LogIndex = LogIndex(4096);
