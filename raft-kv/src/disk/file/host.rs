//! The directory of a host: the logs of its groups, and the resources that they share.
//!
//! A *host* runs the Raft groups of one server. It opens this directory once, and gets a [`FileDisk`] per group from
//! it.
//!
//! ```text
//! LOCK             one lock for all groups
//! segment-..., ... the log of group 0
//! groups/7/        the log of group 7
//! journal/         recent writes of all groups, which their logs may lack
//! deleted/9/       empty: group 9 was deleted
//! ```
//!
//! A crash must not leave half of a log, so a delete takes effect with one rename, from `groups` to `deleted`. The
//! files are removed afterwards. The delete is unfinished while the renamed directory is not empty, and the next start
//! or the next use of the group finishes it. The empty directory stays as a record of the delete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_core::GroupId;

use super::directory::{create_dir, parent, remove_tree, sync_dir};
use super::journal::{Journal, JournalLimits};
use super::queue::Owner;
use super::resources::{OpenFileSystem, Resources};
use super::{DiskError, FileDisk, entries};
use crate::block_log::{belongs_to_log, has_log};
use crate::crc::crc32c;
use crate::disk::lock::DirectoryLock;
use crate::system;

/// The directory of a host. Its groups share a lock, a journal, 16 writer threads, 256 open files and the free space.
///
/// The directory is locked while this value or one of its disks exists.
#[derive(Debug)]
pub struct HostDirectory {
    root: PathBuf,
    groups: Mutex<Groups>,
    failed_deletes: BTreeMap<GroupId, DiskError>,
    pub(super) resources: Arc<Resources>,
    pub(super) journal: Arc<Journal>,
    pub(super) _lock: DirectoryLock,
}

#[derive(Debug, Default)]
struct Groups {
    /// See [`HostDirectory::stored_groups`].
    stored: BTreeSet<GroupId>,
    /// The groups for which a [`GroupLock`] exists.
    in_use: BTreeSet<GroupId>,
}

/// Exclusive use of the files of one group. The lock file keeps other processes out, and this lock keeps one process
/// from opening a group twice, or deleting an open one.
#[derive(Debug)]
pub(super) struct GroupLock {
    pub(super) host: Arc<HostDirectory>,
    group: GroupId,
}

impl HostDirectory {
    /// Opens this directory, and creates it if necessary. Finishes interrupted deletes, and replays the journal.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the directory is open in this or another process.
    pub fn open(root: impl AsRef<Path>) -> Result<Arc<Self>, DiskError> {
        Self::open_with(root.as_ref(), JournalLimits::DEFAULT, Box::new(|directory| directory))
    }

    /// Like [`open`](Self::open), with these limits for the journal, and this access to the files.
    pub(super) fn open_with(
        root: &Path,
        limits: JournalLimits,
        open_file_system: OpenFileSystem,
    ) -> Result<Arc<Self>, DiskError> {
        create_dir(root)?;
        // A new directory is lost in a crash unless its parent is synced (fault D4). `create_dir` skips an existing
        // directory, but a crash may have interrupted the start that created it.
        sync_dir(parent(root))?;

        let _lock = DirectoryLock::exclusive(root)?;
        let resources = Resources::start(root, open_file_system);
        let resources = resources.map_err(|error| DiskError::io("start a thread for", root, &error))?;
        let mut host = Self {
            root: root.into(),
            groups: Mutex::default(),
            failed_deletes: BTreeMap::new(),
            journal: Journal::new(root, limits, Arc::clone(&resources)),
            resources,
            _lock,
        };

        // A delete that cannot be finished must not keep the other groups from starting.
        for group in host.deleted_groups()? {
            if let Err(error) = host.finish_delete(group) {
                host.failed_deletes.insert(group, error);
            }
        }

        let groups = host.groups_in(GROUPS)?.into_iter().chain([GroupId(0)]);
        let dirs: BTreeMap<_, _> = groups.map(|group| (group, Self::group_dir(root, group))).collect();
        for (group, dir) in &dirs {
            let may_have_log = match names_in(dir) {
                Ok(names) => has_log(&names),
                // A directory that cannot be listed may have a log. Its group reports the error.
                Err(_) => true,
            };
            // The files of group 0 stay in place until its delete is finished.
            let is_being_deleted = host.failed_deletes.contains_key(group);
            host.set_stored(*group, may_have_log && !is_being_deleted);
        }
        host.journal.replay_all(&dirs)?;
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

    /// Opens the directory of a group, and creates it if necessary. Another thread calls `notify` after writes have
    /// become durable, and after a failure.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open, and [`DiskError::JournalLost`] if its files are incomplete.
    pub fn disk(
        self: &Arc<Self>,
        group: GroupId,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> Result<FileDisk, DiskError> {
        let disk = self.open_disk(group, Box::new(notify))?;
        disk.check_complete()?;
        Ok(disk)
    }

    /// Like [`disk`](Self::disk), for a repair, a reset or a restore. The files may lack the writes of a lost journal.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open.
    pub fn damaged_disk(self: &Arc<Self>, group: GroupId) -> Result<FileDisk, DiskError> {
        self.open_disk(group, Box::new(|| ()))
    }

    fn open_disk(self: &Arc<Self>, group: GroupId, notify: Box<dyn Fn() + Send + Sync>) -> Result<FileDisk, DiskError> {
        let group_lock = self.lock_group(group)?;
        // A group that was deleted must begin without its old files.
        self.finish_delete(group)?;

        let dir = Self::group_dir(&self.root, group);
        create_dir(&dir)?;
        // Another thread or an interrupted start may have created `groups` or `groups/ID`, and not synced its parent
        // yet. So both parents are synced here. For group 0, `open` has done that.
        if dir != self.root {
            dir.ancestors().skip(1).take(2).try_for_each(sync_dir)?;
        }

        self.set_stored(group, true);
        self.journal.replay(group, &dir)?;
        let owner = Owner { group, journal: Arc::clone(&self.journal), notify };
        FileDisk::new(dir, &self.resources, Some((group_lock, owner)))
    }

    /// The groups that have a log, or whose directory is or was open.
    #[must_use]
    pub fn stored_groups(&self) -> BTreeSet<GroupId> {
        self.groups.lock().stored.clone()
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
        let file = system::private_file().write(true).create(true).truncate(true).open(&path);
        file.and_then(|mut file| file.write_all(with_checksum(text).as_bytes()).and_then(|()| file.sync_data()))
            .map_err(|error| DiskError::io("write", &path, &error))?;
        sync_dir(parent(&path))
    }

    /// Returns the text from [`store_type`](Self::store_type). A damaged file counts as missing, so it keeps no group
    /// from opening.
    #[must_use]
    pub fn stored_type(&self, group: GroupId) -> Option<String> {
        let content = fs::read_to_string(Self::group_dir(&self.root, group).join(TYPE)).ok()?;
        let (_, text) = content.split_once(' ')?;
        let is_intact = with_checksum(text) == content;
        if is_intact { Some(text.into()) } else { None }
    }

    /// Records that a group is deleted, and removes its files, if it has any.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open. After any other error, the group is either intact or deleted.
    pub fn delete(self: &Arc<Self>, group: GroupId) -> Result<(), DiskError> {
        let _group_lock = self.lock_group(group)?;
        // An unfinished delete of this group may occupy the target of the rename below.
        self.finish_delete(group)?;

        let from = below(&self.root, GROUPS, group);
        let record = below(&self.root, DELETED, group);
        // On Windows, a rename cannot replace the record of an earlier delete. Removing it first could lose it in a crash.
        let to = if record.exists() { record.join(DELETING) } else { record };
        if group == GroupId(0) {
            // The log of group 0 is in the root, which cannot be renamed. A directory with one entry takes its place:
            // while that entry exists, the delete counts as unfinished.
            create_dir(&from.join(DELETING))?;
        } else {
            // A group without files gets a directory too, so that its delete is recorded.
            create_dir(&from)?;
        }
        create_dir(parent(&to))?;
        fs::rename(&from, &to).map_err(|error| DiskError::io("rename", &from, &error))?;
        self.set_stored(group, false);
        self.sync_rename(group)?;
        self.journal.forget(group);
        self.finish_delete(group)
    }

    /// Removes the record of a finished delete, so that the group can be created again.
    ///
    /// # Errors
    /// [`DiskError::InUse`] if the group is open, or the record cannot be removed.
    pub fn forget_deleted(self: &Arc<Self>, group: GroupId) -> Result<(), DiskError> {
        let _group_lock = self.lock_group(group)?;
        let record = below(&self.root, DELETED, group);
        fs::remove_dir(&record).map_err(|error| DiskError::io("remove", &record, &error))?;
        sync_dir(parent(&record))
    }

    /// Removes the remaining files of a deleted group. Does nothing unless the group has an unfinished delete.
    fn finish_delete(&self, group: GroupId) -> Result<(), DiskError> {
        let dir = below(&self.root, DELETED, group);
        if names_in(&dir)?.is_empty() {
            return Ok(());
        }
        // The process may have crashed before the rename was durable. Without this sync, a power failure could bring
        // the group back with some of its files missing.
        self.sync_rename(group)?;
        self.journal.forget(group);
        if group == GroupId(0) {
            // The root also has the files of the host, which stay. `dir` is emptied last, so that the next start
            // repeats this step if it is interrupted.
            remove_from(&self.root, belongs_to_log)?;
        }
        remove_from(&dir, |_| true)
    }

    /// Makes the rename of a group from `groups` to `deleted` durable, and these two directories themselves.
    fn sync_rename(&self, group: GroupId) -> Result<(), DiskError> {
        let record = below(&self.root, DELETED, group);
        let dirs = [self.root.clone(), self.root.join(DELETED), record, self.root.join(GROUPS)];
        dirs.iter().filter(|dir| dir.is_dir()).try_for_each(|dir| sync_dir(dir))
    }

    fn lock_group(self: &Arc<Self>, group: GroupId) -> Result<GroupLock, DiskError> {
        let was_free = self.groups.lock().in_use.insert(group);
        if !was_free {
            return Err(DiskError::InUse { dir: Self::group_dir(&self.root, group).display().to_string() });
        }
        Ok(GroupLock { host: Arc::clone(self), group })
    }

    /// Records whether a group is stored. The device and the pools get the new number of groups, because the shares of
    /// the resources and the number of threads depend on it.
    fn set_stored(&self, group: GroupId, is_stored: bool) {
        let stored = &mut self.groups.lock().stored;
        if is_stored {
            stored.insert(group);
        } else {
            stored.remove(&group);
        }
        self.resources.device.set_groups(stored.len());
    }

    /// Returns the groups that have an entry in `groups` or `deleted`. Names that are not numbers are ignored.
    fn groups_in(&self, folder: &str) -> Result<BTreeSet<GroupId>, DiskError> {
        // Unlike `names_in`, this includes symbolic links, through which a group can be opened too.
        let dir = self.root.join(folder);
        let entries: Vec<_> = match fs::read_dir(&dir).and_then(Iterator::collect) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| DiskError::io("list", &dir, &error))?,
        };
        Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(GroupId)).collect())
    }
}

impl Drop for HostDirectory {
    fn drop(&mut self) {
        self.journal.close();
    }
}

impl Drop for GroupLock {
    fn drop(&mut self) {
        self.host.groups.lock().in_use.remove(&self.group);
    }
}

/// Returns the contents of a type file: the CRC of the text in hexadecimal, a space, and the text.
fn with_checksum(text: &str) -> String {
    format!("{:08x} {text}", crc32c(text.as_bytes()))
}

/// Returns the path `root/folder/ID`.
fn below(root: &Path, folder: &str, group: GroupId) -> PathBuf {
    root.join(folder).join(group.0.to_string())
}

/// Returns the names of the files and subdirectories in a directory. A missing directory counts as empty.
fn names_in(dir: &Path) -> Result<Vec<String>, DiskError> {
    match entries(dir) {
        Ok(entries) => Ok(entries.into_iter().map(|(name, _)| name).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(DiskError::io("list", dir, &error)),
    }
}

/// Durably removes the entries of a directory whose names `is_removed` selects.
fn remove_from(dir: &Path, is_removed: fn(&str) -> bool) -> Result<(), DiskError> {
    for path in names_in(dir)?.iter().filter(|name| is_removed(name)).map(|name| dir.join(name)) {
        remove_tree(&path)?;
    }
    sync_dir(dir)
}

pub(crate) const GROUPS: &str = "groups";
pub(crate) const DELETED: &str = "deleted";
/// The file in a group's directory that [`HostDirectory::store_type`] writes.
pub(crate) const TYPE: &str = "type";
/// The entry of `deleted/ID` during a delete of group 0, or of a group that was deleted before.
const DELETING: &str = "deleting";
