//! The submitted operations of one group, and the jobs in which the threads of its host perform them.
//!
//! The event loop adds operations to the queue, and each gets a *ticket*: its number. A *writer* thread takes all
//! waiting operations as one *group commit*, performs and syncs them, and publishes the last ticket as durable.
//! Operations that arrive meanwhile form the next group commit, so one sync serves many writes. A queue has at most one
//! writer at a time, which keeps the operations in order.
//!
//! The bytes of a write are *claimed* from the free space until the file system has counted them (`device.rs`).
//!
//! * `queue/operation.rs` performs the operations, with the necessary syncs.
//! * `queue/journaling.rs` lets the small writes of a log bypass the writer, and share a sync with other groups.
//! * `queue/spare.rs` prepares the next segment.

use std::collections::VecDeque;
use std::fmt;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use raft_core::GroupId;
use tracing::Span;

use super::DiskError;
use super::directory::FileSystem;
use super::journal::Journal;
use super::resources::Resources;
use crate::block_log::SEAL;
use crate::disk::clear_buffer;

mod journaling;
mod operation;
mod spare;

use journaling::Journaling;
pub(super) use journaling::Request;
pub(super) use operation::{QueuedOperation, perform};
pub(super) use spare::PreparedFile;

/// A longer group commit is logged. It comes close to the default election timeout, and so may depose a leader.
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// A large group commit may take longer by the time that it needs at this rate, which any healthy disk reaches.
const SLOW_BYTES_PER_MILLISECOND: u64 = 20_000;

/// The group that a queue belongs to.
pub(super) struct Owner {
    pub group: GroupId,
    pub journal: Arc<Journal>,
    /// Wakes the group after a write has become durable or has failed.
    pub notify: Box<dyn Fn() + Send + Sync>,
}

/// The queue of one directory. Its `FileDisk` and its running jobs share it.
pub(super) struct WriteQueue {
    queue: Mutex<QueueState>,
    /// Signals the end of a job to `close`.
    job_ended: Condvar,
    pub(super) file_system: Arc<dyn FileSystem>,
    pub(super) resources: Arc<Resources>,
    /// A queue without an owner *blocks*: the thread that submits an operation performs it. The journal has such a
    /// queue, because all writers may be waiting for the journal.
    owner: Option<Owner>,
    /// Names the server in the lines of the writers, whose threads have no span.
    span: Span,
}

#[derive(Debug, Default)]
struct QueueState {
    /// The operations that no writer has taken yet, oldest first.
    waiting: Vec<QueuedOperation>,
    /// The last ticket that was given out.
    submitted: u64,
    /// The last ticket that is durable; at most `submitted`.
    durable: u64,
    /// The first failure. Once it is set, no further group commit is performed.
    failed: Option<DiskError>,
    /// Set by `close`. Jobs then stop retrying operations and writing zeros.
    closing: bool,
    /// Whether the queue has a writer, or waits for one. It never has two.
    is_scheduled: bool,
    /// Whether that writer has begun.
    is_writing: bool,
    journaling: Journaling,
    /// The file that waits for a thread to prepare it.
    unprepared: Option<PreparedFile>,
    is_preparing: bool,
    /// The file that is complete, but still has its temporary name.
    prepared: Option<PreparedFile>,
    /// The time at which preparing or reserving last failed for lack of space. A successful preparation clears it.
    full_since: Option<Instant>,
    /// The empty buffer of an earlier write, which saves the next write an allocation.
    spare_buffer: Vec<u8>,
    /// Moving average of the bytes that a group commit appends to the log.
    group_commit_bytes: usize,
    /// The durations of the last group commits with appends to the log, oldest first.
    sync_times: VecDeque<Duration>,
}

impl WriteQueue {
    pub(super) fn new(file_system: Arc<dyn FileSystem>, resources: Arc<Resources>, owner: Option<Owner>) -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::default(),
            job_ended: Condvar::new(),
            file_system,
            resources,
            owner,
            span: Span::current(),
        })
    }

    /// Returns the last durable ticket, or the first error.
    pub(super) fn durable(&self) -> Result<u64, DiskError> {
        let queue = self.queue.lock();
        match &queue.failed {
            Some(error) => Err(error.clone()),
            None => Ok(queue.durable),
        }
    }

    pub(super) fn submitted(&self) -> u64 {
        self.queue.lock().submitted
    }

    /// The number of groups that share the limits of this queue. A blocking queue has limits of its own.
    pub(super) fn groups(&self) -> u64 {
        if self.owner.is_some() { self.resources.device.groups() } else { 1 }
    }

    /// Waits for all submitted operations, and leaves the journal. No thread changes the directory afterwards.
    pub(super) fn close(self: &Arc<Self>) {
        let mut queue = self.queue.lock();
        queue.closing = true;
        // A preparation that has not begun is cancelled: its job will find nothing to do.
        if let Some(cancelled) = queue.unprepared.take() {
            self.resources.device.release(cancelled.len);
        }
        self.schedule_writer(queue);

        let mut queue = self.queue.lock();
        self.job_ended.wait_while(&mut queue, |queue| queue.is_scheduled || queue.is_preparing);
        self.strand(queue);
    }

    /// Marks the queue as failed, and returns its first error, which may be an earlier one.
    pub(super) fn fail(&self, error: DiskError) -> DiskError {
        self.queue.lock().failed.get_or_insert(error).clone()
    }

    /// Tells the group that the result of [`durable`](Self::durable) has changed.
    fn wake_owner(&self) {
        if let Some(Err(error)) = self.owner.as_ref().map(|owner| catch_panic(&owner.notify)) {
            self.fail(error);
        }
    }

    /// Queues an operation without scheduling a writer. It is performed before the next submitted one.
    pub(super) fn submit_without_ticket(&self, operation: QueuedOperation) {
        let mut queue = self.queue.lock();
        queue.journaling.last_unjournaled = queue.submitted;
        queue.waiting.push(operation);
    }

    /// Queues an operation other than a write, and returns its ticket.
    pub(super) fn submit(self: &Arc<Self>, operation: QueuedOperation) -> Result<u64, DiskError> {
        let (mut queue, ticket) = self.next_ticket()?;
        queue.journaling.last_unjournaled = ticket;
        queue.waiting.push(operation);
        self.schedule_writer(queue);
        Ok(ticket)
    }

    /// Passes a copy of `bytes` to the journal, or else queues it. Returns the ticket of the write.
    pub(super) fn submit_write(
        self: &Arc<Self>,
        file: u64,
        name: &str,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, DiskError> {
        let (mut queue, ticket) = self.next_ticket()?;
        self.resources.device.claim(bytes.len() as u64);
        if self.journal_submitted(&mut queue, file, name, offset, bytes) {
            return Ok(ticket);
        }

        match queue.waiting.last_mut() {
            // The write continues the last waiting one, as appends to the log do. Joined, they need one system call.
            Some(QueuedOperation::Write { file: last, offset: start, bytes: before, .. })
                if *last == file && start.saturating_add(before.len() as u64) == offset =>
            {
                before.extend_from_slice(bytes);
            }
            _ => {
                let mut buffer = take(&mut queue.spare_buffer);
                buffer.extend_from_slice(bytes);
                queue.waiting.push(QueuedOperation::Write { file, name: name.into(), offset, bytes: buffer });
            }
        }
        self.schedule_writer(queue);
        Ok(ticket)
    }

    /// Locks the queue, and gives out the next ticket.
    fn next_ticket(&self) -> Result<(MutexGuard<'_, QueueState>, u64), DiskError> {
        let mut queue = self.queue.lock();
        if let Some(error) = &queue.failed {
            return Err(error.clone());
        }
        queue.submitted += 1;
        let ticket = queue.submitted;
        Ok((queue, ticket))
    }

    /// Unlocks the queue, and gets it a writer if it needs one. A writer that is already scheduled takes the new work
    /// too, or schedules another job for it.
    fn schedule_writer(self: &Arc<Self>, mut queue: MutexGuard<'_, QueueState>) {
        if queue.is_scheduled || !queue.needs_writer() {
            return;
        }
        queue.is_scheduled = true;
        drop(queue);
        if self.owner.is_some() { self.resources.writers.schedule_job(self) } else { self.write_group_commit() }
    }

    /// The job of a writer: performs the waiting operations, and reports the result.
    pub(super) fn write_group_commit(self: &Arc<Self>) {
        let mut queue = self.queue.lock();
        queue.is_writing = true;
        let (operations, ticket) = queue.take_operations();
        let failure = queue.failed.clone();
        drop(queue);

        let start = Instant::now();
        let result = match failure {
            // Nothing becomes durable after a failure, so operations that were already waiting are dropped.
            Some(error) => Err(error),
            None => catch_panic(|| self.update_journal(&operations).and_then(|()| self.perform(&operations))).flatten(),
        };
        let bytes = operations.iter().map(|operation| operation.bytes() as u64).sum();
        let duration = start.elapsed();
        self.log_if_slow(bytes, duration);
        self.resources.device.release(bytes);
        if self.owner.is_some() {
            self.resources.writers.end_job();
        }

        // Operations that have arrived meanwhile get a new job, which waits behind the other groups. A loop would let
        // a busy group keep its writer for ever.
        let queue = self.finish_group_commit(operations, ticket, duration, result);
        self.schedule_writer(queue);
        self.wake_owner();
    }

    /// Performs and syncs operations on the group's own files.
    fn perform(&self, operations: &[QueuedOperation]) -> Result<(), DiskError> {
        // `close` waits for this job, so the retries must end then.
        perform(&*self.file_system, operations, || !self.queue.lock().closing)
    }

    /// See [`FileDisk::sync_time`](super::FileDisk::sync_time).
    pub(super) fn sync_time(&self) -> Option<Duration> {
        let mut times = Vec::from(self.queue.lock().sync_times.clone());
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Logs a slow group commit. Its writes count too, because a throttled disk may delay them instead of the sync.
    fn log_if_slow(&self, bytes: u64, duration: Duration) {
        if duration > SLOW_SYNC + Duration::from_millis(bytes / SLOW_BYTES_PER_MILLISECOND) {
            let _entered = self.span.enter();
            let dir = self.resources.device.path.display();
            let ms = duration.as_millis();
            let line = format_args!("slow disk: a write and sync of {bytes} bytes in {dir} took {ms} ms");
            self.resources.slow_sync_log.warn(line);
        }
    }

    /// Records the result of the group commit that ends with `ticket`. Returns the locked queue, without a writer.
    fn finish_group_commit(
        self: &Arc<Self>,
        operations: Vec<QueuedOperation>,
        ticket: u64,
        duration: Duration,
        result: Result<(), DiskError>,
    ) -> MutexGuard<'_, QueueState> {
        let mut queue = self.queue.lock();
        match result {
            Ok(()) => queue.durable = queue.durable.max(ticket),
            // A failure is final: after a failed sync it is unknown which bytes reached the device, and a second sync
            // would not tell (fault D3).
            Err(error) => {
                queue.failed.get_or_insert(error);
            }
        }

        let log_bytes = operations.iter().map(QueuedOperation::log_bytes).sum();
        queue.record_group_commit(log_bytes, duration);

        // The next write reuses the buffer of the last one. A seal usually ends a burst of writes, and an idle group
        // needs no buffer.
        if let Some(QueuedOperation::Write { name, mut bytes, .. }) = operations.into_iter().next_back()
            && name != SEAL
        {
            clear_buffer(&mut bytes, self.groups());
            queue.spare_buffer = bytes;
        }

        queue.is_writing = false;
        queue.is_scheduled = false;
        self.resume_journaling(&mut queue, log_bytes > 0);
        // Only `close` waits for the end of a job.
        if queue.closing {
            self.job_ended.notify_all();
        }
        queue
    }
}

impl QueueState {
    fn needs_writer(&self) -> bool {
        !self.waiting.is_empty() || (self.failed.is_none() && self.journaling.needs_writer(self.closing))
    }

    /// Adds a group commit to the statistics, unless it has appended nothing to the log.
    fn record_group_commit(&mut self, log_bytes: usize, duration: Duration) {
        if log_bytes == 0 {
            return;
        }
        // The newest group commit has a weight of 1/16 in the average.
        self.group_commit_bytes = self.group_commit_bytes.saturating_mul(15).saturating_add(log_bytes) / 16;
        if self.sync_times.len() == SYNC_TIMES_MAX {
            self.sync_times.pop_front();
        }
        self.sync_times.push_back(duration);
    }
}

impl fmt::Debug for WriteQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.queue.fmt(f)
    }
}

/// Runs `work`, and turns a panic into an error. So a panic fails only its own group, and leaves no caller waiting for
/// ever.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DiskError> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| DiskError::Io { what: String::from("a writer thread has panicked") })
}

/// The number of group commits whose median is the sync time. One slow sync does not show, and five do.
const SYNC_TIMES_MAX: usize = 9;
