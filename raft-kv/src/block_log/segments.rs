//! The names of a log's files, and the mapping from positions to files.
//!
//! The log is one stream of frames (one frame per write), and a *position* is an offset in that stream. The stream is
//! stored in numbered files, the *segments*, so that compaction can delete its beginning. Each segment begins with a
//! header, which is not part of the stream.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_core::LogIndex;

use super::frame::SEGMENT_HEADER_LEN;
use crate::disk::Disk;

pub(crate) mod reader;

/// A preallocated file that will become the next segment: zeros, or an old segment that is reused.
pub(super) const SPARE: &str = "spare";

/// Begins the name of a snapshot until it is installed.
pub(crate) const RECEIVING: &str = "receiving-";

/// Begins the name of a small file until it is complete.
pub(super) const PARTIAL: &str = "partial-";

/// The directory for old segments, if the log archives them instead of deleting them.
pub(crate) const ARCHIVE: &str = "archive";

pub(crate) const SEGMENT: &str = "segment-";
const SNAPSHOT: &str = "snapshot-";

/// The name of a segment's file. The leading zeros make the names sort like the numbers.
pub(crate) fn segment_name(number: u64) -> String {
    format!("{SEGMENT}{number:016}")
}

pub(super) fn archived_name(number: u64) -> String {
    format!("{ARCHIVE}/{}", segment_name(number))
}

pub(super) fn snapshot_name(index: LogIndex) -> String {
    format!("{SNAPSHOT}{:016}", index.0)
}

/// Returns the number in the name of a segment, or `None` for any other file.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(SEGMENT)?;
    let number: u64 = digits.parse().ok()?;
    // `parse` also accepts other spellings, such as `segment-7`. The log could not open that file by its number.
    let len = number.checked_ilog10().map_or(1, |log| log as usize + 1).max(16);
    if digits.len() == len && !digits.starts_with('+') { Some(number) } else { None }
}

/// Returns the numbers of the segments among these files, in ascending order.
pub(super) fn segment_numbers(files: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = files.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    numbers
}

pub(super) fn is_snapshot(name: &str) -> bool {
    name.strip_prefix(SNAPSHOT).is_some_and(|index| index.parse::<u64>().is_ok())
}

/// One file of the log, and its place in the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub number: u64,
    /// Position of its first frame, the *checkpoint*, which summarizes all earlier segments.
    pub start: u64,
    /// Position after the checkpoint.
    pub checkpoint_end: u64,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.number)
    }

    /// Converts a position in the stream to an offset in this file.
    pub(super) const fn offset(&self, position: u64) -> u64 {
        position.saturating_sub(self.start).saturating_add(SEGMENT_HEADER_LEN as u64)
    }
}

/// Returns the segment that contains this position. The segments are in ascending order.
pub(super) fn find_segment(segments: &[Segment], position: u64) -> Option<&Segment> {
    segments.get(segments.partition_point(|segment| segment.start <= position).checked_sub(1)?)
}

/// The segments of a log; there is always at least one.
///
/// Invariant: numbers increase by one, and each segment starts at the position where the previous one ends.
#[derive(Clone, Debug)]
pub(super) struct Segments {
    /// All segments but the last, in ascending order.
    older: VecDeque<Segment>,
    /// The segment to which frames are appended.
    last: Segment,
    /// The name of `last`, so that a write need not format it.
    last_name: Arc<str>,
    /// Position after the last frame, durable or not.
    end: u64,
}

impl Segments {
    pub(super) fn new(first: Segment) -> Self {
        Self { older: VecDeque::new(), end: first.checkpoint_end, last: first, last_name: first.name().into() }
    }

    pub(super) const fn last(&self) -> &Segment {
        &self.last
    }

    pub(super) fn last_name(&self) -> Arc<str> {
        Arc::clone(&self.last_name)
    }

    pub(super) fn first(&self) -> &Segment {
        self.older.front().unwrap_or(&self.last)
    }

    pub(super) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the name of each segment with the length that its file must have, if the stream is durable up to
    /// `durable_end`.
    pub(super) fn durable_lengths(&self, durable_end: u64) -> impl Iterator<Item = (String, u64)> + '_ {
        let all = || self.older.iter().chain([&self.last]);
        let ends = all().skip(1).map(|next| next.start).chain([durable_end]);
        all().zip(ends).map(move |(segment, end)| {
            // The durable part may end in an older segment. The files after it may still lack even their headers.
            let len = if segment.start < durable_end { segment.offset(end.min(durable_end)) } else { 0 };
            (segment.name(), len)
        })
    }

    pub(super) fn count(&self) -> usize {
        self.older.len().saturating_add(1)
    }

    /// Records that the last segment now has frames up to position `end`.
    pub(super) const fn extend(&mut self, end: u64) {
        self.end = end;
    }

    /// Adds a new last segment, which has only its checkpoint so far.
    pub(super) fn push(&mut self, next: Segment) {
        self.older.push_back(std::mem::replace(&mut self.last, next));
        self.last_name = next.name().into();
        self.end = next.checkpoint_end;
    }

    /// Removes the first segment if it ends at or before this position. The last segment always stays.
    pub(super) fn pop_before(&mut self, position: u64) -> Option<Segment> {
        let next = self.older.get(1).unwrap_or(&self.last);
        if next.start <= position { self.older.pop_front() } else { None }
    }

    /// Describes a position as a path and an offset, for error messages.
    pub(super) fn location(&self, disk: &impl Disk, position: u64) -> String {
        let segment = self.segment_at(position);
        format!("{} at byte {}", disk.place_of(&segment.name()), segment.offset(position))
    }

    /// Returns the segment that contains this position, which must be in the log.
    pub(super) fn segment_at(&self, position: u64) -> &Segment {
        if self.last.start <= position {
            return &self.last;
        }
        let at = self.older.partition_point(|segment| segment.start <= position);
        at.checked_sub(1).and_then(|at| self.older.get(at)).unwrap_or(&self.last)
    }
}
