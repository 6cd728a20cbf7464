//! Submits writes to the disk, and tracks which of them are durable.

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

#[derive(Debug)]
pub(super) struct PendingWrite {
    id: WriteId,
    pub(super) ticket: u64,
    /// `None` for snapshot chunks, which have no frame.
    end: Option<LogEnd>,
}

struct SubmittedFrame {
    body: u64,
    end: u64,
    ticket: u64,
}

impl<D: Disk> BlockLog<D> {
    pub(super) fn begin(&mut self, write: Write) -> Result<(), StorageError> {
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
        let end = has_frame.then(|| LogEnd::of(&self.segments, &self.contents));
        self.pending_writes.push_back(PendingWrite { id: write.id, ticket, end });
        Ok(())
    }

    fn truncate(&mut self, from: LogIndex) -> Result<u64, StorageError> {
        self.contents.check_truncate(from).or_else(out_of_order)?;
        let height = from.prev();
        let before = BlockRef { height, term: self.term(height)?, hash: self.hash_at(height)? };
        let frame = self.submit_frame(|out| frame::encode_truncate(&before, out))?;
        self.contents.truncate(&before);
        while self.unsynced.pop_back_if(|block| block.entry.index >= from).is_some() {
            raft_core::mark!(TruncatedUnsynced);
        }
        Ok(frame.ticket)
    }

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
        let mut position = body.saturating_add(1);
        for (entry, hash) in entries.iter().zip(hashes.iter()) {
            self.contents.append(position, entry, *hash);
            self.unsynced.push_back(Unsynced { entry: entry.clone(), hash: *hash, ticket });
            position = position.saturating_add((BLOCK_HEADER_LEN.saturating_add(entry.payload.bytes().len())) as u64);
        }
        Ok(ticket)
    }

    fn receive_chunk(&mut self, chunk: &SnapshotChunk) -> Result<u64, StorageError> {
        if chunk.meta.digest.is_none() {
            return out_of_order(String::from("a snapshot with a hash"));
        }
        self.contents.snapshots.check_chunk(&chunk.meta, chunk.offset).or_else(out_of_order)?;
        if chunk.data.len() > frame::MAX_BODY_LEN {
            return Err(too_long(&self.disk));
        }
        self.free_space.snapshot_bytes =
            if chunk.done { 0 } else { chunk.offset.saturating_add(chunk.data.len() as u64) };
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

    fn discard_snapshot(&mut self) -> Result<u64, StorageError> {
        self.free_space.snapshot_bytes = 0;
        match self.contents.snapshots.discard() {
            Some(file) => self.submit(FileOperation::Remove { file: &file }),
            None => Ok(self.pending_writes.back().map_or(0, |pending| pending.ticket)),
        }
    }

    fn install(&mut self, index: LogIndex, keep_from: Option<LogIndex>) -> Result<u64, StorageError> {
        let meta = self.contents.check_install(index, keep_from).or_else(out_of_order)?.clone();
        if keep_from.is_some() && Some(self.hash_at(index)?) != meta.digest {
            return out_of_order(format!("a snapshot with the hash of block {index}"));
        }
        let before = match keep_from {
            Some(first) => Some((first.prev(), self.hash_at(first.prev())?)),
            None => None,
        };
        let replaced = self.contents.snapshots.file().map(String::from);
        if let Some((from, to)) = self.contents.snapshots.received_file() {
            self.submit(FileOperation::Rename { from: &from, to: &to })?;
        }
        let frame = self.submit_frame(|out| frame::encode_install(&meta, keep_from, out))?;
        self.contents.snapshots.install();
        self.contents.follow_snapshot(before);
        let first = self.first_index();
        while self.unsynced.pop_front_if(|block| keep_from.is_none() || block.entry.index < first).is_some() {}
        self.reclaim_after(frame.ticket, replaced, frame.body);
        Ok(frame.ticket)
    }

    /// The given hashes usually come from [`Storage::link`] and are trusted. Debug builds recompute them, because a
    /// wrong hash would look like damage at the next start.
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

    fn submit_frame(&mut self, body: impl Fn(&mut Vec<u8>)) -> Result<SubmittedFrame, StorageError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear(); // A refused write may have left bytes.
        let start = self.segments.end();
        encode_frame(start, self.durable.position, &mut buffer, &body).ok_or_else(|| too_long(&self.disk))?;
        let last = *self.segments.last();
        let offset = last.offset(start);
        let len = buffer.len() as u64;
        let is_full = self.is_full(offset.saturating_add(len)) && start > last.checkpoint_end;
        let submitted = if is_full {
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
        let position =
            |buffer: &Vec<u8>| start.saturating_add((buffer.len() as u64).saturating_sub(next.offset(start)));
        let first = position(buffer);
        encode_frame(first, self.durable.position, buffer, body).ok_or_else(|| too_long(&self.disk))?;
        let end = position(buffer);
        raft_core::mark!(SegmentBegun);
        self.create_segment_file(&file)?;
        let ticket = self.submit(FileOperation::Write { file: &file, offset: 0, bytes: buffer })?;
        self.segments.push(Segment { checkpoint_end: first, ..next });
        Ok(SubmittedFrame { body: first.saturating_add(FRAME_HEADER_LEN as u64), end, ticket })
    }

    pub(super) fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, StorageError> {
        self.disk.submit(operation).map_err(|error| self.poison(&error))
    }

    fn keep_buffer(&mut self, mut buffer: Vec<u8>) {
        clear_buffer(&mut buffer, self.disk.groups());
        self.buffer = buffer;
    }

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

    /// Returns the last durable ticket.
    pub(super) fn refresh(&mut self) -> Result<u64, StorageError> {
        if let Some(error) = &self.poisoned {
            return Err(error.clone());
        }
        let durable = self.disk.durable().map_err(|error| self.poison(&error))?;
        while let Some(write) = self.pending_writes.pop_front_if(|pending| pending.ticket <= durable) {
            self.persisted = write.id;
            self.durable = write.end.unwrap_or(self.durable);
        }
        while self.unsynced.pop_front_if(|block| block.ticket <= durable).is_some() {}
        self.reclaim(durable)?;
        self.prepare_spare()?;
        self.check_reserve();
        Ok(durable)
    }
}

fn out_of_order<T>(what: String) -> Result<T, StorageError> {
    Err(StorageError::OutOfOrder { what })
}

pub(super) fn too_long(disk: &impl Disk) -> StorageError {
    let what = format!("a write of at most {} bytes to {}", frame::MAX_BODY_LEN, disk.place());
    StorageError::OutOfOrder { what }
}
