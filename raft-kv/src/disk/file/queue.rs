//! The submitted operations of one group, and the jobs in which the threads of its host perform them.
//!
//! The event loop adds operations to the queue, and each gets a *ticket*: its number. A *writer* thread takes all
//! waiting operations as one *group commit*, performs and syncs them, and publishes the last ticket as durable.
//! Operations that arrive meanwhile form the next group commit, so one sync serves many writes. A queue has at most one
//! writer at a time, which keeps the operations in order.
//!
//! The queue also *prepares* one file at a time: a thread of another pool allocates the next segment of the log under a
//! temporary name. The file goes from `unprepared` through `is_preparing` to `prepared`, where `FileDisk` takes it.
//!
//! The bytes of both kinds of work are *claimed* from the free space until the file system has counted them
//! (`device.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::histogram;
use parking_lot::{Condvar, Mutex};
use tracing::Span;

use super::device::Device;
use super::directory::FileSystem;
use super::pool::Pool;
use super::{DiskError, HostDirectory};
use crate::block_log::{RECEIVING, SEAL, SEGMENT};
use crate::disk::clear_buffer;
use crate::log_limit::LogLimit;
use crate::system::{ZEROS_SYNCED, ZEROS_WRITTEN};

/// The pause before an operation is repeated for lack of a resource, such as file descriptors. It avoids a busy loop,
/// and is short compared with an election timeout.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);

/// The average size of a group commit from which on a prepared file is only allocated, and not filled with zeros.
///
/// The first write to an allocated block also changes the metadata of its file, which makes a sync slower. Writing
/// zeros in advance avoids that, but writes each block twice. For large group commits, that costs more than it saves.
const LARGE_GROUP_COMMIT_BYTES: usize = 64 << 10;

/// A shorter prepared file is only allocated. A log has such segments when it is new, or if it is one of many small
/// ones. It makes few syncs in each, while writing the zeros for hundreds of logs takes a tenth of a host's CPU time.
const FILLED_LEN_MIN: u64 = 1 << 20;

/// A longer group commit is logged. It comes close to the default election timeout, and so may depose a leader.
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// A large group commit may take longer by the time that it needs at this rate, which any healthy disk reaches.
const SLOW_BYTES_PER_MILLISECOND: u64 = 20_000;

/// A `FileOperation` that owns its data, so that another thread can perform it. `file` is the number of the file.
#[derive(Debug)]
pub(super) enum QueuedOperation {
    Create { file: u64, name: String },
    Write { file: u64, name: String, offset: u64, bytes: Vec<u8> },
    Rename { from: String, to: String },
    Remove { file: u64, name: String },
}

/// Wakes the owner of the disk after a group commit has become durable or has failed.
pub(super) type Notify = Box<dyn Fn() + Send + Sync>;

/// The queue of one group. Its `FileDisk` and its running jobs share it.
pub(super) struct WriteQueue {
    queue: Mutex<QueueState>,
    /// Signals the end of a job to `close`.
    job_ended: Condvar,
    file_system: Arc<dyn FileSystem>,
    notify: Notify,
    device: Arc<Device>,
    writers: Arc<Pool>,
    preparers: Arc<Pool>,
    slow_sync_log: LogLimit,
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

/// A file of `len` zeros that is created in the background, and later renamed from `temporary_name` to `name`.
#[derive(Debug)]
pub(super) struct PreparedFile {
    pub file: u64,
    pub temporary_name: String,
    pub name: String,
    pub len: u64,
}

impl WriteQueue {
    pub(super) fn new(file_system: Arc<dyn FileSystem>, host: &HostDirectory, notify: Notify) -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::default(),
            job_ended: Condvar::new(),
            file_system,
            notify,
            device: Arc::clone(&host.device),
            writers: Arc::clone(&host.writers),
            preparers: Arc::clone(&host.preparers),
            slow_sync_log: host.slow_sync_log.clone(),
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

    pub(super) fn set_full_since(&self, when: Option<Instant>) {
        self.queue.lock().full_since = when;
    }

    pub(super) fn full_since(&self) -> Option<Instant> {
        self.queue.lock().full_since
    }

    pub(super) fn submitted(&self) -> u64 {
        self.queue.lock().submitted
    }

    /// Waits for all submitted operations. No thread changes the directory afterwards.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closing = true;
        // A preparation that has not begun is cancelled: its job will find nothing to do.
        if let Some(cancelled) = queue.unprepared.take() {
            self.device.release(cancelled.len);
        }
        self.job_ended.wait_while(&mut queue, |queue| queue.is_scheduled || queue.is_preparing);
    }

    /// Marks the queue as failed, and returns its first error, which may be an earlier one.
    pub(super) fn fail(&self, error: DiskError) -> DiskError {
        self.queue.lock().failed.get_or_insert(error).clone()
    }

    /// Returns the final name of the prepared file, if one is ready.
    pub(super) fn prepared(&self) -> Option<String> {
        self.queue.lock().prepared.as_ref().map(|prepared| prepared.name.clone())
    }

    pub(super) fn take_prepared(&self) -> Option<PreparedFile> {
        self.queue.lock().prepared.take()
    }

    /// Queues an operation without scheduling a writer. It is performed before the next submitted one.
    pub(super) fn submit_without_ticket(&self, operation: QueuedOperation) {
        self.queue.lock().waiting.push(operation);
    }

    /// Queues an operation, and returns its ticket.
    pub(super) fn submit(self: &Arc<Self>, operation: QueuedOperation) -> Result<u64, DiskError> {
        self.add(operation.bytes(), |queue| queue.waiting.push(operation))
    }

    /// Queues a copy of `bytes` as a write, and returns its ticket.
    pub(super) fn submit_write(
        self: &Arc<Self>,
        file: u64,
        name: &str,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, DiskError> {
        self.add(bytes.len(), |queue| match queue.waiting.last_mut() {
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
        })
    }

    /// Claims `bytes` of free space, lets `add` change the waiting operations, and returns the next ticket. Schedules a
    /// writer unless the queue has one.
    fn add(self: &Arc<Self>, bytes: usize, add: impl FnOnce(&mut QueueState)) -> Result<u64, DiskError> {
        let mut queue = self.queue.lock();
        if let Some(error) = &queue.failed {
            return Err(error.clone());
        }

        self.device.claim(bytes as u64);
        add(&mut queue);
        queue.submitted = queue.submitted.saturating_add(1);
        let ticket = queue.submitted;

        // A scheduled writer takes the new operation too, or schedules another job for it in `write_group_commit`.
        let was_scheduled = std::mem::replace(&mut queue.is_scheduled, true);
        drop(queue);
        if !was_scheduled {
            self.writers.schedule_job(self);
        }
        Ok(ticket)
    }

    /// The job of a writer: performs all waiting operations, and reports the result.
    pub(super) fn write_group_commit(self: &Arc<Self>) {
        let mut queue = self.queue.lock();
        let operations = take(&mut queue.waiting);
        let ticket = queue.submitted;
        let failure = queue.failed.clone();
        drop(queue);

        let start = Instant::now();
        let result = match failure {
            // Nothing becomes durable after a failure, so operations that were already waiting are dropped.
            Some(error) => Err(error),
            None => {
                // `close` waits for this job, so the retries must end then.
                let may_repeat = || !self.queue.lock().closing;
                catch_panic(|| perform(&*self.file_system, &operations, may_repeat)).flatten()
            }
        };
        let bytes = operations.iter().map(|operation| operation.bytes() as u64).sum();
        let duration = start.elapsed();
        self.log_if_slow(bytes, duration);
        self.device.release(bytes);
        self.writers.end_job();

        // Operations that have arrived meanwhile get a new job, which waits behind the other groups. A loop would let
        // a busy group keep its writer for ever.
        let has_more = self.finish_group_commit(operations, ticket, duration, result);
        if has_more {
            self.writers.schedule_job(self);
        }
        if let Err(error) = catch_panic(&self.notify) {
            self.fail(error);
        }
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
            let dir = self.device.path.display();
            let ms = duration.as_millis();
            self.slow_sync_log.warn(format_args!("slow disk: a write and sync of {bytes} bytes in {dir} took {ms} ms"));
        }
    }

    /// Records the result of the group commit that ends with `ticket`. Returns whether the queue needs another job.
    fn finish_group_commit(
        &self,
        operations: Vec<QueuedOperation>,
        ticket: u64,
        duration: Duration,
        result: Result<(), DiskError>,
    ) -> bool {
        let mut queue = self.queue.lock();
        match result {
            Ok(()) => queue.durable = ticket,
            // A failure is final: after a failed sync it is unknown which bytes reached the device, and a second sync
            // would not tell (fault D3).
            Err(error) => {
                queue.failed.get_or_insert(error);
            }
        }

        // The newest group commit has a weight of 1/16 in the average. Group commits without appends to the log do not
        // count.
        let log_bytes: usize = operations.iter().map(QueuedOperation::log_bytes).sum();
        if log_bytes > 0 {
            queue.group_commit_bytes = queue.group_commit_bytes.saturating_mul(15).saturating_add(log_bytes) / 16;
            if queue.sync_times.len() == SYNC_TIMES_MAX {
                queue.sync_times.pop_front();
            }
            queue.sync_times.push_back(duration);
        }

        // The next write reuses the buffer of the last one. A seal usually ends a burst of writes, and an idle group
        // needs no buffer.
        if let Some(QueuedOperation::Write { name, mut bytes, .. }) = operations.into_iter().next_back()
            && name != SEAL
        {
            clear_buffer(&mut bytes, self.device.groups());
            queue.spare_buffer = bytes;
        }

        // Only `close` waits for the end of a job.
        if queue.closing {
            self.job_ended.notify_all();
        }
        queue.is_scheduled = !queue.waiting.is_empty();
        queue.is_scheduled
    }

    /// Whether a new file may be prepared: no other one is waiting, being written, or ready.
    pub(super) fn can_prepare(&self) -> bool {
        let queue = self.queue.lock();
        queue.unprepared.is_none() && !queue.is_preparing && queue.prepared.is_none()
    }

    /// Begins to prepare a file in the background. The file gets its final name with the next submitted operation,
    /// because only the caller has the names that are in use.
    pub(super) fn prepare(self: &Arc<Self>, file: PreparedFile) {
        self.device.claim(file.len);
        self.queue.lock().unprepared = Some(file);
        self.preparers.schedule_job(self);
    }

    /// The job of a thread that prepares files: creates the waiting file, and publishes it as `prepared`.
    pub(super) fn write_spare(self: &Arc<Self>) {
        let mut queue = self.queue.lock();
        // `close` may have cancelled the preparation.
        let Some(spare) = queue.unprepared.take() else { return self.preparers.end_job() };
        queue.is_preparing = true;
        drop(queue);

        let written = self.write_zeros(&spare);
        if written.is_err() {
            // The incomplete file must not occupy space. If this fails too, the next start deletes it.
            let _ = self.file_system.remove(spare.file, &spare.temporary_name);
        }
        self.preparers.end_job();

        let mut queue = self.queue.lock();
        match written {
            Ok(()) => {
                queue.prepared = Some(spare);
                queue.full_since = None;
            }
            Err(DiskError::Full { .. }) => queue.full_since = Some(Instant::now()),
            // Preparing is optional, so its failure does not stop the log.
            Err(_) => {}
        }
        queue.is_preparing = false;
        self.job_ended.notify_all();
    }

    /// Creates the file under its temporary name, allocates its space, and makes it durable.
    fn write_zeros(&self, spare: &PreparedFile) -> Result<(), DiskError> {
        let PreparedFile { file, temporary_name: ref name, len, .. } = *spare;
        let reserved = self.file_system.create(file, name).and_then(|()| self.file_system.reserve(file, name, len));
        // The file system has now counted the space, or the file will not need it.
        self.device.release(len);
        reserved?;

        // In a short file or under large group commits, written zeros cost more than they save.
        if len < FILLED_LEN_MIN || self.queue.lock().group_commit_bytes >= LARGE_GROUP_COMMIT_BYTES {
            return self.file_system.sync(file, name);
        }

        let zeros = vec![0; ZEROS_WRITTEN];
        let mut at = 0;
        while at < len {
            // `close` waits for this job, and a long file would delay it.
            if self.queue.lock().closing {
                return Err(DiskError::Io { what: format!("prepare {name}: the disk is closing") });
            }
            let part = usize::try_from(len.saturating_sub(at)).unwrap_or(usize::MAX).min(ZEROS_WRITTEN);
            self.file_system.write(file, name, at, zeros.get(..part).unwrap_or(&zeros))?;
            at = at.saturating_add(part as u64);
            // One long sync at the end would delay the syncs of the log.
            if at.is_multiple_of(ZEROS_SYNCED) || at >= len {
                self.file_system.sync(file, name)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for WriteQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.queue.fmt(f)
    }
}

impl QueuedOperation {
    /// The number of bytes that this operation writes.
    const fn bytes(&self) -> usize {
        if let Self::Write { bytes, .. } = self { bytes.len() } else { 0 }
    }

    /// The number of bytes that this operation writes to a segment of the log, unlike a snapshot or another file.
    fn log_bytes(&self) -> usize {
        if matches!(self, Self::Write { name, .. } if name.starts_with(SEGMENT)) { self.bytes() } else { 0 }
    }
}

/// Performs operations in order on this thread. They are all durable if it returns `Ok`.
///
/// Consecutive writes share one sync per file. Every other operation is a *barrier*: the writes before it are synced
/// first (contract 3 of `Disk`), so that, for example, a file never gets its final name before its contents are
/// durable. While the operating system lacks a resource for an operation, and `may_repeat` returns `true`, the
/// operation is repeated.
pub(super) fn perform(
    file_system: &dyn FileSystem,
    operations: &[QueuedOperation],
    may_repeat: impl Fn() -> bool,
) -> Result<(), DiskError> {
    let repeat = |operation: &dyn Fn() -> Result<(), DiskError>| loop {
        match operation() {
            Err(DiskError::Exhausted { .. }) if may_repeat() => std::thread::sleep(EXHAUSTED_PAUSE),
            result => return result,
        }
    };

    // The files with writes that are not synced yet: the name of each by its number.
    let mut written = BTreeMap::new();
    let sync_all = |written: &mut BTreeMap<u64, &String>| {
        take(written).into_iter().try_for_each(|(file, name)| {
            let start = Instant::now();
            let synced = repeat(&|| file_system.sync(file, name));
            // The long syncs of a received snapshot would distort the latency of the log, so they have their own
            // metric.
            let durations = if name.starts_with(RECEIVING) {
                histogram!("raft_disk_snapshot_fsync_duration_seconds")
            } else {
                histogram!("raft_disk_wal_fsync_duration_seconds")
            };
            durations.record(start.elapsed());
            synced
        })
    };

    for operation in operations {
        let is_barrier = !matches!(operation, QueuedOperation::Write { .. });
        if is_barrier {
            sync_all(&mut written)?;
        }
        repeat(&|| match operation {
            QueuedOperation::Write { file, name, offset, bytes } => file_system.write(*file, name, *offset, bytes),
            QueuedOperation::Create { file, name } => file_system.create(*file, name),
            QueuedOperation::Rename { from, to } => file_system.rename(from, to),
            QueuedOperation::Remove { file, name } => file_system.remove(*file, name),
        })?;
        if let QueuedOperation::Write { file, name, .. } = operation {
            written.insert(*file, name);
        }
    }
    sync_all(&mut written)
}

/// Runs `work`, and turns a panic into an error. So a panic fails only its own group, and leaves no caller waiting for
/// ever.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DiskError> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| DiskError::Io { what: String::from("a writer thread has panicked") })
}

/// The number of group commits whose median is the sync time. One slow sync does not show, and five do.
const SYNC_TIMES_MAX: usize = 9;
