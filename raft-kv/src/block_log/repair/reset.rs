//! Reset: moves all files aside and creates an empty log. It is the last resort for a damaged log that cannot be
//! repaired.
//!
//! The server loses its votes and its entries, so it must not count as the same member. The new log therefore has a new
//! *incarnation*, the random id of a disk, and the server must rejoin the cluster.
//!
//! Two empty marker files make this survive a crash. One shows that the reset is incomplete. The name of the other
//! records the server's former role and its *lineage*, the id of the cluster's history that it may rejoin.

use std::fs::{DirEntry, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use raft_core::storage::{FormerMembership, Incarnation, LineageId};

use super::super::address_book::ADDRESSES;
use super::super::restore::{RESTORING, is_part_of_log};
use super::super::seal_time::SEAL_TIME;
use super::super::segments::{ARCHIVE, PARTIAL};
use super::super::{BlockLog, LogOptions, OpenError};
use super::{DAMAGED, REPAIRING};
use crate::block::Genesis;
use crate::disk::{Disk as _, DiskError, FileDisk, FileOperation, MARKER, TYPE, create_dir};
use crate::system;

/// Marker file: a reset must be completed.
const RESET_PENDING: &str = "starting-over";

/// Marker file: the server rejoins its cluster with a new disk. The name continues with its former role and lineage, as
/// in `rejoining-voter-3fa9c2d1e0b47765`, and then with the old incarnation and `reset` or `lost`. Release 0.1 does not
/// write these last two parts, and ignores a name that has them.
const REJOINING: &str = "rejoining-";

/// Begins the name of a directory with the files from before a reset. A number follows.
const ASIDE_PREFIX: &str = "aside-";

/// Whether a crash interrupted a reset, which must then be repeated.
#[must_use]
pub fn is_reset_pending(disk: &FileDisk) -> bool {
    disk.holds(RESET_PENDING)
}

/// Returns the former membership of a server that has not finished its rejoin.
#[must_use]
pub fn former_membership(disk: &FileDisk) -> Option<FormerMembership> {
    disk.files().iter().find_map(|name| parse_marker(name))
}

/// Stores the former membership in a marker file, or deletes that file.
///
/// # Errors
/// The directory could not be read or changed.
pub fn store_former_membership(dir: &Path, former: Option<FormerMembership>) -> Result<(), DiskError> {
    let store = || {
        let is_marker = |entry: &DirEntry| entry.file_name().to_string_lossy().starts_with(REJOINING);
        let old = std::fs::read_dir(dir)?.flatten().find(is_marker).map(|entry| entry.path());
        match (old, former.map(|former| dir.join(marker(former)))) {
            (Some(old), Some(new)) => std::fs::rename(old, new)?,
            (Some(old), None) => std::fs::remove_file(old)?,
            (None, Some(new)) => drop(File::create(new)?),
            (None, None) => {}
        }
        system::sync_dir(dir)
    };
    store().map_err(|error| DiskError::io("update", dir, &error))
}

/// The name of the marker file that records this membership.
fn marker(FormerMembership { lineage, was_voter, disk, was_reset }: FormerMembership) -> String {
    let role = if was_voter { "voter" } else { "learner" };
    let cause = if was_reset { "reset" } else { "lost" };
    format!("{REJOINING}{role}-{:016x}-{:016x}-{cause}", lineage.0, disk.0)
}

fn parse_marker(name: &str) -> Option<FormerMembership> {
    let mut parts = name.strip_prefix(REJOINING)?.split('-');
    let was_voter = parts.next()? == "voter";
    let lineage = LineageId(u64::from_str_radix(parts.next()?, 16).ok()?);
    let disk = match parts.next() {
        Some(disk) => Incarnation(u64::from_str_radix(disk, 16).ok()?),
        None => Incarnation::UNKNOWN,
    };
    Some(FormerMembership { lineage, was_voter, disk, was_reset: parts.next() != Some("lost") })
}

/// Returns the times at which this directory was reset, according to the modification times of the old files'
/// directories.
#[must_use]
pub fn reset_times(dir: &Path) -> Vec<SystemTime> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let aside = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(ASIDE_PREFIX));
    aside.filter_map(|entry| entry.metadata().ok()?.modified().ok()).collect()
}

/// Moves all files to a new subdirectory, and creates an empty log with the incarnation `new`. Returns the
/// subdirectory.
///
/// # Errors
/// A file could not be moved or written. The [reset is pending](is_reset_pending) then.
pub fn reset(
    mut disk: FileDisk,
    genesis: &Genesis,
    new: Incarnation,
    options: LogOptions,
    former: FormerMembership,
) -> Result<PathBuf, OpenError> {
    let dir = disk.dir().to_owned();
    // The membership comes first, because an interrupted reset is repeated with it.
    let membership = marker(former);
    let marks = [&membership, RESET_PENDING];
    // The marker of an unfinished rejoin is renamed, so that a crash never leaves two.
    if let Some(earlier) = disk.files().iter().find(|name| name.starts_with(REJOINING) && **name != membership) {
        disk.settle(&[FileOperation::Rename { from: earlier, to: &membership }])?;
    }
    for mark in marks {
        if !disk.holds(mark) {
            disk.settle(&[FileOperation::Create { file: mark }])?;
        }
    }

    // With the marker of a lost journal, no tool would read the old files.
    if disk.holds(MARKER) {
        disk.settle(&[FileOperation::Remove { file: MARKER }])?;
    }

    let free = (1_u64..).map(|number| format!("{ASIDE_PREFIX}{number}")).find(|name| !dir.join(name).exists());
    let aside = free.unwrap_or_default();
    let files = disk.files();

    // The server needs its address book to find the others again, and the type of its state does not change.
    let moved: Vec<(&String, String)> = files
        .iter()
        .filter(|name| !marks.contains(&name.as_str()) && ![ADDRESSES, TYPE].contains(&name.as_str()))
        .map(|name| (name, format!("{aside}/{name}")))
        .collect();
    let moves: Vec<FileOperation<'_>> = moved.iter().map(|(from, to)| FileOperation::Rename { from, to }).collect();
    disk.settle(&moves)?;

    // The disk does not list subdirectories, so they move separately. The new log will use the same archive names.
    let to = dir.join(&aside);
    create_dir(&to).map_err(OpenError::Disk)?;
    for below in [ARCHIVE, DAMAGED].into_iter().filter(|below| dir.join(below).is_dir()) {
        let from = dir.join(below);
        let moved = std::fs::rename(&from, to.join(below));
        moved.map_err(|error| OpenError::Disk(DiskError::io("rename", &from, &error)))?;
        // The new name is synced first, so that a power failure can't leave the subdirectory without any name.
        for parent in [&to, &dir] {
            system::sync_dir(parent).map_err(|error| OpenError::Disk(DiskError::io("sync", parent, &error)))?;
        }
    }

    let log = BlockLog::create(disk, genesis.clone(), new, options)?;
    // Keeps the lock until the marker is deleted.
    let mut disk = log.into_disk();
    disk.settle(&[FileOperation::Remove { file: RESET_PENDING }])?;
    disk.shutdown().map_err(OpenError::Disk)?;
    Ok(to)
}

/// Whether a log, or its host, repair, reset or restore, creates a file or a directory with this name.
pub(crate) fn belongs_to_log(name: &str) -> bool {
    is_part_of_log(name)
        || [ADDRESSES, ARCHIVE, DAMAGED, REPAIRING, RESET_PENDING, RESTORING, TYPE].contains(&name)
        || [REJOINING, ASIDE_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// Whether the files with these names show that a log was created. An interrupted creation or restore can be repeated.
pub(crate) fn has_log(names: &[String]) -> bool {
    let is_proof = |name: &String| {
        belongs_to_log(name) && ![PARTIAL, SEAL_TIME].iter().any(|it| name.starts_with(it)) && name != TYPE
    };
    names.iter().any(is_proof) && !names.iter().any(|name| name == RESTORING)
}
