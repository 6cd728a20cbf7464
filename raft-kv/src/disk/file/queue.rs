//! The submitted operations of one group, and the jobs in which the threads of its host perform them.

use std::collections::BTreeMap;
use std::fmt;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use metrics::histogram;
use raft_core::GroupId;
use raft_runtime::Pool;

use super::device::Device;
use super::directory::FileSystem;
use super::host::GroupLock;
use super::{DiskError, lock};
use crate::block_log::{RECEIVING, SEGMENT};
use crate::disk::clear_buffer;
use crate::system::{ZEROS_SYNCED, ZEROS_WRITTEN};

const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);

/// The first write to an allocated block also changes the metadata of its file, which makes a sync slower. Writing zeros in advance
/// avoids that, but writes each block twice. From this number of bytes per sync on, that costs more than it saves.
const LARGE_BATCH_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(super) enum QueuedOperation {
    Create { file: u64, name: String },
    Write { file: u64, name: String, offset: u64, bytes: Vec<u8> },
    Rename { from: String, to: String },
    Remove { file: u64, name: String },
}

pub(super) type Notify = Box<dyn Fn() + Send + Sync>;

pub(super) struct WriteQueue {
    group: GroupId,
    queue: Mutex<QueueState>,
    /// Signals the end of a job while the queue is closing.
    job_ended: Condvar,
    file_system: Arc<dyn FileSystem>,
    notify: Notify,
    device: Arc<Device>,
    writers: Arc<Pool>,
    preparers: Arc<Pool>,
}

#[derive(Debug, Default)]
struct QueueState {
    waiting: Vec<QueuedOperation>,
    submitted: u64,
    durable: u64,
    failed: Option<DiskError>,
    closing: bool,
    /// Whether the queue has a writer, or waits for one. It never has two.
    is_scheduled: bool,
    /// The file that waits for a thread to prepare it.
    unprepared: Option<PreparedFile>,
    is_preparing: bool,
    prepared: Option<PreparedFile>,
    full_since: Option<Instant>,
    spare_buffer: Vec<u8>,
    /// Moving average of the bytes that a batch appends to the log.
    batch_bytes: usize,
}

#[derive(Debug)]
pub(super) struct PreparedFile {
    pub file: u64,
    pub temporary_name: String,
    pub name: String,
    pub len: u64,
}

impl WriteQueue {
    pub(super) fn new(file_system: Arc<dyn FileSystem>, group: &GroupLock, notify: Notify) -> Arc<Self> {
        let host = &group.host;
        Arc::new(Self {
            group: group.group,
            queue: Mutex::default(),
            job_ended: Condvar::new(),
            file_system,
            notify,
            device: Arc::clone(&host.device),
            writers: Arc::clone(&host.writers),
            preparers: Arc::clone(&host.preparers),
        })
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.queue)
    }

    pub(super) fn durable(&self) -> Result<u64, DiskError> {
        let queue = self.lock();
        queue.failed.clone().map_or(Ok(queue.durable), Err)
    }

    pub(super) fn set_full_since(&self, when: Option<Instant>) {
        self.lock().full_since = when;
    }

    pub(super) fn full_since(&self) -> Option<Instant> {
        self.lock().full_since
    }

    pub(super) fn submitted(&self) -> u64 {
        self.lock().submitted
    }

    /// Waits for all submitted operations. No thread changes the directory afterwards.
    pub(super) fn close(&self) {
        let mut queue = self.lock();
        queue.closing = true;
        self.device.release(queue.unprepared.take().map_or(0, |file| file.len));
        drop(self.job_ended.wait_while(queue, |queue| queue.is_scheduled || queue.is_preparing));
    }

    pub(super) fn fail(&self, error: DiskError) -> DiskError {
        self.lock().failed.get_or_insert(error).clone()
    }

    pub(super) fn prepared(&self) -> Option<String> {
        self.lock().prepared.as_ref().map(|prepared| prepared.name.clone())
    }

    pub(super) fn take_prepared(&self) -> Option<PreparedFile> {
        self.lock().prepared.take()
    }

    /// Performs an operation before the next submitted one.
    pub(super) fn submit_without_ticket(&self, operation: QueuedOperation) {
        self.lock().waiting.push(operation);
    }

    pub(super) fn submit(self: &Arc<Self>, operation: QueuedOperation) -> Result<u64, DiskError> {
        self.add(operation.bytes(), |queue| queue.waiting.push(operation))
    }

    pub(super) fn submit_write(
        self: &Arc<Self>,
        file: u64,
        name: &str,
        offset: u64,
        bytes: &[u8],
    ) -> Result<u64, DiskError> {
        self.add(bytes.len(), |queue| match queue.waiting.last_mut() {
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

    fn add(self: &Arc<Self>, bytes: usize, add: impl FnOnce(&mut QueueState)) -> Result<u64, DiskError> {
        let mut queue = self.lock();
        if let Some(error) = &queue.failed {
            return Err(error.clone());
        }
        self.device.claim(bytes as u64);
        add(&mut queue);
        queue.submitted = queue.submitted.saturating_add(1);
        let ticket = queue.submitted;
        let was_scheduled = std::mem::replace(&mut queue.is_scheduled, true);
        drop(queue);
        if !was_scheduled {
            self.schedule_job(&self.writers, Self::write_batch);
        }
        Ok(ticket)
    }

    fn schedule_job(self: &Arc<Self>, pool: &Arc<Pool>, work: fn(&Arc<Self>)) {
        let queue = Arc::clone(self);
        pool.run(self.group, Box::new(move || work(&queue)));
    }

    /// The job of a writer: performs all waiting operations. Later ones wait behind the other groups.
    fn write_batch(self: &Arc<Self>) {
        let mut queue = self.lock();
        let batch = take(&mut queue.waiting);
        let ticket = queue.submitted;
        let failure = queue.failed.clone();
        drop(queue);
        let write = || perform(&*self.file_system, &batch, || !self.lock().closing);
        let result = failure.map_or_else(|| catch_panic(write).flatten(), Err);
        self.device.release(batch.iter().map(|operation| operation.bytes() as u64).sum());
        if self.finish_batch(batch, ticket, result) {
            self.schedule_job(&self.writers, Self::write_batch);
        }
        if let Err(error) = catch_panic(&self.notify) {
            self.fail(error);
        }
    }

    /// Returns whether the queue needs another job.
    fn finish_batch(&self, batch: Vec<QueuedOperation>, ticket: u64, result: Result<(), DiskError>) -> bool {
        let mut queue = self.lock();
        match result {
            Ok(()) => queue.durable = ticket,
            // Faults D3 and D5: after a failed sync it is unknown which bytes reached the device, and a second sync
            // would not tell.
            Err(error) => {
                queue.failed.get_or_insert(error);
            }
        }
        let log_bytes: usize = batch.iter().map(QueuedOperation::log_bytes).sum();
        if log_bytes > 0 {
            queue.batch_bytes = queue.batch_bytes.saturating_mul(15).saturating_add(log_bytes) / 16;
        }
        if let Some(QueuedOperation::Write { mut bytes, .. }) = batch.into_iter().next_back() {
            clear_buffer(&mut bytes, self.device.groups());
            queue.spare_buffer = bytes;
        }
        if queue.closing {
            self.job_ended.notify_all();
        }
        queue.is_scheduled = !queue.waiting.is_empty();
        queue.is_scheduled
    }

    pub(super) fn can_prepare(&self) -> bool {
        let queue = self.lock();
        queue.unprepared.is_none() && !queue.is_preparing && queue.prepared.is_none()
    }

    /// The file gets its final name with the next submitted operation, because only the caller knows which names are in
    /// use.
    pub(super) fn prepare(self: &Arc<Self>, file: PreparedFile) {
        self.device.claim(file.len);
        self.lock().unprepared = Some(file);
        self.schedule_job(&self.preparers, Self::write_spare);
    }

    /// The job of a thread that prepares files.
    fn write_spare(self: &Arc<Self>) {
        let mut queue = self.lock();
        let Some(spare) = queue.unprepared.take() else { return };
        queue.is_preparing = true;
        drop(queue);
        let written = self.write_zeros(&spare);
        if written.is_err() {
            // A file that remains is deleted at the next start.
            let _ = self.file_system.remove(spare.file, &spare.temporary_name);
        }
        let mut queue = self.lock();
        match written {
            Ok(()) => {
                queue.prepared = Some(spare);
                queue.full_since = None;
            }
            Err(DiskError::Full { .. }) => queue.full_since = Some(Instant::now()),
            Err(_) => {}
        }
        queue.is_preparing = false;
        self.job_ended.notify_all();
    }

    fn write_zeros(&self, spare: &PreparedFile) -> Result<(), DiskError> {
        let PreparedFile { file, temporary_name: ref name, len, .. } = *spare;
        let reserved = self.file_system.create(file, name).and_then(|()| self.file_system.reserve(file, name, len));
        self.device.release(len);
        reserved?;
        if self.lock().batch_bytes >= LARGE_BATCH_BYTES {
            return self.file_system.sync(file, name);
        }
        let zeros = vec![0; ZEROS_WRITTEN];
        let mut at = 0;
        while at < len {
            if self.lock().closing {
                return Err(DiskError::Io { what: format!("prepare {name}: the disk is closing") });
            }
            let part = usize::try_from(len.saturating_sub(at)).unwrap_or(usize::MAX).min(ZEROS_WRITTEN);
            self.file_system.write(file, name, at, zeros.get(..part).unwrap_or(&zeros))?;
            at = at.saturating_add(part as u64);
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
    const fn bytes(&self) -> usize {
        if let Self::Write { bytes, .. } = self { bytes.len() } else { 0 }
    }

    fn log_bytes(&self) -> usize {
        if matches!(self, Self::Write { name, .. } if name.starts_with(SEGMENT)) { self.bytes() } else { 0 }
    }
}

/// All operations are durable on return. Consecutive writes are synced together; every other operation is a barrier
/// (contract 3). While the operating system lacks a resource for an operation, and `may_repeat` returns `true`, the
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
    let mut written = BTreeMap::new();
    let sync_all = |written: &mut BTreeMap<u64, &String>| {
        take(written).into_iter().try_for_each(|(file, name)| {
            let start = Instant::now();
            let synced = repeat(&|| file_system.sync(file, name));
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
        if !matches!(operation, QueuedOperation::Write { .. }) {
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

/// A panic fails only its own group, and leaves no caller waiting for ever.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, DiskError> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| DiskError::Io { what: String::from("a writer thread has panicked") })
}
