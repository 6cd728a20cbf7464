//! The last date in this server's log, which decides between two clocks that disagree (`voters.rs`).
//!
//! Time doesn't go back, so a clock that shows an earlier date is wrong. The entry need not be committed or applied:
//! its leader's date was right in any case, and a new leader stamps entries before it has applied the earlier ones.

use core::time::Duration;

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::entry::batch::Stamp;
use crate::types::{Entry, LogIndex, Payload};

/// A time since 1970 that has passed.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastDate(Duration);

impl LastDate {
    /// Finds the date in the stored log. A snapshot has none, and neither has an entry that can't be read.
    pub(super) fn of_log(node: &Node<impl Storage>) -> Self {
        let log = node.log();
        let indexes = (log.compacted_index().next().0..=log.last().index.0).rev().take(SEARCHED_MAX).map(LogIndex);
        let mut entries = indexes.map_while(|index| node.storage().entries(index, index, usize::MAX).ok()).flatten();
        Self(entries.find_map(|entry| date_of(&entry)).unwrap_or(DEFAULT))
    }

    /// Follows a write to the log.
    pub(super) fn record_write(&mut self, write: &WriteOp) {
        if let WriteOp::Append { entries, .. } = write
            && let Some(date) = entries.iter().rev().find_map(date_of)
        {
            self.0 = date;
        }
    }

    /// Returns the date by two clocks, of which one may be wrong.
    ///
    /// A date that is too late deletes keys at once, so the earlier one is safer. But a machine may also boot in 1970,
    /// and keys that got such a date would be deleted as soon as it was corrected.
    pub(super) fn choose(self, one: Duration, other: Duration) -> Duration {
        let earlier = one.min(other);
        let later = one.max(other);
        let has_passed = |date: Duration| date < self.0.saturating_sub(SKEW_MAX);
        if has_passed(earlier) && !has_passed(later) { later } else { earlier }
    }
}

/// Returns the date of a batch. Other entries, including an operator's decisions, have no stamp.
fn date_of(entry: &Entry) -> Option<Duration> {
    let Payload::Command(payload) = &entry.payload else { return None };
    let unix = Stamp::of(payload).unix;
    if unix > 0 { Some(Duration::from_nanos(unix)) } else { None }
}

/// The date of a log that has none: the beginning of 2026, which precedes this release.
const DEFAULT: Duration = Duration::from_secs(1_767_225_600);

/// A right clock may be this far behind the last date, because clocks differ a little and a reading can be off by a
/// round trip. The value is generous: ignoring the right clock would leave the date to the wrong one.
const SKEW_MAX: Duration = Duration::from_secs(10);

/// Bounds the reads at a start. Only elections, membership changes and digests add entries without a date.
const SEARCHED_MAX: usize = 1000;
