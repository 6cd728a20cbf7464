//! Decides when the servers compare their states (faults A1, A2). `state_digest.rs` has the decision about their reports.
//!
//! In a *round*, the leader asks all members for the digest after the last entry of its log, until the result is recorded. So a
//! comparison adds one entry. The leader begins a round if the state has changed since the last one, and
//!
//! * it has not changed for [`QUIET_TIMEOUTS`], or
//! * the first change is older than [`UNRECORDED_TIMEOUTS`], or
//! * the log has passed a multiple of [`state_digest_every`](crate::replica::Limits::state_digest_every).
//!
//! A digest may read the whole state. It is therefore a task of its own, after which the leader pauses [`PAUSE_FACTOR`] times as
//! long. Only a server that *needs* a digest entry ends that pause: it stops, has a dispute, or has an unconfirmed state from a replay,
//! a database or another server.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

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
use crate::types::{LogIndex, NodeId};

/// All times are ticks.
#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    /// As of the last finished task.
    progress: DigestProgress,
    /// The entries whose digests the leader has asked for.
    asked: BTreeSet<LogIndex>,
    last_report: Option<StateReport>,
    digest_began: u64,
    pause_end: u64,
    /// The first change since the last round or digest entry.
    first_change: Option<u64>,
    last_change: u64,
    /// Leader only: the entry of its last round, and the beginning of that round.
    round: Option<(LogIndex, u64)>,
    /// The end of the log when this server began to stop.
    stops_after: LogIndex,
    /// The time for which this server has waited for a digest entry while its state machine had no work.
    waited: u64,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Asks the cluster to record a digest that covers all commands in this server's log, unless there is one. The next start
    /// checks its replay against it. Call it before a planned shutdown, and continue while
    /// [`awaits_digest_entry`](Self::awaits_digest_entry).
    pub fn request_digest_entry(&mut self) {
        self.comparisons.stops_after = self.node.log().last().index;
        self.comparisons.waited = 0;
        self.ask_for_digest_entry();
    }

    /// Whether this server waits for the [digest entry](Self::request_digest_entry) for its state. It gives up after
    /// three election timeouts, not counting the time in
    /// which its state machine works.
    #[must_use]
    pub fn awaits_digest_entry(&self) -> bool {
        self.lacks_digest_entry() && self.comparisons.waited < self.election_timeouts(WAIT_TIMEOUTS)
    }

    /// `Some` while the servers have different states, and none has a majority. This server then refuses reads and writes, and
    /// the caller must not read its state machine.
    #[must_use]
    pub fn dispute(&self) -> Option<Refusal> {
        self.comparisons.progress.disputed.map(|index| Refusal::StatesDiffer { index })
    }

    /// The caller must not read the state machine before this entry is applied. Until then, the replay is not checked against the last
    /// digest in the log (fault A1), or has not reached the last restore or forced recovery (fault K2).
    #[must_use]
    pub fn replay_end(&self) -> LogIndex {
        self.recorded_at_start.0.max(self.last_recovery)
    }

    pub(crate) fn tick_comparisons(&mut self) {
        if self.lacks_digest_entry() && !self.is_machine_away() {
            self.comparisons.waited = self.comparisons.waited.saturating_add(1);
        }
        if self.node.now().is_multiple_of(self.election_timeouts(1).div_ceil(ATTEMPTS_PER_TIMEOUT)) {
            if let Some((index, _)) = self.open_round() {
                self.ask_for_digests(index);
            }
            self.ask_for_digest_entry();
        }
    }

    pub(crate) fn begin_comparison_if_due(&mut self) {
        let Comparisons { progress, pause_end, first_change, last_change, round, .. } = self.comparisons;
        let covered = round
            .filter(|_| !self.is_round_outdated())
            .map_or(progress.recorded, |(index, _)| index.max(progress.recorded));
        if progress.changed.max(progress.loaded) <= covered || self.node.now() < pause_end {
            return;
        }
        let interval = |index: LogIndex| self.limits.state_digest_every.and_then(|every| index.0.checked_div(every));
        let is_due = interval(self.node.log().last().index) > interval(covered)
            || self.is_older(last_change, QUIET_TIMEOUTS)
            || first_change.is_some_and(|first| self.is_older(first, UNRECORDED_TIMEOUTS));
        if is_due && self.has_round_ended() {
            self.begin_comparison();
        }
    }

    /// A member needs a digest entry that covers the entry at `index`.
    pub(crate) fn on_ask_digest_entry(&mut self, index: LogIndex) {
        let Comparisons { progress, round, pause_end, .. } = self.comparisons;
        let last = self.node.log().last().index;
        let may_repeat = self.is_round_outdated() && (progress.disputed.is_some() || self.node.now() >= pause_end);
        let is_needed = may_repeat || round.is_none_or(|(asked, _)| asked < index);
        if is_needed && index > self.last_recorded() && index <= last {
            self.begin_comparison();
        }
    }

    pub(crate) fn on_ask_digest(&mut self, from: NodeId, index: LogIndex) {
        if self.node.leader() != Some(from) || index <= self.comparisons.progress.recorded {
            return;
        }
        if let Some(report) = self.comparisons.last_report.filter(|report| report.digest.index == index) {
            self.handle(Event::StateDigested(StateReport { is_disputed: self.dispute().is_some(), ..report }));
        } else if self.comparisons.asked.len() < ASKED_MAX {
            self.comparisons.asked.insert(index);
        }
    }

    pub(crate) fn forget_rounds(&mut self) {
        self.comparisons.round = None;
        self.comparisons.asked.clear();
        if self.node.leader().is_some() {
            self.comparisons.waited = 0;
        }
    }

    /// The next entry after which the state machine must compute a digest. `None` while a task runs.
    pub(super) fn next_digest(&mut self) -> Option<LogIndex> {
        let digests = self.applier.as_ref()?.digests.as_ref()?;
        let asked = &mut self.comparisons.asked;
        while asked.first().is_some_and(|index| digests.has_passed(*index)) {
            asked.pop_first();
        }
        asked.first().copied()
    }

    pub(super) const fn begin_digest(&mut self) {
        self.comparisons.digest_began = self.node.now();
    }

    /// A task that is shorter than a tick includes one with a probability in proportion to its time. So the pause is also long
    /// enough for those, on average.
    pub(super) fn finish_digest(&mut self, report: StateReport) {
        let now = self.node.now();
        let ticks = now.saturating_sub(self.comparisons.digest_began);
        if ticks > 0 {
            self.comparisons.pause_end = now.saturating_add(ticks.saturating_add(1).saturating_mul(PAUSE_FACTOR));
        }
        self.comparisons.asked.remove(&report.digest.index);
        self.comparisons.last_report = Some(report);
        self.events.push_back(Event::StateDigested(report));
    }

    /// Call this at the start, and after each task.
    pub(crate) fn update_digest_progress(&mut self) {
        let Some(digests) = self.applier.as_ref().and_then(|applier| applier.digests.as_ref()) else { return };
        let progress = digests.progress;
        let before = core::mem::replace(&mut self.comparisons.progress, progress);
        if progress.recorded > before.recorded {
            self.comparisons.first_change = None;
        }
        if progress.changed > before.changed.max(progress.recorded) {
            self.comparisons.last_change = self.node.now();
            self.comparisons.first_change.get_or_insert(self.node.now());
        }
        if progress.disputed != before.disputed {
            self.notice(progress.disputed.map_or(Notice::DisputeEnded, |index| Notice::Dispute { index }));
        }
        if let Some(refusal) = self.dispute() {
            self.revoke_reads(refusal);
            for reply in self.replies.iter_mut().filter(|reply| matches!(reply.outcome, Outcome::Applied { .. })) {
                reply.outcome = Outcome::Unknown;
            }
        }
    }

    fn lacks_digest_entry(&self) -> bool {
        let is_lacking =
            self.needed_digest_entry().is_some() || self.node.last_applied() < self.comparisons.stops_after;
        is_lacking
            && self.limits.compares_states()
            && self.dispute().is_none()
            && !self.is_halted()
            && self.blocked_at().is_none()
    }

    fn needed_digest_entry(&self) -> Option<LogIndex> {
        let DigestProgress { loaded, restored, changed, replayed, recorded, disputed } = self.comparisons.progress;
        if let Some(disputed) = disputed {
            return Some(disputed.max(recorded.next()));
        }
        // A database may have changed while the server was down. A server's own snapshot has a digest.
        let unconfirmed = if self.facts.is_durable { loaded } else { restored };
        let needed = replayed.max(unconfirmed).max(changed.min(self.comparisons.stops_after));
        (needed > recorded).then_some(needed)
    }

    fn ask_for_digest_entry(&mut self) {
        match self.needed_digest_entry().zip(self.node.leader()).filter(|_| !self.is_halted()) {
            Some((index, leader)) if leader == self.node.id() => self.on_ask_digest_entry(index),
            Some((index, leader)) => self.send_cluster_message(leader, None, Content::AskDigestEntry(index)),
            None => {}
        }
    }

    fn begin_comparison(&mut self) {
        // The entries of earlier terms may contain a digest entry.
        if self.has_applied_as_leader(LogIndex(0)) && self.has_free_space() {
            let index = self.node.log().last().index;
            self.comparisons.round = Some((index, self.node.now()));
            self.comparisons.first_change = None;
            self.ask_for_digests(index);
        }
    }

    fn ask_for_digests(&mut self, index: LogIndex) {
        let Some(leader) = self.node.as_leader().filter(|_| !self.is_halted()) else { return };
        let followers: Vec<NodeId> = leader.followers().iter().map(|(id, _)| *id).collect();
        for to in followers {
            self.send_cluster_message(to, None, Content::AskDigest(index));
        }
        self.on_ask_digest(self.node.id(), index);
    }

    fn open_round(&self) -> Option<(LogIndex, u64)> {
        self.comparisons.round.filter(|(index, _)| *index > self.last_recorded())
    }

    /// Whether the round has no result, and may never get one: a server may have passed its entry.
    fn is_round_outdated(&self) -> bool {
        self.open_round().is_some_and(|(index, _)| index < self.node.log().last().index) && self.has_round_ended()
    }

    /// The pause is only known after the leader's own digest.
    fn has_round_ended(&self) -> bool {
        self.comparisons.asked.is_empty()
            && self.open_round().is_none_or(|(_, began)| self.is_older(began, ROUND_TIMEOUTS))
    }

    /// Includes the digest entries that this leader has appended, but not applied yet.
    fn last_recorded(&self) -> LogIndex {
        let decided = self.node.as_leader().map(|leader| leader.state_digests.last_decided);
        self.comparisons.progress.recorded.max(decided.unwrap_or_default())
    }

    fn is_older(&self, tick: u64, election_timeouts: u64) -> bool {
        self.node.now().saturating_sub(tick) >= self.election_timeouts(election_timeouts)
    }
}

/// A round begins this number of election timeouts after the last change.
const QUIET_TIMEOUTS: u64 = 3;

/// If the changes continue, a round begins this number of election timeouts after the first one.
const UNRECORDED_TIMEOUTS: u64 = 16;

/// After this number of election timeouts, a new round may replace one without a result.
const ROUND_TIMEOUTS: u64 = 3;

/// A server waits this number of election timeouts for a digest entry that it needs.
const WAIT_TIMEOUTS: u64 = 3;

const ATTEMPTS_PER_TIMEOUT: u64 = 3;

/// Limits digests to about 3 % of the time.
const PAUSE_FACTOR: u64 = 32;

/// A server that lags by more rounds skips some.
const ASKED_MAX: usize = 4;
