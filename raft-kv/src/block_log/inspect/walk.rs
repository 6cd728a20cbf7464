//! The walk over all segments of a directory, which produces the findings of an inspection.
//!
//! A *segment* is one file of the log. It has a header, a *checkpoint* that summarizes all earlier segments, and then
//! *frames*, one per write. The *seal* is a separate file that records how far the log was durable.
//!
//! While the log is intact, the walk replays it with the same checks as recovery. Damage ends that replay, because the
//! lost bytes may have contained any write. The walk then searches for the next valid frame, and continues to collect
//! blocks. The term, the vote and the last block count as unknown until a later frame or the seal shows them again. The
//! next checkpoint begins a new replay.

use raft_core::error::StorageError;
use raft_core::internals::StateDigest;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta};
use raft_core::{LogIndex, Payload};

use super::super::OpenError;
use super::super::frame::{
    BlockRef, Checkpoint, FRAME_HEADER_LEN, FrameBlocks, FrameBody, FrameHeader, HARD_STATE_LENS, SEGMENT_HEADER_LEN,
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

/// An inspection in progress. `sealed.rs` and `snapshots.rs` have more of its methods.
pub(super) struct SegmentWalk<'a, P> {
    pub disk: &'a ReadOnlyDisk,
    /// Called with `read` and the total number of bytes.
    progress: P,
    /// The number of bytes read so far.
    read: u64,
    pub counts: Counts,
    pub findings: Vec<Finding>,
    /// The segments so far whose start is known.
    pub segments: Vec<Segment>,
    pub map: BlockMap,
    pub genesis: Option<Genesis>,
    /// The snapshot that the frames so far have installed.
    pub installed: Option<SnapshotMeta>,
    /// The replay, and the segments that it has covered. `None` between damage and the next checkpoint.
    replay: Option<(Segments, FrameReplay<'a, ReadOnlyDisk>)>,
    pub incarnation: Option<Incarnation>,
    /// The last term and vote; `None` if damage may hide later ones.
    pub hard_state: Option<HardState>,
    /// The last block; `None` if damage may hide a later one.
    pub last: Option<BlockRef>,
    pub seal: Option<Seal>,
    /// The position at which the previous segment ended, if it is known.
    expected_start: Option<u64>,
}

/// A segment in relation to the others.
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

    /// Adds a finding about `file`, at offset `byte` if that is known.
    pub(super) fn report(&mut self, severity: FindingSeverity, file: &str, byte: Option<u64>, what: String) {
        let is_archived = self.disk.is_below(file);
        self.findings.push(Finding { severity, file: self.disk.place_of(file), byte, what, is_archived });
    }

    /// Reports that `bytes` more bytes have been read.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.read = self.read.saturating_add(bytes);
        (self.progress)(self.read, self.counts.bytes);
    }

    /// Reads all segments in ascending order, including the archive. Damage becomes a finding. Fails only if there is
    /// no log, if it has another format version, or if the seal cannot be read.
    pub(super) fn segments(&mut self) -> Result<(), OpenError> {
        let files = self.disk.files();
        let numbers = segment_numbers(&files);
        if numbers.is_empty() && !files.iter().any(|name| is_snapshot(name) || name == SEAL) {
            return Err(OpenError::Missing { place: self.disk.place() });
        }

        // All headers are read first, because a segment ends where the next one starts.
        let headers = numbers.iter().map(|number| self.header(*number)).collect::<Result<Vec<_>, _>>()?;
        self.seal = Seal::read(self.disk)?;

        let mut before = None;
        for (at, (number, start)) in numbers.iter().zip(&headers).enumerate() {
            // `is_below` tells whether the file is in the archive.
            let count = if self.disk.is_below(&segment_name(*number)) {
                &mut self.counts.archived
            } else {
                &mut self.counts.segments
            };
            *count = count.saturating_add(1);
            if let Some(before) = before {
                self.check_number(before, *number);
            }

            let following = at.saturating_add(1);
            let has_successor = numbers.get(following) == Some(&number.saturating_add(1));
            let next = if has_successor { headers.get(following).copied().flatten() } else { None };
            let context = SegmentContext { number: *number, next, is_last: following == numbers.len() };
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

    /// Returns the position at which a segment starts, or `None` if its header is invalid or cannot be read.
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

    /// Reports missing segments between the numbers `before` and `number`.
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

    /// Reads one segment. `header` is its start according to its header, if that is valid.
    fn segment(&mut self, context: SegmentContext, header: Option<u64>) -> Result<(), StorageError> {
        let file = segment_name(context.number);
        // The log begins with segment 1, at position 0.
        let first_start = if context.number == 1 { Some(0) } else { None };
        let expected = self.expected_start.take().or(first_start);
        let mut reader = SegmentReader::open(self.disk, context.number)?;
        let len = reader.len();

        // The checksum of a frame covers its position, so no frame can be read without the start. If the header is
        // damaged, the seal or the end of the previous segment may still provide it.
        let sealed_start = self.sealed_in(context.number).map(|end| end.segment_start);
        let Some(start) = header.or(sealed_start).or(expected) else {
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
        // An invalid header or checkpoint is no damage if a crash interrupted the creation of the segment.
        let has_begun = header.is_some() && first.is_some();
        if !has_begun {
            let was_interrupted = self.report_if_interrupted(&mut reader, context, start)?;
            if was_interrupted {
                self.advance(len);
                return Ok(());
            }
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

                // The frames after the checkpoint may still be intact.
                self.next_known_position(reader.next_frame(start, start)?, context.number, start)
            }
        };
        self.frames(&mut reader, context, segment, begin)
    }

    /// Returns whether a crash explains the invalid beginning of this segment, and reports that as harmless.
    fn report_if_interrupted(
        &mut self,
        reader: &mut SegmentReader<'a, ReadOnlyDisk>,
        context: SegmentContext,
        start: u64,
    ) -> Result<bool, StorageError> {
        let file = segment_name(context.number);

        // A segment was complete once if another one follows it, if it was archived, or if the seal refers to it.
        if !context.is_last || self.disk.is_below(&file) || self.sealed_in(context.number).is_some() {
            return Ok(false);
        }

        // The first segment gets its name only when it is complete. In any other, a frame may record that the beginning
        // was durable.
        if context.number == 1 || reader.scan_tail(start, start)?.damage.is_some() {
            return Ok(false);
        }
        let what = "a crash interrupted the creation of this segment; the next start creates it again";
        self.report(FindingSeverity::Harmless, &file, None, what.into());
        Ok(true)
    }

    /// Compares a checkpoint with the segments before it, and adopts its contents. After damage or a contradiction, the
    /// replay begins again with this checkpoint.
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

    /// Reads the frames of a segment from position `begin` on, and skips damaged ones. `None` means that no frame is
    /// left.
    fn frames(
        &mut self,
        reader: &mut SegmentReader<'a, ReadOnlyDisk>,
        context: SegmentContext,
        segment: Segment,
        begin: Option<u64>,
    ) -> Result<(), StorageError> {
        let mut next = begin;
        let mut reported_offset = 0;
        while let Some(at) = next {
            self.advance(segment.offset(at).saturating_sub(reported_offset));
            reported_offset = segment.offset(at);
            self.apply_seal(segment.number, at);

            // The segment ends here. The rest of its file is zeros, or old frames if the file was reused.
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
        self.advance(reader.len().saturating_sub(reported_offset));
        Ok(())
    }

    /// Decides why there is no valid frame at position `at`, and reports damage. Returns the position where reading
    /// continues, or `None` if the segment ends.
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

        // In the last segment, this is the end of the log unless the seal or a later frame records that it was durable.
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

        // If the next segment is missing or has no valid header, the end of this one is unknown. Without a later frame,
        // this position counts as its end. The next segment gets its own finding.
        let resume_at = self.next_known_position(reader.next_frame(start, at)?, segment.number, at);
        if !context.is_last && resume_at.is_none() && context.next.is_none() {
            self.expected_start = Some(at);
            return Ok(None);
        }

        let intact_header = reader.frame_header(start, at)?;
        let mut what = match intact_header {
            Some(header) if segment.offset(at).saturating_add(header.len as u64) > reader.len() => {
                String::from("the file ends inside a frame")
            }
            Some(header) => format!("a frame of {} bytes has an invalid checksum", header.len),
            None if segment.offset(at) >= reader.len() => String::from("the file ends too early"),
            None => String::from("invalid frame header"),
        };
        match resume_at {
            Some(next) => what.push_str(&format!("; reading continues at byte {}", segment.offset(next))),
            None => what.push_str("; the rest of the file cannot be read"),
        }
        self.report(FindingSeverity::Damage, &file, byte, what);

        // The damage may hide a later vote. The known vote stays valid only if exactly one frame was skipped, and its
        // intact header shows another length than that of a vote.
        let end = |header: FrameHeader| at.saturating_add(FRAME_HEADER_LEN as u64).saturating_add(header.len as u64);
        let hides_no_vote =
            |header: FrameHeader| !HARD_STATE_LENS.contains(&header.len) && resume_at == Some(end(header));
        let hard_state = if intact_header.is_some_and(hides_no_vote) { self.hard_state } else { None };
        self.lose_replay();
        self.hard_state = hard_state;
        Ok(resume_at)
    }

    /// Processes a frame with valid checksums at position `at`, and reports it if it contradicts earlier frames.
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

        // The walk keeps its own map and promises, because they must continue where there is no replay.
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

    /// Adds the blocks of an append frame to the map, up to the first invalid one.
    fn append(&mut self, segment: Segment, body_at: u64, blocks: FrameBlocks<'_>) {
        for (place, entry, hash) in blocks.map_while(|block| block) {
            let position = body_at.saturating_add(place as u64);
            // The replay checks the links while it runs. After damage, they are checked here.
            if self.has_lost_replay()
                && let Some(last) = self.last
            {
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
            // A digest entry describes the state after an earlier block. Only a committed block is applied, so that
            // block is committed.
            if let Payload::StateDigest(bytes) = &entry.payload
                && let Some(digest) = StateDigest::from_bytes(bytes)
            {
                self.map.commit_in_last_run(digest.index);
            }
            self.last = Some(BlockRef { height: entry.index, term: entry.term, hash });
        }
    }

    /// Ends the replay after damage, and forgets everything that the lost bytes may have changed.
    pub(super) fn lose_replay(&mut self) {
        self.replay = None;
        self.last = None;
        self.expected_start = None;
        self.hard_state = None;
    }

    /// Checks that all blocks after the installed snapshot exist, outside the archive.
    fn check_end(&mut self) {
        let has_reported_damage =
            self.findings.iter().any(|finding| finding.severity == FindingSeverity::Damage && !finding.is_archived);
        let snapshot = self.installed.as_ref().map_or(LogIndex(0), |meta| meta.last_included_index);
        let last = self.last.map_or(LogIndex(0), |last| last.height);

        // The position at which the segments outside the archive begin.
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

        // Missing blocks are usually the result of damage that already has a more precise finding.
        if !has_reported_damage {
            let severity = FindingSeverity::Damage;
            let file = self.disk.place();
            self.findings.push(Finding { severity, file, byte: None, what, is_archived: false });
        }
    }
}
