//! Checks the state of this server against the digests that the log records. The `Applier` calls this for each entry,
//! and halts the server if its state differs.
//!
//! A *digest entry* has the digest on which a majority has agreed for the state after an earlier entry
//! (`state_digest.rs`). When a server applies the digest entry, its state may already have changed again. There are two
//! ways to compare it nevertheless:
//!
//! * A server that has taken part in the comparison still has the digest that it has *reported*.
//! * A server that replays its log, or catches up, looks ahead. It *expects* the digest entry, and computes its own
//!   digest when it reaches the described state. A digest is expensive and covers all earlier commands. So it expects
//!   only the last digest entry of the log at its start, and after that the last digest entry of each task.

use alloc::collections::VecDeque;

use crate::types::error::Fault;
use crate::types::message::{StateDigest, StateReport, StateSource};
use crate::types::{Digest, LogIndex};

/// The digests that this server has reported or expects, and how far its state is verified.
#[derive(Debug, Default)]
pub(crate) struct OwnDigests {
    pub(crate) progress: DigestProgress,
    /// The digests that this server has reported, oldest first.
    reported: VecDeque<StateDigest>,
    /// Digest entries for states that this server has not reached yet, oldest first.
    expected: VecDeque<StateDigest>,
    /// The last applied batch, or the entry of the loaded state. The state is the same after all applied entries from
    /// this one on.
    last_batch: LogIndex,
    /// The last entry after which the state has matched a digest entry.
    confirmed: Option<LogIndex>,
    /// The end of the log at the start. Another release may have applied the entries up to it.
    inherited: LogIndex,
}

/// The positions in the log from which `comparison.rs` decides whether a comparison is needed. Each is 0 if there is no
/// such entry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DigestProgress {
    /// The last entry of the state that came from a snapshot or a database.
    pub(crate) loaded: LogIndex,
    /// The last entry of the state that came from another server's snapshot.
    pub(crate) restored: LogIndex,
    /// The last entry that had commands, caused a migration, or fired a timer.
    pub(crate) changed: LogIndex,
    /// The last such entry among those that the log had at the start.
    pub(crate) replayed: LogIndex,
    /// The last entry whose digest is in an applied digest entry.
    pub(crate) recorded: LogIndex,
    /// The entry after which the states differed without a majority, unless the log has recorded a digest since.
    pub(crate) disputed: Option<LogIndex>,
}

impl OwnDigests {
    /// The number of reported digests that are kept. The leader decides about a digest well before this server has
    /// computed 16 more.
    const REPORTED_MAX: usize = 16;

    /// Begins with the state after the entry `loaded`, and a log that ends at `inherited`.
    pub(crate) fn new(loaded: LogIndex, inherited: LogIndex, disputed: Option<LogIndex>) -> Self {
        let progress = DigestProgress { loaded, disputed, ..DigestProgress::default() };
        Self { progress, last_batch: loaded, inherited, ..Self::default() }
    }

    /// Begins again with the state from another server's snapshot. All earlier digests describe the replaced state. No
    /// entry counts as inherited any more, because this state replays none.
    pub(crate) fn restored(&mut self, index: LogIndex, disputed: Option<LogIndex>) {
        *self = Self::new(index, LogIndex(0), disputed);
        self.progress.restored = index;
    }

    /// Whether a later batch has replaced the state after this entry.
    pub(crate) fn has_passed(&self, index: LogIndex) -> bool {
        index < self.last_batch
    }

    /// Records that the batch at `index` is applied. `is_change` is `false` if it only advances the time.
    pub(crate) fn applied_batch(&mut self, index: LogIndex, is_change: bool) {
        self.last_batch = index;
        if is_change {
            self.progress.changed = index;
            if index <= self.inherited {
                self.progress.replayed = index;
            }
        }
    }

    /// Keeps a digest of this server until its digest entry arrives, and returns the report for the leader.
    pub(crate) fn report(&mut self, digest: StateDigest) -> StateReport {
        if self.reported.len() >= Self::REPORTED_MAX {
            self.reported.pop_front();
        }
        self.reported.push_back(digest);
        StateReport { digest, source: self.source(), is_disputed: self.progress.disputed.is_some() }
    }

    /// Announces a digest entry that is not applied yet, so that the state is compared when it reaches the described
    /// entry.
    pub(crate) fn expect(&mut self, digest_entry: StateDigest) {
        let last = self.expected.back().map(|last| last.index).max(self.confirmed);
        let is_new = Some(digest_entry.index) > last;
        // A reported digest is compared when the digest entry is applied, so it need not be computed again.
        let is_reported = self.reported_at(digest_entry.index).is_some();
        if is_new && !is_reported && !self.has_passed(digest_entry.index) {
            self.expected.push_back(digest_entry);
        }
    }

    /// Whether the state has yet to be checked against an expected digest entry.
    pub(crate) fn is_replaying(&self) -> bool {
        !self.expected.is_empty()
    }

    /// Takes the digest entry that is expected for the current state, which is that after `applied`. Call
    /// [`check_replay`](Self::check_replay) with it.
    pub(crate) fn take_expected(&mut self, applied: LogIndex) -> Option<StateDigest> {
        self.expected.pop_front_if(|digest_entry| digest_entry.index <= applied)
    }

    /// Compares this server's digest with an expected digest entry. If no digest has matched before, a difference
    /// counts as one of the replay.
    pub(crate) fn check_replay(&mut self, digest_entry: &StateDigest, own: Digest) -> Result<(), Fault> {
        self.compare(digest_entry, own, self.confirmed.is_none())
    }

    /// Applies a digest entry: compares it with the digest that this server has reported, if any, and begins or ends a
    /// dispute.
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

    /// Confirms the state if `own` matches the digest entry. Otherwise returns the fault that names the probable cause.
    fn compare(&mut self, digest_entry: &StateDigest, own: Digest, is_replay: bool) -> Result<(), Fault> {
        let index = digest_entry.index;
        if own.agrees_with(digest_entry.state) {
            self.confirmed = self.confirmed.max(Some(index));
            Ok(())
        } else if is_replay || self.source() == StateSource::Replayed {
            // This release may apply old commands differently from the one that has answered them (fault A1).
            Err(Fault::ReplayDiffers { index })
        } else {
            // No replay explains the difference: the memory may be faulty, or the state machine not deterministic.
            Err(Fault::StateDiverged { index })
        }
    }

    /// Returns where the unverified part of the state comes from. The leader gives less weight to the report of a
    /// copied or replayed state, so that servers with a common error cannot outvote the others.
    fn source(&self) -> StateSource {
        match self.confirmed {
            // The state is a copy of another server's, and no digest entry has confirmed it since.
            None if self.progress.restored > LogIndex(0) => StateSource::Restored,
            // The server has passed a recorded state before it received the digest entry, so it could not check that
            // state.
            None if self.progress.recorded > self.progress.loaded => StateSource::Replayed,
            // Commands from before the start have changed the state since its last confirmation.
            confirmed if self.progress.replayed > confirmed.unwrap_or_default() => StateSource::Replayed,
            _ => StateSource::Live,
        }
    }

    /// Returns the digest that this server has reported for the entry at `index`, if it is still kept.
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
