//! The default storage of a server: a block log per group, in a directory.
//!
//! `raft-kv` has the block log itself, and `raft-runtime` decides when a storage is opened, checked, repaired and
//! closed. [`BlockFiles`] connects the two. It has two roles. As a `HostStorage`, one value owns the directory of a
//! *host*, a server with many groups. As an `OpenStorage`, one value per group opens that group's log.
//!
//! An open log is checked for damage in the background (`files/scrub.rs`), and a damaged one is repaired
//! (`files/damaged.rs`). `files/stand_in.rs` lets a majority found a cluster without the other servers.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::error::StorageError;
use raft_core::storage::{DamagedStorage, FormerMembership};
use raft_core::{GroupId, LogIndex, Storage as _};
use raft_kv::BlockLog;
use raft_kv::internals::inspect::Inspection;
use raft_kv::internals::{HostDirectory, JournaledWrites, repair};
use raft_kv::log::{ClusterId, DiskError, FileDisk, Genesis, LogOptions, OpenError};
use raft_runtime::{Cause, GroupError, HostStorage, OpenStorage, StorageContext, StoredGroups};
use tracing::{debug, info, warn};

mod damaged;
mod scrub;
pub(crate) mod stand_in;

use damaged::DamagedFiles;
use scrub::{GroupScrub, Scrubber};

/// A [`BlockLog`] in a directory. A server with this storage repairs its damaged files from the other servers.
///
/// Each group except group 0 has a log of its own in `groups/ID`, below that directory.
#[derive(Debug)]
pub struct BlockFiles {
    /// The directory. It is created if it does not exist. Only the owner can read the files.
    pub dir: PathBuf,
    /// Options of the log.
    pub log: LogOptions,
    /// Rate at which the files of all groups are checked for damage in the background; 0 disables this. Default: 4.
    pub scrub_mib_per_second: u32,
    /// The locked directory of the host. It is `None` without a host: the directory is then locked only while the log
    /// is open.
    host: Option<Arc<HostDirectory>>,
    /// Shared by all groups of a host, so that the rate applies to all of them together.
    scrubber: Arc<Scrubber>,
    /// The group that was opened last.
    group: GroupId,
    /// The background check of the open log. The first call of `check` begins it.
    scrub: Option<GroupScrub>,
}

// The locks of `parking_lot` would keep this type, and the options that hold it, from crossing `catch_unwind`.
impl UnwindSafe for BlockFiles {}
impl RefUnwindSafe for BlockFiles {}

impl BlockFiles {
    /// Creates the storage with the default options. The directory is created if it does not exist. Only the owner can
    /// read its files.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            log: LogOptions::default(),
            scrub_mib_per_second: 4,
            dir: dir.into(),
            host: None,
            scrubber: Arc::default(),
            group: GroupId(0),
            scrub: None,
        }
    }

    /// Returns the directory that the host holds, or opens it if there is no host.
    pub(crate) fn host_directory(&self) -> Result<Arc<HostDirectory>, OpenError> {
        if let Some(host) = &self.host {
            return Ok(Arc::clone(host));
        }
        match HostDirectory::open(&self.dir) {
            // Another server may hold the directory for a moment, to stand in for this one.
            Err(DiskError::InUse { .. }) if let Some(_lock) = stand_in::wait_for_stand_in(&self.dir) => {
                HostDirectory::open(&self.dir).map_err(OpenError::Disk)
            }
            opened => opened.map_err(OpenError::Disk),
        }
    }

    /// Makes the checks of [`open`](OpenStorage::open) that take no lock and change nothing, so a server may be
    /// running.
    pub(crate) fn check_start(&self, context: &StorageContext) -> Result<(), Cause> {
        self.check_creation(context)?;
        Ok(self.check_genesis(context)?)
    }

    /// Fails if this server would create a group that it must not create.
    fn check_creation(&self, context: &StorageContext) -> Result<(), Cause> {
        // A deleted group may only be joined. Creating it again could start a second cluster beside the one with the
        // data (fault M12). A `Host` checks that itself, but a server without one has no list of the deleted groups.
        let is_new = || Inspection::genesis_of(&self.group_dir()).is_none();
        if may_create(context) && HostDirectory::was_deleted(&self.dir, self.group) && is_new() {
            return Err(GroupError::Deleted { group: self.group }.into());
        }
        // This server has no files yet, and is not among the initial members. The replica would refuse that too, but
        // only after the files are created.
        if may_create(context) && !context.configuration.is_member(context.id) && !self.group_dir().exists() {
            return Err(raft_core::error::StartError::NoMember { id: context.id }.into());
        }
        Ok(())
    }

    fn check_genesis(&self, context: &StorageContext) -> Result<(), OpenError> {
        Inspection::check_genesis(&self.group_dir(), &genesis(context))
    }

    fn group_dir(&self) -> PathBuf {
        HostDirectory::group_dir(&self.dir, self.group)
    }

    /// Locks the directory of the group, and opens its log, or creates an empty one.
    fn open_log(&self, context: &StorageContext) -> Result<BlockLog<FileDisk>, OpenError> {
        // Opening the log of another cluster or group would fail too, but only after temporary files are deleted, or an
        // interrupted reset is repeated.
        self.check_genesis(context)?;

        let waker = context.waker.clone();
        let disk = self.host_directory()?.disk(self.group, move || waker.wake_by_ref()).map_err(OpenError::Disk)?;

        // A reset replaces damaged files by an empty log. If a crash has interrupted it, `Damaged` makes the server
        // repeat it. This is checked while the directory is locked: another process may have been resetting it until
        // now.
        if repair::is_reset_pending(&disk) {
            let place = self.group_dir().display().to_string();
            return Err(StorageError::Damaged { place, what: "a reset was interrupted".into() }.into());
        }
        BlockLog::open_or_create(disk, genesis(context), context.incarnation, self.log)
    }

    /// Logs what the files contain, and anything about them that an operator should know.
    fn describe(&self, log: &BlockLog<FileDisk>) {
        let dir = log.disk().dir().display();
        let last = log.last_index();

        if let bytes @ 1.. = log.removed_tail_bytes() {
            let advice = "this is normal after a crash during a write; otherwise check the disk";
            warn!("removed {bytes} invalid bytes after block {last} from the end of the log: {advice}");
        }

        // A host may have very many other groups, which would flood the log.
        match self.group {
            GroupId(0) => info!("files in {dir} ({})", contents(log)),
            _ => debug!("files in {dir} ({})", contents(log)),
        }
    }
}

/// Copies the options only.
impl Clone for BlockFiles {
    fn clone(&self) -> Self {
        Self { log: self.log, scrub_mib_per_second: self.scrub_mib_per_second, ..Self::new(&self.dir) }
    }
}

impl HostStorage for BlockFiles {
    type Group = Self;

    fn open(&mut self) -> Result<StoredGroups, Cause> {
        let host = self.host.insert(self.host_directory()?);
        for (group, error) in host.failed_deletes() {
            warn!("group {group} is deleted, but some of its files remain: {error}");
        }

        let stored = host.stored_groups();
        let types = stored.iter().filter_map(|group| Some((*group, host.stored_type(*group)?))).collect();
        let mut groups = StoredGroups::default();
        groups.stored = stored;
        groups.deleted = host.deleted_groups()?;
        groups.types = types;
        Ok(groups)
    }

    fn group(&self, group: GroupId) -> Self {
        Self { host: self.host.clone(), scrubber: Arc::clone(&self.scrubber), group, ..self.clone() }
    }

    fn store_type(&self, group: GroupId, text: &str) -> Result<(), Cause> {
        Ok(self.host_directory()?.store_type(group, text)?)
    }

    fn delete(&self, group: GroupId) -> Result<(), Cause> {
        Ok(self.host_directory()?.delete(group)?)
    }

    fn forget_deleted(&self, group: GroupId) -> Result<bool, Cause> {
        self.host_directory()?.forget_deleted(group)?;
        Ok(true)
    }
}

impl OpenStorage for BlockFiles {
    type Storage = BlockLog<FileDisk>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        self.group = context.group;
        self.check_creation(context)?;
        self.scrub = None;
        let log = self.open_log(context).map_err(cause)?;
        self.describe(&log);
        Ok(log)
    }

    fn location(&self) -> Option<String> {
        Some(std::path::absolute(self.group_dir()).ok()?.display().to_string())
    }

    fn close(&mut self, log: &mut Self::Storage) {
        self.scrub = None;

        // Waits for the seal, which records where the durable part of the log ends. With it, the next start can tell
        // damage in the last blocks from an interrupted write. An error ends the wait, because the disk then accepts no
        // more writes.
        let start = Instant::now();
        while !log.poll_sealed().unwrap_or(true) && start.elapsed() < SEAL_MAX {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn check(&mut self, log: &Self::Storage) -> Result<Option<String>, StorageError> {
        if self.scrub_mib_per_second == 0 {
            return Ok(None);
        }
        if let Some(scrub) = &mut self.scrub {
            return scrub.poll(log);
        }

        // This is the first call since the log was opened, or since `restart_check`.
        let disk = log.disk();
        self.scrub = Some(self.scrubber.add(disk.dir().into(), JournaledWrites::of(disk), self.scrub_mib_per_second));
        // This remark replaces the result of an earlier pass, which an operator could take for the new one.
        Ok(Some("scrub: running".into()))
    }

    fn restart_check(&mut self) -> Result<(), String> {
        if self.scrub_mib_per_second == 0 {
            return Err("the scrub is turned off".into());
        }
        // A running pass may already be past the damage. The next call of `check` begins a new one.
        self.scrub = None;
        Ok(())
    }

    fn open_damaged(&mut self, context: &StorageContext) -> Result<Option<Box<dyn DamagedStorage + Send>>, Cause> {
        let host = self.host_directory().map_err(cause)?;
        let files = DamagedFiles::lock(host, genesis(context), context.incarnation, self.log);
        Ok(Some(Box::new(files.map_err(cause)?)))
    }

    fn former_membership(&self, log: &Self::Storage) -> Option<FormerMembership> {
        repair::former_membership(log.disk())
    }

    fn store_former_membership(&mut self, former: Option<FormerMembership>) -> Result<(), Cause> {
        Ok(repair::store_former_membership(&self.group_dir(), former)?)
    }

    fn begin_restore(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockLog::begin_restore(&self.dir, self.host.clone(), genesis(context), context.incarnation, self.log)?)
    }

    fn finish_restore(&mut self, log: Self::Storage) -> Result<(), Cause> {
        Ok(log.finish_restore()?)
    }
}

/// Returns whether this server may create the group. A server that joins has no initial members, and may not.
fn may_create(context: &StorageContext) -> bool {
    !context.configuration.voters().is_empty()
}

/// Returns the description of the group from which a new log is created, and against which an existing one is checked.
fn genesis(context: &StorageContext) -> Genesis {
    Genesis {
        cluster: ClusterId::from_name(&context.cluster),
        group: context.group,
        configuration: context.configuration.clone(),
    }
}

/// Converts an error for `raft-runtime`. That recognizes the errors that it can overcome, such as damage or a lack of
/// file descriptors, by the type `StorageError`. So these must not stay wrapped in an `OpenError`.
fn cause(error: OpenError) -> Cause {
    match error {
        OpenError::Storage(error) => error.into(),
        OpenError::Disk(error @ (DiskError::Exhausted { .. } | DiskError::JournalLost { .. })) => {
            StorageError::from(error).into()
        }
        error => error.into(),
    }
}

/// Describes a log, for example as `blocks 1 to 70 in 2 segments, snapshot of block 60`.
fn contents(log: &BlockLog<FileDisk>) -> String {
    let first = log.first_index();
    let last = log.last_index();
    let segments = log.segment_count();
    let blocks = match segments {
        _ if first > last => String::from("no blocks"),
        1 => format!("blocks {first} to {last} in 1 segment"),
        _ => format!("blocks {first} to {last} in {segments} segments"),
    };
    let snapshot = log.snapshot_meta().map(|meta| meta.last_included_index).unwrap_or_default();
    let snapshot = if snapshot > LogIndex(0) { format!(", snapshot of block {snapshot}") } else { String::new() };
    blocks + &snapshot
}

/// The longest wait for the seal when a log is closed. A disk that hangs must not prevent a shutdown.
const SEAL_MAX: Duration = Duration::from_millis(500);
