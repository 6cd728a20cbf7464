//! Prepares the next segment of a log in the background, one file at a time.
//!
//! A thread of the pool for preparations allocates the file under a temporary name. The file goes from `unprepared`
//! through `is_preparing` to `prepared`, where `FileDisk` takes it.

use std::sync::Arc;
use std::time::Instant;

use super::WriteQueue;
use crate::disk::DiskError;
use crate::system::{ZEROS_SYNCED, ZEROS_WRITTEN};

/// A file of `len` zeros that is created in the background, and later renamed from `temporary_name` to `name`.
#[derive(Debug)]
pub(in crate::disk::file) struct PreparedFile {
    pub file: u64,
    pub temporary_name: String,
    pub name: String,
    pub len: u64,
}

impl WriteQueue {
    pub(in crate::disk::file) fn set_full_since(&self, when: Option<Instant>) {
        self.queue.lock().full_since = when;
    }

    pub(in crate::disk::file) fn full_since(&self) -> Option<Instant> {
        self.queue.lock().full_since
    }

    /// Returns the final name of the prepared file, if one is ready.
    pub(in crate::disk::file) fn prepared(&self) -> Option<String> {
        self.queue.lock().prepared.as_ref().map(|prepared| prepared.name.clone())
    }

    pub(in crate::disk::file) fn take_prepared(&self) -> Option<PreparedFile> {
        self.queue.lock().prepared.take()
    }

    /// Whether a new file may be prepared: no other one is waiting, being written, or ready.
    pub(in crate::disk::file) fn can_prepare(&self) -> bool {
        let queue = self.queue.lock();
        queue.unprepared.is_none() && !queue.is_preparing && queue.prepared.is_none()
    }

    /// Begins to prepare a file in the background. The file gets its final name with the next submitted operation,
    /// because only the caller has the names that are in use.
    pub(in crate::disk::file) fn prepare(self: &Arc<Self>, file: PreparedFile) {
        self.resources.device.claim(file.len);
        self.queue.lock().unprepared = Some(file);
        self.resources.preparers.schedule_job(self);
    }

    /// The job of a thread that prepares files: creates the waiting file, and publishes it as `prepared`.
    pub(in crate::disk::file) fn write_spare(self: &Arc<Self>) {
        let mut queue = self.queue.lock();
        // `close` may have cancelled the preparation.
        let Some(spare) = queue.unprepared.take() else { return self.resources.preparers.end_job() };
        queue.is_preparing = true;
        drop(queue);

        let written = self.write_zeros(&spare);
        if written.is_err() {
            // The incomplete file must not occupy space. If this fails too, the next start deletes it.
            let _ = self.file_system.remove(spare.file, &spare.temporary_name);
        }
        self.resources.preparers.end_job();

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
        self.resources.device.release(len);
        reserved?;

        // In a short file, under large group commits or beside the journal, written zeros cost more than they save.
        let queue = self.queue.lock();
        let has_few_syncs = queue.group_commit_bytes >= LARGE_GROUP_COMMIT_BYTES || queue.prefers_journal();
        drop(queue);
        if len < FILLED_LEN_MIN || has_few_syncs {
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

/// The average size of a group commit from which on a prepared file is only allocated, and not filled with zeros.
///
/// The first write to an allocated block also changes the metadata of its file, which makes a sync slower. Writing
/// zeros in advance avoids that, but writes each block twice. For large group commits, that costs more than it saves.
const LARGE_GROUP_COMMIT_BYTES: usize = 64 << 10;

/// A shorter prepared file is only allocated. A log has such segments when it is new, or if it is one of many small
/// ones. It makes few syncs in each, while writing the zeros for hundreds of logs takes a tenth of a host's CPU time.
const FILLED_LEN_MIN: u64 = 1 << 20;
