//! File names, and the mapping from positions in the stream to segment files.

use std::collections::VecDeque;
use std::sync::Arc;

use raft_core::LogIndex;

use super::frame::SEGMENT_HEADER_LEN;
use crate::disk::Disk;

pub(crate) mod reader;

/// A preallocated file that will become the next segment: zeros, or an old segment that is reused.
pub(super) const SPARE: &str = "spare";

pub(crate) const RECEIVING: &str = "receiving-";

/// Begins the name of a small file until it is complete.
pub(super) const PARTIAL: &str = "partial-";

pub(super) const ARCHIVE: &str = "archive";

pub(crate) const SEGMENT: &str = "segment-";
const SNAPSHOT: &str = "snapshot-";

pub(super) fn segment_name(number: u64) -> String {
    format!("{SEGMENT}{number:016}")
}

pub(super) fn archived_name(number: u64) -> String {
    format!("{ARCHIVE}/{}", segment_name(number))
}

pub(super) fn snapshot_name(index: LogIndex) -> String {
    format!("{SNAPSHOT}{:016}", index.0)
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix(SEGMENT)?.parse().ok()?;
    (segment_name(number) == name).then_some(number)
}

/// In ascending order.
pub(super) fn segment_numbers(files: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = files.iter().filter_map(|name| segment_number(name)).collect();
    numbers.sort_unstable();
    numbers
}

pub(super) fn is_snapshot(name: &str) -> bool {
    name.strip_prefix(SNAPSHOT).is_some_and(|index| index.parse::<u64>().is_ok())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub number: u64,
    pub start: u64,
    pub checkpoint_end: u64,
}

impl Segment {
    pub(super) fn name(&self) -> String {
        segment_name(self.number)
    }

    pub(super) const fn offset(&self, position: u64) -> u64 {
        position.saturating_sub(self.start).saturating_add(SEGMENT_HEADER_LEN as u64)
    }
}

/// Returns the segment that contains this position. The segments are in ascending order.
pub(super) fn find_segment(segments: &[Segment], position: u64) -> Option<&Segment> {
    segments.get(segments.partition_point(|segment| segment.start <= position).checked_sub(1)?)
}

/// Invariant: numbers increase by one, and each segment starts at the position where the previous one ends.
#[derive(Clone, Debug)]
pub(super) struct Segments {
    older: VecDeque<Segment>,
    last: Segment,
    last_name: Arc<str>,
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

    /// Each segment with the length that its file must have, if the stream is durable up to this position.
    pub(super) fn durable_lengths(&self, durable_end: u64) -> impl Iterator<Item = (String, u64)> + '_ {
        let all = || self.older.iter().chain([&self.last]);
        let ends = all().skip(1).map(|next| next.start).chain([durable_end]);
        all().zip(ends).map(|(segment, end)| (segment.name(), segment.offset(end)))
    }

    pub(super) fn count(&self) -> usize {
        self.older.len().saturating_add(1)
    }

    pub(super) const fn extend(&mut self, end: u64) {
        self.end = end;
    }

    pub(super) fn push(&mut self, next: Segment) {
        self.older.push_back(std::mem::replace(&mut self.last, next));
        self.last_name = next.name().into();
        self.end = next.checkpoint_end;
    }

    /// Removes the first segment if the following one starts at or before this position.
    pub(super) fn pop_before(&mut self, position: u64) -> Option<Segment> {
        let next = self.older.get(1).unwrap_or(&self.last);
        if next.start <= position { self.older.pop_front() } else { None }
    }

    pub(super) fn location(&self, disk: &impl Disk, position: u64) -> String {
        let segment = self.segment_at(position);
        format!("{} at byte {}", disk.place_of(&segment.name()), segment.offset(position))
    }

    pub(super) fn segment_at(&self, position: u64) -> &Segment {
        if self.last.start <= position {
            return &self.last;
        }
        let at = self.older.partition_point(|segment| segment.start <= position);
        at.checked_sub(1).and_then(|at| self.older.get(at)).unwrap_or(&self.last)
    }
}
