//! The default storage of a server: a block log in a directory, which is checked in the background (`files/scrub.rs`)
//! and repaired after damage (`files/damaged.rs`).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_core::error::StorageError;
use raft_core::recovery::{DamagedStorage, FormerMembership};
use raft_core::{LogIndex, Storage as _};
use raft_kv::BlockLog;
use raft_kv::log::{ClusterId, DiskError, FileDisk, Genesis, LogOptions, OpenError, repair};
use raft_runtime::{Cause, OpenStorage, StorageContext};
use tracing::{info, warn};

mod damaged;
mod scrub;

use damaged::DamagedFiles;
use scrub::Scrubber;

/// A [`BlockLog`] in a directory. A server with this storage repairs its damaged files from the other servers.
#[derive(Debug)]
pub struct BlockFiles {
    /// The directory. It is created if it does not exist. Only the owner can read the files.
    pub dir: PathBuf,
    /// Options of the log.
    pub log: LogOptions,
    /// Rate at which the files are checked for damage in the background; 0 disables this. Default: 4.
    pub scrub_mib_per_second: u32,
    scrubber: Option<Scrubber>,
}

impl BlockFiles {
    /// The directory is created if it does not exist. Only the owner can read its files.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { log: LogOptions::default(), scrub_mib_per_second: 4, dir: dir.into(), scrubber: None }
    }

    fn open_log(&self, context: &StorageContext) -> Result<BlockLog<FileDisk>, OpenError> {
        let waker = context.waker.clone();
        let disk = FileDisk::open(&self.dir, move || waker.wake_by_ref()).map_err(OpenError::Disk)?;
        // Checked while the directory is locked: another process may have been resetting it until now.
        if repair::is_reset_pending(&disk) {
            let (place, what) = (self.dir.display().to_string(), "a reset was interrupted".into());
            return Err(StorageError::Damaged { place, what }.into());
        }
        let Genesis { cluster, configuration } = genesis(context);
        BlockLog::open_or_create(disk, cluster, configuration, context.incarnation, self.log)
    }

    fn describe(&self, log: &BlockLog<FileDisk>, context: &StorageContext) {
        let (dir, last) = (self.dir.display(), log.last_index());
        if last == LogIndex(0) && !context.join && log.hard_state().is_ok_and(|state| state.lineage.is_known()) {
            info!(
                "has reached a cluster with data before, and creates no other. If that cluster is gone for good, delete {dir}"
            );
        }
        if let bytes @ 1.. = log.removed_tail_bytes() {
            let advice = "this is normal after a crash during a write; otherwise check the disk";
            warn!("removed {bytes} invalid bytes after block {last} from the end of the log: {advice}");
        }
        info!("files in {dir} ({})", contents(log));
    }
}

/// Copies the options only.
impl Clone for BlockFiles {
    fn clone(&self) -> Self {
        Self { dir: self.dir.clone(), scrubber: None, ..*self }
    }
}

impl OpenStorage for BlockFiles {
    type Storage = BlockLog<FileDisk>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        if !context.join && !context.configuration.is_member(context.id) && !self.dir.exists() {
            // The replica would refuse too, but only after the files are created.
            return Err(raft_core::error::StartError::NoMember { id: context.id }.into());
        }
        self.scrubber = None;
        let log = self.open_log(context).map_err(cause)?;
        self.describe(&log, context);
        Ok(log)
    }

    fn close(&mut self, log: &mut Self::Storage) {
        self.scrubber = None;
        let start = Instant::now();
        // After an error, the disk accepts no more writes.
        while !log.poll_sealed().unwrap_or(true) && start.elapsed() < SEAL_MAX {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn check(&mut self, log: &Self::Storage) -> Result<Option<String>, StorageError> {
        if self.scrub_mib_per_second == 0 {
            return Ok(None);
        }
        self.scrubber.get_or_insert_with(|| Scrubber::start(self.dir.clone(), self.scrub_mib_per_second)).poll(log)
    }

    fn open_damaged(&mut self, context: &StorageContext) -> Result<Option<Box<dyn DamagedStorage + Send>>, Cause> {
        let files = DamagedFiles::lock(self.dir.clone(), genesis(context), context.incarnation, self.log);
        Ok(Some(Box::new(files.map_err(cause)?)))
    }

    fn former_membership(&self, log: &Self::Storage) -> Option<FormerMembership> {
        repair::former_membership(log.disk())
    }

    fn rejoined(&mut self, former: FormerMembership) -> Result<(), Cause> {
        Ok(repair::rejoined(&self.dir, former)?)
    }

    fn begin_restore(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockLog::begin_restore(&self.dir, genesis(context), context.incarnation, self.log)?)
    }

    fn finish_restore(&mut self, log: Self::Storage) -> Result<(), Cause> {
        Ok(log.finish_restore()?)
    }
}

fn genesis(context: &StorageContext) -> Genesis {
    Genesis { cluster: ClusterId::from_name(&context.cluster), configuration: context.configuration.clone() }
}

/// The server recognizes the errors that it can overcome by the type `StorageError`.
fn cause(error: OpenError) -> Cause {
    match error {
        OpenError::Storage(error) => error.into(),
        OpenError::Disk(DiskError::Exhausted { what }) => StorageError::Exhausted { what }.into(),
        error => error.into(),
    }
}

/// For example `blocks 1 to 70 in 2 segments, snapshot of block 60`.
fn contents(log: &BlockLog<FileDisk>) -> String {
    let (first, last, segments) = (log.first_index(), log.last_index(), log.segment_count());
    let blocks = match segments {
        _ if first > last => String::from("no blocks"),
        1 => format!("blocks {first} to {last} in 1 segment"),
        _ => format!("blocks {first} to {last} in {segments} segments"),
    };
    let snapshot = log.snapshot_meta().map(|meta| meta.last_included_index).unwrap_or_default();
    let snapshot = if snapshot > LogIndex(0) { format!(", snapshot of block {snapshot}") } else { String::new() };
    blocks + &snapshot
}

/// A disk that hangs must not prevent a shutdown.
const SEAL_MAX: Duration = Duration::from_millis(500);
