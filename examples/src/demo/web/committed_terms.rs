//! Remembers the terms of committed entries.
//!
//! A status has the terms of only the last few entries. Once the leader is further ahead of a server than that, their
//! statuses no longer show whether the server's log has diverged or is merely behind. A committed entry never changes,
//! so the page compares the server's log with the terms from earlier statuses instead.

use std::collections::BTreeMap;

use raft_core::{LogIndex, Term};
use serde_json::{Value, json};

#[derive(Default)]
pub(super) struct CommittedTerms {
    /// The lowest and the highest index at which each term was seen. Terms never decrease along a log, so the entries
    /// in between have that term too.
    ranges: BTreeMap<Term, (LogIndex, LogIndex)>,
}

impl CommittedTerms {
    /// Records the committed part of a log that ends with these `terms` at index `last`.
    pub(super) fn record(&mut self, terms: &[Term], last: LogIndex, commit: LogIndex) {
        let newest_first = (1..=last.0).rev().map(LogIndex).zip(terms.iter().rev());
        for (index, term) in newest_first.filter(|(index, _)| *index <= commit) {
            let (lowest, highest) = self.ranges.entry(*term).or_insert((index, index));
            *lowest = index.min(*lowest);
            *highest = index.max(*highest);
        }
    }

    /// Drops the terms that end before this index.
    pub(super) fn forget_before(&mut self, index: LogIndex) {
        self.ranges.retain(|_, (_, highest)| *highest >= index);
    }

    /// The terms in the format of `draw.js`.
    pub(super) fn describe(&self) -> Value {
        self.ranges
            .iter()
            .map(|(term, (first, last))| json!({ "term": term.0, "first": first.0, "last": last.0 }))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_covers_its_committed_entries_and_those_in_between() {
        let mut committed = CommittedTerms::default();
        committed.record(&[1, 2, 2].map(Term), LogIndex(3), LogIndex(2));
        committed.record(&[2, 3, 3].map(Term), LogIndex(4), LogIndex(3));
        committed.record(&[3, 3, 4].map(Term), LogIndex(100), LogIndex(99));
        committed.forget_before(LogIndex(2));
        let expected = json!([{"term": 2, "first": 2, "last": 2}, {"term": 3, "first": 3, "last": 99}]);
        assert_eq!(committed.describe(), expected);
    }
}
