//! Saves the backups of many groups in one directory.
//!
//! Like a single backup, the directory only gets its name once it's complete. But the files of an incomplete one are
//! kept: one group without a leader must not cost the backups of all others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, stream};
use raft_core::GroupId;

use super::info::BackupInfo;
use super::{BackupError, BackupSource, on_thread, save, sync_parent};
use crate::executor::Executor;
use crate::system;

/// Each group with the source of its backup, or with the reason why it has none.
type Sources<S> = Vec<(GroupId, Result<S, BackupError>)>;

/// Writes the backup of each group to a new directory, like [`Host::backup`](crate::Host::backup).
pub async fn save_groups(
    sources: Sources<impl BackupSource>,
    dir: &Path,
) -> Result<BTreeMap<GroupId, BackupInfo>, BackupError> {
    save_groups_on(Executor::Threads, sources, dir).await
}

pub(crate) async fn save_groups_on(
    executor: Executor,
    sources: Sources<impl BackupSource>,
    dir: &Path,
) -> Result<BTreeMap<GroupId, BackupInfo>, BackupError> {
    // This drops a trailing slash.
    let dir = dir.components().collect();
    on_thread(executor, move || fill(sources, dir)).await
}

async fn fill(sources: Sources<impl BackupSource>, dir: PathBuf) -> Result<BTreeMap<GroupId, BackupInfo>, BackupError> {
    if dir.try_exists()? {
        return Err(BackupError::Exists);
    }
    let incomplete = dir.with_added_extension(format!("incomplete-{:x}", rand::random::<u32>()));
    system::private_dir().create(&incomplete)?;

    let copies = sources.into_iter().map(async |(group, source)| {
        let path = incomplete.join(format!("group-{group}.backup"));
        (group, async { save(source?, path).await }.await)
    });
    let results: Vec<_> = stream::iter(copies).buffer_unordered(CONCURRENT_MAX).collect().await;
    let mut saved = BTreeMap::new();
    let mut failed = BTreeMap::new();
    for (group, result) in results {
        match result {
            Ok(info) => drop(saved.insert(group, info)),
            Err(error) => drop(failed.insert(group, error)),
        }
    }

    if !failed.is_empty() {
        // This only succeeds if there is no file to keep.
        let is_removed = std::fs::remove_dir(&incomplete).is_ok();
        return Err(BackupError::Groups { failed, kept_in: if is_removed { None } else { Some(incomplete) } });
    }
    // A rename doesn't replace a file, or a directory that has files.
    std::fs::rename(&incomplete, &dir)?;
    sync_parent(&dir)?;
    Ok(saved)
}

/// The text of [`BackupError::Groups`]. It only names the first failure, because the others often have the same cause.
pub(super) fn describe(failed: &BTreeMap<GroupId, BackupError>, kept_in: Option<&Path>) -> String {
    let first = failed.first_key_value().map(|(group, error)| format!("group {group}: {error}")).unwrap_or_default();
    let kept = kept_in.map(|dir| format!(". The files that were saved are in {}", dir.display())).unwrap_or_default();
    format!("the backup is incomplete, because {} of the groups failed. The first was {first}{kept}", failed.len())
}

/// The groups that are copied at once. A remote copy needs a connection, and a server accepts eight from operators.
const CONCURRENT_MAX: usize = 4;
