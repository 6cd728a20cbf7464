//! Checks the state of this server against the digests that the log records (`state_digest.rs`).
//!
//! A digest entry follows the entry that it describes. A server that has taken part in the comparison still has its own digest then. A
//! server that replays its log, or catches up, looks ahead instead. A digest is expensive and covers all earlier commands, so it
//! *expects* only the last digest entry of the log at its start, and after that the last digest entry of each task.

use alloc::collections::VecDeque;

use crate::types::error::Fault;
use crate::types::message::{StateDigest, StateReport, StateSource};
use crate::types::{Digest, LogIndex};

#[derive(Debug, Default)]
pub(crate) struct OwnDigests {
    pub(crate) progress: DigestProgress,
    /// The digests that this server has reported, oldest first.
    reported: VecDeque<StateDigest>,
    /// Digest entries for states that this server has not reached yet, oldest first.
    expected: VecDeque<StateDigest>,
    /// The state is the same after all applied entries from this one on.
    last_batch: LogIndex,
    /// The last entry after which the state has matched a digest entry.
    confirmed: Option<LogIndex>,
    /// The end of the log at the start. Another release may have applied the entries up to it.
    inherited: LogIndex,
}

/// Each field is the last entry of its kind, or 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DigestProgress {
    /// Its state came from a snapshot or a database.
    pub(crate) loaded: LogIndex,
    /// Its state came from another server's snapshot.
    pub(crate) restored: LogIndex,
    /// It had commands, or caused a migration, or fired a timer.
    pub(crate) changed: LogIndex,
    /// The same among the entries that the log had at the start.
    pub(crate) replayed: LogIndex,
    /// An applied entry records its digest.
    pub(crate) recorded: LogIndex,
    /// The log records a dispute about it, and no digest since.
    pub(crate) disputed: Option<LogIndex>,
}

impl OwnDigests {
    /// The leader decides about a digest well before this server has computed 16 more.
    const REPORTED_MAX: usize = 16;

    /// The state is that after `loaded`, and the log ends at `inherited`.
    pub(crate) fn new(loaded: LogIndex, inherited: LogIndex, disputed: Option<LogIndex>) -> Self {
        let progress = DigestProgress { loaded, disputed, ..DigestProgress::default() };
        Self { progress, last_batch: loaded, inherited, ..Self::default() }
    }

    /// The state now comes from another server's snapshot.
    pub(crate) fn restored(&mut self, index: LogIndex, disputed: Option<LogIndex>) {
        *self = Self::new(index, LogIndex(0), disputed);
        self.progress.restored = index;
    }

    /// Whether a later batch has replaced the state after this entry.
    pub(crate) fn has_passed(&self, index: LogIndex) -> bool {
        index < self.last_batch
    }

    pub(crate) fn applied_batch(&mut self, index: LogIndex, is_change: bool) {
        self.last_batch = index;
        if is_change {
            self.progress.changed = index;
            if index <= self.inherited {
                self.progress.replayed = index;
            }
        }
    }

    pub(crate) fn report(&mut self, digest: StateDigest) -> StateReport {
        if self.reported.len() >= Self::REPORTED_MAX {
            self.reported.pop_front();
        }
        self.reported.push_back(digest);
        StateReport { digest, source: self.source(), is_disputed: self.progress.disputed.is_some() }
    }

    /// Announces a digest entry that is not applied yet.
    pub(crate) fn expect(&mut self, digest_entry: StateDigest) {
        let last = self.expected.back().map(|last| last.index).max(self.confirmed);
        let is_new = Some(digest_entry.index) > last && self.reported_at(digest_entry.index).is_none();
        if is_new && !self.has_passed(digest_entry.index) {
            self.expected.push_back(digest_entry);
        }
    }

    pub(crate) fn is_replaying(&self) -> bool {
        !self.expected.is_empty()
    }

    /// The expected digest entry of the current state. Call [`check_replay`](Self::check_replay) with it.
    pub(crate) fn take_expected(&mut self, applied: LogIndex) -> Option<StateDigest> {
        self.expected.pop_front_if(|digest_entry| digest_entry.index <= applied)
    }

    pub(crate) fn check_replay(&mut self, digest_entry: &StateDigest, own: Digest) -> Result<(), Fault> {
        self.compare(digest_entry, own, self.confirmed.is_none())
    }

    pub(crate) fn apply_digest_entry(&mut self, digest_entry: &StateDigest) -> Result<(), Fault> {
        if !digest_entry.is_dispute() {
            if let Some(own) = self.reported_at(digest_entry.index) {
                self.compare(digest_entry, own, false)?;
            }
            self.progress.recorded = self.progress.recorded.max(digest_entry.index);
        }
        self.progress.disputed = digest_entry.dispute_after(self.progress.disputed);
        Ok(())
    }

    fn compare(&mut self, digest_entry: &StateDigest, own: Digest, is_replay: bool) -> Result<(), Fault> {
        let index = digest_entry.index;
        if own.agrees_with(digest_entry.state) {
            self.confirmed = self.confirmed.max(Some(index));
            Ok(())
        } else if is_replay || self.source() == StateSource::Replayed {
            Err(Fault::ReplayDiffers { index })
        } else {
            Err(Fault::StateDiverged { index })
        }
    }

    fn source(&self) -> StateSource {
        match self.confirmed {
            None if self.progress.restored > LogIndex(0) => StateSource::Restored,
            // The server has passed a recorded state before it received the digest entry.
            None if self.progress.recorded > self.progress.loaded => StateSource::Replayed,
            confirmed if self.progress.replayed > confirmed.unwrap_or_default() => StateSource::Replayed,
            _ => StateSource::Live,
        }
    }

    fn reported_at(&self, index: LogIndex) -> Option<Digest> {
        self.reported.iter().find(|own| own.index == index).map(|own| own.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn digest(index: u64, state: u8) -> StateDigest {
        StateDigest { index: LogIndex(index), state: Digest([state; 32]) }
    }

    #[test]
    fn i12_only_recent_digests_are_compared() {
        let mut digests = OwnDigests::default();
        (1..=20).for_each(|index| _ = digests.report(digest(index, 7)));
        assert_eq!(digests.apply_digest_entry(&digest(20, 7)), Ok(()));
        for index in [5, 20] {
            assert_eq!(
                digests.apply_digest_entry(&digest(index, 8)),
                Err(Fault::StateDiverged { index: LogIndex(index) })
            );
        }
        assert_eq!(digests.apply_digest_entry(&digest(4, 8)), Ok(()), "no longer recent");
        assert_eq!(digests.apply_digest_entry(&digest(21, 8)), Ok(()), "not applied yet");
    }

    #[test]
    fn i12_a_restored_state_is_not_independent_until_a_majority_confirms_it() {
        let mut digests = OwnDigests::default();
        digests.report(digest(4, 8));
        digests.restored(LogIndex(5), None);
        assert_eq!(
            digests.apply_digest_entry(&digest(4, 7)),
            Ok(()),
            "the digest at entry 4 was of the replaced state"
        );
        assert_eq!(digests.report(digest(8, 7)).source, StateSource::Restored);
        assert_eq!(digests.apply_digest_entry(&digest(8, 7)), Ok(()));
        assert_eq!(digests.report(digest(16, 7)).source, StateSource::Live);
    }
}
