//! Recent state digests of this server, compared with those that a majority has agreed on (`state_digest.rs`).

use alloc::collections::VecDeque;

use crate::types::message::{StateDigest, StateReport};
use crate::types::{Digest, Entry, LogIndex, Payload};

/// Oldest first. Empty after a restart and after a restored snapshot.
#[derive(Debug)]
pub(crate) struct RecentDigests {
    /// Interval in entries.
    every: Option<u64>,
    recent: VecDeque<StateDigest>,
    /// Whether the state may have changed since the last digest.
    is_changed: bool,
    /// See [`StateReport::is_independent`].
    is_independent: bool,
}

impl RecentDigests {
    /// The leader decides about a digest well before this server has computed 16 more.
    const RECENT_MAX: usize = 16;

    pub(crate) const fn new(every: Option<u64>) -> Self {
        Self { every, recent: VecDeque::new(), is_changed: true, is_independent: true }
    }

    /// The state now comes from another server's snapshot.
    pub(crate) fn restored(&mut self) {
        *self = Self { is_independent: false, ..Self::new(self.every) };
    }

    /// Compares this server's digest with the one in a `StateDigest` entry, and returns the index at which they differ.
    /// If they are equal, this server's reports count as independent again.
    pub(crate) fn contradicted_by(&mut self, entry: &Entry) -> Option<LogIndex> {
        let Payload::StateDigest(bytes) = &entry.payload else { return None };
        let agreed = StateDigest::from_bytes(bytes)?;
        let own = self.recent.iter().find(|own| own.index == agreed.index)?;
        let is_equal = own.state == agreed.state;
        self.is_independent |= is_equal;
        (!is_equal).then_some(agreed.index)
    }

    pub(crate) fn applied(&mut self, entry: &Entry, state: impl FnOnce() -> Digest) -> Option<StateReport> {
        let every = self.every?;
        self.is_changed |= matches!(entry.payload, Payload::Command(_));
        if !self.is_changed || !entry.index.0.is_multiple_of(every) {
            return None;
        }
        self.is_changed = false;
        let digest = StateDigest { index: entry.index, state: state() };
        if self.recent.len() >= Self::RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(digest);
        Some(StateReport { digest, is_independent: self.is_independent })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::Term;

    fn entry(index: u64, payload: Payload) -> Entry {
        Entry { index: LogIndex(index), term: Term(1), payload }
    }

    fn command(index: u64) -> Entry {
        entry(index, Payload::Command(Bytes::new()))
    }

    const STATE: Digest = Digest([7; 32]);

    #[test]
    fn i12_a_digest_is_computed_every_n_entries_if_commands_were_applied() {
        let mut digests = RecentDigests::new(Some(4));
        let reported = |digests: &mut RecentDigests, entry: Entry| {
            digests.applied(&entry, || STATE).map(|report| report.digest.index.0)
        };
        assert_eq!([3, 4, 5].map(|index| reported(&mut digests, command(index))), [None, Some(4), None]);
        assert_eq!([6, 7, 8].map(|index| reported(&mut digests, entry(index, Payload::Noop))), [None, None, Some(8)]);
        // `StateDigest` entries do not change the state.
        let agreed =
            |index| entry(index, Payload::StateDigest(StateDigest { index: LogIndex(8), state: STATE }.to_bytes()));
        assert!((9..=40).all(|index| reported(&mut digests, agreed(index)).is_none()));
        let mut off = RecentDigests::new(None);
        assert!((1..=40).all(|index| reported(&mut off, command(index)).is_none()));
    }

    #[test]
    fn i12_only_recent_digests_are_compared() {
        let mut digests = RecentDigests::new(Some(1));
        let agreed =
            |index, state| entry(99, Payload::StateDigest(StateDigest { index: LogIndex(index), state }.to_bytes()));
        for index in 1..=20 {
            digests.applied(&command(index), || STATE);
        }
        assert_eq!(digests.contradicted_by(&agreed(20, STATE)), None);
        assert_eq!(digests.contradicted_by(&agreed(20, Digest([8; 32]))), Some(LogIndex(20)));
        assert_eq!(digests.contradicted_by(&agreed(5, Digest([8; 32]))), Some(LogIndex(5)));
        assert_eq!(digests.contradicted_by(&agreed(4, Digest([8; 32]))), None, "no longer recent");
        assert_eq!(digests.contradicted_by(&agreed(21, Digest([8; 32]))), None, "not applied yet");
        assert_eq!(digests.contradicted_by(&command(99)), None);
    }

    #[test]
    fn i12_a_restored_state_is_not_independent_until_a_majority_confirms_it() {
        let mut digests = RecentDigests::new(Some(4));
        let agreed =
            |index| entry(99, Payload::StateDigest(StateDigest { index: LogIndex(index), state: STATE }.to_bytes()));
        let is_independent =
            |digests: &mut RecentDigests, entry: Entry| digests.applied(&entry, || STATE).unwrap().is_independent;
        digests.applied(&command(4), || Digest([8; 32]));
        digests.restored();
        assert_eq!(digests.contradicted_by(&agreed(4)), None, "the digest at entry 4 was of the replaced state");
        assert!(
            !is_independent(&mut digests, entry(8, Payload::Noop)),
            "a digest is due although no command was applied"
        );
        assert!(!is_independent(&mut digests, command(12)), "the agreed digest at entry 4 confirmed nothing");
        assert_eq!(digests.contradicted_by(&agreed(8)), None);
        assert!(is_independent(&mut digests, command(16)));
    }
}
