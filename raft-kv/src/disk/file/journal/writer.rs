//! The thread of the journal: writes the batches, seals the journal, and keeps it short.

use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Instant;

use raft_core::error::StorageError;

use super::super::queue::catch_panic;
use super::files::{JournalFiles, disk_error};
use super::{Journal, Waiter};
use crate::disk::DiskError;

/// The progress of the thread.
#[derive(Default)]
struct Writer {
    /// The writes in the batch that is being written.
    waiters: Vec<Waiter>,
    /// The time of the next seal, if a batch has none yet.
    seal_at: Option<Instant>,
    /// The position before which the batches are discarded.
    discarded: u64,
}

impl Journal {
    /// Runs until the journal is closed or fails.
    pub(super) fn write_batches(&self) {
        let _entered = self.span.enter();
        let mut writer = Writer::default();
        let result = catch_panic(|| {
            while self.wait_for_work(writer.seal_at) {
                self.write_batch(&mut writer)?;
                if writer.seal_at.is_some_and(|at| at <= Instant::now()) {
                    writer.seal_at = None;
                    self.with_files(JournalFiles::seal)?;
                }
                self.discard_batches(&mut writer)?;
                self.request_checkpoints();
            }
            Ok(())
        });
        if let Err(error) = result.flatten() {
            self.fail(&error, writer.waiters);
        }
    }

    /// Waits for a record, or until a seal or a checkpoint may be due. Returns `false` if the journal is closed.
    fn wait_for_work(&self, seal_at: Option<Instant>) -> bool {
        let deadline = seal_at.unwrap_or_else(|| Instant::now() + self.limits.age);
        let mut state = self.state.lock();
        self.has_work.wait_while_until(&mut state, |state| state.batch.is_empty() && !state.is_closed, deadline);
        if state.is_closed {
            // A queue refers to the journal, so neither would ever be dropped.
            let waiters = take(&mut state.waiters);
            drop(state);
            drop(waiters);
            return false;
        }
        true
    }

    /// Makes the open batch durable, if it has any records, and tells their groups.
    fn write_batch(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        if state.batch.is_empty() {
            return Ok(());
        }
        let next = Vec::with_capacity(state.batch.len());
        let batch = replace(&mut state.batch, next);
        std::mem::swap(&mut state.waiters, &mut writer.waiters);
        state.taken_batches += 1;
        drop(state);

        let start = Instant::now();
        self.with_files(|files| files.append(batch))?;
        let now = Instant::now();
        writer.seal_at.get_or_insert(now + self.limits.seal_delay);

        self.state.lock().durable_batches += 1;
        self.has_synced.notify_all();
        for Waiter { queue, ticket } in writer.waiters.drain(..) {
            queue.complete_journaled(ticket, now - start);
        }
        Ok(())
    }

    /// Discards the batches before the oldest hold, once they would fill a segment.
    fn discard_batches(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let state = self.state.lock();
        let (position, last_unneeded) = match state.holds.first_key_value() {
            Some((position, hold)) => (*position, hold.batch - 1),
            None => (state.end, state.durable_batches),
        };
        drop(state);

        let is_due = position - writer.discarded >= self.limits.segment_bytes();
        // Discarding creates a small file. On a full disk, that would make the journal fail.
        if is_due && self.resources.device.has_space_for(self.limits.segment_bytes()) {
            writer.discarded = position;
            self.with_files(|files| files.discard_through(last_unneeded))?;
        }
        Ok(())
    }

    /// Asks the oldest holders for a checkpoint, if it's due. Each checkpoint adds a record, so the next ones follow.
    fn request_checkpoints(&self) {
        let state = self.state.lock();
        let due = state.holds.iter().take_while(|(position, hold)| {
            state.end - *position > self.limits.bytes / 2 || hold.since.elapsed() >= self.limits.age
        });
        let queues: Vec<_> = due.filter_map(|(_, hold)| hold.queue.clone()).take(CHECKPOINTS_MAX).collect();
        drop(state);
        queues.iter().for_each(|queue| queue.request_checkpoint());
    }

    /// Changes the files, unless the journal is closed.
    fn with_files(&self, change: impl FnOnce(&mut JournalFiles) -> Result<(), StorageError>) -> Result<(), DiskError> {
        self.files.lock().as_mut().map_or(Ok(()), change).map_err(disk_error)
    }

    /// Stops the journal for good, with all groups that have writes in it (fault D3). `unreported` are the writes of the
    /// batch that has failed.
    fn fail(&self, error: &DiskError, mut unreported: Vec<Waiter>) {
        let mut state = self.state.lock();
        state.failed = Some(error.clone());
        unreported.append(&mut state.waiters);
        let holders: Vec<_> = state.holds.values().filter_map(|hold| hold.queue.as_ref().map(Arc::clone)).collect();
        drop(state);

        self.has_synced.notify_all();
        for queue in holders.iter().chain(unreported.iter().map(|waiter| &waiter.queue)) {
            queue.fail(error.clone());
            queue.wake_owner();
        }
    }
}

/// The most checkpoints that the journal waits for at once. More would delay its own syncs on a disk that limits their
/// rate, and would leave no writer for other work.
const CHECKPOINTS_MAX: usize = 8;
