//! The threads, file descriptors and free space that all directories of a host share.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::device::Device;
use super::directory::{Directory, FileSystem};
use super::open_files::DescriptorCache;
use super::pool::Pool;
use super::queue::WriteQueue;
use crate::log_limit::LogLimit;

/// Returns the [`FileSystem`] through which a directory is changed.
pub(super) type OpenFileSystem = Box<dyn Fn(Arc<Directory>) -> Arc<dyn FileSystem> + Send + Sync>;

/// The resources of one host, for its groups and its journal.
pub(super) struct Resources {
    pub device: Arc<Device>,
    pub descriptors: Arc<DescriptorCache>,
    /// The threads that write and sync the files of the groups.
    pub writers: Arc<Pool>,
    /// The threads that prepare spare segments. A long one takes much longer than a group commit, so it must not occupy
    /// a writer.
    pub preparers: Arc<Pool>,
    pub slow_sync_log: LogLimit,
    pub open_file_system: OpenFileSystem,
}

impl Resources {
    /// Starts the first thread of each pool. `root` is the directory of the host.
    pub(super) fn start(root: &Path, open_file_system: OpenFileSystem) -> io::Result<Arc<Self>> {
        let writers = Pool::start("block-log-writer", WRITERS_MAX, WriteQueue::write_group_commit)?;
        let preparers = Pool::start("block-log-spare", PREPARERS_MAX, WriteQueue::write_spare);
        let preparers = preparers.inspect_err(|_| writers.close())?;
        let device = Arc::new(Device::new(root.into()));
        Ok(Arc::new(Self {
            descriptors: Arc::new(DescriptorCache::new(Arc::clone(&device))),
            device,
            writers,
            preparers,
            slow_sync_log: LogLimit::new("slow syncs of the disk"),
            open_file_system,
        }))
    }
}

impl Drop for Resources {
    fn drop(&mut self) {
        self.writers.close();
        self.preparers.close();
    }
}

impl fmt::Debug for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resources").field("device", &self.device).finish_non_exhaustive()
    }
}

/// The most groups that write their own files at once. A writer mostly waits for a sync, so more writers than cores are
/// useful; the limit keeps a host with many groups from needing a thread for each.
pub(super) const WRITERS_MAX: usize = 16;

/// The most spare segments that are written at once. They compete with the logs for the device, so they get few
/// threads.
const PREPARERS_MAX: usize = 2;
