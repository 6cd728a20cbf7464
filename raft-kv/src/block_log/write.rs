//! The path of a write: submits each write of the log to the disk, and tracks which writes are durable.
//!
//! The protocol must not wait for the disk, so a write has two steps:
//!
//! * `begin` checks the write, encodes it as a *frame* (a header with checksums, and the data), and submits that to the
//!   disk. It updates the contents in memory at once, so reads already see the write. The disk returns a *ticket*, a
//!   number that increases with each operation.
//! * `refresh` asks the disk for its last durable ticket. All writes up to that ticket then count as persisted.
//!
//! Frames are appended to the last *segment* file. A *position* is an offset in the stream of all frames, and an
//! *offset* is one in a file. The chunks of a snapshot go to a file of their own, and have no frame.
//!
//! The first failed write or sync *poisons* the log: all later writes fail, because the state of the files is unknown.

use std::sync::Arc;

use raft_core::error::StorageError;
use raft_core::storage::{SnapshotChunk, Write, WriteId, WriteOp};
use raft_core::{Digest, Entry, LogIndex, Storage};

use super::frame::{self, BLOCK_HEADER_LEN, BlockRef, FRAME_HEADER_LEN, encode_frame};
use super::recovery::begin_segment;
use super::seal::LogEnd;
use super::segments::{RECEIVING, Segment, segment_name};
use super::{BlockLog, Unsynced};
use crate::block::link;
use crate::disk::{Disk, DiskError, FileOperation, clear_buffer};

/// A write that was submitted, but is not yet known to be durable.
#[derive(Debug)]
pub(super) struct PendingWrite {
    id: WriteId,
    /// The write is durable when this disk operation is.
    pub(super) ticket: u64,
    /// The end of the log after this write. `None` if it stores or discards snapshot chunks, which have no frame.
    end: Option<LogEnd>,
}

/// The place of a frame that was submitted to the disk.
struct SubmittedFrame {
    /// Position of the body, which follows the frame's header.
    body: u64,
    /// Position after the frame.
    end: u64,
    ticket: u64,
}

impl<D: Disk> BlockLog<D> {
    /// Checks a write, submits it to the disk, and applies it to the contents in memory. Does not wait for the disk.
    pub(super) fn begin(&mut self, write: Write) -> Result<(), StorageError> {
        // One id reports all writes up to it as persisted, so the ids must have no gaps.
        if write.id != self.last_write.next() {
            return out_of_order(format!("write {}", self.last_write.next().0));
        }

        let has_frame = !matches!(write.op, WriteOp::SnapshotChunk(_) | WriteOp::DiscardSnapshot);
        let ticket = match write.op {
            WriteOp::HardState(hard_state) => {
                let frame = self.submit_frame(|out| frame::encode_hard_state(hard_state, out))?;
                self.contents.hard_state = hard_state;
                frame.ticket
            }
            WriteOp::Truncate(from) => self.truncate(from)?,
            WriteOp::Append { entries, digests } => self.append(&entries, digests.as_ref())?,
            WriteOp::SnapshotChunk(chunk) => self.receive_chunk(&chunk)?,
            WriteOp::InstallSnapshot { index, keep_from } => self.install(index, keep_from)?,
            WriteOp::DiscardSnapshot => self.discard_snapshot()?,
        };

        self.last_write = write.id;
        let end = if has_frame { Some(LogEnd::of(&self.segments, &self.contents)) } else { None };
        self.pending_writes.push_back(PendingWrite { id: write.id, ticket, end });
        Ok(())
    }

    /// Removes the blocks from height `from` on, and returns the ticket. They stay in the file: a frame records that
    /// they no longer count.
    fn truncate(&mut self, from: LogIndex) -> Result<u64, StorageError> {
        self.contents.check_truncate(from).or_else(out_of_order)?;

        // The frame names the new last block, because compaction may delete that block's segment before recovery reads
        // the frame.
        let height = from.prev();
        let before = BlockRef { height, term: self.term(height)?, hash: self.hash_at(height)? };
        let frame = self.submit_frame(|out| frame::encode_truncate(&before, out))?;

        self.contents.truncate(&before);
        while self.unsynced.pop_back_if(|block| block.entry.index >= from).is_some() {
            raft_core::mark!(TruncatedUnsynced);
        }
        Ok(frame.ticket)
    }

    /// Appends the entries as blocks in one frame, and returns the ticket.
    fn append(&mut self, entries: &[Entry], digests: Option<&Arc<[Digest]>>) -> Result<u64, StorageError> {
        if entries.is_empty() {
            return out_of_order(String::from("at least one entry"));
        }
        self.contents.check_append(entries).or_else(out_of_order)?;
        let hashes = self.check_digests(entries, digests)?;
        let SubmittedFrame { body, ticket, .. } = self.submit_frame(|out| {
            frame::encode_append(out);
            entries.iter().zip(hashes.iter()).for_each(|(entry, hash)| frame::encode_block(entry, hash, out));
        })?;

        // The first block follows the byte with the frame's kind. The disk may be unable to read a block until it is
        // durable, so a copy stays in `unsynced` until then.
        let mut position = body.saturating_add(1);
        for (entry, hash) in entries.iter().zip(hashes.iter()) {
            self.contents.append(position, entry, *hash);
            self.unsynced.push_back(Unsynced { entry: entry.clone(), hash: *hash, ticket });
            let block_len = BLOCK_HEADER_LEN.saturating_add(entry.payload.bytes().len());
            position = position.saturating_add(block_len as u64);
        }
        Ok(ticket)
    }

    /// Writes a chunk of a snapshot to its temporary file, and returns the ticket.
    fn receive_chunk(&mut self, chunk: &SnapshotChunk) -> Result<u64, StorageError> {
        // The blocks after the snapshot must link to the hash of its last block.
        if chunk.meta.digest.is_none() {
            return out_of_order(String::from("a snapshot with a hash"));
        }
        self.contents.snapshots.check_chunk(&chunk.meta, chunk.offset).or_else(out_of_order)?;
        if chunk.data.len() > frame::MAX_BODY_LEN {
            return Err(too_long(&self.disk));
        }

        self.free_space.snapshot_bytes =
            if chunk.done { 0 } else { chunk.offset.saturating_add(chunk.data.len() as u64) };

        // The first chunk begins a new snapshot, which replaces any that was not installed.
        if chunk.offset == 0 {
            self.received_snapshots = self.received_snapshots.saturating_add(1);
            let file = format!("{RECEIVING}{}", self.received_snapshots);
            if let Some(discarded) = self.contents.snapshots.begin(chunk.meta.clone(), file.clone()) {
                self.submit(FileOperation::Remove { file: &discarded })?;
            }
            self.submit(FileOperation::Create { file: &file })?;
        }

        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        let (file, offset) = match self.contents.snapshots.receive(chunk, &mut buffer) {
            Some((file, offset)) => (String::from(file), offset),
            None => return out_of_order(String::from("a chunk at offset 0")),
        };
        let ticket = self.submit(FileOperation::Write { file: &file, offset, bytes: &buffer })?;
        self.keep_buffer(buffer);
        Ok(ticket)
    }

    /// Deletes the snapshot that is being received, and returns the ticket.
    fn discard_snapshot(&mut self) -> Result<u64, StorageError> {
        self.free_space.snapshot_bytes = 0;
        match self.contents.snapshots.discard() {
            Some(file) => self.submit(FileOperation::Remove { file: &file }),
            // There is nothing to delete, so this write is complete as soon as the one before it is.
            None => Ok(self.pending_writes.back().map_or(0, |pending| pending.ticket)),
        }
    }

    /// Installs the received snapshot, which ends with block `index`, and returns the ticket. The log keeps its blocks
    /// from `keep_from` on, or none.
    fn install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<u64, StorageError> {
        let meta = self.contents.check_install(index, keep_from).or_else(out_of_order)?.clone();

        // Kept blocks must belong to the same chain as the snapshot.
        if keep_from.is_some() && Some(self.hash_at(index)?) != meta.digest {
            return out_of_order(format!("a snapshot with the hash of block {index}"));
        }
        let before = match keep_from {
            Some(first) => Some((first.prev(), self.hash_at(first.prev())?)),
            None => None,
        };

        // A rename is a barrier for the disk, so the file is durable and has its name before a frame refers to it.
        let replaced = self.contents.snapshots.file().map(String::from);
        if let Some((from, to)) = self.contents.snapshots.received_file() {
            self.submit(FileOperation::Rename { from: &from, to: &to })?;
        }
        let frame = self.submit_frame(|out| frame::encode_install(&meta, keep_from, out))?;

        self.contents.snapshots.install();
        self.contents.follow_snapshot(before);
        let first = self.first_index();
        let is_dropped = |block: &mut Unsynced| keep_from.is_none() || block.entry.index < first;
        while self.unsynced.pop_front_if(is_dropped).is_some() {}

        // Until the frame is durable, a restart still needs the previous snapshot and the old segments.
        self.reclaim_after(frame.ticket, replaced, frame.body);
        Ok(frame.ticket)
    }

    /// Returns the hash of each entry's block: the `given` ones, or else computed ones.
    ///
    /// The given hashes usually come from [`Storage::link`], so release builds accept them unchecked. Debug builds
    /// recompute them, because a wrong hash would look like damage at the next start.
    fn check_digests(&self, entries: &[Entry], given: Option<&Arc<[Digest]>>) -> Result<Arc<[Digest]>, StorageError> {
        if let Some(given) = given
            && given.len() != entries.len()
        {
            return out_of_order(format!("{} digests", entries.len()));
        }
        if let Some(given) = given
            && !cfg!(debug_assertions)
        {
            return Ok(Arc::clone(given));
        }

        let mut prev = self.contents.last().hash;
        let link_next = |entry| {
            prev = link(&prev, entry);
            prev
        };
        let linked: Arc<[Digest]> = entries.iter().map(link_next).collect();
        if given.is_some_and(|given| *given != linked) {
            return out_of_order(String::from("digests that link to the last block"));
        }
        Ok(linked)
    }

    /// Encodes a frame and submits it to the last segment, or to a new one if that is full. `body` appends the frame's
    /// body to a buffer, and may be called twice.
    fn submit_frame(&mut self, body: impl Fn(&mut Vec<u8>)) -> Result<SubmittedFrame, StorageError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear(); // A refused write may have left bytes.
        let start = self.segments.end();
        encode_frame(start, self.durable.position, &mut buffer, &body).ok_or_else(|| too_long(&self.disk))?;
        let last = *self.segments.last();
        let offset = last.offset(start);
        let len = buffer.len() as u64;

        // A segment without frames takes a frame of any length. Otherwise a long frame would leave it empty.
        let has_frames = start > last.checkpoint_end;
        let needs_next_segment = self.is_full(offset.saturating_add(len)) && has_frames;
        let submitted = if needs_next_segment {
            // The checksum covers the position, which moves behind the new checkpoint. So the frame is encoded again.
            buffer.clear();
            self.submit_to_next(&mut buffer, &body)?
        } else {
            let file = self.segments.last_name();
            let ticket = self.submit(FileOperation::Write { file: &file, offset, bytes: &buffer })?;
            let body = start.saturating_add(FRAME_HEADER_LEN as u64);
            SubmittedFrame { body, end: start.saturating_add(len), ticket }
        };

        self.segments.extend(submitted.end);
        self.prepare_spare()?;
        self.keep_buffer(buffer);
        Ok(submitted)
    }

    /// Begins the next segment. One write contains its header, its *checkpoint* (a frame that summarizes all earlier
    /// segments), and the frame with this body. `buffer` must be empty.
    fn submit_to_next(
        &mut self,
        buffer: &mut Vec<u8>,
        body: &impl Fn(&mut Vec<u8>),
    ) -> Result<SubmittedFrame, StorageError> {
        let number = self.segments.last().number.saturating_add(1);
        let start = self.segments.end();
        let file = segment_name(number);
        let checkpoint = self.contents.checkpoint(&self.genesis, self.incarnation);
        begin_segment(number, start, self.durable.position, &checkpoint, buffer).ok_or_else(|| too_long(&self.disk))?;
        let next = Segment { number, start, checkpoint_end: start };

        // The buffer begins with the segment header, which is not part of the stream.
        let position_after =
            |buffer: &Vec<u8>| start.saturating_add((buffer.len() as u64).saturating_sub(next.offset(start)));
        let checkpoint_end = position_after(buffer);
        encode_frame(checkpoint_end, self.durable.position, buffer, body).ok_or_else(|| too_long(&self.disk))?;
        let end = position_after(buffer);

        raft_core::mark!(SegmentBegun);
        self.create_segment_file(&file)?;
        let ticket = self.submit(FileOperation::Write { file: &file, offset: 0, bytes: buffer })?;
        self.segments.push(Segment { checkpoint_end, ..next });
        Ok(SubmittedFrame { body: checkpoint_end.saturating_add(FRAME_HEADER_LEN as u64), end, ticket })
    }

    /// Submits an operation to the disk, and returns its ticket. An error poisons the log.
    pub(super) fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, StorageError> {
        self.free_space.needed_with_groups = 0;
        self.disk.submit(operation).map_err(|error| self.poison(&error))
    }

    /// Keeps the buffer for the next write, which saves an allocation. A large buffer shrinks.
    fn keep_buffer(&mut self, mut buffer: Vec<u8>) {
        clear_buffer(&mut buffer, self.disk.groups());
        self.buffer = buffer;
    }

    /// Records the first failure of the disk, and returns it for this and all later ones.
    ///
    /// Nothing is retried: after a failed sync, the next one may succeed although data is lost (fault D3).
    fn poison(&mut self, error: &DiskError) -> StorageError {
        let first_failure = self.poisoned.get_or_insert_with(|| {
            raft_core::mark!(LogPoisoned);
            match error {
                // Somebody has deleted or replaced a closed file. The device works, so a repair can follow (fault D12).
                DiskError::NoFile { .. } => error.clone().into(),
                _ => StorageError::Poisoned { what: error.to_string() },
            }
        });
        first_failure.clone()
    }

    /// Marks the writes that have become durable as persisted, and continues the work in the background: deleting old
    /// files and preallocating space. Returns the last durable ticket.
    pub(super) fn refresh(&mut self) -> Result<u64, StorageError> {
        if let Some(error) = &self.poisoned {
            return Err(error.clone());
        }

        let durable = self.disk.durable().map_err(|error| self.poison(&error))?;
        while let Some(write) = self.pending_writes.pop_front_if(|pending| pending.ticket <= durable) {
            self.persisted = write.id;
            self.durable = write.end.unwrap_or(self.durable);
        }

        // Durable blocks can be read from the disk, so their copies are no longer needed.
        while self.unsynced.pop_front_if(|block| block.ticket <= durable).is_some() {}

        self.reclaim(durable)?;
        self.prepare_spare()?;
        self.check_reserve();
        Ok(durable)
    }
}

/// Refuses a write that breaks the contract of [`Storage`]. `what` describes what the log expected instead.
fn out_of_order<T>(what: String) -> Result<T, StorageError> {
    Err(StorageError::OutOfOrder { what })
}

/// The error for a write that exceeds the limit of a frame's body.
pub(super) fn too_long(disk: &impl Disk) -> StorageError {
    let what = format!("a write of at most {} bytes to {}", frame::MAX_BODY_LEN, disk.place());
    StorageError::OutOfOrder { what }
}
