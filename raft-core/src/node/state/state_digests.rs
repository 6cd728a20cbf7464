//! The state digests that a leader has received (`state_digest.rs` explains the protocol).

use alloc::collections::BTreeMap;

use crate::types::message::{StateDigest, StateReport, StateSource};
use crate::types::quorum::Configuration;
use crate::types::{Digest, LogIndex, NodeId};

/// Reports of all members, for the last few entries at which digests were computed.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateDigests {
    /// With the tick of the first report for each entry.
    reports: BTreeMap<LogIndex, (u64, BTreeMap<NodeId, StateReport>)>,
    /// The last entry whose digest this leader has recorded.
    pub(crate) last_decided: LogIndex,
    /// The entry of an open dispute that this leader has recorded.
    pub(crate) disputed: Option<LogIndex>,
}

/// The reports of the voters for one entry.
pub(crate) struct Tally<'a> {
    members: &'a Configuration,
    reports: BTreeMap<NodeId, StateReport>,
    /// Whether a quorum has reported, and no further report would count.
    pub(crate) is_complete: bool,
}

impl StateDigests {
    /// Number of entries for which reports are kept. Followers that lag further are compared at a later entry.
    const KEPT: usize = 8;

    /// Adds a report, which replaces an earlier one: its sender may have rebuilt its state. Returns `false` if the digest is
    /// a duplicate, or for an entry that is no longer kept.
    pub(crate) fn add(&mut self, id: NodeId, report: &StateReport, now: u64) -> bool {
        let index = report.digest.index;
        let (_, reports) = self.reports.entry(index).or_insert((now, BTreeMap::new()));
        let is_new = reports.insert(id, *report).is_none_or(|earlier| earlier.digest != report.digest);
        if self.reports.len() > Self::KEPT {
            self.reports.pop_first();
        }
        is_new && self.reports.contains_key(&index)
    }

    /// All reports for an entry.
    pub(crate) fn at(&self, index: LogIndex) -> impl Iterator<Item = (NodeId, StateReport)> {
        self.reports.get(&index).into_iter().flat_map(|(_, reports)| reports).map(|(id, report)| (*id, *report))
    }

    /// The report of one server for an entry.
    pub(crate) fn of(&self, index: LogIndex, id: NodeId) -> Option<StateReport> {
        self.reports.get(&index).and_then(|(_, reports)| reports.get(&id)).copied()
    }

    /// Ticks since the first report for an entry.
    pub(crate) fn age(&self, index: LogIndex, now: u64) -> u64 {
        self.reports.get(&index).map_or(0, |(first, _)| now.saturating_sub(*first))
    }

    pub(crate) fn record(&mut self, digest_entry: &StateDigest) {
        self.disputed = digest_entry.dispute_after(self.disputed);
        if !digest_entry.is_dispute() {
            self.last_decided = digest_entry.index;
        }
    }
}

impl<'a> Tally<'a> {
    /// A report `counts` if it comes from a voter that has not lost its disk.
    pub(crate) fn new(
        members: &'a Configuration,
        reports: impl Iterator<Item = (NodeId, StateReport)>,
        counts: impl Fn(NodeId) -> bool,
    ) -> Self {
        let reports: BTreeMap<_, _> = reports.filter(|(voter, _)| counts(*voter)).collect();
        let has_reported = |voter| reports.contains_key(&voter);
        let mut awaited = members.members().into_iter().filter(|voter| counts(*voter));
        let is_complete = members.is_quorum(has_reported) && awaited.all(has_reported);
        Self { members, reports, is_complete }
    }

    /// The digest of a majority. `is_final` is whether the leader waits for no further reports.
    pub(crate) fn majority(&self, is_final: bool) -> Option<Digest> {
        let exact = self.states().find(|state| self.is_majority(|other| other == *state, is_final));
        // During an upgrade, a majority may have only the first half in common.
        let is_common = |commands: &Digest| {
            let has_commands = |state: Digest| state.command_half() == *commands;
            is_final
                && self.is_majority(has_commands, is_final)
                && all_agree(self.states().filter(|it| has_commands(*it)))
        };
        exact.or_else(|| self.states().map(Digest::command_half).find(is_common))
    }

    pub(crate) fn has_difference(&self) -> bool {
        !all_agree(self.states())
    }

    fn is_majority(&self, is_meant: impl Fn(Digest) -> bool, is_final: bool) -> bool {
        let supports = |report: &StateReport| is_meant(report.digest.state) && report.source != StateSource::Restored;
        let is_quorum = self.members.is_quorum(|voter| self.reports.get(&voter).is_some_and(supports));
        let mut live = self.reports.values().filter(|report| report.source == StateSource::Live).peekable();
        let keeps_past = if live.peek().is_some() { live.any(supports) } else { is_final };
        (is_quorum && keeps_past) || (self.is_complete && self.states().all(&is_meant))
    }

    fn states(&self) -> impl Iterator<Item = Digest> + Clone {
        self.reports.values().map(|report| report.digest.state)
    }
}

fn all_agree(states: impl Iterator<Item = Digest> + Clone) -> bool {
    states.clone().all(|one| states.clone().all(|other| one.agrees_with(other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(index: u64, state: u8) -> StateReport {
        let digest = StateDigest { index: LogIndex(index), state: Digest([state; 32]) };
        StateReport { digest, source: StateSource::Live, is_disputed: false }
    }

    #[test]
    fn n5_a_server_has_one_report_and_old_entries_are_forgotten() {
        let mut digests = StateDigests::default();
        assert_eq!([1, 1, 2].map(|state| digests.add(NodeId(2), &report(8, state), 0)), [true, false, true]);
        assert!(digests.at(LogIndex(8)).eq([(NodeId(2), report(8, 2))]));
        for index in 9..=16 {
            assert!(digests.add(NodeId(2), &report(index, 1), 0));
        }
        assert_eq!((digests.reports.len(), digests.of(LogIndex(8), NodeId(2))), (8, None));
        assert!(!digests.add(NodeId(3), &report(8, 1), 0), "entry 8 is too old");
        assert_eq!(digests.reports.len(), 8);
    }

    #[test]
    fn a2_a_restored_state_counts_if_all_voters_with_their_disks_agree() {
        let members = Configuration::new([1, 2, 3].map(NodeId));
        let restored = StateReport { source: StateSource::Restored, ..report(8, 1) };
        let reports = [(NodeId(1), report(8, 1)), (NodeId(2), restored)];
        let majority = |disks| Tally::new(&members, reports.into_iter(), |voter| voter.0 <= disks).majority(true);
        assert_eq!([1, 2, 3].map(majority), [None, Some(Digest([1; 32])), None]);
    }

    #[test]
    fn a2_an_upgraded_server_confirms_the_command_digest_but_no_state() {
        let majority = |states: &[Digest]| {
            let of = |state| StateReport { digest: StateDigest { index: LogIndex(8), state }, ..report(8, 0) };
            let reports = (1..).map(NodeId).zip(states.iter().copied().map(of));
            Tally::new(&Configuration::new([1, 2, 3].map(NodeId)), reports, |_| true).majority(true)
        };
        let [old, mut altered] = [Digest([1; 32]); 2];
        altered.0[31] = 2;
        assert_eq!(majority(&[old, old.command_half(), old]), Some(old));
        assert_eq!(majority(&[old, old.command_half()]), Some(old.command_half()));
        assert_eq!(majority(&[old, old.command_half(), altered]), None);
    }
}
