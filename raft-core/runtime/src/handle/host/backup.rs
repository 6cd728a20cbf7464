//! Makes a backup of all groups of a host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use raft_core::GroupId;
use raft_core::error::GroupError;

use super::Host;
use crate::backup::BackupError;
use crate::backup::directory::save_groups_on;
use crate::backup::info::BackupInfo;
use crate::error::ServerError;
use crate::handle::backup::LocalSource;

impl<S> Host<S> {
    /// Saves a [backup](crate::Raft::backup) of each group of this host in a new directory, as `group-ID.backup`. Groups
    /// are left out if their leaders don't count this host as a member.
    ///
    /// Each file has all writes to its group that were complete when this call began. The groups are copied at different
    /// times, so the files don't show one common moment.
    ///
    /// # Errors
    /// The directory exists or can't be written. If [some groups fail](BackupError::Groups), which includes closed and
    /// missing ones, the files of the others are kept under another name.
    pub async fn backup(&self, dir: impl AsRef<Path>) -> Result<BTreeMap<GroupId, BackupInfo>, BackupError> {
        let status = self.status();
        let mut groups: BTreeSet<GroupId> = self.groups().into_iter().chain(status.missing).collect();
        let is_outsider = |group| self.inbox.group(group).is_some_and(|it| it.shared.may_be_deleted.load(Relaxed));
        groups.retain(|group| !status.removed.contains(group) && !is_outsider(*group));
        let source = |group| {
            let inbox = self.inbox.group(group).ok_or(ServerError::from(GroupError::NotOpen { group }))?;
            Ok(LocalSource::new(&inbox))
        };
        let sources = groups.into_iter().map(|group| (group, source(group))).collect();
        save_groups_on(self.inbox.options().executor.clone(), sources, dir.as_ref()).await
    }
}
