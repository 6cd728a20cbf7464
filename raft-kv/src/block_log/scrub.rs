//! Scrubbing: verifies a log's durable data while the server is running, so that damage is found while other servers
//! still have the blocks to repair it (fault D2).
//!
//! The scrub reads the snapshots and the *segments* (the files of the log) without a lock, and verifies all checksums
//! and the hash of each block. The server keeps writing meanwhile. An invalid *frame* (one write) in the last segment
//! is therefore damage only if a later frame or the *seal*, a separate file, records that it was durable.
//!
//! The page cache may have a good copy of a damaged file, so that copy is dropped first. Reading past the cache would
//! not do, because the repair must see the damage too.
//!
//! A file that looks damaged is checked a second time, because the server may have changed it meanwhile.

use std::fs::File;
use std::path::Path;

use raft_core::Digest;
use raft_core::error::StorageError;

use super::frame::{FRAME_HEADER_LEN, FrameBody, SegmentHeader};
use super::inspect::snapshots;
use super::seal::{SEAL, Seal};
use super::segments::{is_snapshot, segment_name, segment_number};
use crate::block::link;
use crate::block_log::segments::reader::SegmentReader;
use crate::disk::{Disk, DiskError, JournaledWrites, ReadOnlyDisk};
use crate::system::drop_cached_pages;

/// A file counts as at least this long for the rate limit, because a short file costs the device about as much.
const FILE_BYTES_MIN: u64 = 256 << 10;

/// Result of scrubbing a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubOutcome {
    /// No damage in this number of bytes.
    Intact(u64),
    /// A file is damaged.
    Damaged {
        /// The file.
        file: String,
        /// Position and kind of the damage.
        what: String,
    },
    /// A file could not be read, so its state is unknown.
    Unread {
        /// The file.
        file: String,
        /// The reason.
        error: DiskError,
    },
    /// `may_go_on` returned `false`.
    Stopped,
}

/// Verifies all durable data in a log's directory, which may be in use. `journaled` has the writes that its files lack.
///
/// `may_go_on` is called with the number of bytes after each small read. It can sleep to limit the rate, and returns
/// whether to continue. A file counts as at least 256 KiB.
///
/// # Errors
/// The directory cannot be listed.
pub fn scrub(
    dir: &Path,
    journaled: &JournaledWrites,
    mut may_go_on: impl FnMut(u64) -> bool,
) -> Result<ScrubOutcome, DiskError> {
    let disk = ReadOnlyDisk::unlocked(dir)?;
    let files = disk.files();
    let mut read = 0_u64;
    for file in files.iter().filter(|file| is_snapshot(file) || segment_number(file).is_some()) {
        let counted_end = read.saturating_add(FILE_BYTES_MIN);
        let mut report_progress = |bytes: u64| {
            read = read.saturating_add(bytes);
            may_go_on(bytes)
        };

        let mut check = check_file(dir, journaled, file, &mut report_progress);
        if let FileCheck::Damaged(_) = check {
            // The file may have been replaced while it was read.
            check = check_file(dir, journaled, file, &mut report_progress);
        }
        match check {
            FileCheck::Damaged(what) if dir.join(file).exists() => {
                return Ok(ScrubOutcome::Damaged { file: disk.place_of(file), what });
            }
            FileCheck::Unread(error) => return Ok(ScrubOutcome::Unread { file: disk.place_of(file), error }),
            FileCheck::Stopped => return Ok(ScrubOutcome::Stopped),
            // A file that looked damaged but is gone was deleted or reused by compaction.
            FileCheck::Intact | FileCheck::Damaged(_) => {}
        }

        // Reports the difference between a short file and the minimum length.
        if !may_go_on(counted_end.saturating_sub(read)) {
            return Ok(ScrubOutcome::Stopped);
        }
    }
    Ok(ScrubOutcome::Intact(read))
}

/// The result for one file. The variants mean the same as those of `ScrubOutcome`.
enum FileCheck {
    Intact,
    Damaged(String),
    Unread(DiskError),
    Stopped,
}

/// Verifies one segment or snapshot as it is on the device. Lists the directory again, to see the server's latest
/// changes.
fn check_file(
    dir: &Path,
    journaled: &JournaledWrites,
    file: &str,
    report_progress: &mut impl FnMut(u64) -> bool,
) -> FileCheck {
    let disk = match ReadOnlyDisk::running(dir, journaled) {
        Ok(disk) => disk,
        Err(error) => return FileCheck::Unread(error),
    };
    for file in [file, SEAL] {
        // If the file cannot be opened, the check reports that.
        drop(File::open(dir.join(file)).and_then(|open| drop_cached_pages(&open)));
    }

    // If the system refused a read, the file may be intact. If the file no longer exists, `scrub` ignores the damage.
    match check_contents(&disk, file, report_progress) {
        FileCheck::Damaged(what) => match disk.refused() {
            Some(error) if dir.join(file).exists() => FileCheck::Unread(error),
            _ => FileCheck::Damaged(what),
        },
        check => check,
    }
}

/// Verifies a segment or a snapshot. Reports read errors as damage; `check_file` tells such errors from real damage.
fn check_contents(disk: &ReadOnlyDisk, file: &str, report_progress: &mut impl FnMut(u64) -> bool) -> FileCheck {
    match disk.len(file) {
        Ok(_) => {}
        // Compaction has removed the file since the scrub began.
        Err(DiskError::NoFile { .. }) => return FileCheck::Intact,
        Err(error) => return FileCheck::Damaged(error.to_string()),
    }
    let Some(number) = segment_number(file) else { return check_snapshot(disk, file, report_progress) };
    check_segment(disk, number, report_progress).unwrap_or_else(|error| FileCheck::Damaged(error.to_string()))
}

fn check_snapshot(disk: &ReadOnlyDisk, file: &str, report_progress: &mut impl FnMut(u64) -> bool) -> FileCheck {
    let mut may_go_on = true;
    let found = snapshots::intact_while(disk, file, |bytes| {
        may_go_on = report_progress(bytes);
        may_go_on
    });
    match found {
        _ if !may_go_on => FileCheck::Stopped,
        Some(_) => FileCheck::Intact,
        None => FileCheck::Damaged("the snapshot file is incomplete or damaged".into()),
    }
}

/// Verifies the durable frames of a segment, and the links between their blocks.
fn check_segment(
    disk: &ReadOnlyDisk,
    number: u64,
    report_progress: &mut impl FnMut(u64) -> bool,
) -> Result<FileCheck, StorageError> {
    // The seal is read first: the frames that it covers are then complete.
    let seal = Seal::read(disk)?.filter(|seal| seal.end.segment == number);
    let mut reader = SegmentReader::open(disk, number)?;
    let next = next_start(disk, number)?;

    // An invalid beginning is normal in a segment that is being created. It is damage if a later segment or the seal
    // shows that this one was durable.
    let damaged_unless_new = |what: &str| {
        if next.is_some() || seal.is_some() { FileCheck::Damaged(what.into()) } else { FileCheck::Intact }
    };
    let SegmentHeader::Known { number: found, start } = reader.header()? else {
        return Ok(damaged_unless_new("invalid segment header"));
    };
    let Some((checkpoint, first)) = reader.checkpoint(start)?.filter(|_| found == number) else {
        return Ok(damaged_unless_new("invalid checkpoint"));
    };

    let mut at = first;
    let mut last = checkpoint.last.hash;
    // A complete segment ends where the next one starts. The last segment ends at its first invalid frame.
    while next != Some(at) {
        let Some((header, body)) = reader.frame(start, at)? else {
            if next.is_some() {
                return Ok(FileCheck::Damaged(format!("invalid frame at byte {at} of the log")));
            }
            let later_frame_proof = reader.scan_tail(start, at)?.damage;
            // The server may have written both frames after the first attempt to read this one. Only a new reader
            // shows that, because the old one has the earlier length and may have buffered the earlier bytes.
            if later_frame_proof.is_some() && SegmentReader::open(disk, number)?.frame(start, at)?.is_some() {
                reader = SegmentReader::open(disk, number)?;
                continue;
            }
            // Without proof that the frame was durable, this is simply the end of the log.
            let proof = later_frame_proof.or_else(|| seal?.contradicts_end(number, at));
            return Ok(proof.map_or(FileCheck::Intact, FileCheck::Damaged));
        };

        let len = (FRAME_HEADER_LEN as u64).saturating_add(header.len as u64);
        let Some(hash) = check_links(last, body) else {
            return Ok(FileCheck::Damaged(format!(
                "a block at byte {at} of the log does not link to the previous block"
            )));
        };
        at = at.saturating_add(len);
        last = hash;
        if !report_progress(len) {
            return Ok(FileCheck::Stopped);
        }
    }
    Ok(FileCheck::Intact)
}

/// Follows the hash chain through one frame, starting at the hash `last`. Returns the hash of the last block after the
/// frame, or `None` if the frame is invalid or a block does not link.
fn check_links(last: Digest, body: &[u8]) -> Option<Digest> {
    match FrameBody::parse(body)? {
        FrameBody::Append(mut blocks) => blocks.try_fold(last, |prev, block| {
            let (_, entry, hash) = block?;
            if link(&prev, &entry) == hash { Some(hash) } else { None }
        }),
        FrameBody::Truncate(before) => Some(before.hash),
        // The snapshot replaces all blocks, so the chain continues from its hash.
        FrameBody::Install { meta, keep_from: None } => meta.digest,
        FrameBody::Install { .. } | FrameBody::HardState(_) | FrameBody::Checkpoint(_) => Some(last),
    }
}

/// Returns the position at which the segment after `number` starts, if it exists and has a valid header.
fn next_start(disk: &ReadOnlyDisk, number: u64) -> Result<Option<u64>, StorageError> {
    let next = number.saturating_add(1);
    if !disk.holds(&segment_name(next)) {
        return Ok(None);
    }
    Ok(match SegmentReader::open(disk, next)?.header()? {
        SegmentHeader::Known { number, start } if number == next => Some(start),
        _ => None,
    })
}

#[cfg(test)]
mod tests;
