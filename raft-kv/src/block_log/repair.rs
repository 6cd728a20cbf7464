//! Repair of a damaged log, and reset as the last resort.
//!
//! A server whose log cannot be opened must not simply drop the damaged part (fault D2). It has made *promises* that
//! other servers rely on: its term and vote, and the blocks (log entries) that it has acknowledged. [`Diagnosis::of`]
//! decides whether the files still show these promises.
//!
//! **Repair** keeps the newest valid snapshot and the intact blocks after it. Its owner fetches the
//! [missing](Repair::missing) blocks from other servers. They must link to the intact blocks on both sides of the gap.
//! The result is a new log in one segment; the old files move to the directory `damaged`.
//!
//! ```text
//!   before   segment-7 (damaged)  segment-8                   after   segment-9   damaged/segment-7  damaged/segment-8
//!            snapshot ├──────?????────────────┤ last block            ├───────────────────────────┤
//! ```
//!
//! Repair is possible only if the seal, a frame or a checkpoint after the last damage shows the server's last term and
//! vote, and the last block that it acknowledged.
//!
//! **Reset** ([`reset()`]) is for all other cases, and for blocks that no server has. It creates an empty log with a
//! new incarnation. The server then neither votes nor acknowledges entries until it has rejoined (fault M10).
//!
//! Repair names the new segment first, and then moves the old ones in ascending order: the directory is always either
//! still damaged or completely repaired. Reset first creates a marker file, and is repeated after a crash as long as
//! that exists.

use std::path::Path;

use raft_core::storage::{Incarnation, LineageId, SnapshotMeta};
use raft_core::{Entry, LogIndex};

use super::OpenError;
use super::contents::initial_checkpoint;
use super::frame::{BlockRef, Checkpoint};
use super::inspect::{Finding, FindingSeverity, Inspection, snapshots};
use super::recovery::{RecoveredLog, recover_from};
use super::segments::{is_snapshot, segment_name, segment_number, segment_numbers};
use crate::block::Genesis;
use crate::disk::{Disk as _, DiskError, FileDisk, FileOperation};

mod reset;
mod rewrite;

pub(crate) use reset::{belongs_to_log, has_log};
pub use reset::{former_membership, is_reset_pending, reset, reset_times, store_former_membership};
use rewrite::LogRewrite;

/// Directory for damaged files, which can be deleted at any time.
pub(crate) const DAMAGED: &str = "damaged";

pub(super) const REPAIRING: &str = "repairing";

/// Result of examining a damaged directory, which stays locked.
#[derive(Debug)]
pub enum Diagnosis {
    /// The log can be repaired.
    Repairable(Box<Repair>),
    /// The server's promises are lost.
    Unrepairable {
        /// The reason.
        what: String,
        /// The directory.
        disk: FileDisk,
    },
}

/// A repair in progress, which holds the directory's lock (fault D7).
#[derive(Debug)]
pub struct Repair {
    disk: FileDisk,
    plan: RepairPlan,
    /// The findings that are damage, for the operator.
    damage: Vec<Finding>,
}

/// How a repair gets an intact log.
#[derive(Debug)]
enum RepairPlan {
    /// The segments from this number on are a complete log without the earlier ones.
    KeepFrom(u64),
    /// A new segment is written, from the intact blocks and from fetched ones.
    Rewrite(Box<LogRewrite>),
}

/// Fetched blocks do not belong to this chain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("blocks {first} to {last} do not fit into the chain")]
pub struct ChainMismatch {
    /// The first block.
    pub first: LogIndex,
    /// The last block.
    pub last: LogIndex,
}

/// Why blocks were not added.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddBlocksError {
    /// They do not belong to this chain.
    #[error(transparent)]
    ChainMismatch(#[from] ChainMismatch),
    /// They could not be written.
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl Diagnosis {
    /// Examines a damaged directory without changing the log's files.
    ///
    /// # Errors
    /// The directory cannot be read or written, or belongs to another cluster or format version.
    pub fn of(mut disk: FileDisk, expected: &Genesis) -> Result<Self, OpenError> {
        // The lost writes include the seal, so nothing shows what the server has promised.
        if let Err(error) = disk.check_complete() {
            return Ok(Self::Unrepairable { what: error.to_string(), disk });
        }
        let found = match Inspection::locked(disk.dir()) {
            Ok(found) if found.counts().segments > 0 => found,
            Ok(_) | Err(OpenError::Missing { .. }) => {
                return Ok(Self::Unrepairable { what: String::from("the files of the log are gone"), disk });
            }
            Err(error) => return Err(error),
        };

        if let Some(other) = found.genesis().filter(|genesis| !genesis.has_same_chain(expected)) {
            return Err(OpenError::other_genesis(disk.place(), other, expected));
        }
        // Files that could not be read for lack of file descriptors or memory may be intact.
        if let Some(error @ DiskError::Exhausted { .. }) = found.disk.refused() {
            return Err(OpenError::Disk(error));
        }

        let is_damage = |finding: &&Finding| finding.severity == FindingSeverity::Damage;
        let damage = found.findings().iter().filter(is_damage).cloned().collect();

        // If the damage is only in segments that the snapshot has made obsolete, the later ones are a complete log.
        // Recovery does not read the state in the snapshot, so that is verified here.
        let has_snapshot = |recovered: &RecoveredLog| {
            let file = recovered.contents.snapshots.file();
            file.is_none_or(|file| snapshots::intact(&found.disk, file).is_some())
        };
        let is_whole =
            |number: &u64| matches!(recover_from(&found.disk, expected, *number), Ok(Some(it)) if has_snapshot(&it));
        if let Some(number) = segment_numbers(&found.disk.files()).into_iter().find(is_whole) {
            return Ok(Self::Repairable(Box::new(Repair { disk, plan: RepairPlan::KeepFrom(number), damage })));
        }

        // Otherwise the log must be rewritten, and the new one must keep all promises of the old one.
        let salvage = found.salvage;
        // Without a checkpoint, only the seal shows that these are the files of the expected cluster.
        let seal = salvage.seal.filter(|seal| seal.genesis_hash == expected.block().hash);
        let incarnation = salvage.incarnation.or(seal.map(|seal| seal.incarnation));
        let (Some(incarnation), Some(hard_state), Some(last)) = (incarnation, salvage.hard_state, salvage.last) else {
            let what = match (incarnation, salvage.hard_state) {
                (None, _) => "its incarnation",
                (_, None) => "its last term and vote",
                _ => "the last block that it acknowledged",
            };
            return Ok(Self::Unrepairable { what: format!("damage may hide {what}"), disk });
        };

        // The new log begins after the newest intact snapshot, or else after block 0.
        let new = initial_checkpoint(found.genesis().unwrap_or(expected), incarnation);
        let snapshot = newest_snapshot(&found, last.height);
        let before = snapshot.as_ref().map_or(new.last, BlockRef::last_in);
        let checkpoint = Checkpoint { hard_state, last: before, snapshot, ..new };
        // A server stores a term before any block of that term, and one height has only one block.
        let is_term_behind = hard_state.current_term < last.term;
        let contradicts_snapshot = before.height == last.height && before != last;
        if is_term_behind || contradicts_snapshot {
            let what = String::from("its blocks contradict each other: damage hides the last ones");
            return Ok(Self::Unrepairable { what, disk });
        }

        // The new segment follows all old ones, in its number and in its positions, so that its seal is the newest.
        let place = (salvage.number.saturating_add(1), salvage.beyond);
        let plan = RepairPlan::Rewrite(LogRewrite::begin(&mut disk, found, place, &checkpoint, last)?.into());
        Ok(Self::Repairable(Box::new(Repair { disk, plan, damage })))
    }
}

/// Reads the intact blocks of a damaged directory, whose lock the caller holds.
///
/// # Errors
/// The directory has no log, or one of another format version.
pub fn intact_blocks(dir: &Path) -> Result<Inspection, OpenError> {
    Inspection::locked(dir)
}

/// The lineage of a stopped server, as far as its files still show it (fault M13).
#[must_use]
pub fn lineage(dir: &Path) -> LineageId {
    let Ok(Inspection { salvage, .. }) = Inspection::locked(dir) else { return LineageId::UNKNOWN };
    salvage.hard_state.or(salvage.seal.map(|seal| seal.end.hard_state)).unwrap_or_default().adopted_lineage()
}

/// The incarnation of a stopped server, as far as its files still show it (fault M10).
#[must_use]
pub fn incarnation(dir: &Path) -> Incarnation {
    let Ok(Inspection { salvage, .. }) = Inspection::locked(dir) else { return Incarnation::UNKNOWN };
    salvage.incarnation.or(salvage.seal.map(|seal| seal.incarnation)).unwrap_or(Incarnation::UNKNOWN)
}

impl Repair {
    /// The damage that was found.
    #[must_use]
    pub fn damage(&self) -> &[Finding] {
        &self.damage
    }

    /// Returns the first and the last height of the next gap to fetch, or `None` if no block is missing.
    #[must_use]
    pub fn missing(&self) -> Option<(LogIndex, LogIndex)> {
        match &self.plan {
            RepairPlan::KeepFrom(_) => None,
            RepairPlan::Rewrite(rewrite) => rewrite.missing(),
        }
    }

    /// Whether all added blocks are verified: the next intact block after a gap links to them.
    #[must_use]
    pub fn is_anchored(&self) -> bool {
        match &self.plan {
            RepairPlan::KeepFrom(_) => true,
            RepairPlan::Rewrite(rewrite) => rewrite.is_anchored(),
        }
    }

    /// Adds fetched blocks, in order, from the first missing one on.
    ///
    /// # Errors
    /// The blocks do not fit. All blocks fetched for this gap are discarded; another server may have the right ones.
    pub fn add_blocks(&mut self, entries: &[Entry]) -> Result<(), AddBlocksError> {
        match &mut self.plan {
            RepairPlan::KeepFrom(_) => Ok(()),
            RepairPlan::Rewrite(rewrite) => rewrite.add_blocks(&mut self.disk, entries),
        }
    }

    /// Discards all blocks fetched for this gap.
    ///
    /// # Errors
    /// The file could not be written.
    pub fn discard_blocks(&mut self) -> Result<(), OpenError> {
        match &mut self.plan {
            RepairPlan::KeepFrom(_) => Ok(()),
            RepairPlan::Rewrite(rewrite) => rewrite.discard_unverified(&mut self.disk),
        }
    }

    /// Gives the new log its name, seals it, and moves the damaged files away.
    ///
    /// # Errors
    /// Blocks are missing, or a file could not be read or written.
    pub fn finish(&mut self) -> Result<(), OpenError> {
        let disk = &mut self.disk;
        let files = disk.files();

        // The number of the repaired log's first segment.
        let number = match &self.plan {
            RepairPlan::KeepFrom(number) => {
                // An earlier, interrupted repair may have left its file.
                rewrite::remove_unfinished(disk)?;
                *number
            }
            RepairPlan::Rewrite(rewrite) if rewrite.is_done() => {
                disk.settle(&[FileOperation::Rename { from: REPAIRING, to: &segment_name(rewrite.number) }])?;
                rewrite.seal().settle(disk)?;
                rewrite.number
            }
            RepairPlan::Rewrite(_) => {
                let what = format!("repair {}: blocks are missing", disk.place());
                return Err(OpenError::Disk(DiskError::Io { what }));
            }
        };

        // The segments move in ascending order, so the directory stays damaged until the repair has taken effect.
        let is_older = |name: &&String| segment_number(name).is_some_and(|older| older < number);
        let is_bad = |name: &&String| is_snapshot(name) && snapshots::intact(&*disk, name).is_none();
        let moved = files.iter().filter(is_older).chain(files.iter().filter(is_bad));
        let aside: Vec<(&String, String)> = moved.map(|name| (name, damaged_path(&*disk, name))).collect();
        let moves: Vec<FileOperation<'_>> = aside.iter().map(|(from, to)| FileOperation::Rename { from, to }).collect();
        Ok(disk.settle(&moves)?)
    }

    /// Abandons the repair and returns the locked directory.
    #[must_use]
    pub fn into_disk(self) -> FileDisk {
        self.disk
    }
}

/// Returns a free name for `file` in the directory `damaged`. A number is added to keep earlier files of the same name.
fn damaged_path(disk: &FileDisk, file: &str) -> String {
    let first = format!("{DAMAGED}/{file}");
    let later = (2_u64..).map(|number| format!("{DAMAGED}/{file}-{number}"));
    std::iter::once(first).chain(later).find(|name| !disk.holds(name)).unwrap_or_default()
}

/// Returns the newest intact snapshot that does not reach beyond block `last`.
fn newest_snapshot(found: &Inspection, last: LogIndex) -> Option<SnapshotMeta> {
    let files = found.disk.files();
    let intact = files.iter().filter(|name| is_snapshot(name)).filter_map(|name| snapshots::intact(&found.disk, name));
    intact.filter(|meta| meta.last_included_index <= last).max_by_key(|meta| meta.last_included_index)
}

#[cfg(test)]
mod tests;
