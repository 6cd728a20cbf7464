//! The library's part of the replicated state.
//!
//! Before a `Replica` gives the commands of an entry (a *batch*) to the state machine, it needs some facts: whether the
//! batch is a copy of an earlier one (`origins.rs`), which version of the state machine is active, and what time it is.
//! [`ApplyState`] tracks these, and also the steps that an operator has skipped, and whether the servers' states are in
//! dispute.
//!
//! All of this depends only on the log, so every server has the same values after the same entry. The leader puts a
//! [`Stamp`] on each batch, which advances the version and the time.
//!
//! # Log time
//!
//! *Log time* is the time for which the cluster has had a leader. A stamp has the time that has passed on the leader's
//! monotonic clock since its election. Log time is that, plus the log time of the last stamp of an earlier term. So no
//! clock is ever compared with that of another server or process:
//!
//! ```text
//!   real time   ├── term 1 ────────┬──────┤ no leader ├── term 2 ────┬──>
//!   stamp                         5 s                               2 s
//!   log time                      5 s     (this does not count)     7 s
//! ```
//!
//! A stamp does not contain the log time itself, so that a new leader can append before it has applied the earlier
//! entries. A leader whose entries are overdue leaves a part of its time out of the stamps
//! (`replica/clocks/overdue.rs`).

use alloc::vec::Vec;
use core::time::Duration;

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

use crate::types::entry::batch::{BatchHeader, Condition, Stamp};
use crate::types::entry::origins::Origins;
use crate::types::entry::skip::{SkipDecision, Skipped};
use crate::types::error::Refusal;
use crate::types::log_time::{LogTime, TimeGap};
use crate::types::message::StateDigest;
use crate::types::quorum::Configuration;
use crate::types::{Entry, LogIndex, Payload, Term};

/// The replicated state outside of the state machine. It is part of each [snapshot](crate::storage::SnapshotMeta).
///
/// A [`Replica`](crate::Replica) maintains it. A storage only keeps it with each snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyState {
    /// The active version of the state machine; 0 before the first batch. It never decreases.
    version: u32,
    /// The term of the last stamp.
    pub(crate) term: Term,
    /// The log time before the first stamp of that term, in nanoseconds.
    term_start: u64,
    /// The log time of the last stamp, in nanoseconds. It never decreases.
    now: u64,
    pub(crate) origins: Origins,
    /// The entry after which the states differed, until a majority agrees again (`state_digest.rs`).
    pub(crate) disputed: Option<LogIndex>,
    pub(crate) skipped: Skipped,
}

/// A batch that applies, with the values that hold for its commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AdmittedBatch {
    /// The active version before this batch; 0 if none was set yet.
    pub(crate) previous_version: u32,
    /// The version under which its commands apply.
    pub(crate) version: u32,
    /// Whether the servers [adopt the new rules](crate::StateMachine::adopt_new_rules) from this batch on.
    pub(crate) adopts_new_rules: bool,
    pub(crate) time: LogTime,
}

impl ApplyState {
    /// The value before the first entry.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            version: 0,
            term: Term(0),
            term_start: 0,
            now: 0,
            origins: Origins::new(),
            disputed: None,
            skipped: Skipped::NONE,
        }
    }

    /// Returns the value for a state of this version that no log has produced, such as an imported one.
    #[must_use]
    pub(crate) fn of_version(version: u32) -> Self {
        Self { version, ..Self::new() }
    }

    /// The active version of the state machine. It is 0 until the first batch of the cluster sets it.
    #[must_use]
    pub const fn version(&self) -> u32 {
        self.version
    }

    /// Records the next entry of the log. Returns whether it is a batch whose commands apply.
    #[doc(hidden)]
    pub fn admit(&mut self, entry: &Entry) -> bool {
        self.admit_batch(entry).is_some()
    }

    /// Records the next entry of the log. Returns the version and the time for its commands, or `None` if the entry is
    /// not a batch that applies.
    pub(crate) fn admit_batch(&mut self, entry: &Entry) -> Option<AdmittedBatch> {
        if let Some(digest_entry) = StateDigest::of_entry(entry) {
            self.disputed = digest_entry.dispute_after(self.disputed);
        }
        if let Payload::Configuration(bytes) = &entry.payload
            && let Some(members) = Configuration::from_bytes(bytes)
        {
            self.origins.set_members(entry.index, &members);
        }

        let Payload::Command(payload) = &entry.payload else { return None };
        // An operator's decision has the form of a batch, but neither commands nor a stamp.
        if SkipDecision::of(entry).is_some() {
            return None;
        }
        // A numbered batch may be a copy, or out of order. A batch without a number always applies.
        if let Some(header) = BatchHeader::of(payload) {
            let is_next = self.origins.admit(entry.index, &header);
            if !is_next {
                return None;
            }
        }

        let stamp = Stamp::of(payload);
        let previous_version = self.version;
        // The first batch of a cluster chooses its version. The mark of a recovery may precede it, and has none.
        let is_first_batch = self.version == 0 && !stamp.recovers;
        if stamp.activates || is_first_batch {
            // A batch without a stamp has version 0, but versions begin at 1.
            self.version = self.version.max(stamp.version).max(1);
        }
        let time = self.advance_time(entry.term, &stamp);
        let adopts_new_rules = stamp.adopts_new_rules && self.version > previous_version;
        Some(AdmittedBatch { previous_version, version: self.version, adopts_new_rules, time })
    }

    /// Advances the log time to a stamp of the leader of `term`, and returns the time of its batch.
    fn advance_time(&mut self, term: Term, stamp: &Stamp) -> LogTime {
        let gap = if stamp.recovers {
            Some(TimeGap::Recovery(term))
        } else if term != self.term {
            Some(TimeGap::Election)
        } else {
            None
        };
        self.term_start = self.start_of(term);
        self.term = term;
        // Log time must not go back, even if this stamp is older than the previous one.
        self.now = self.now.max(self.term_start.saturating_add(stamp.since_election));
        LogTime { now: Duration::from_nanos(self.now), unix: Duration::from_nanos(stamp.unix), gap }
    }

    /// Returns the log time that a stamp of this term would give, once all entries of earlier terms are recorded.
    pub(crate) const fn time_of(&self, term: Term, stamp: &Stamp) -> Duration {
        Duration::from_nanos(self.start_of(term).saturating_add(stamp.since_election))
    }

    /// The log time of the last stamp.
    pub(crate) const fn now(&self) -> Duration {
        Duration::from_nanos(self.now)
    }

    /// The active version. It is at least 1, also before the first batch has set one.
    pub(crate) fn active_version(&self) -> u32 {
        self.version().max(1)
    }

    /// Returns the log time at which `term` begins, in nanoseconds. A new term continues from the last stamp.
    const fn start_of(&self, term: Term) -> u64 {
        if term.0 == self.term.0 { self.term_start } else { self.now }
    }

    /// Encodes the state. All numbers are little-endian.
    ///
    /// | bytes | content |
    /// |---|---|
    /// | 4 | the active version |
    /// | 8 | the term of the last stamp; its highest bit is set if steps were skipped |
    /// | 8 + 8 | the log time at the start of that term and at the last stamp, in nanoseconds |
    /// | 5 + 12 per step | only if that bit is set: whether the timers are suspended, a count, and the skipped steps |
    /// | 28 per origin | its id (4), its boot id, the index of its first batch, and the number of its last one (8 each) |
    /// | 8 | only during a dispute: the index of the disputed entry |
    ///
    /// An *origin* is a server that is or was a member. The origins are sorted by id. An id above `u32::MAX` takes
    /// 12 bytes: four zeros, and then the id. If there is one, a copy of the first origin with the 4-byte id 0 comes
    /// before all others.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = self.version.to_le_bytes().to_vec();
        let has_skipped = self.skipped != Skipped::NONE;
        let term = if has_skipped { self.term.0 | HAS_SKIPPED } else { self.term.0 };
        bytes.put_u64_le(term);
        bytes.put_u64_le(self.term_start);
        bytes.put_u64_le(self.now);
        if has_skipped {
            self.skipped.encode_into(&mut bytes);
        }
        self.origins.encode_into(&mut bytes);
        if let Some(index) = self.disputed {
            bytes.put_u64_le(index.0);
        }
        bytes
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Returns `None` if the length does not fit that format.
    #[must_use]
    pub fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        let version = bytes.try_get_u32_le().ok()?;
        let mut field = || bytes.try_get_u64_le().ok();
        let term = field()?;
        let term_start = field()?;
        let now = field()?;
        let skipped = if term & HAS_SKIPPED == 0 { Skipped::NONE } else { Skipped::decode(&mut bytes)? };
        let term = Term(term & !HAS_SKIPPED);

        // The origins have no count. The index of a dispute is shorter than an origin, so it is what remains.
        let origins = Origins::decode(&mut bytes)?;
        let disputed = if bytes.is_empty() { None } else { Some(LogIndex(u64::from_le_bytes(bytes.try_into().ok()?))) };
        Some(Self { version, term, term_start, now, origins, disputed, skipped })
    }
}

impl AdmittedBatch {
    /// Whether this batch replaces one version by another.
    pub(crate) const fn is_upgrade(&self) -> bool {
        self.previous_version > 0 && self.previous_version < self.version
    }

    /// Returns why a command with this condition is skipped in an entry of `term`, or `None` if it applies.
    pub(crate) fn refusal(&self, condition: Condition, term: Term) -> Option<Refusal> {
        if condition.version > self.version {
            mark!(VersionRefused);
            return Some(Refusal::InactiveVersion { version: condition.version });
        }
        let is_fenced = condition.term.is_some_and(|required| required != term);
        if is_fenced {
            // The caller has tied the command to one leader, but it has reached the log in another term.
            mark!(WriteFenced);
            return Some(Refusal::LeadershipLost);
        }
        None
    }
}

/// Set in the encoded term if skipped steps follow. Real terms stay far below this bit.
const HAS_SKIPPED: u64 = 1 << 63;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;
    use crate::types::entry::batch::Batch;

    fn admit(state: &mut ApplyState, term: u64, stamp: Stamp) -> AdmittedBatch {
        let payload = Payload::Command(stamp.put_on(Batch::default().into_payload()));
        state.admit_batch(&Entry { index: LogIndex(1), term: Term(term), payload }).unwrap()
    }

    #[test]
    fn log_time_continues_from_the_last_stamp_of_the_previous_leader_and_never_goes_back() {
        let mut state = ApplyState::new();
        let times = [(1, 3), (1, 5), (1, 4), (2, 0), (2, 2), (4, 1)].map(|(term, since_election)| {
            admit(&mut state, term, Stamp { since_election, unix: 9 - term, ..Stamp::default() }).time.now.as_nanos()
        });
        assert_eq!(times, [3, 5, 5, 5, 7, 8]);
    }

    #[test]
    fn v2_only_the_first_batch_and_an_activation_change_the_version() {
        let mut state = ApplyState::new();
        let versions = [(2, false), (3, false), (4, true), (3, true)]
            .map(|(version, activates)| admit(&mut state, 1, Stamp { version, activates, ..Stamp::default() }).version);
        assert_eq!(versions, [2, 2, 4, 4]);
    }

    #[test]
    fn k2_a_recovery_sets_no_version_and_each_gap_is_reported_once() {
        let mut state = ApplyState::new();
        let recovery = admit(&mut state, 7, Stamp { recovers: true, ..Stamp::default() });
        assert_eq!((recovery.version, recovery.time.gap), (0, Some(TimeGap::Recovery(Term(7)))));
        assert_eq!(
            [8, 8].map(|term| admit(&mut state, term, Stamp::default()).time.gap),
            [Some(TimeGap::Election), None]
        );
    }

    #[test]
    fn batches_without_a_number_always_apply() {
        let mut state = ApplyState::new();
        assert_eq!(admit(&mut state, 1, Stamp::default()).time.now, admit(&mut state, 1, Stamp::default()).time.now);
        assert_eq!(state.origins, Origins::new());
    }

    #[test]
    fn the_encoding_is_decoded_unchanged() {
        let state = ApplyState::from_bytes(&[7; 56]).unwrap();
        assert_eq!(state.to_bytes(), [7; 56]);
        let disputed = ApplyState { disputed: Some(LogIndex(9)), ..state };
        assert_eq!(ApplyState::from_bytes(&disputed.to_bytes()), Some(disputed));
        assert_eq!([27, 55].map(|length| ApplyState::from_bytes(&[7; 56][..length])), [None, None]);
    }

    #[test]
    fn origins_with_large_ids_are_decoded_unchanged_with_and_without_a_dispute() {
        // Seven long ids add as many bytes as two origins have.
        for large_ids in 0..=8 {
            let members = Configuration::new((1..=large_ids).map(|id| NodeId(id << 32)).chain([NodeId(1)]));
            for disputed in [None, Some(LogIndex(0)), Some(LogIndex(9))] {
                let mut state = ApplyState { disputed, ..ApplyState::new() };
                state.origins.set_members(LogIndex(1), &members);
                assert_eq!(ApplyState::from_bytes(&state.to_bytes()), Some(state));
            }
        }
    }
}
