//! The directory of a host: the logs of its groups, and the resources that they share.
//!
//! ```text
//! LOCK             one lock for all groups
//! segment-..., ... the log of group 0
//! groups/7/        the log of group 7
//! deleted/9/       empty: group 9 was deleted
//! ```
//!
//! A delete takes effect with one rename, from `groups` to `deleted`. It is unfinished while that directory is not empty.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_core::GroupId;
use raft_runtime::Pool;

use super::device::Device;
use super::directory::{create_dir, free_gradually, parent, sync_dir};
use super::{DiskError, FileDisk, entries, lock};
use crate::block_log::{belongs_to_log, has_log};
use crate::crc::crc32c;
use crate::disk::lock::DirectoryLock;

/// The directory of a host. Its groups share a lock, 16 writer threads, 256 open files and the free space.
///
/// The directory is locked while this value or one of its disks exists.
#[derive(Debug)]
pub struct HostDirectory {
    root: PathBuf,
    groups: Mutex<Groups>,
    failed_deletes: BTreeMap<GroupId, DiskError>,
    pub(super) device: Arc<Device>,
    pub(super) writers: Arc<Pool>,
    /// A long spare segment takes much longer than a batch, so it must not occupy a writer.
    pub(super) preparers: Arc<Pool>,
    pub(super) _lock: DirectoryLock,
}

#[derive(Debug, Default)]
struct Groups {
    stored: BTreeSet<GroupId>,
    in_use: BTreeSet<GroupId>,
}

/// Exclusive use of the files of one group (fault D7).
#[derive(Debug)]
pub(super) struct GroupLock {
    pub(super) host: Arc<HostDirectory>,
    pub(super) group: GroupId,
}

impl HostDirectory {
    /// Opens this directory, and creates it if necessary. Finishes interrupted deletes.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the directory is open in this or another process.
    pub fn open(root: impl AsRef<Path>) -> Result<Arc<Self>, DiskError> {
        let root = root.as_ref();
        create_dir(root)?;
        // Fault D4: a new directory is lost if its parent is not synced. A crash may have interrupted the start that
        // created it.
        sync_dir(parent(root))?;
        let no_thread = |error| DiskError::io("start a thread for", root, &error);
        let _lock = DirectoryLock::exclusive(root)?;
        let writers = Pool::start("block-log-writer", WRITERS_MAX).map_err(no_thread)?;
        let preparers = Pool::start("block-log-spare", PREPARERS_MAX);
        let preparers = preparers.inspect_err(|_| writers.close()).map_err(no_thread)?;
        let device = Arc::new(Device::new(root.into()));
        let mut host = Self {
            root: root.into(),
            groups: Mutex::default(),
            failed_deletes: BTreeMap::new(),
            device,
            writers,
            preparers,
            _lock,
        };
        let failure = |group| Some((group, host.finish_delete(group).err()?));
        host.failed_deletes = host.deleted_groups()?.into_iter().filter_map(failure).collect();
        for group in host.groups_in(GROUPS)?.into_iter().chain([GroupId(0)]) {
            // A directory that cannot be listed may have a log. Its group reports the error.
            let is_stored = names_in(&Self::group_dir(root, group)).map_or(true, |names| has_log(&names));
            // The files of group 0 stay in place until its delete is finished.
            host.set_stored(group, is_stored && !host.failed_deletes.contains_key(&group));
        }
        Ok(Arc::new(host))
    }

    /// The interrupted deletes that [`open`](Self::open) could not finish. The next use of such a group tries again.
    #[must_use]
    pub const fn failed_deletes(&self) -> &BTreeMap<GroupId, DiskError> {
        &self.failed_deletes
    }

    /// The directory of a group, if `root` is that of its host.
    #[must_use]
    pub fn group_dir(root: &Path, group: GroupId) -> PathBuf {
        if group == GroupId(0) { root.into() } else { below(root, GROUPS, group) }
    }

    /// Whether a group was ever deleted, if `root` is the directory of its host.
    #[must_use]
    pub fn was_deleted(root: &Path, group: GroupId) -> bool {
        below(root, DELETED, group).exists()
    }

    /// Opens the directory of a group, and creates it if necessary. A writer calls `notify` after each durable batch and after a
    /// failure.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open.
    pub fn disk(
        self: &Arc<Self>,
        group: GroupId,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> Result<FileDisk, DiskError> {
        let group_lock = self.lock_group(group)?;
        self.finish_delete(group)?;
        let dir = Self::group_dir(&self.root, group);
        create_dir(&dir)?;
        // Fault D4: another thread or an interrupted start may have created a directory, and not synced it yet.
        if dir != self.root {
            dir.ancestors().skip(1).take(2).try_for_each(sync_dir)?;
        }
        self.set_stored(group, true);
        FileDisk::new(dir, group_lock, Box::new(notify))
    }

    /// The groups that have a log, or whose directory is or was open.
    #[must_use]
    pub fn stored_groups(&self) -> BTreeSet<GroupId> {
        lock(&self.groups).stored.clone()
    }

    /// The groups that were ever deleted. Such a group is also stored if it was opened again.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn deleted_groups(&self) -> Result<BTreeSet<GroupId>, DiskError> {
        self.groups_in(DELETED)
    }

    /// Stores a text that describes the type of a stored group.
    ///
    /// # Errors
    /// The file cannot be written. The group may have no type then.
    pub fn store_type(&self, group: GroupId, text: &str) -> Result<(), DiskError> {
        let path = Self::group_dir(&self.root, group).join(TYPE);
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(with_checksum(text).as_bytes()).and_then(|()| file.sync_data()))
            .map_err(|error| DiskError::io("write", &path, &error))?;
        sync_dir(parent(&path))
    }

    /// The text from [`store_type`](Self::store_type). A damaged file counts as missing, so it keeps no group from opening.
    #[must_use]
    pub fn stored_type(&self, group: GroupId) -> Option<String> {
        let content = fs::read_to_string(Self::group_dir(&self.root, group).join(TYPE)).ok()?;
        let (_, text) = content.split_once(' ')?;
        (with_checksum(text) == content).then(|| text.into())
    }

    /// Records for ever that a group is deleted, and removes its files, if it has any.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open. After any other error, the group is either intact or deleted.
    pub fn delete(self: &Arc<Self>, group: GroupId) -> Result<(), DiskError> {
        let _group_lock = self.lock_group(group)?;
        self.finish_delete(group)?;
        let from = below(&self.root, GROUPS, group);
        let to = below(&self.root, DELETED, group);
        // The root cannot be renamed. For group 0, a directory that is not empty takes its place.
        create_dir(&if group == GroupId(0) { from.join(DELETING) } else { from.clone() })?;
        create_dir(parent(&to))?;
        fs::rename(&from, &to).map_err(|error| DiskError::io("rename", &from, &error))?;
        self.set_stored(group, false);
        self.sync_renames()?;
        self.finish_delete(group)
    }

    fn finish_delete(&self, group: GroupId) -> Result<(), DiskError> {
        let dir = below(&self.root, DELETED, group);
        if names_in(&dir)?.is_empty() {
            return Ok(());
        }
        // The process may have crashed before the rename was durable.
        self.sync_renames()?;
        if group == GroupId(0) {
            remove_from(&self.root, belongs_to_log)?;
        }
        remove_from(&dir, |_| true)
    }

    fn sync_renames(&self) -> Result<(), DiskError> {
        let dirs = [self.root.clone(), self.root.join(DELETED), self.root.join(GROUPS)];
        dirs.iter().filter(|dir| dir.is_dir()).try_for_each(|dir| sync_dir(dir))
    }

    fn lock_group(self: &Arc<Self>, group: GroupId) -> Result<GroupLock, DiskError> {
        if !lock(&self.groups).in_use.insert(group) {
            return Err(DiskError::InUse { dir: Self::group_dir(&self.root, group).display().to_string() });
        }
        Ok(GroupLock { host: Arc::clone(self), group })
    }

    fn set_stored(&self, group: GroupId, is_stored: bool) {
        let stored = &mut lock(&self.groups).stored;
        stored.remove(&group);
        stored.extend(is_stored.then_some(group));
        self.device.set_groups(stored.len());
        self.writers.set_groups(stored.len());
        self.preparers.set_groups(stored.len());
    }

    fn groups_in(&self, folder: &str) -> Result<BTreeSet<GroupId>, DiskError> {
        Ok(names_in(&self.root.join(folder))?.iter().filter_map(|name| name.parse().ok().map(GroupId)).collect())
    }
}

impl Drop for HostDirectory {
    fn drop(&mut self) {
        self.writers.close();
        self.preparers.close();
    }
}

impl Drop for GroupLock {
    fn drop(&mut self) {
        lock(&self.host.groups).in_use.remove(&self.group);
    }
}

fn with_checksum(text: &str) -> String {
    format!("{:08x} {text}", crc32c(text.as_bytes()))
}

fn below(root: &Path, folder: &str, group: GroupId) -> PathBuf {
    root.join(folder).join(group.0.to_string())
}

/// A missing directory counts as empty.
fn names_in(dir: &Path) -> Result<Vec<String>, DiskError> {
    match entries(dir) {
        Ok(entries) => Ok(entries.into_iter().map(|(name, _)| name).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(DiskError::io("list", dir, &error)),
    }
}

fn remove_from(dir: &Path, is_removed: fn(&str) -> bool) -> Result<(), DiskError> {
    for path in names_in(dir)?.iter().filter(|name| is_removed(name)).map(|name| dir.join(name)) {
        remove(&path).map_err(|error| DiskError::io("remove", &path, &error))?;
    }
    sync_dir(dir)
}

/// A large snapshot must not stall the logs of the other groups (fault P9).
fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return fs::remove_dir_all(path);
    }
    let opened = File::options().write(true).open(path);
    fs::remove_file(path)?;
    if let Ok(file) = opened {
        free_gradually(Arc::new(file));
    }
    Ok(())
}

pub(crate) const GROUPS: &str = "groups";
pub(crate) const DELETED: &str = "deleted";
pub(crate) const TYPE: &str = "type";
const DELETING: &str = "deleting";

pub(super) const WRITERS_MAX: usize = 16;
const PREPARERS_MAX: usize = 2;
