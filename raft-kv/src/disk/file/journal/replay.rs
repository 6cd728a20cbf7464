//! Moves the journaled writes of closed groups to their own files.
//!
//! A group that's closed normally leaves nothing in the journal. One whose process has crashed, or whose disk has
//! failed, does: it's *stranded*. A replay writes and syncs its bytes, and then removes its marker. It can be repeated
//! after a crash at any point, because the journal stays until no group is stranded.
//!
//! A marker that remains after the replay belongs to a journal that is damaged or lost. Its group can only be reset.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;
use raft_core::GroupId;
use raft_core::error::StorageError;
use tracing::warn;

use super::super::backlog::Backlog;
use super::super::directory::remove_tree;
use super::super::resources::WRITERS_MAX;
use super::files::{StoredJournal, disk_error};
use super::marker::{MARKER, Marker};
use super::record::JournalContents;
use super::{DAMAGED_JOURNAL, Journal, Member};
use crate::disk::{Disk as _, DiskError, FileDisk, FileOperation};
use crate::log::OpenError;

/// The writes that a closed group may still have in the journal.
#[derive(Clone, Debug)]
pub(super) struct Stranded {
    /// The journal that has them.
    journal: Arc<StoredJournal>,
    /// The group's number in that journal. After a crash, only its marker has it.
    member: Option<u64>,
    /// The position of its first record, if that's in the journal of this process.
    hold: Option<u64>,
}

impl Journal {
    /// Replays the journal that an earlier process has left, if there is one. `dirs` has the directory of each group.
    ///
    /// A group whose files can't be written stays stranded, and reports the error when it's opened.
    pub(in crate::disk::file) fn replay_all(&self, dirs: &BTreeMap<GroupId, PathBuf>) -> Result<(), DiskError> {
        if !self.dir.try_exists().map_err(|error| DiskError::io("look for", &self.dir, &error))? {
            return Ok(());
        }
        let journal = match StoredJournal::read(&self.dir, self.limits.segment_bytes(), &self.resources) {
            Ok(journal) => Arc::new(journal),
            // A crash during its creation or removal leaves an incomplete journal, but no marker.
            Err(_) if !has_marker(dirs) => return self.retire(),
            Err(OpenError::Missing { .. }) => return self.retire_damaged(&self.dir.display().to_string()),
            Err(OpenError::Storage(StorageError::Damaged { place, .. })) => return self.retire_damaged(&place),
            Err(error) => return Err(disk_error(error)),
        };

        // Groups without a marker count too. Their directories are synced, because a crash may have interrupted the
        // removal of the marker, which would return after a power failure.
        let stranded = Stranded { journal, member: None, hold: None };
        self.state.lock().stranded = dirs.keys().map(|group| (*group, stranded.clone())).collect();

        // Each group needs several syncs, which can overlap.
        let remaining = Mutex::new(dirs.iter());
        let replay_remaining = || {
            let next = || remaining.lock().next();
            while let Some((group, dir)) = next() {
                if let Err(error) = self.replay(*group, dir) {
                    let _entered = self.span.enter();
                    warn!("the groups can't share their syncs until group {group} is opened or deleted: {error}");
                }
            }
        };
        thread::scope(|scope| {
            for _ in 1..dirs.len().min(WRITERS_MAX) {
                // If the system refuses a thread, the others do its work.
                drop(thread::Builder::new().name("journal-replay".into()).spawn_scoped(scope, replay_remaining));
            }
            replay_remaining();
        });
        self.retire()
    }

    /// Completes the files of a group if it's stranded. The caller must keep others from opening the group.
    pub(in crate::disk::file) fn replay(&self, group: GroupId, dir: &Path) -> Result<(), DiskError> {
        let Some(Stranded { journal, member, .. }) = self.state.lock().stranded.get(&group).cloned() else {
            return Ok(());
        };
        let mut disk = FileDisk::blocking(dir, &self.resources)?;
        let marker = Marker::read(&disk)?;
        let has_marker = disk.holds(MARKER);
        if let Some(member) = member.or_else(|| Some(marker.filter(|it| it.journal == journal.id)?.member)) {
            let extents = journal.contents.0.get(&member).map_or([].as_slice(), Backlog::extents);
            let names: Vec<String> = extents.iter().map(|extent| extent.file.name()).collect();
            // The log checkpoints a file before it removes it, so somebody else has deleted a missing one. With these
            // bytes in it, the log can see what it lacks.
            for file in &names {
                if !disk.holds(file) {
                    disk.settle(&[FileOperation::Create { file }])?;
                }
            }
            let writes = extents.iter().zip(&names).map(|(extent, file)| FileOperation::Write {
                file,
                offset: extent.offset,
                bytes: &extent.bytes,
            });
            let removal = has_marker.then_some(FileOperation::Remove { file: MARKER });
            disk.settle(&writes.chain(removal).collect::<Vec<_>>())?;
        } else if has_marker && marker.is_none() {
            // The damaged marker may have named this journal.
            self.state.lock().has_lost_group = true;
        }
        self.forget(group);
        Ok(())
    }

    /// Keeps the writes of a group that's being closed without a checkpoint, until it's opened again.
    pub(in crate::disk::file) fn strand(&self, group: GroupId, member: Member, backlog: Backlog) {
        let contents = JournalContents([(member.marker.member, backlog)].into());
        let journal = Arc::new(StoredJournal { id: member.marker.journal, contents });
        let stranded = Stranded { journal, member: Some(member.marker.member), hold: member.hold };
        self.state.lock().stranded.insert(group, stranded);
        // The hold stays.
        self.leave(Member { hold: None, ..member });
    }

    /// Gives up the writes of a stranded group, because it was replayed or deleted.
    pub(in crate::disk::file) fn forget(&self, group: GroupId) {
        let mut state = self.state.lock();
        if let Some(Stranded { hold: Some(position), .. }) = state.stranded.remove(&group) {
            state.holds.remove(&position);
        }
    }

    fn retire_damaged(&self, place: &str) -> Result<(), DiskError> {
        warn!("the journal is damaged: {place}");
        self.state.lock().has_lost_group = true;
        self.retire()
    }

    /// Removes the files unless a group is stranded. They're kept for the operator if they may have the only copy of a
    /// group's writes. No group may be a member.
    pub(super) fn retire(&self) -> Result<(), DiskError> {
        let state = self.state.lock();
        let (is_needed, has_lost_group) = (!state.stranded.is_empty(), state.has_lost_group);
        drop(state);
        if is_needed {
            return Ok(());
        }
        if !has_lost_group {
            // No marker refers to them, so it does no harm if they stay, or if they return after a crash.
            drop(remove_tree(&self.dir));
            return Ok(());
        }

        let mut names = (1_u64..).map(|number| self.dir.with_file_name(format!("{DAMAGED_JOURNAL}{number}")));
        let aside = names.find(|path| !path.exists()).unwrap_or_default();
        std::fs::rename(&self.dir, &aside).map_err(|error| DiskError::io("rename", &self.dir, &error))?;
        warn!("some groups can't get their writes from the journal, which is now in {}", aside.display());
        self.state.lock().has_lost_group = false;
        Ok(())
    }
}

/// Whether any of these directories may have a marker.
fn has_marker(dirs: &BTreeMap<GroupId, PathBuf>) -> bool {
    dirs.values().any(|dir| !matches!(dir.join(MARKER).try_exists(), Ok(false)))
}
