//! The part of an inspection that uses the *seal*, a separate file that records where the durable part of the log
//! ended.
//!
//! The seal also has the server's term, vote and last block at that position. It therefore shows that invalid frames
//! before it are damage, and it lets a repair keep these promises even if the last frames are destroyed.

use super::super::seal::{LogEnd, SEAL, Seal};
use super::super::segments::{segment_name, segment_number};
use super::walk::SegmentWalk;
use super::{FindingSeverity, Salvage};
use crate::disk::Disk as _;

impl<P: FnMut(u64, u64)> SegmentWalk<'_, P> {
    /// The sealed end of the log, if it is in this segment.
    pub(super) fn sealed_in(&self, segment: u64) -> Option<LogEnd> {
        self.seal.map(|seal| seal.end).filter(|end| end.segment == segment)
    }

    /// Returns where reading continues after damage at position `at`: at the next frame, or at the sealed end if that
    /// is earlier.
    pub(super) fn next_known_position(&self, next_frame: Option<u64>, segment: u64, at: u64) -> Option<u64> {
        let sealed = self.sealed_in(segment).map(|end| end.position).filter(|end| at < *end);
        next_frame.into_iter().chain(sealed).min()
    }

    /// Takes the term, the vote and the last block from the seal if `at` is the sealed end. That makes them known again
    /// after damage.
    pub(super) fn apply_seal(&mut self, segment: u64, at: u64) {
        if let Some(LogEnd { hard_state, last, .. }) = self.sealed_in(segment).filter(|end| end.position == at) {
            self.hard_state = Some(hard_state);
            self.last = Some(last);

            // Damage may have hidden the truncation that removed later blocks.
            self.map.truncate(last.height.next());
        }
    }

    /// Reports invalid slots of the seal, and a seal that does not fit the segments. One that fits proves which blocks
    /// are committed.
    pub(super) fn check_seal(&mut self, last_segment: Option<u64>) {
        for offset in Seal::invalid_slots(self.disk) {
            let what = "this slot of the seal is invalid; the server writes it again";
            self.report(FindingSeverity::Harmless, SEAL, Some(offset), what.into());
        }

        let Some(seal) = self.seal else { return };
        if self.incarnation.is_some_and(|incarnation| incarnation != seal.incarnation) {
            self.report(FindingSeverity::Damage, SEAL, None, "the seal belongs to another log".into());
            self.lose_replay();
        } else if last_segment.is_some_and(|last| last < seal.end.segment) {
            let what = "the seal records that the log ends in this segment, but it is missing";
            self.report(FindingSeverity::Damage, &segment_name(seal.end.segment), None, what.into());
            self.lose_replay();
        } else {
            self.map.commit(seal.commit_index);
        }
    }

    /// Collects what a repair needs, after all files have been read.
    pub(super) fn salvage(&self) -> Salvage {
        let Self { incarnation, hard_state, last, seal, .. } = *self;
        let number = self.disk.files().iter().filter_map(|name| segment_number(name)).max().unwrap_or(0);

        // Damage may hide the true end of the stream. The last known start plus the length of all files is an upper
        // bound.
        let start = self.segments.iter().map(|segment| segment.start).max().unwrap_or(0);
        let end = start.saturating_add(self.counts.bytes).max(seal.map_or(0, |seal| seal.end.position));
        Salvage { incarnation, hard_state, last, seal, number, beyond: end.saturating_add(1) }
    }
}
