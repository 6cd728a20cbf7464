//! The queue of submitted operations, and the threads that perform them.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metrics::histogram;

use super::directory::{Directory, FileSystem};
use super::{DiskError, PREPARING_SUFFIX};
use crate::block_log::RECEIVING;

const BUFFER_BYTES_KEPT: usize = 4 << 20;

const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);

/// Number of zeros per write. Linux keeps the data of one write in one folio of the page cache, and each later write or
/// sync of the folio visits all of its blocks. With folios of 1 MiB, small writes take 50 % longer.
const ZEROS_WRITTEN: usize = 64 << 10;

/// Short syncs do not delay the syncs of the log.
const ZEROS_SYNCED: u64 = 1 << 20;

#[derive(Debug)]
pub(super) enum QueuedOperation {
    Create { file: u64, name: String },
    Write { file: u64, name: String, offset: u64, bytes: Vec<u8> },
    Rename { from: String, to: String },
    Remove { file: u64, name: String },
}

#[derive(Debug)]
pub(super) struct WriteQueue {
    queue: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    waiting: Vec<QueuedOperation>,
    submitted: u64,
    durable: u64,
    failed: Option<DiskError>,
    closing: bool,
    prepared: Option<PreparedFile>,
    full_since: Option<Instant>,
    spare_buffer: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct PreparedFile {
    pub file: u64,
    pub temporary_name: String,
    pub name: String,
}

impl WriteQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // No code panics while it holds this lock.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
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

    pub(super) fn close(&self) {
        self.lock().closing = true;
        self.wake.notify_one();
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

    pub(super) fn submit(&self, operation: QueuedOperation) -> Result<u64, DiskError> {
        self.add(|queue| queue.waiting.push(operation))
    }

    pub(super) fn submit_write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<u64, DiskError> {
        self.add(|queue| match queue.waiting.last_mut() {
            Some(QueuedOperation::Write { file: last, offset: start, bytes: before, .. })
                if *last == file && start.saturating_add(before.len() as u64) == offset =>
            {
                before.extend_from_slice(bytes);
            }
            _ => {
                let mut buffer = std::mem::take(&mut queue.spare_buffer);
                buffer.extend_from_slice(bytes);
                queue.waiting.push(QueuedOperation::Write { file, name: name.into(), offset, bytes: buffer });
            }
        })
    }

    fn add(&self, add: impl FnOnce(&mut QueueState)) -> Result<u64, DiskError> {
        let mut queue = self.lock();
        if let Some(error) = &queue.failed {
            return Err(error.clone());
        }
        add(&mut queue);
        queue.submitted = queue.submitted.saturating_add(1);
        let ticket = queue.submitted;
        drop(queue);
        self.wake.notify_one();
        Ok(ticket)
    }

    /// Returns all waiting operations with the last ticket, or `None` after a failure or after closing.
    fn next_batch(&self) -> Option<(Vec<QueuedOperation>, u64)> {
        let mut queue = self.lock();
        while queue.waiting.is_empty() && !queue.closing && queue.failed.is_none() {
            queue = self.wake.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        if queue.waiting.is_empty() || queue.failed.is_some() {
            return None;
        }
        Some((std::mem::take(&mut queue.waiting), queue.submitted))
    }

    fn done(&self, batch: Vec<QueuedOperation>, ticket: u64, result: Result<(), DiskError>) {
        let mut queue = self.lock();
        match result {
            Ok(()) => queue.durable = ticket,
            // Faults D3 and D5: after a failed sync it is unknown which bytes reached the device, and a second sync
            // would not tell.
            Err(error) => {
                queue.failed.get_or_insert(error);
            }
        }
        if let Some(QueuedOperation::Write { mut bytes, .. }) = batch.into_iter().next_back() {
            bytes.clear();
            bytes.shrink_to(BUFFER_BYTES_KEPT);
            queue.spare_buffer = bytes;
        }
    }
}

/// All operations are durable on return. Consecutive writes are synced together; every other operation is a barrier
/// (contract 3). While the operating system lacks a resource for an operation, and `may_repeat` returns `true`, the
/// operation is repeated.
pub(super) fn perform(
    file_system: &impl FileSystem,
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
        std::mem::take(written).into_iter().try_for_each(|(file, name)| {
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

pub(super) fn spawn(
    file_system: Arc<impl FileSystem>,
    place: String,
    notify: impl Fn() + Send + 'static,
) -> Result<(Arc<WriteQueue>, JoinHandle<()>), DiskError> {
    let shared = Arc::new(WriteQueue { queue: Mutex::new(QueueState::default()), wake: Condvar::new() });
    let guard = WriterGuard { shared: Arc::clone(&shared) };
    let thread = std::thread::Builder::new().name(String::from("block-log-writer"));
    let writer = thread
        .spawn(move || {
            while let Some((batch, ticket)) = guard.shared.next_batch() {
                let result = perform(&*file_system, &batch, || !guard.shared.lock().closing);
                guard.shared.done(batch, ticket, result);
                notify();
            }
        })
        .map_err(|error| DiskError::Io { what: format!("start a writer thread for {place}: {error}") })?;
    Ok((shared, writer))
}

/// Records a failure if the writer thread ends unexpectedly, so that no caller waits for ever.
struct WriterGuard {
    shared: Arc<WriteQueue>,
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        let mut queue = self.shared.lock();
        if !queue.closing || !queue.waiting.is_empty() {
            queue.failed.get_or_insert_with(|| DiskError::Io { what: String::from("the writer thread has ended") });
        }
    }
}

/// The file gets its final name with the next submitted operation, because only the caller knows which names are in
/// use.
pub(super) fn prepare(
    directory: &Arc<Directory>,
    shared: &Arc<WriteQueue>,
    file: u64,
    name: &str,
    len: u64,
) -> Option<JoinHandle<()>> {
    let (directory, shared, name) = (Arc::clone(directory), Arc::clone(shared), String::from(name));
    let thread = std::thread::Builder::new().name(String::from("block-log-spare"));
    let started = thread.spawn(move || {
        let unprepared = format!("{name}-{file}{PREPARING_SUFFIX}");
        let written = write_zeros(&*directory, &shared, file, &unprepared, len);
        if written.is_ok() || matches!(written, Err(DiskError::Full { .. })) {
            shared.set_full_since(written.is_err().then(Instant::now));
        }
        if written.is_err() || !shared.publish(PreparedFile { file, temporary_name: unprepared.clone(), name }) {
            // A file that remains is deleted at the next start.
            let _ = directory.remove(file, &unprepared);
        }
    });
    started.ok()
}

fn write_zeros(
    file_system: &impl FileSystem,
    shared: &WriteQueue,
    file: u64,
    name: &str,
    len: u64,
) -> Result<(), DiskError> {
    file_system.create(file, name)?;
    file_system.reserve(file, name, len)?;
    let zeros = vec![0; ZEROS_WRITTEN];
    let mut at = 0;
    while at < len {
        if shared.lock().closing {
            return Err(DiskError::Io { what: format!("prepare {name}: the disk is closing") });
        }
        let part = usize::try_from(len.saturating_sub(at)).unwrap_or(usize::MAX).min(ZEROS_WRITTEN);
        file_system.write(file, name, at, zeros.get(..part).unwrap_or(&zeros))?;
        at = at.saturating_add(part as u64);
        if at.is_multiple_of(ZEROS_SYNCED) || at >= len {
            file_system.sync(file, name)?;
        }
    }
    Ok(())
}

impl WriteQueue {
    /// Returns `false` if the disk is closing or has failed.
    fn publish(&self, prepared: PreparedFile) -> bool {
        let mut queue = self.lock();
        let is_wanted = queue.failed.is_none() && !queue.closing;
        if is_wanted {
            queue.prepared = Some(prepared);
        }
        is_wanted
    }
}
