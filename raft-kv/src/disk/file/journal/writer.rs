//! The thread of the journal: writes the batches, seals the journal, and keeps it short.

use std::mem::{replace, swap};
use std::time::{Duration, Instant};

use raft_core::error::StorageError;

use super::super::queue::{Request, catch_panic};
use super::files::{JournalFiles, disk_error};
use super::{Journal, JournalState, Waiter};
use crate::disk::DiskError;

/// The progress of the thread.
#[derive(Default)]
struct Writer {
    /// Empty between batches. It's swapped with the waiters of the open batch, to reuse its memory.
    waiters: Vec<Waiter>,
    /// The time of the next seal. `None` if the last one covers all batches, and the journal has no members.
    seal_at: Option<Instant>,
    /// The position before which the batches are discarded.
    discarded: u64,
}

impl Journal {
    /// Runs until the journal is closed, or has failed and lost all its members.
    pub(super) fn run(&self) {
        let _entered = self.span.enter();
        if let Err(error) = catch_panic(|| self.write_batches()).flatten() {
            self.fail(&error);
            // The disk may be full, so the files go as soon as possible.
            self.has_work.wait_while(&mut self.state.lock(), |state| !state.members.is_empty() && !state.is_closed);
            self.close();
        }
    }

    fn write_batches(&self) -> Result<(), DiskError> {
        let mut writer = Writer::default();
        while self.wait_for_work(writer.seal_at) {
            self.write_batch(&mut writer)?;
            if writer.seal_at.is_some_and(|at| at <= Instant::now()) {
                self.with_files(JournalFiles::seal)?;
                let has_members = !self.state.lock().members.is_empty();
                writer.seal_at = has_members.then(|| Instant::now() + IDLE_SEAL_INTERVAL);
            }
            self.discard_batches(&mut writer)?;
            self.request_checkpoints();
        }
        Ok(())
    }

    /// Waits for a record, or until a seal or a checkpoint may be due. Returns `false` if the journal is closed.
    fn wait_for_work(&self, seal_at: Option<Instant>) -> bool {
        let now = Instant::now();
        let mut state = self.state.lock();
        // A member whose time is over has been asked to leave, and wakes this thread when it does.
        let next_end = state.members.values().next().map(|(_, end)| *end).filter(|end| *end > now);
        let deadline = seal_at.into_iter().chain(next_end).min().unwrap_or(now + self.limits.membership);
        let is_idle = |state: &mut JournalState| state.batch.is_empty() && !state.has_lost_member && !state.is_closed;
        self.has_work.wait_while_until(&mut state, is_idle, deadline);
        state.has_lost_member = false;
        !state.is_closed
    }

    /// Makes the open batch durable, if it has any records, and tells their groups.
    fn write_batch(&self, writer: &mut Writer) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        if state.batch.is_empty() {
            return Ok(());
        }
        let next = Vec::with_capacity(state.batch.len());
        let batch = replace(&mut state.batch, next);
        swap(&mut state.waiters, &mut writer.waiters);
        state.taken_batches += 1;
        drop(state);

        let start = Instant::now();
        self.with_files(|files| files.append(batch))?;
        let now = Instant::now();
        writer.seal_at = writer.seal_at.into_iter().chain([now + self.limits.seal_delay]).min();

        self.state.lock().durable_batches += 1;
        self.has_synced.notify_all();
        for Waiter { queue, ticket } in writer.waiters.drain(..) {
            queue.upgrade().inspect(|queue| queue.complete_journaled(ticket, now - start));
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

        if position - writer.discarded < self.limits.segment_bytes() {
            return Ok(());
        }
        writer.discarded = position;
        self.with_files(|files| files.discard_through(last_unneeded))
    }

    /// Asks the oldest holders for a checkpoint, and the oldest members to leave, as far as that's due. Each of them wakes
    /// this thread when it's done, so the next ones follow.
    fn request_checkpoints(&self) {
        let now = Instant::now();
        let state = self.state.lock();
        let holders = state.holds.iter().take_while(|(position, _)| state.end - *position > self.limits.bytes / 2);
        let holders = holders.map(|(_, hold)| (&hold.queue, Request::Checkpoint));
        let members = state.members.values().take_while(|(_, end)| *end <= now);
        let due = holders.chain(members.map(|(queue, _)| (queue, Request::Leave)));
        let requests: Vec<_> =
            due.filter_map(|(queue, request)| Some((queue.upgrade()?, request))).take(CHECKPOINTS_MAX).collect();
        drop(state);
        requests.into_iter().for_each(|(queue, request)| queue.request(request));
    }

    /// Changes the files, unless the journal is closed.
    fn with_files(&self, change: impl FnOnce(&mut JournalFiles) -> Result<(), StorageError>) -> Result<(), DiskError> {
        self.files.lock().as_mut().map_or(Ok(()), change).map_err(disk_error)
    }
}

/// The most checkpoints that the journal waits for at once. More would delay its own syncs on a disk that limits their
/// rate, and would leave no writer for other work.
const CHECKPOINTS_MAX: usize = 8;

/// How often an idle journal repeats its seal, as a group does. That normally writes nothing, but it notices a deleted file
/// while the members can still save their writes.
const IDLE_SEAL_INTERVAL: Duration = Duration::from_secs(1);
