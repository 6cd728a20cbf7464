//! The state digests that a leader has received (`state_digest.rs` explains the protocol).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::types::message::StateReport;
use crate::types::{Digest, LogIndex, NodeId};

/// Reports of all members, for the last few entries at which digests were computed.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateDigests {
    reports: BTreeMap<LogIndex, Vec<(NodeId, StateReport)>>,
    /// Entry of the last decision.
    pub(crate) last_decided: LogIndex,
}

impl StateDigests {
    /// Number of entries for which reports are kept. Followers that lag further are compared at a later entry.
    const KEPT: usize = 8;

    /// Adds a report. Returns `false` if it is a duplicate, or for an entry that is no longer kept.
    pub(crate) fn add(&mut self, id: NodeId, report: &StateReport) -> bool {
        let index = report.digest.index;
        let reports = self.reports.entry(index).or_default();
        let is_new = !reports.iter().any(|(sender, _)| *sender == id);
        if is_new {
            reports.push((id, *report));
        }
        if self.reports.len() > Self::KEPT {
            self.reports.pop_first();
        }
        is_new && self.reports.contains_key(&index)
    }

    /// All reports for an entry.
    pub(crate) fn at(&self, index: LogIndex) -> &[(NodeId, StateReport)] {
        self.reports.get(&index).map_or(&[], Vec::as_slice)
    }

    /// The report of one server for an entry.
    pub(crate) fn of(&self, index: LogIndex, id: NodeId) -> Option<&StateReport> {
        self.at(index).iter().find(|(sender, _)| *sender == id).map(|(_, report)| report)
    }

    /// The state of one server after an entry.
    pub(crate) fn state_of(&self, index: LogIndex, id: NodeId) -> Option<Digest> {
        self.of(index, id).map(|report| report.digest.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::message::StateDigest;

    fn report(index: u64, state: u8) -> StateReport {
        let digest = StateDigest { index: LogIndex(index), state: Digest([state; 32]) };
        StateReport { digest, is_independent: true }
    }

    #[test]
    fn n5_the_first_report_counts_and_old_entries_are_forgotten() {
        let mut digests = StateDigests::default();
        assert!(digests.add(NodeId(2), &report(8, 1)));
        assert!(!digests.add(NodeId(2), &report(8, 2)));
        assert_eq!(digests.state_of(LogIndex(8), NodeId(2)), Some(Digest([1; 32])));
        for index in 9..=16 {
            assert!(digests.add(NodeId(2), &report(index, 1)));
        }
        assert_eq!((digests.reports.len(), digests.state_of(LogIndex(8), NodeId(2))), (8, None));
        assert!(!digests.add(NodeId(3), &report(8, 1)), "entry 8 is too old");
        assert_eq!(digests.reports.len(), 8);
    }
}
