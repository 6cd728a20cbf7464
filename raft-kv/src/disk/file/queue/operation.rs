//! The changes to the files of a directory, and the syncs between them.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::{Duration, Instant};

use metrics::histogram;

use super::super::directory::FileSystem;
use crate::block_log::{RECEIVING, SEGMENT};
use crate::disk::DiskError;

/// A `FileOperation` that owns its data, so that another thread can perform it. `file` is the number of the file.
#[derive(Debug)]
pub(in crate::disk::file) enum QueuedOperation {
    Create { file: u64, name: String },
    Write { file: u64, name: String, offset: u64, bytes: Vec<u8> },
    Rename { from: String, to: String },
    Remove { file: u64, name: String },
}

impl QueuedOperation {
    /// The number of bytes that this operation writes.
    pub(super) const fn bytes(&self) -> usize {
        if let Self::Write { bytes, .. } = self { bytes.len() } else { 0 }
    }

    /// The number of bytes that this operation writes to a segment of the log, unlike a snapshot or another file.
    pub(super) fn log_bytes(&self) -> usize {
        if matches!(self, Self::Write { name, .. } if name.starts_with(SEGMENT)) { self.bytes() } else { 0 }
    }
}

/// Performs operations in order on this thread. They are all durable if it returns `Ok`.
///
/// Consecutive writes share one sync per file. Every other operation is a *barrier*: the writes before it are synced
/// first (contract 3 of `Disk`), so that, for example, a file never gets its final name before its contents are
/// durable. While the operating system lacks a resource for an operation, and `may_repeat` returns `true`, the
/// operation is repeated.
pub(in crate::disk::file) fn perform(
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

/// The pause before an operation is repeated for lack of a resource, such as file descriptors. It avoids a busy loop,
/// and is short compared with an election timeout.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(20);
