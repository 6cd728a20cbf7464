//! Collects the state digests that a leader receives, and finds the one that a majority has.
//!
//! Servers that have applied the same entries must have the same state. To check that, each one reports a hash of its
//! state after a certain entry, its *state digest*. The leader appends the result to the log as a *digest entry*: the
//! digest of a majority, or a *dispute* if the states differ and none has a majority. `state_digest.rs` explains the
//! protocol.
//!
//! A report also names the source of its state. A *live* state has applied its commands for the first time. A
//! *replayed* one has applied them again, perhaps with another release. A *restored* one is a copy of a peer's
//! snapshot.

use alloc::collections::BTreeMap;

use crate::types::message::{StateDigest, StateReport, StateSource};
use crate::types::quorum::Configuration;
use crate::types::{Digest, LogIndex, NodeId};

/// Reports of all members, for the last few entries at which digests were computed.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateDigests {
    /// For each entry: the tick of its first report, and the latest report of each server.
    reports: BTreeMap<LogIndex, (u64, BTreeMap<NodeId, StateReport>)>,
    /// The last entry whose digest this leader has recorded.
    pub(crate) last_decided: LogIndex,
    /// The entry of an open dispute that this leader has recorded.
    pub(crate) disputed: Option<LogIndex>,
}

/// The reports of the voters for one entry.
pub(crate) struct Tally<'a> {
    members: &'a Configuration,
    /// Only the reports that count.
    reports: BTreeMap<NodeId, StateReport>,
    /// Whether a quorum has reported, and no further report would count.
    pub(crate) is_complete: bool,
}

impl StateDigests {
    /// Number of entries for which reports are kept. Followers that lag further are compared at a later entry.
    const KEPT: usize = 8;

    /// Adds a report, which replaces an earlier one: its sender may have rebuilt its state. Returns `false` if the
    /// digest is a duplicate, or for an entry that is no longer kept.
    pub(crate) fn add(&mut self, id: NodeId, report: &StateReport, now: u64) -> bool {
        let index = report.digest.index;
        let (_, reports) = self.reports.entry(index).or_insert((now, BTreeMap::new()));
        let earlier = reports.insert(id, *report);
        let is_new = earlier.is_none_or(|earlier| earlier.digest != report.digest);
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

    /// Records that the leader appends this digest entry.
    pub(crate) fn record(&mut self, digest_entry: &StateDigest) {
        self.disputed = digest_entry.dispute_after(self.disputed);
        if !digest_entry.is_dispute() {
            self.last_decided = digest_entry.index;
        }
    }
}

impl<'a> Tally<'a> {
    /// Collects the reports that count. `counts` tells whether a server is a voter that has not lost its disk.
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

    /// Returns the digest of a majority, if there is one. `is_final` is whether the leader waits for no further
    /// reports.
    pub(crate) fn majority(&self, is_final: bool) -> Option<Digest> {
        let exact = self.states().find(|state| self.is_majority(|other| other == *state, is_final));

        // During an upgrade, the new release reports only the first half of its digest, which covers the commands and
        // their replies. A majority may then have only that half in common. This weaker result is used only if no
        // further report is awaited, and if the second halves that were reported do not differ.
        let is_common = |commands: &Digest| {
            let has_commands = |state: Digest| state.command_half() == *commands;
            is_final
                && self.is_majority(has_commands, is_final)
                && all_agree(self.states().filter(|it| has_commands(*it)))
        };
        exact.or_else(|| self.states().map(Digest::command_half).find(is_common))
    }

    /// Whether two reports contradict each other.
    pub(crate) fn has_difference(&self) -> bool {
        !all_agree(self.states())
    }

    /// Whether the reports confirm a state. `is_meant` tells whether a digest belongs to that state.
    fn is_majority(&self, is_meant: impl Fn(Digest) -> bool, is_final: bool) -> bool {
        // A restored state is a copy, so it is no independent evidence.
        let supports = |report: &StateReport| is_meant(report.digest.state) && report.source != StateSource::Restored;
        let is_quorum = self.members.is_quorum(|voter| self.reports.get(&voter).is_some_and(supports));

        // Replayed states may all come from the same changed release. So they never outvote the live states, and if
        // there is none, they wait for the other voters.
        let mut live = self.reports.values().filter(|report| report.source == StateSource::Live).peekable();
        let respects_live = if live.peek().is_some() { live.any(supports) } else { is_final };

        // If all voters agree, the sources do not matter. In a cluster that has grown from one server, all other states
        // may be restored.
        (is_quorum && respects_live) || (self.is_complete && self.states().all(&is_meant))
    }

    fn states(&self) -> impl Iterator<Item = Digest> + Clone {
        self.reports.values().map(|report| report.digest.state)
    }
}

/// Whether each pair of digests agrees. Agreement is not transitive, because half a digest agrees with several whole
/// ones.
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
