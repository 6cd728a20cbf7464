//! `InstallSnapshot` (§7, Figure 13): a leader sends a snapshot to a follower whose next entry is compacted.
//!
//! ```text
//!  leader:    chunk 1 ────┐      ┌── chunk 2 ────┐      ┌── last chunk ────┐
//!  follower:          written ───┘          written ────┘             written ──> state restored ──> installed ──> accepted
//! ```
//!
//! Several chunks may be in flight (`chunk_window.rs`). The response to a chunk waits for the follower's disk, so that
//! window also limits the follower's memory.
//!
//! The follower installs the snapshot only after its state machine has restored it, so a rejected snapshot changes
//! nothing.
//!
//! Invariants:
//!
//! * A snapshot that ends at or before the commit index is not installed (fault S1).
//! * Chunks are accepted only in order, and only from one snapshot of one leader (fault S4).
//! * Installing is a single write, so after a crash it has happened completely or not at all (fault S3).
//! * The snapshot replaces the configuration (fault M9), and the log too unless the log has the snapshot's last entry
//!   (fault S2).
//! * No entries are applied while the state machine restores a snapshot.

use alloc::boxed::Box;

use crate::node::Node;
use crate::node::state::configurations::Configurations;
use crate::node::state::role::Role;
use crate::node::state::snapshot_transfer::{IncomingSnapshot, ReceivePhase};
use crate::traits::storage::Storage;
use crate::types::action::{Action, WriteOp};
use crate::types::error::{Fault, PeerFault, Refusal, StorageError};
use crate::types::message::{AppendEntriesResponse, Body, InstallSnapshotResponse, SnapshotChunk, SnapshotMeta};
use crate::types::notice::Notice;
use crate::types::{EntryMeta, LogIndex, NodeId, Term, WriteId};

// On the leader.
impl<S: Storage> Node<S> {
    pub(in crate::node) fn send_snapshot_chunks(&mut self, to: NodeId) -> Result<(), Fault> {
        while let Some(chunk) = self.next_snapshot_chunk(to)? {
            self.send(to, Body::InstallSnapshot(Box::new(chunk)));
        }
        Ok(())
    }

    /// Reads the next chunk for this follower and records it as sent, unless it must wait.
    fn next_snapshot_chunk(&mut self, to: NodeId) -> Result<Option<SnapshotChunk>, StorageError> {
        let now = self.now;
        let index = self.log.snapshot_index();
        // Only a leader sends snapshots, and only to a member. `progress` is its view of that follower.
        let Role::Leader(leader) = &mut self.role else { return Ok(None) };
        let Some(progress) = leader.follower_mut(to) else { return Ok(None) };
        // This continues a transfer of the same snapshot. A newer snapshot begins at its first chunk.
        progress.start_snapshot(index, now);
        // Wait while the window of chunks is full, or during the backoff after the follower has rejected a snapshot.
        if progress.is_paused(&self.config) || progress.must_delay_snapshot(now) {
            return Ok(None);
        }
        // The write gate tracks which writes are durable. `last_install` is the write that installs the snapshot.
        if !self.gate.is_persisted(self.last_install) {
            // The snapshot cannot be read before it is durable. The next heartbeat response continues here.
            mark!(SnapshotWaitsForDisk);
            return Ok(None);
        }
        let meta = self.storage.snapshot_meta()?;
        if meta.state.is_none() {
            // The snapshot has no bytes yet, because the state is in a database. The replica creates a snapshot of it
            // (`replica/snapshots/compaction.rs`).
            return Ok(None);
        }
        let offset = progress.chunks().next_offset();
        let data = match self.storage.snapshot_chunk(index, offset, self.config.max_chunk_bytes) {
            // The offset may come from the follower's response. If it is beyond the end of the snapshot, start again:
            // a faulty follower must not halt the leader. At offset 0, the leader's own snapshot is missing.
            Err(StorageError::NoSnapshot { .. }) if offset > 0 => {
                progress.restart_snapshot();
                self.storage.snapshot_chunk(index, 0, self.config.max_chunk_bytes)?
            }
            result => result?,
        };
        let offset = progress.chunks().next_offset();
        // Only the last chunk is shorter than the limit. It may be empty.
        let done = data.len() < self.config.max_chunk_bytes;
        progress.chunk_sent(now, data.len(), done, &self.config);
        Ok(Some(SnapshotChunk { meta, offset, data, done }))
    }

    pub(in crate::node) fn on_install_snapshot_response(
        &mut self,
        from: NodeId,
        response: InstallSnapshotResponse,
    ) -> Result<(), Fault> {
        if let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.follower_mut(from)
            && progress.chunk_received(response, self.now, &self.config)
        {
            mark!(SnapshotContinued);
            self.send_snapshot_chunks(from)?;
        }
        Ok(())
    }

    /// Whether a new snapshot must wait. It would restart a transfer that is making progress, or remove entries that a
    /// follower needs next. A follower that `lacks_space` only counts once it has accepted a chunk (fault D17).
    pub(crate) fn must_delay_compaction(&self, lacks_space: impl Fn(NodeId) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let commit_index = self.log.commit_index();
        let timeout = self.config.election_timeout_ticks;
        let mut needing = leader.followers().iter().filter(|(_, its)| its.needs_log(commit_index, self.now, timeout));
        needing.any(|(id, its)| its.snapshot_offset() > 0 || !lacks_space(*id))
    }
}

// On the follower.
impl<S: Storage> Node<S> {
    /// `InstallSnapshot` receiver (Figure 13). Rule 1, "reply immediately if term < currentTerm", has already been
    /// applied (`term.rs`).
    pub(in crate::node) fn on_install_snapshot(
        &mut self,
        from: NodeId,
        chunk: Box<SnapshotChunk>,
    ) -> Result<(), Fault> {
        if !self.admit_chunk(from, &chunk)? {
            return Ok(());
        }
        let snapshot_end = chunk.meta.last_entry();
        let index = snapshot_end.index;
        let commit = self.log.commit_index();
        let own = self.entry_at(index)?;
        if index <= commit || own == Some(snapshot_end) {
            // Receiver 6: If existing log entry has same index and term as snapshot's last included entry, retain log
            // entries following it and reply.
            mark!(SnapshotUnneeded);
            self.log.commit(index);
            self.accept_snapshot(from, index.max(commit));
            return Ok(());
        }
        let offset = chunk.offset;
        let (next_offset, write) = self.receive_chunk(from, chunk);
        let response = InstallSnapshotResponse { last_included_index: index, offset, next_offset };
        self.send_after(write, from, Body::InstallSnapshotResponse(response));
        Ok(())
    }

    /// Our further conditions: the chunk is well-formed, and does not contradict this log. Reports a violation.
    fn admit_chunk(&mut self, from: NodeId, chunk: &SnapshotChunk) -> Result<bool, Fault> {
        if !self.is_well_formed_chunk(chunk) {
            self.drop_message(from, PeerFault::Malformed);
            return Ok(false);
        }
        let snapshot_end = chunk.meta.last_entry();
        if self.contradicts(self.entry_at(snapshot_end.index)?, snapshot_end) {
            // A snapshot only covers committed entries.
            self.on_conflict(from, snapshot_end.index, snapshot_end.index)?;
            return Ok(false);
        }
        Ok(true)
    }

    /// Whether a correct leader could have sent this chunk.
    fn is_well_formed_chunk(&self, chunk: &SnapshotChunk) -> bool {
        let meta = &chunk.meta;
        // A snapshot covers at least one entry, and the term of an entry is between 1 and that of the leader.
        meta.last_included_index > LogIndex(0)
            && meta.last_included_term > Term(0)
            && meta.last_included_term <= self.current_term
            // The restored state is checked against this digest.
            && meta.state.is_some()
            // Either both logs chain their entries by hash, or neither does.
            && meta.digest.is_some() == self.log.last().digest.is_some()
            // The configuration replaces this server's, and has no quorum without voters.
            && !meta.configuration.voters().is_empty()
            // The end saturates, so the maximum stands for an offset that overflows.
            && chunk.end() < u64::MAX
    }

    /// Returns the term and the digest of the entry at `index`, or `None` if that is outside the log.
    fn entry_at(&self, index: LogIndex) -> Result<Option<EntryMeta>, StorageError> {
        let is_in_log = (self.log.compacted_index()..=self.log.last().index).contains(&index);
        is_in_log.then(|| self.log.entry_meta(&self.storage, index)).transpose()
    }

    /// Whether this log has another entry where it must have the leader's.
    fn contradicts(&self, own: Option<EntryMeta>, expected: EntryMeta) -> bool {
        own.is_some_and(|own| own != expected && (own.index <= self.log.commit_index() || own.term == expected.term))
    }

    /// Acknowledges the log up to `index`, like an append, once that is durable.
    fn accept_snapshot(&mut self, from: NodeId, index: LogIndex) {
        let response = AppendEntriesResponse::Accepted { match_index: index };
        let write = self.log.write_for(index);
        self.send_after(write, from, Body::AppendEntriesResponse(response));
    }

    /// Receiver 2 to 4 (Figure 13): Create new snapshot file if first chunk, write data into it at given offset, reply
    /// and wait for more data chunks. Returns the number of bytes received, and the write that the response waits for.
    fn receive_chunk(&mut self, from: NodeId, chunk: Box<SnapshotChunk>) -> (u64, Option<WriteId>) {
        if let Some(next_offset) = self.chunk_refusal(from, &chunk) {
            // A refusal confirms the earlier chunks, and lets the leader send more.
            let unfinished =
                self.incoming_snapshot.as_ref().filter(|incoming| incoming.phase == ReceivePhase::Receiving);
            return (next_offset, unfinished.map(|incoming| incoming.write));
        }
        self.abort_own_snapshot();
        let term = self.current_term;
        let meta = chunk.meta.clone();
        let is_last = chunk.done;
        let next_offset = chunk.end();
        let write = self.persist(WriteOp::SnapshotChunk(chunk));
        let phase = if is_last { ReceivePhase::Writing } else { ReceivePhase::Receiving };
        self.incoming_snapshot = Some(IncomingSnapshot { from, term, meta, next_offset, write, phase }.into());
        (next_offset, Some(write))
    }

    /// We write only a chunk that begins a snapshot or continues the current one. For any other, returns the offset
    /// from which the leader must continue.
    fn chunk_refusal(&self, from: NodeId, chunk: &SnapshotChunk) -> Option<u64> {
        let term = self.current_term;
        let is_same =
            |incoming: &IncomingSnapshot| (incoming.from, incoming.term) == (from, term) && incoming.meta == chunk.meta;
        let expected = match &self.incoming_snapshot {
            Some(incoming) if is_same(incoming) && incoming.phase == ReceivePhase::Receiving => incoming.next_offset,
            // This snapshot is complete, so the chunk is a copy.
            Some(incoming) if is_same(incoming) => return Some(incoming.next_offset),
            // The state machine cannot be interrupted.
            Some(incoming) if incoming.phase == ReceivePhase::Restoring => return Some(0),
            // Each new snapshot has a window of its own, so their first chunks would pile up before a disk that hangs.
            Some(incoming) if !self.gate.is_persisted(incoming.write) => return Some(0),
            // Another snapshot may replace the unfinished one, but only from its first chunk on.
            Some(_) => {
                mark!(ReceivingRestarted);
                0
            }
            None => 0,
        };
        if chunk.offset != expected {
            mark!(ChunkMismatch);
            return Some(expected);
        }
        None
    }

    /// Ends a snapshot that this server is creating, because the storage holds only one unfinished snapshot.
    fn abort_own_snapshot(&mut self) {
        if self.own_snapshot.take().is_some() {
            mark!(OwnSnapshotAborted);
            self.notify(Notice::SnapshotRefused(Refusal::SnapshotInProgress));
        }
    }

    /// The last entry of the snapshot whose chunks are still arriving, and the number of bytes received.
    pub(crate) fn incoming_progress(&self) -> Option<(LogIndex, u64)> {
        let incoming =
            self.incoming_snapshot.as_deref().filter(|incoming| incoming.phase == ReceivePhase::Receiving)?;
        Some((incoming.index(), incoming.next_offset))
    }

    /// Receiver 8 (Figure 13): reset the state machine from the snapshot, once its last chunk is durable.
    pub(in crate::node) fn start_restore(&mut self) {
        let commit_index = self.log.commit_index();
        let Some(incoming) = &mut self.incoming_snapshot else { return };
        if incoming.phase != ReceivePhase::Writing || !self.gate.is_persisted(incoming.write) {
            return;
        }
        // The log has caught up meanwhile, and the snapshot could take the state back.
        if incoming.index() <= commit_index {
            mark!(SnapshotOvertaken);
            self.incoming_snapshot = None;
            return;
        }
        incoming.phase = ReceivePhase::Restoring;
        self.actions.push(Action::Restore(Box::new(incoming.meta.clone())));
    }

    pub(crate) fn is_restoring(&self) -> bool {
        self.incoming_snapshot.as_ref().is_some_and(|incoming| incoming.phase == ReceivePhase::Restoring)
    }

    /// Receiver 5 to 7 (Figure 13): the restored snapshot replaces the previous one and the entries that it covers.
    pub(in crate::node) fn on_restored(&mut self, index: LogIndex) -> Result<(), Fault> {
        let Some(incoming) = self.incoming_snapshot.take_if(|incoming| incoming.is_restoring(index)) else {
            return Ok(());
        };
        let IncomingSnapshot { from, term, meta, .. } = *incoming;
        let own = self.entry_at(index)?;
        let snapshot_end = meta.last_entry();
        if own == Some(snapshot_end) {
            mark!(SnapshotInstalledOver);
            self.compact_log(index, self.log.compacted_index().next());
        } else if self.must_keep_log(own, snapshot_end) {
            return Err(Fault::Diverged { index });
        } else {
            self.replace_log(meta);
        }
        // After a change of the term, the sender no longer waits for a response.
        if term == self.current_term {
            self.accept_snapshot(from, index);
        }
        self.release_reads();
        Ok(())
    }

    /// A leader never removes its own entries (§5.3), and committed entries are in every leader's log (§5.4.3).
    fn must_keep_log(&self, own: Option<EntryMeta>, snapshot_end: EntryMeta) -> bool {
        matches!(self.role, Role::Leader(_)) || self.contradicts(own, snapshot_end)
    }

    /// Receiver 7 (Figure 13): discard the entire log.
    fn replace_log(&mut self, meta: SnapshotMeta) {
        mark!(SnapshotReplacesLog);
        let snapshot_end = meta.last_entry();
        let index = snapshot_end.index;
        if !matches!(self.role, Role::Follower { .. }) {
            // A candidate's votes were granted for its old log.
            self.become_follower(self.current_term, None);
        }
        self.last_install = self.persist(WriteOp::InstallSnapshot { index, keep_from: None });
        self.log.replace_by_snapshot(snapshot_end, self.last_install);
        self.configurations = Configurations::new(index, meta.configuration);
        self.notify(Notice::SnapshotInstalled { index, first_index: index.next() });
        self.on_configuration_changed();
    }

    /// Discards a snapshot that the state machine has rejected, and reports that to its sender.
    pub(in crate::node) fn on_restore_failed(&mut self, index: LogIndex) {
        let Some(incoming) = self.incoming_snapshot.take_if(|incoming| incoming.is_restoring(index)) else { return };
        self.drop_message(incoming.from, PeerFault::InvalidSnapshot);
        if incoming.term == self.current_term {
            let response = AppendEntriesResponse::SnapshotRejected { last_included_index: index };
            self.send(incoming.from, Body::AppendEntriesResponse(response));
        }
    }
}
