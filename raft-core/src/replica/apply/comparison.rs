//! Decides when the servers compare their states. Equal logs do not guarantee equal states: a state machine may not be
//! deterministic (fault A2), or a new release may apply old commands differently (fault A1).
//!
//! In a *comparison*, the leader asks all members for the digest of their state after the last entry of its log. It
//! decides about their reports (`state_digest.rs`), and *records* the result in the log, as a *digest entry*. That has
//! the digest of a majority, or a *dispute* if the states differ and none has a majority. The leader repeats its
//! request until the result is recorded. It begins a comparison if the state has changed since the last one, and
//!
//! * it has not changed for [`QUIET_TIMEOUTS`], or
//! * the first change is older than [`UNRECORDED_TIMEOUTS`], or
//! * the log has passed a multiple of [`state_digest_every`](crate::replica::Limits::state_digest_every).
//!
//! A digest may read the whole state. It is therefore a task of its own, after which the leader pauses [`PAUSE_FACTOR`]
//! times as long. Only a server that *needs* a digest entry ends that pause: it stops, has a dispute, or has an
//! *unverified state*. That is a state from a replay, a database or another server that no digest entry has confirmed
//! yet.

use alloc::collections::BTreeSet;

use super::digests::DigestProgress;
use crate::replica::Replica;
use crate::replica::request::Outcome;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::StateReport;
use crate::types::message::cluster_request::Content;
use crate::types::notice::Notice;
use crate::types::{Digest, LogIndex, NodeId};

/// The state of the comparisons on this server. All times are ticks.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    /// A copy of the state machine's progress, as of the last finished task.
    progress: DigestProgress,
    /// The entries whose digests the leader has asked for, and that this server has yet to compute.
    asked: BTreeSet<LogIndex>,
    /// The last digest that this server has computed, kept for a repeated request.
    last_report: Option<StateReport>,
    /// The last entry whose whole digest the leader has asked for (`upgrades/upgrade_check.rs`).
    whole_asked: Option<LogIndex>,
    /// That digest, once it is computed.
    whole: Option<Digest>,
    /// The time at which the task for the latest digest was taken.
    digest_began: u64,
    /// No routine comparison begins before this time.
    pause_end: u64,
    /// The time of the first change of the state since the last comparison or digest entry.
    first_change: Option<u64>,
    /// The time of the latest change of the state.
    last_change: u64,
    /// Leader only: the entry of its last comparison, and the beginning of that comparison.
    latest: Option<(LogIndex, u64)>,
    /// The end of the log when this server began to stop; 0 until then.
    stops_after: LogIndex,
    /// The time for which this server has waited for a digest entry while its state machine had no work.
    waited: u64,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Asks the cluster to record a digest that covers all commands in this server's log, unless there is one. The next
    /// start checks its replay against it.
    pub(in crate::replica) fn request_digest_entry(&mut self) {
        self.comparisons.stops_after = self.node.log().last().index;
        self.comparisons.waited = 0;
        self.ask_for_digest_entry();
    }

    /// Whether this server waits for the [digest entry](Self::request_digest_entry) for its state. It gives up after
    /// three election timeouts, not counting the time in which its state machine works.
    pub(in crate::replica) fn awaits_digest_entry(&self) -> bool {
        self.lacks_digest_entry() && self.comparisons.waited < self.node.election_timeouts(WAIT_TIMEOUTS)
    }

    /// Returns the refusal for all requests while the servers have different states, and none has a majority. This
    /// server then refuses reads and writes, and the caller must not read its state machine.
    pub(in crate::replica) fn dispute(&self) -> Option<Refusal> {
        self.comparisons.progress.disputed.map(|index| Refusal::StatesDiffer { index })
    }

    /// Returns the entry that must be applied before the caller may read the state machine. Until then, the replay is
    /// not checked against the last digest in the log (fault A1), or has not reached the last restore or forced
    /// recovery (fault K2).
    pub(in crate::replica) fn replay_end(&self) -> LogIndex {
        self.recorded_at_start.0.max(self.last_recovery)
    }

    /// Counts the wait for a digest entry, and regularly repeats the open requests, whose messages may be lost.
    pub(crate) fn tick_comparisons(&mut self) {
        // The time in which a task has the state machine does not count: a long replay or digest is progress.
        if self.lacks_digest_entry() && !self.is_machine_away() {
            self.comparisons.waited = self.comparisons.waited.saturating_add(1);
        }

        let retry_ticks = self.node.election_timeouts(1).div_ceil(ATTEMPTS_PER_TIMEOUT);
        if self.node.now().is_multiple_of(retry_ticks) {
            if let Some((index, _)) = self.open_comparison() {
                self.ask_for_digests(index);
            }
            self.ask_for_digest_entry();
        }
    }

    /// Begins a routine comparison, if this server leads and one of the conditions at the top of this file holds.
    pub(crate) fn begin_comparison_if_due(&mut self) {
        let Comparisons { progress, pause_end, first_change, last_change, latest, .. } = self.comparisons;
        // The last entry that needs no further comparison: it is recorded, or the current comparison may still record
        // it.
        let covered = match latest {
            Some((index, _)) if !self.is_comparison_outdated() => index.max(progress.recorded),
            _ => progress.recorded,
        };
        let has_new_state = progress.changed.max(progress.loaded) > covered;
        if !has_new_state || self.node.now() < pause_end {
            return;
        }

        let interval = |index: LogIndex| self.limits.state_digest_every.and_then(|every| index.0.checked_div(every));
        let has_passed_multiple = interval(self.node.log().last().index) > interval(covered);
        let is_quiet = self.node.is_older(last_change, QUIET_TIMEOUTS);
        let has_old_change = first_change.is_some_and(|first| self.node.is_older(first, UNRECORDED_TIMEOUTS));
        let is_due = has_passed_multiple || is_quiet || has_old_change;
        if is_due && self.has_comparison_ended() {
            self.begin_comparison();
        }
    }

    /// Handles the request of a member that needs a digest entry for the entry at `index`, or a later one. Begins a
    /// comparison unless the current one will provide that.
    pub(crate) fn on_ask_digest_entry(&mut self, index: LogIndex) {
        let Comparisons { progress, latest, pause_end, .. } = self.comparisons;
        let last = self.node.log().last().index;
        // A comparison that has failed is repeated only after the pause, unless a dispute blocks all clients meanwhile.
        let may_repeat = self.is_comparison_outdated() && (progress.disputed.is_some() || self.node.now() >= pause_end);
        // The first comparison for this entry does not wait for the pause.
        let is_first_comparison = latest.is_none_or(|(asked, _)| asked < index);
        // A comparison is about the end of this log, so it could not cover a later entry.
        let can_help = index > self.last_recorded() && index <= last;
        if (may_repeat || is_first_comparison) && can_help {
            self.begin_comparison();
        }
    }

    /// Handles the leader's request for the digest after the entry at `index`. A task computes it once that entry is
    /// applied.
    pub(crate) fn on_ask_digest(&mut self, from: NodeId, index: LogIndex) {
        // The request is from a former leader, or its comparison has ended.
        if self.node.leader() != Some(from) || index <= self.comparisons.progress.recorded {
            return;
        }

        // The leader repeats its request until the comparison ends. The report is then sent again, without a second
        // digest.
        if let Some(report) = self.comparisons.last_report.filter(|report| report.digest.index == index) {
            self.handle(Event::StateDigested(StateReport { is_disputed: self.dispute().is_some(), ..report }));
        } else if self.comparisons.asked.len() < ASKED_MAX {
            self.comparisons.asked.insert(index);
        }
    }

    /// Handles the leader's request for the whole digest after the entry at `index`. The first request orders the
    /// digest, and a repetition gets the response once a task has computed it.
    pub(crate) fn on_ask_whole_digest(&mut self, from: NodeId, index: LogIndex) {
        let Comparisons { asked, whole_asked, whole, .. } = &mut self.comparisons;
        // The request is from a former leader, or from an earlier check.
        if self.node.leader() != Some(from) || Some(index) < *whole_asked {
            return;
        }

        if Some(index) > *whole_asked {
            if asked.len() < ASKED_MAX {
                asked.insert(index);
                *whole_asked = Some(index);
                *whole = None;
            }
        } else if !asked.contains(&index) {
            // Without a digest, `next_digest` has dropped the request, because the state had passed the entry.
            self.effects.send(from, Content::WholeDigest(index, *whole));
        }
    }

    /// Drops the comparison and the requests of the previous leader.
    pub(crate) fn forget_comparisons(&mut self) {
        self.comparisons.latest = None;
        self.comparisons.asked.clear();
        self.comparisons.whole_asked = None;
        // A new leader gets the whole time to record a digest.
        if self.node.leader().is_some() {
            self.comparisons.waited = 0;
        }
    }

    /// Returns the next entry after which the state machine must compute a digest. `None` if there is none, or while a
    /// task runs.
    pub(super) fn next_digest(&mut self) -> Option<LogIndex> {
        let digests = self.applier.as_ref()?.digests.as_ref()?;
        let asked = &mut self.comparisons.asked;
        // A request may arrive after a later batch was applied. The state that it asks for no longer exists.
        while asked.first().is_some_and(|index| digests.has_passed(*index)) {
            asked.pop_first();
        }
        asked.first().copied()
    }

    /// Notes the beginning of a digest, whose duration decides the next pause.
    pub(super) const fn begin_digest(&mut self) {
        self.comparisons.digest_began = self.node.now();
    }

    /// Passes a computed digest to the node, which reports it to the leader, and begins the pause. `whole` has both
    /// halves, also during an upgrade.
    pub(super) fn finish_digest(&mut self, report: StateReport, whole: Digest) {
        let now = self.node.now();
        let ticks = now.saturating_sub(self.comparisons.digest_began);
        // A task that is shorter than a tick includes one with a probability in proportion to its time. So the pause is
        // also long enough for those, on average.
        if ticks > 0 {
            self.comparisons.pause_end = now.saturating_add(ticks.saturating_add(1).saturating_mul(PAUSE_FACTOR));
        }

        if self.comparisons.whole_asked == Some(report.digest.index) {
            self.comparisons.whole = Some(whole);
        }
        self.comparisons.asked.remove(&report.digest.index);
        self.comparisons.last_report = Some(report);
        self.effects.tell_node(Event::StateDigested(report));
    }

    /// Copies the progress from the state machine, and reacts to changes of the state and to disputes. Call this at the
    /// start, and after each task.
    pub(crate) fn update_digest_progress(&mut self) {
        let Some(digests) = self.applier.as_ref().and_then(|applier| applier.digests.as_ref()) else { return };
        let progress = digests.progress;
        let before = core::mem::replace(&mut self.comparisons.progress, progress);

        if progress.recorded > before.recorded {
            self.comparisons.first_change = None;
        }

        // A change counts only if no digest entry covers it yet. In a replay, one often does.
        if progress.changed > before.changed.max(progress.recorded) {
            self.comparisons.last_change = self.node.now();
            self.comparisons.first_change.get_or_insert(self.node.now());
        }

        if progress.disputed != before.disputed {
            self.effects.notice(progress.disputed.map_or(Notice::DisputeEnded, |index| Notice::Dispute { index }));
        }
        if let Some(refusal) = self.dispute() {
            // The replies that the caller has not taken yet come from a state that may be wrong. The commands are
            // committed, so they cannot be refused.
            self.revoke_reads(refusal);
            for reply in self.untaken_replies().filter(|reply| matches!(reply.outcome, Outcome::Applied { .. })) {
                reply.outcome = Outcome::Unknown;
            }
        }
    }

    /// Whether this server has a reason to wait for a digest entry.
    fn lacks_digest_entry(&self) -> bool {
        // A server that stops must first apply its log, to find out whether that changes the state.
        let is_lacking =
            self.needed_digest_entry().is_some() || self.node.last_applied() < self.comparisons.stops_after;
        // In these cases, a wait would probably only end with its timeout.
        let is_stuck = self.dispute().is_some() || self.node.is_halted() || self.blocked_at().is_some();
        is_lacking && self.limits.compares_states() && !is_stuck
    }

    /// Returns the entry that a new digest entry must cover for this server, or `None` if it needs none.
    fn needed_digest_entry(&self) -> Option<LogIndex> {
        let DigestProgress { loaded, restored, changed, replayed, recorded, disputed } = self.comparisons.progress;
        // Only a new digest entry ends a dispute, so the index must be after the last recorded one.
        if let Some(disputed) = disputed {
            return Some(disputed.max(recorded.next()));
        }

        // A database may have changed while the server was down. A state in memory is unverified only if it came from
        // another server: a server's own snapshot has a digest.
        let unverified = if self.facts.is_durable { loaded } else { restored };
        // The next start checks its replay against a digest of the changes before the stop.
        let changed_before_stop = changed.min(self.comparisons.stops_after);
        let needed = replayed.max(unverified).max(changed_before_stop);
        if needed > recorded { Some(needed) } else { None }
    }

    /// Asks the leader, which may be this server, for the digest entry that this server needs.
    fn ask_for_digest_entry(&mut self) {
        if self.node.is_halted() {
            return;
        }
        let Some(index) = self.needed_digest_entry() else { return };
        let Some(leader) = self.node.leader() else { return };
        self.effects.send(leader, Content::AskDigestEntry(index));
    }

    /// Begins a comparison for the last entry of the log. Does nothing unless this server leads.
    fn begin_comparison(&mut self) {
        // A new leader first applies the entries of earlier terms, which may contain a digest entry; index 0 asks for
        // no entry beyond those. With a full disk, it could not record the result.
        if self.node.has_applied_as_leader(LogIndex(0)) && self.node.has_free_space() {
            let index = self.node.log().last().index;
            self.comparisons.latest = Some((index, self.node.now()));
            self.comparisons.first_change = None;
            self.ask_for_digests(index);
        }
    }

    /// Asks all members, including this leader, for their digests after the entry at `index`.
    fn ask_for_digests(&mut self, index: LogIndex) {
        if self.node.as_leader().is_some() {
            for to in self.node.follower_ids().chain([self.node.id()]) {
                self.effects.send(to, Content::AskDigest(index));
            }
        }
    }

    /// Returns the entry and the beginning of the last comparison, if its result is not recorded yet.
    fn open_comparison(&self) -> Option<(LogIndex, u64)> {
        self.comparisons.latest.filter(|(index, _)| *index > self.last_recorded())
    }

    /// Whether the comparison has no result, and may never get one: a server may have passed its entry.
    fn is_comparison_outdated(&self) -> bool {
        self.open_comparison().is_some_and(|(index, _)| index < self.node.log().last().index)
            && self.has_comparison_ended()
    }

    /// Whether the last comparison has a result, or has timed out. It does not end before the leader's own digest,
    /// because the pause is only known after that.
    fn has_comparison_ended(&self) -> bool {
        self.comparisons.asked.is_empty()
            && self.open_comparison().is_none_or(|(_, began)| self.node.is_older(began, COMPARISON_TIMEOUTS))
    }

    /// The last entry whose digest is recorded. Includes the digest entries that this leader has appended, but not
    /// applied yet.
    fn last_recorded(&self) -> LogIndex {
        let decided = self.node.as_leader().map(|leader| leader.state_digests.last_decided);
        self.comparisons.progress.recorded.max(decided.unwrap_or_default())
    }
}

/// A comparison begins this number of election timeouts after the last change: about a second by default. So a burst of
/// writes causes one comparison, and is covered soon afterwards.
const QUIET_TIMEOUTS: u64 = 3;

/// If the changes continue, a comparison begins this number of election timeouts after the first one: about five
/// seconds by default. This bounds the changes whose replay cannot be checked after a crash.
const UNRECORDED_TIMEOUTS: u64 = 16;

/// After this number of election timeouts, a new comparison may replace one without a result. It must be more than the
/// one timeout for which the leader waits for missing reports before it records a dispute.
const COMPARISON_TIMEOUTS: u64 = 3;

/// A server waits this number of election timeouts for a digest entry that it needs. The wait delays its shutdown or
/// its readiness, and must also end if there is no quorum.
const WAIT_TIMEOUTS: u64 = 3;

/// How often an open request is repeated per election timeout, so that a lost message uses up only a small part of the
/// waits above.
const ATTEMPTS_PER_TIMEOUT: u64 = 3;

/// The pause after a digest, as a multiple of its duration. Limits digests to about 3 % of the time.
const PAUSE_FACTOR: u64 = 32;

/// The most requests for digests that a server keeps. One that lags by more comparisons skips some, because each digest
/// delays it further.
const ASKED_MAX: usize = 4;
