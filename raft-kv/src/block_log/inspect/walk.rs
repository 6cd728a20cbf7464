//! Inspection of segments, which continues behind damage.

use raft_core::error::StorageError;
use raft_core::message::StateDigest;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta};
use raft_core::{LogIndex, Payload};

use super::super::OpenError;
use super::super::frame::{
    BlockRef, Checkpoint, FRAME_HEADER_LEN, FrameBlocks, FrameBody, FrameHeader, HARD_STATE_LEN, SEGMENT_HEADER_LEN,
    SegmentHeader, VERSION,
};
use super::super::frame_replay::{FrameReplay, FrameReplayError};
use super::super::seal::{SEAL, Seal};
use super::super::segments::{Segment, Segments, is_snapshot, segment_name, segment_number, segment_numbers};
use super::map::BlockMap;
use super::{Counts, Finding, FindingSeverity};
use crate::block::{Genesis, link};
use crate::block_log::segments::reader::SegmentReader;
use crate::disk::{Disk, ReadOnlyDisk};

pub(super) struct SegmentWalk<'a, P> {
    pub disk: &'a ReadOnlyDisk,
    progress: P,
    read: u64,
    pub counts: Counts,
    pub findings: Vec<Finding>,
    pub segments: Vec<Segment>,
    pub map: BlockMap,
    pub genesis: Option<Genesis>,
    pub installed: Option<SnapshotMeta>,
    /// `None` between damage and the next checkpoint.
    replay: Option<(Segments, FrameReplay<'a, ReadOnlyDisk>)>,
    pub incarnation: Option<Incarnation>,
    pub hard_state: Option<HardState>,
    /// `None` if damage may hide a later block.
    pub last: Option<BlockRef>,
    pub seal: Option<Seal>,
    expected_start: Option<u64>,
}

#[derive(Clone, Copy)]
struct SegmentContext {
    number: u64,
    /// Where the next segment starts and this one ends, if it is known.
    next: Option<u64>,
    is_last: bool,
}

impl<'a, P: FnMut(u64, u64)> SegmentWalk<'a, P> {
    pub(super) fn new(disk: &'a ReadOnlyDisk, progress: P) -> Self {
        let is_ours = |name: &String| segment_number(name).is_some() || is_snapshot(name);
        let bytes = disk.files().iter().filter(|name| is_ours(name)).filter_map(|name| disk.len(name).ok()).sum();
        Self {
            disk,
            progress,
            read: 0,
            counts: Counts { bytes, ..Counts::default() },
            findings: Vec::new(),
            segments: Vec::new(),
            map: BlockMap::default(),
            genesis: None,
            installed: None,
            replay: None,
            incarnation: None,
            hard_state: None,
            last: None,
            seal: None,
            expected_start: None,
        }
    }

    /// Whether damage hides how the log continues.
    pub(super) const fn has_lost_replay(&self) -> bool {
        self.replay.is_none()
    }

    pub(super) fn report(&mut self, severity: FindingSeverity, file: &str, byte: Option<u64>, what: String) {
        let is_archived = self.disk.is_below(file);
        self.findings.push(Finding { severity, file: self.disk.place_of(file), byte, what, is_archived });
    }

    pub(super) fn advance(&mut self, bytes: u64) {
        self.read = self.read.saturating_add(bytes);
        (self.progress)(self.read, self.counts.bytes);
    }

    pub(super) fn segments(&mut self) -> Result<(), OpenError> {
        let files = self.disk.files();
        let numbers = segment_numbers(&files);
        if numbers.is_empty() && !files.iter().any(|name| is_snapshot(name) || name == SEAL) {
            return Err(OpenError::Missing { place: self.disk.place() });
        }
        let headers = numbers.iter().map(|number| self.header(*number)).collect::<Result<Vec<_>, _>>()?;
        self.seal = Seal::read(self.disk)?;
        let mut before = None;
        for (at, (number, start)) in numbers.iter().zip(&headers).enumerate() {
            let count = if self.disk.is_below(&segment_name(*number)) {
                &mut self.counts.archived
            } else {
                &mut self.counts.segments
            };
            *count = count.saturating_add(1);
            before.into_iter().for_each(|before| self.check_number(before, *number));
            let behind = at.saturating_add(1);
            let next = numbers.get(behind).filter(|next| **next == number.saturating_add(1));
            let next = next.and_then(|_| headers.get(behind).copied().flatten());
            let context = SegmentContext { number: *number, next, is_last: behind == numbers.len() };
            if let Err(error) = self.segment(context, *start) {
                self.report(FindingSeverity::Damage, &segment_name(*number), None, error.to_string());
                self.lose_replay();
            }
            before = Some(*number);
        }
        self.check_seal(numbers.last().copied());
        self.check_end();
        Ok(())
    }

    fn header(&self, number: u64) -> Result<Option<u64>, OpenError> {
        let header = SegmentReader::open(self.disk, number).and_then(|mut reader| reader.header());
        match header {
            Ok(SegmentHeader::Known { number: found, start }) if found == number => Ok(Some(start)),
            Ok(SegmentHeader::OtherVersion(found)) => {
                let place = self.disk.place_of(&segment_name(number));
                Err(OpenError::Version { place, found, known: VERSION })
            }
            _ => Ok(None),
        }
    }

    fn check_number(&mut self, before: u64, number: u64) {
        let expected = before.saturating_add(1);
        if number == expected {
            return;
        }
        let missing = match number.saturating_sub(1) {
            last if last == expected => format!("{} is missing", segment_name(expected)),
            last => format!("{} to {} are missing", segment_name(expected), segment_name(last)),
        };
        // Gaps in the archive only make the chain incomplete.
        let is_needed = !self.disk.is_below(&segment_name(before));
        let severity = if is_needed { FindingSeverity::Damage } else { FindingSeverity::Incomplete };
        self.report(severity, &segment_name(number), None, format!("{missing}, but this segment exists"));
        self.lose_replay();
    }

    fn segment(&mut self, context: SegmentContext, header: Option<u64>) -> Result<(), StorageError> {
        let file = segment_name(context.number);
        let expected = self.expected_start.take().or((context.number == 1).then_some(0));
        let mut reader = SegmentReader::open(self.disk, context.number)?;
        let len = reader.len();
        let Some(start) = header.or(self.sealed_in(context.number).map(|end| end.segment_start)).or(expected) else {
            self.report(
                FindingSeverity::Damage,
                &file,
                Some(0),
                "invalid segment header: the segment cannot be read".into(),
            );
            self.lose_replay();
            self.advance(len);
            return Ok(());
        };
        let first = reader.checkpoint(start)?;
        let has_begun = header.is_some() && first.is_some();
        if !has_begun && self.has_not_begun(&mut reader, context, start)? {
            self.advance(len);
            return Ok(());
        }
        if header.is_none() {
            self.report(FindingSeverity::Damage, &file, Some(0), "invalid segment header".into());
        }
        if expected.is_some_and(|expected| expected != start) {
            let what = format!("the segment starts at byte {start} of the log, but the previous one ends elsewhere");
            self.report(FindingSeverity::Damage, &file, Some(0), what);
            self.lose_replay();
        }
        let segment =
            Segment { number: context.number, start, checkpoint_end: first.as_ref().map_or(start, |(_, end)| *end) };
        self.segments.push(segment);
        let begin = match first {
            Some((checkpoint, end)) => {
                self.checkpoint(segment, checkpoint);
                Some(end)
            }
            None => {
                let what = "invalid checkpoint";
                self.report(FindingSeverity::Damage, &file, Some(SEGMENT_HEADER_LEN as u64), what.into());
                self.lose_replay();
                self.next_known_position(reader.next_frame(start, start)?, context.number, start)
            }
        };
        self.frames(&mut reader, context, segment, begin)
    }

    /// Reports whether a crash interrupted the creation of this segment.
    fn has_not_begun(
        &mut self,
        reader: &mut SegmentReader<'a, ReadOnlyDisk>,
        context: SegmentContext,
        start: u64,
    ) -> Result<bool, StorageError> {
        let file = segment_name(context.number);
        if !context.is_last || self.disk.is_below(&file) || self.sealed_in(context.number).is_some() {
            return Ok(false);
        }
        // The first segment gets its name only when it is complete.
        if context.number == 1 || reader.scan_tail(start, start)?.damage.is_some() {
            return Ok(false);
        }
        let what = "a crash interrupted the creation of this segment; the next start creates it again";
        self.report(FindingSeverity::Harmless, &file, None, what.into());
        Ok(true)
    }

    /// After damage, the replay begins again with this checkpoint.
    fn checkpoint(&mut self, segment: Segment, checkpoint: Checkpoint) {
        let file = segment.name();
        let byte = Some(SEGMENT_HEADER_LEN as u64);
        if self.genesis.as_ref().is_some_and(|genesis| *genesis != checkpoint.genesis) {
            let what = format!("the segment belongs to another chain: {}", checkpoint.genesis);
            self.report(FindingSeverity::Damage, &file, byte, what);
            self.replay = None;
        }
        self.genesis.get_or_insert_with(|| checkpoint.genesis.clone());
        let is_equal = self.replay.as_ref().map(|(_, replay)| replay.checkpoint() == checkpoint);
        self.installed.clone_from(&checkpoint.snapshot);
        self.last = Some(checkpoint.last);
        self.incarnation = Some(checkpoint.incarnation);
        self.hard_state = Some(checkpoint.hard_state);
        match &mut self.replay {
            Some((segments, _)) if is_equal == Some(true) => return segments.push(segment),
            Some(_) => {
                let what = "the checkpoint contradicts the previous segments";
                self.report(FindingSeverity::Damage, &file, byte, what.into());
            }
            None => {}
        }
        self.replay = Some((Segments::new(segment), FrameReplay::new(self.disk, checkpoint)));
    }

    fn frames(
        &mut self,
        reader: &mut SegmentReader<'a, ReadOnlyDisk>,
        context: SegmentContext,
        segment: Segment,
        begin: Option<u64>,
    ) -> Result<(), StorageError> {
        let mut next = begin;
        let mut done = 0;
        while let Some(at) = next {
            self.advance(segment.offset(at).saturating_sub(done));
            done = segment.offset(at);
            self.apply_seal(segment.number, at);
            if context.next.is_some_and(|next| next <= at) {
                self.expected_start = Some(at);
                break;
            }
            if let Some((header, body)) = reader.frame(segment.start, at)? {
                let len = (FRAME_HEADER_LEN as u64).saturating_add(header.len as u64);
                self.frame(segment, at, body);
                next = Some(at.saturating_add(len));
            } else {
                next = self.missing_frame(reader, context, segment, at)?;
            }
        }
        self.advance(reader.len().saturating_sub(done));
        Ok(())
    }

    /// Returns the position where reading continues.
    fn missing_frame(
        &mut self,
        reader: &mut SegmentReader<'a, ReadOnlyDisk>,
        context: SegmentContext,
        segment: Segment,
        at: u64,
    ) -> Result<Option<u64>, StorageError> {
        let file = segment.name();
        let start = segment.start;
        let byte = Some(segment.offset(at));
        let is_sealed = self.sealed_in(segment.number).is_some_and(|end| at < end.position);
        if context.is_last && !is_sealed {
            let evidence = reader.scan_tail(start, at)?;
            if evidence.damage.is_none() {
                if evidence.is_torn {
                    let what = "a torn write, or damage to a write that was not sealed yet; the next start removes it";
                    self.report(FindingSeverity::Harmless, &file, byte, what.into());
                }
                return Ok(None);
            }
        }
        let behind = self.next_known_position(reader.next_frame(start, at)?, segment.number, at);
        if !context.is_last && behind.is_none() && context.next.is_none() {
            self.expected_start = Some(at);
            return Ok(None);
        }
        let held = reader.frame_header(start, at)?;
        let mut what = match held {
            Some(header) if segment.offset(at).saturating_add(header.len as u64) > reader.len() => {
                String::from("the file ends inside a frame")
            }
            Some(header) => format!("a frame of {} bytes has an invalid checksum", header.len),
            None if segment.offset(at) >= reader.len() => String::from("the file ends too early"),
            None => String::from("invalid frame header"),
        };
        match behind {
            Some(next) => what.push_str(&format!("; reading continues at byte {}", segment.offset(next))),
            None => what.push_str("; the rest of the file cannot be read"),
        }
        self.report(FindingSeverity::Damage, &file, byte, what);
        // The damaged frame may have contained a later vote, unless its intact header shows another length.
        let end = |header: FrameHeader| at.saturating_add(FRAME_HEADER_LEN as u64).saturating_add(header.len as u64);
        let was_other = |header: FrameHeader| header.len != HARD_STATE_LEN && behind == Some(end(header));
        let hard_state = self.hard_state.filter(|_| held.is_some_and(was_other));
        self.lose_replay();
        self.hard_state = hard_state;
        Ok(behind)
    }

    fn frame(&mut self, segment: Segment, at: u64, body: &[u8]) {
        let body_at = at.saturating_add(FRAME_HEADER_LEN as u64);
        let fault = self.replay.as_mut().and_then(|(segments, replay)| {
            let applied = replay.apply(segments, body_at, body);
            segments.extend(body_at.saturating_add(body.len() as u64));
            applied.err()
        });
        if let Some(fault) = fault {
            let what = match fault {
                FrameReplayError::Content(what) => String::from(what),
                FrameReplayError::Storage(error) => error.to_string(),
            };
            self.report(FindingSeverity::Damage, &segment.name(), Some(segment.offset(at)), what);
            self.lose_replay();
        }
        match FrameBody::parse(body) {
            Some(FrameBody::Append(blocks)) => self.append(segment, body_at, blocks),
            Some(FrameBody::Truncate(before)) => {
                self.map.truncate(before.height.next());
                self.last = Some(before);
            }
            Some(FrameBody::Install { meta, keep_from }) => self.install(*meta, keep_from),
            Some(FrameBody::HardState(hard_state)) => self.hard_state = Some(hard_state),
            Some(FrameBody::Checkpoint(_)) | None => {}
        }
    }

    fn append(&mut self, segment: Segment, body_at: u64, blocks: FrameBlocks<'_>) {
        for (place, entry, hash) in blocks.map_while(|block| block) {
            let position = body_at.saturating_add(place as u64);
            if let Some(last) = self.last.filter(|_| self.has_lost_replay()) {
                if entry.index != last.height.next() || entry.term < last.term {
                    // Damage may hide a truncation that explains this.
                    self.last = None;
                } else if link(&last.hash, &entry) != hash {
                    let what = format!("block {} does not link to the previous block", entry.index);
                    self.report(FindingSeverity::Damage, &segment.name(), Some(segment.offset(position)), what);
                    self.last = None;
                }
            }
            self.map.append(entry.index, position, self.last.map(|last| last.hash));
            if let Payload::StateDigest(record) = &entry.payload {
                // Only a committed block is applied.
                StateDigest::from_bytes(record).inspect(|record| self.map.commit_in_last_run(record.index));
            }
            self.last = Some(BlockRef { height: entry.index, term: entry.term, hash });
        }
    }

    pub(super) fn lose_replay(&mut self) {
        self.replay = None;
        self.last = None;
        self.expected_start = None;
        self.hard_state = None;
    }

    fn check_end(&mut self) {
        let is_told =
            self.findings.iter().any(|finding| finding.severity == FindingSeverity::Damage && !finding.is_archived);
        let snapshot = self.installed.as_ref().map_or(LogIndex(0), |meta| meta.last_included_index);
        let last = self.last.map_or(LogIndex(0), |last| last.height);
        let live =
            self.segments.iter().find(|segment| !self.disk.is_below(&segment.name())).map(|segment| segment.start);
        let first = self.map.locate(snapshot.next()).map(|(position, _)| position);
        let what = match (live, self.map.missing(snapshot, last)) {
            (None, _) if self.counts.segments == 0 => String::from("all segments of the log are missing"),
            (_, Some((first, last))) => {
                format!("blocks {first} to {last}, which the server needs, are missing")
            }
            (Some(live), None) if first.is_some_and(|first| first < live) => {
                format!(
                    "block {}, which the server needs, is only in the archive: move its segment back",
                    snapshot.next()
                )
            }
            _ => return,
        };
        if !is_told {
            let severity = FindingSeverity::Damage;
            let file = self.disk.place();
            self.findings.push(Finding { severity, file, byte: None, what, is_archived: false });
        }
    }
}
