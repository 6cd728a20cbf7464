//! Finds the bytes of a block log in which damage is distinguishable from a torn write.

use std::collections::{BTreeMap, VecDeque};

use raft_kv::internals::FileOperation;

/// Each frame records how much of the log was durable when it was written. If a frame is damaged, a later frame that
/// records a position behind it proves that it was durable, so it cannot be a torn write. The start of a later segment
/// proves the same. A bad sector can destroy such frames too, so only the seal proves that it is damage.
///
/// This works for whole frames of a block log only.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    segments: BTreeMap<u64, u64>,
    /// The end of the last frame that the writer knows to be durable.
    acknowledged: LogPosition,
    /// The ticket and the end of each later frame.
    unacknowledged: VecDeque<(u64, LogPosition)>,
    pending: VecDeque<CoveringFrame>,
    last: CoveringFrame,
    /// The installed snapshot, with the ticket of its rename, or 0 once that is durable.
    snapshot: Option<(String, u64)>,
    /// The end that the last durable seal records.
    sealed: LogPosition,
    /// The ticket and the end of each later seal.
    pending_seals: VecDeque<(u64, LogPosition)>,
}

pub(super) const SEAL: &str = "seal";

const SEGMENT_HEADER_LEN: u64 = 32;

/// A segment number and an offset in that segment.
type LogPosition = (u64, u64);

#[derive(Clone, Copy, Debug, Default)]
struct CoveringFrame {
    ticket: u64,
    end: LogPosition,
    /// All bytes before this position were durable when the frame was written.
    covers: LogPosition,
}

impl Coverage {
    /// Each segment with the length in which flipped bits are detected.
    pub(super) fn covered(&self) -> Vec<(String, u64)> {
        self.before(self.last.covers.max(self.sealed))
    }

    /// Each segment with the length in which any damage is detected.
    pub(super) fn sealed(&self) -> Vec<(String, u64)> {
        self.before(self.sealed)
    }

    fn before(&self, (last, offset): LogPosition) -> Vec<(String, u64)> {
        let covered = |(number, len): (&u64, &u64)| (name(*number), if *number < last { *len } else { offset });
        self.segments.range(..=last).map(covered).collect()
    }

    pub(super) fn snapshot(&self) -> Option<String> {
        self.snapshot.as_ref().filter(|(_, ticket)| *ticket == 0).map(|(file, _)| file.clone())
    }

    pub(super) fn last_segment(&self) -> Option<(String, u64)> {
        self.segments.last_key_value().map(|(number, len)| (name(*number), *len))
    }

    /// Whether no later segment is certainly durable.
    pub(super) fn may_be_last(&self, file: &str) -> bool {
        number(file).is_some_and(|number| number >= self.last.end.0)
    }

    pub(super) fn acknowledge(&mut self, ticket: u64) {
        while let Some((_, end)) = self.unacknowledged.pop_front_if(|(other, _)| *other <= ticket) {
            self.acknowledged = end;
        }
    }

    pub(super) fn submit(&mut self, change: FileOperation<'_>, ticket: u64) {
        self.change(change);
        match change {
            FileOperation::Write { file: SEAL, bytes, .. } => self.pending_seals.push_back((ticket, sealed_end(bytes))),
            FileOperation::Write { file, offset, bytes } => {
                let Some(segment) = number(file) else { return };
                let end = (segment, offset.saturating_add(bytes.len() as u64));
                let covers = if offset == 0 { (segment, 0) } else { self.acknowledged };
                self.unacknowledged.push_back((ticket, end));
                self.pending.push_back(CoveringFrame { ticket, end, covers });
            }
            FileOperation::Rename { to, .. } if to.starts_with("snapshot-") => {
                self.snapshot = Some((String::from(to), ticket));
            }
            _ => {}
        }
    }

    pub(super) fn sync(&mut self, ticket: u64) {
        while let Some(frame) = self.pending.pop_front_if(|frame| frame.ticket <= ticket) {
            self.last = frame;
        }
        while let Some((_, end)) = self.pending_seals.pop_front_if(|(other, _)| *other <= ticket) {
            self.sealed = end;
        }
        if let Some((_, renamed)) = &mut self.snapshot
            && *renamed <= ticket
        {
            *renamed = 0;
        }
    }

    /// A rename that was not durable may have happened or not, so the installed snapshot is unknown.
    pub(super) fn crash(&mut self) {
        self.unacknowledged.clear();
        self.pending_seals.clear();
        self.snapshot.take_if(|(_, ticket)| *ticket > 0);
    }

    pub(super) fn settle(&mut self, changes: &[FileOperation<'_>]) {
        if let Some(FileOperation::Write { file: SEAL, bytes, .. }) = changes.last() {
            self.sealed = sealed_end(bytes);
            return;
        }
        changes.iter().for_each(|change| self.change(*change));
        let end = changes.iter().rev().find_map(|change| match change {
            FileOperation::Write { file, offset, bytes } if !clears(bytes) => {
                Some((number(file)?, offset.saturating_add(bytes.len() as u64)))
            }
            _ => None,
        });
        self.acknowledged = end.unwrap_or_default();
        self.segments.retain(|number, _| *number <= self.acknowledged.0);
        self.segments.entry(self.acknowledged.0).and_modify(|len| *len = self.acknowledged.1);
        while let Some(frame) = self.pending.pop_front_if(|frame| frame.end <= self.acknowledged) {
            self.last = frame;
        }
        self.pending.clear();
        if self.acknowledged < self.last.end {
            self.last = CoveringFrame::default();
        }
    }

    fn change(&mut self, change: FileOperation<'_>) {
        match change {
            FileOperation::Write { file, offset, bytes } => {
                if let Some(number) = number(file).filter(|_| !clears(bytes)) {
                    self.segments.insert(number, offset.saturating_add(bytes.len() as u64));
                }
            }
            FileOperation::Rename { from: file, .. } | FileOperation::Remove { file } => {
                if let Some(number) = number(file) {
                    self.segments.remove(&number);
                }
            }
            FileOperation::Create { .. } => {}
        }
    }
}

/// After its magic number, which a vote for a large id displaces, a seal has three fields of 8 bytes: the segment, its
/// start, and the end of the log.
fn sealed_end(seal: &[u8]) -> LogPosition {
    let fields = seal.strip_prefix(b"raftend\n").unwrap_or(seal);
    let [segment, start, end, ..] = fields.as_chunks().0 else { return LogPosition::default() };
    let [segment, start, end] = [*segment, *start, *end].map(u64::from_le_bytes);
    (segment, end.saturating_sub(start).saturating_add(SEGMENT_HEADER_LEN))
}

fn clears(bytes: &[u8]) -> bool {
    !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0)
}

fn number(file: &str) -> Option<u64> {
    file.strip_prefix("segment-")?.parse().ok()
}

fn name(number: u64) -> String {
    format!("segment-{number:016}")
}
