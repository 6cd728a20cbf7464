//! Recovery: reads a log after a restart, and decides whether an invalid frame is a torn write or damage.
//!
//! The log is a stream of *frames*, one per write, in numbered files called *segments*. `recover` replays them up to
//! the first invalid frame, and changes no file. If a crash tore that frame, the server never acknowledged it, and
//! `repair_tail` may remove it. If the frame had been durable, removing it could lose a vote or a committed entry, so
//! recovery fails. There are two kinds of evidence for that: each frame header records how much of the log was durable,
//! and so does a separate file, the *seal*.
//!
//! The disk creates a segment only when everything before it is durable (contract 3 of [`disk`](crate::disk)), so a
//! torn write is possible in the last segment only.
//!
//! Recovery verifies the checksum of every frame, but the hash chain only in the [newest segments](HASHED_BYTES_MIN).
//! Hashing all of a large log would take half of the time of a restart. [`scrub`](super::scrub) hashes the rest.

use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation};

use super::contents::{Contents, initial_checkpoint};
use super::error::OpenError;
use super::frame::{
    Checkpoint, FRAME_HEADER_LEN, SEGMENT_HEADER_LEN, SegmentHeader, VERSION, encode_checkpoint, encode_frame,
};
use super::frame_replay::{FrameReplay, FrameReplayError};
use super::repair::REPAIRING;
use super::seal::{SEAL, Seal};
use super::segments::{
    PARTIAL, RECEIVING, SPARE, Segment, Segments, is_snapshot, segment_name, segment_number, segment_numbers,
};
use crate::block::Genesis;
use crate::block_log::segments::reader::{SegmentReader, TailScan};
use crate::disk::{Disk, FileOperation};

/// The longest single write of zeros. It bounds the buffer for clearing a long part of a file.
pub(super) const ZEROS_LEN: usize = 1 << 20;

/// Recovery hashes as many of the newest segments as are needed for this size, which is one full segment by default.
const HASHED_BYTES_MIN: u64 = 64 << 20;

/// Ends each report of damage.
const ADVICE: &str =
    "nothing was changed: repair the log from the other servers, or restore a backup if there are none";

/// A log that was read without finding damage. `repair_tail` must run before it accepts writes.
#[derive(Debug)]
pub(super) struct RecoveredLog {
    pub genesis: Genesis,
    pub incarnation: Incarnation,
    pub contents: Contents,
    pub segments: Segments,
    /// See [`BlockLog::removed_tail_bytes`](super::BlockLog::removed_tail_bytes).
    pub removed_tail_bytes: u64,
    /// All frames before this position were durable in an earlier run.
    known_durable: u64,
    /// From this offset on, the last segment's file contains only zeros.
    used_len: u64,
    /// Leftover files: incomplete segments and snapshots, and replaced files.
    unneeded_files: Vec<String>,
}

/// Encodes segment 1 of a new log. Returns `None` if the checkpoint is too long for a frame.
pub(super) fn first_segment_bytes(genesis: &Genesis, incarnation: Incarnation) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    // The segment starts at position 0, and nothing is durable yet.
    begin_segment(1, 0, 0, &initial_checkpoint(genesis, incarnation), &mut bytes)?;
    Some(bytes)
}

/// Appends the header and the checkpoint of a new segment to `out`. The segment starts at position `start`, and the log
/// is durable up to `synced`. Returns `None` if the checkpoint is too long for a frame.
pub(super) fn begin_segment(
    number: u64,
    start: u64,
    synced: u64,
    checkpoint: &Checkpoint,
    out: &mut Vec<u8>,
) -> Option<()> {
    SegmentHeader::encode(number, start, out);
    encode_frame(start, synced, out, |out| encode_checkpoint(checkpoint, out))
}

/// Returns the incarnation of a log that was created for other initial members, and has stored nothing since. Such a
/// log can be replaced. If the files cannot be read, this returns `None`, and [`recover`] reports the error.
pub(super) fn unused_with_other_members(disk: &impl Disk, expected: &Genesis) -> Option<Incarnation> {
    // A server that joins has no list of members to correct, and an unused log has only segment 1.
    if expected.configuration.voters().is_empty() || segment_numbers(&disk.files()) != [1] {
        return None;
    }
    // A log without initial members was created to join a cluster, for example by a reset. It must never create one.
    let stored = LogRecovery::begin(disk, 1, expected).ok()?.genesis;
    if stored == *expected || stored.configuration.voters().is_empty() {
        return None;
    }

    let log = recover(disk, expected).ok()??;
    let is_unused = log.contents.hard_state == HardState::default() && log.contents.last().height.0 == 0;
    if is_unused { Some(log.incarnation) } else { None }
}

/// Reads and verifies the log, and changes no file. Returns `None` if the directory has no log.
pub(super) fn recover<D: Disk>(disk: &D, expected: &Genesis) -> Result<Option<RecoveredLog>, OpenError> {
    recover_from(disk, expected, 0)
}

/// Like [`recover`], but ignores the segments before number `from`.
pub(super) fn recover_from<D: Disk>(
    disk: &D,
    expected: &Genesis,
    from: u64,
) -> Result<Option<RecoveredLog>, OpenError> {
    let files = disk.files();
    let mut numbers = segment_numbers(&files);
    numbers.retain(|number| *number >= from);
    let Some((first, later)) = numbers.split_first() else {
        // A snapshot or a seal shows that a log existed. The server must not start as a new one then.
        return match files.iter().find(|name| is_snapshot(name) || *name == SEAL) {
            Some(name) => {
                Err(damaged(disk.place_of(name), "this file belongs to a log, but there is no segment").into())
            }
            None => Ok(None),
        };
    };

    let mut log = LogRecovery::begin(disk, *first, expected)?;
    let first_hashed = first_hashed_segment(disk, &numbers)?;
    log.replay_frames(*first >= first_hashed)?;
    let mut later = later.iter();
    while let Some(number) = later.next() {
        if !log.next_segment(*number, later.len() == 0)? {
            break;
        }
        log.replay_frames(*number >= first_hashed)?;
    }
    log.end(&files).map(Some)
}

/// Returns the number of the oldest segment whose hashes recovery verifies; 0 if the log is short enough for all.
fn first_hashed_segment(disk: &impl Disk, numbers: &[u64]) -> Result<u64, StorageError> {
    let mut bytes = 0_u64;
    for number in numbers.iter().rev() {
        bytes = bytes.saturating_add(disk.len(&segment_name(*number))?);
        if bytes >= HASHED_BYTES_MIN {
            return Ok(*number);
        }
    }
    Ok(0)
}

fn damaged(place: String, what: &str) -> StorageError {
    raft_core::mark!(DamageFound);
    StorageError::Damaged { place, what: format!("{what}; {ADVICE}") }
}

/// A recovery in progress.
struct LogRecovery<'a, D> {
    disk: &'a D,
    /// Reads the last of `segments`.
    reader: SegmentReader<'a, D>,
    /// The segments so far. Their end is the position of the next frame to read.
    segments: Segments,
    replay: FrameReplay<'a, D>,
    genesis: Genesis,
    incarnation: Incarnation,
    /// The files read so far prove that all frames before this position were durable.
    known_durable: u64,
    /// Whether log compaction may have reused a file.
    is_compacted: bool,
    removed_tail_bytes: u64,
}

impl<'a, D: Disk> LogRecovery<'a, D> {
    /// Begins with the oldest segment. Its header and its *checkpoint*, the frame that summarizes all earlier segments,
    /// must be valid: a crash cannot leave the oldest segment incomplete.
    fn begin(disk: &'a D, number: u64, expected: &Genesis) -> Result<Self, OpenError> {
        let mut reader = SegmentReader::open(disk, number)?;
        let place = || disk.place_of(&segment_name(number));
        let start = match reader.header()? {
            SegmentHeader::Known { number: found, start } if found == number => start,
            SegmentHeader::OtherVersion(found) => {
                return Err(OpenError::Version { place: place(), found, known: VERSION });
            }
            _ => return Err(damaged(format!("{} at byte 0", place()), "invalid segment header").into()),
        };
        let Some((checkpoint, checkpoint_end)) = reader.checkpoint(start)? else {
            let place = format!("{} at byte {SEGMENT_HEADER_LEN}", place());
            return Err(damaged(place, "invalid checkpoint").into());
        };
        if !checkpoint.genesis.has_same_chain(expected) {
            return Err(OpenError::other_genesis(disk.place(), &checkpoint.genesis, expected));
        }

        let genesis = checkpoint.genesis.clone();
        let incarnation = checkpoint.incarnation;
        let segments = Segments::new(Segment { number, start, checkpoint_end });
        let replay = FrameReplay::new(disk, checkpoint);
        Ok(Self {
            disk,
            reader,
            segments,
            replay,
            genesis,
            incarnation,
            known_durable: checkpoint_end,
            is_compacted: number > 1,
            removed_tail_bytes: 0,
        })
    }

    /// Applies the frames of the current segment, up to the first position without a valid one. `next_segment` or `end`
    /// then decides whether that position is the true end.
    fn replay_frames(&mut self, verifies_hashes: bool) -> Result<(), StorageError> {
        self.replay.verifies_hashes = verifies_hashes;
        let start = self.segments.last().start;
        loop {
            let at = self.segments.end();
            let Some((header, body)) = self.reader.frame(start, at)? else { return Ok(()) };
            let body_at = at.saturating_add(FRAME_HEADER_LEN as u64);
            let len = header.len as u64;
            let synced = header.synced;
            self.replay.apply(&self.segments, body_at, body).map_err(|fault| match fault {
                FrameReplayError::Content(what) => damaged(self.segments.location(self.disk, at), what),
                FrameReplayError::Storage(error) => error,
            })?;
            self.known_durable = self.known_durable.max(synced);
            self.segments.extend(body_at.saturating_add(len));
        }
    }

    /// Continues with segment `number`, which must start exactly where the valid frames have ended. Returns `false` if
    /// a crash interrupted its creation.
    fn next_segment(&mut self, number: u64, is_last: bool) -> Result<bool, StorageError> {
        let at = self.segments.end();
        let expected = self.segments.last().number.saturating_add(1);
        if number != expected {
            let missing = format!("{} is missing", segment_name(expected));
            return Err(self.damaged_end(&format!("{missing}, but {} exists", segment_name(number))));
        }

        let mut reader = SegmentReader::open(self.disk, number)?;
        let header = reader.header()?;
        let place = self.disk.place_of(&segment_name(number));
        match header {
            SegmentHeader::Known { number: found, start } if found == number => {
                // The previous segment was complete when this one was created, so it has lost frames, or does not
                // belong to this one.
                if start != at {
                    return Err(self.damaged_end(&format!("{place} starts at byte {start} of the log")));
                }
                if let Some((checkpoint, checkpoint_end)) = reader.checkpoint(start)? {
                    if checkpoint != self.replay.checkpoint() {
                        let what = "its checkpoint contradicts the previous segments";
                        return Err(damaged(place, what));
                    }

                    // The existence of this segment proves that everything before it was durable.
                    self.known_durable = self.known_durable.max(at);
                    self.segments.push(Segment { number, start, checkpoint_end });
                    self.reader = reader;
                    return Ok(true);
                }
            }
            _ => {}
        }

        // The header or the checkpoint is invalid. If a later segment exists, they were durable once.
        if !is_last {
            return Err(self.damaged_end(&format!("{place} has an invalid header or checkpoint")));
        }

        // A crash during its creation leaves an incomplete segment, unless a frame in it shows that it was durable.
        // The seal can show that too, and is checked at the end.
        raft_core::mark!(SegmentNotBegun);
        let tail = reader.scan_tail(at, at)?;
        self.count_removed(&tail, SEGMENT_HEADER_LEN as u64);
        match tail.damage {
            Some(evidence) => Err(self.damaged_end(&evidence)),
            None => Ok(false),
        }
    }

    /// Counts the used bytes from `offset` on as removed, so that the server can warn about them.
    ///
    /// A reused file always ends with old frames, so there only a valid frame header shows that a write is among them.
    fn count_removed(&mut self, tail: &TailScan, offset: u64) {
        if tail.is_torn || !self.is_compacted {
            self.removed_tail_bytes = self.removed_tail_bytes.saturating_add(tail.used_len.saturating_sub(offset));
        }
    }

    /// The error for damage at the position where the valid frames end.
    fn damaged_end(&self, evidence: &str) -> StorageError {
        damaged(self.segments.location(self.disk, self.segments.end()), evidence)
    }

    /// Checks that the seal belongs to this log, and that the valid frames reach the sealed end. A missing seal proves
    /// nothing.
    fn check_seal(&self) -> Result<(), StorageError> {
        let Some(seal) = Seal::read(self.disk)? else { return Ok(()) };
        if seal.incarnation != self.incarnation {
            return Err(damaged(self.disk.place_of(SEAL), "the seal belongs to another log"));
        }
        let evidence = seal.contradicts_end(self.segments.last().number, self.segments.end());
        evidence.map_or(Ok(()), |evidence| Err(self.damaged_end(&evidence)))
    }

    /// Checks that the valid frames end where the log ended, and that the snapshot and the blocks fit together. `files`
    /// lists the directory.
    fn end(mut self, files: &[String]) -> Result<RecoveredLog, OpenError> {
        let start = self.segments.last().start;
        let at = self.segments.end();
        let tail = self.reader.scan_tail(start, at)?;
        self.count_removed(&tail, self.segments.last().offset(at));
        if let Some(proof) = tail.damage {
            return Err(self.damaged_end(&proof).into());
        }
        self.check_seal()?;

        let mut contents = self.replay.contents;
        contents.snapshots.load_layout(self.disk).map_err(|error| match error {
            // Adds the advice for the operator.
            StorageError::Damaged { place, what } => damaged(place, &what),
            other => other,
        })?;

        // Recovery can begin with any checkpoint, so only this gap reveals that the oldest segments are missing.
        let snapshot = contents.snapshots.installed().last_included_index;
        let first = contents.index.first();
        if first > snapshot.next() {
            let what = format!("blocks {} to {} are missing", snapshot.next(), first.prev());
            return Err(damaged(self.disk.place(), &what).into());
        }

        let last = self.segments.last().number;
        let installed = contents.snapshots.file();
        let is_needed = |name: &str| match segment_number(name) {
            // A later segment is one whose creation was interrupted.
            Some(number) => number <= last,
            None if is_snapshot(name) => Some(name) == installed,
            // Temporary files are deleted. All other files stay, even unknown ones.
            None => ![SPARE, REPAIRING].contains(&name) && !name.starts_with(RECEIVING) && !name.starts_with(PARTIAL),
        };
        let unneeded_files = files.iter().filter(|name| !is_needed(name)).cloned().collect();

        let Self { genesis, incarnation, segments, known_durable, removed_tail_bytes, .. } = self;
        let used_len = tail.used_len;
        Ok(RecoveredLog {
            genesis,
            incarnation,
            contents,
            segments,
            removed_tail_bytes,
            known_durable,
            used_len,
            unneeded_files,
        })
    }
}

impl RecoveredLog {
    /// Makes the recovered log durable, then deletes leftover files.
    ///
    /// Frames without evidence that they were durable are written again, and zeros overwrite a torn write. The file
    /// keeps its length, so its free space stays reserved (fault D6).
    pub(super) fn repair_tail(&self, disk: &mut impl Disk) -> Result<(), OpenError> {
        let last = *self.segments.last();
        let end = self.segments.end();
        let file = self.segments.last_name();

        // After a failed sync, the page cache may show frames that never reached the device (fault D3). If nothing in
        // this segment is known to be durable, that includes its header.
        let from = if self.known_durable <= last.start { 0 } else { last.offset(self.known_durable) };
        let len = last.offset(end);
        let mut tail = vec![0; usize::try_from(len.saturating_sub(from)).unwrap_or(usize::MAX)];
        disk.read_at(&file, from, &mut tail)?;

        // Frames after the torn one may be intact. If they stayed, they could later appear to follow new frames.
        let zeros = vec![0; usize::try_from(self.used_len.saturating_sub(len)).unwrap_or(usize::MAX).min(ZEROS_LEN)];
        let cleared = (len..self.used_len).step_by(ZEROS_LEN).map(|offset| {
            raft_core::mark!(TornTailCut);
            let part = usize::try_from(self.used_len.saturating_sub(offset)).unwrap_or(usize::MAX).min(ZEROS_LEN);
            FileOperation::Write { file: &file, offset, bytes: zeros.get(..part).unwrap_or(&zeros) }
        });

        let removals = self.unneeded_files.iter().map(|file| FileOperation::Remove { file });
        let tail = [FileOperation::Write { file: &file, offset: from, bytes: &tail }];
        Ok(disk.settle(&tail.into_iter().chain(cleared).chain(removals).collect::<Vec<_>>())?)
    }
}
