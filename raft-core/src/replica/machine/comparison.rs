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
//! * the log has passed a multiple of [`state_digest_every`](Limits::state_digest_every).
//!
//! A digest may read the whole state. It is therefore a task of its own, after which the leader pauses [`PAUSE_FACTOR`]
//! times as long. Only a server that *needs* a digest entry ends that pause: it stops, has a dispute, or has an
//! *unverified state*. That is a state from a replay, a database or another server that no digest entry has confirmed
//! yet.

use alloc::collections::BTreeSet;

use super::digests::{DigestProgress, OwnDigests};
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::request::Limits;
use crate::traits::storage::Storage;
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::message::StateReport;
use crate::types::message::cluster_request::Content;
use crate::types::notice::Notice;
use crate::types::{Digest, LogIndex, NodeId};

/// The state of the comparisons on this server. All times are ticks.
#[derive(Debug, Default)]
pub(super) struct Comparisons {
    /// See [`Limits::state_digest_every`]. `None` if the servers don't compare their states.
    every: Option<u64>,
    /// Whether the state is in a database.
    is_durable: bool,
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

impl Comparisons {
    pub(super) fn new(limits: &Limits, is_durable: bool) -> Self {
        Self { every: limits.state_digest_every.filter(|_| limits.compares_states()), is_durable, ..Self::default() }
    }

    /// Asks the cluster to record a digest that covers all commands in this server's log, unless there is one. The next
    /// start checks its replay against it.
    pub(super) fn request_digest_entry(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        self.stops_after = node.log().last().index;
        self.waited = 0;
        self.ask_for_digest_entry(node, effects);
    }

    /// Whether this server waits for the [digest entry](Self::request_digest_entry) for its state. It gives up after
    /// three election timeouts, not counting the time in which its state machine works.
    pub(super) fn awaits_digest_entry(&self, node: &Node<impl Storage>, is_blocked: bool) -> bool {
        self.lacks_digest_entry(node, is_blocked) && self.waited < node.election_timeouts(WAIT_TIMEOUTS)
    }

    /// Returns the refusal for all requests while the servers have different states, and none has a majority. This
    /// server then refuses reads and writes, and the caller must not read its state machine.
    pub(super) fn dispute(&self) -> Option<Refusal> {
        self.progress.disputed.map(|index| Refusal::StatesDiffer { index })
    }

    /// Counts the wait for a digest entry, and regularly repeats the open requests, whose messages may be lost.
    pub(super) fn tick(
        &mut self,
        node: &Node<impl Storage>,
        is_blocked: bool,
        is_working: bool,
        effects: &mut Effects,
    ) {
        // The time in which a task has the state machine does not count: a long replay or digest is progress.
        if self.lacks_digest_entry(node, is_blocked) && !is_working {
            self.waited = self.waited.saturating_add(1);
        }

        let retry_ticks = node.election_timeouts(1).div_ceil(ATTEMPTS_PER_TIMEOUT);
        if node.now().is_multiple_of(retry_ticks) {
            if let Some((index, _)) = self.open_comparison(node) {
                self.ask_for_digests(node, index, effects);
            }
            self.ask_for_digest_entry(node, effects);
        }
    }

    /// Begins a routine comparison, if this server leads and one of the conditions at the top of this file holds.
    pub(super) fn begin_if_due(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let Self { progress, pause_end, first_change, last_change, latest, .. } = *self;
        // The last entry that needs no further comparison: it is recorded, or the current comparison may still record
        // it.
        let covered = match latest {
            Some((index, _)) if !self.is_comparison_outdated(node) => index.max(progress.recorded),
            _ => progress.recorded,
        };
        let has_new_state = progress.changed.max(progress.loaded) > covered;
        if !has_new_state || node.now() < pause_end {
            return;
        }

        let interval = |index: LogIndex| self.every.and_then(|every| index.0.checked_div(every));
        let has_passed_multiple = interval(node.log().last().index) > interval(covered);
        let is_quiet = node.is_older(last_change, QUIET_TIMEOUTS);
        let has_old_change = first_change.is_some_and(|first| node.is_older(first, UNRECORDED_TIMEOUTS));
        let is_due = has_passed_multiple || is_quiet || has_old_change;
        if is_due && self.has_comparison_ended(node) {
            self.begin_comparison(node, effects);
        }
    }

    /// Handles the request of a member that needs a digest entry for the entry at `index`, or a later one. Begins a
    /// comparison unless the current one will provide that.
    pub(super) fn on_ask_digest_entry(&mut self, node: &Node<impl Storage>, index: LogIndex, effects: &mut Effects) {
        let Self { progress, latest, pause_end, .. } = *self;
        let last = node.log().last().index;
        // A comparison that has failed is repeated only after the pause, unless a dispute blocks all clients meanwhile.
        let may_repeat = self.is_comparison_outdated(node) && (progress.disputed.is_some() || node.now() >= pause_end);
        // The first comparison for this entry does not wait for the pause.
        let is_first_comparison = latest.is_none_or(|(asked, _)| asked < index);
        // A comparison is about the end of this log, so it could not cover a later entry.
        let can_help = index > self.last_recorded(node) && index <= last;
        if (may_repeat || is_first_comparison) && can_help {
            self.begin_comparison(node, effects);
        }
    }

    /// Handles the leader's request for the digest after the entry at `index`. A task computes it once that entry is
    /// applied.
    pub(super) fn on_ask_digest(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        index: LogIndex,
        effects: &mut Effects,
    ) {
        // The request is from a former leader, or its comparison has ended.
        if node.leader() != Some(from) || index <= self.progress.recorded {
            return;
        }

        // The leader repeats its request until the comparison ends. The report is then sent again, without a second
        // digest.
        if let Some(report) = self.last_report.filter(|report| report.digest.index == index) {
            effects.tell_node(Event::StateDigested(StateReport { is_disputed: self.dispute().is_some(), ..report }));
        } else if self.asked.len() < ASKED_MAX {
            self.asked.insert(index);
        }
    }

    /// Handles the leader's request for the whole digest after the entry at `index`. The first request orders the
    /// digest, and a repetition gets the response once a task has computed it.
    pub(super) fn on_ask_whole_digest(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        index: LogIndex,
        effects: &mut Effects,
    ) {
        let Self { asked, whole_asked, whole, .. } = self;
        // The request is from a former leader, or from an earlier check.
        if node.leader() != Some(from) || Some(index) < *whole_asked {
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
            effects.send(from, Content::WholeDigest(index, *whole));
        }
    }

    /// Drops the comparison and the requests of the previous leader.
    pub(super) fn on_leader_changed(&mut self, node: &Node<impl Storage>) {
        self.latest = None;
        self.asked.clear();
        self.whole_asked = None;
        // A new leader gets the whole time to record a digest.
        if node.leader().is_some() {
            self.waited = 0;
        }
    }

    /// Returns the next entry after which the state machine must compute a digest.
    pub(super) fn next_digest(&mut self, digests: &OwnDigests) -> Option<LogIndex> {
        let asked = &mut self.asked;
        // A request may arrive after a later batch was applied. The state that it asks for no longer exists.
        while asked.first().is_some_and(|index| digests.has_passed(*index)) {
            asked.pop_first();
        }
        asked.first().copied()
    }

    /// Notes the beginning of a digest, whose duration decides the next pause.
    pub(super) fn begin_digest(&mut self, node: &Node<impl Storage>) {
        self.digest_began = node.now();
    }

    /// Passes a computed digest to the node, which reports it to the leader, and begins the pause. `whole` has both
    /// halves, also during an upgrade.
    pub(super) fn finish_digest(
        &mut self,
        node: &Node<impl Storage>,
        report: StateReport,
        whole: Digest,
        effects: &mut Effects,
    ) {
        let now = node.now();
        let ticks = now.saturating_sub(self.digest_began);
        // A task that is shorter than a tick includes one with a probability in proportion to its time. So the pause is
        // also long enough for those, on average.
        if ticks > 0 {
            self.pause_end = now.saturating_add(ticks.saturating_add(1).saturating_mul(PAUSE_FACTOR));
        }

        if self.whole_asked == Some(report.digest.index) {
            self.whole = Some(whole);
        }
        self.asked.remove(&report.digest.index);
        self.last_report = Some(report);
        effects.tell_node(Event::StateDigested(report));
    }

    /// Copies the progress from the state machine, and reacts to changes of the state and to disputes. Call this at the
    /// start, and after each task.
    pub(super) fn update(&mut self, node: &Node<impl Storage>, progress: DigestProgress, effects: &mut Effects) {
        let before = core::mem::replace(&mut self.progress, progress);

        if progress.recorded > before.recorded {
            self.first_change = None;
        }

        // A change counts only if no digest entry covers it yet. In a replay, one often does.
        if progress.changed > before.changed.max(progress.recorded) {
            self.last_change = node.now();
            self.first_change.get_or_insert(node.now());
        }

        if progress.disputed != before.disputed {
            effects.notice(progress.disputed.map_or(Notice::DisputeEnded, |index| Notice::Dispute { index }));
        }
    }

    /// Whether this server has a reason to wait for a digest entry.
    fn lacks_digest_entry(&self, node: &Node<impl Storage>, is_blocked: bool) -> bool {
        // A server that stops must first apply its log, to find out whether that changes the state.
        let is_lacking = self.needed_digest_entry().is_some() || node.last_applied() < self.stops_after;
        // In these cases, a wait would probably only end with its timeout.
        let is_stuck = self.dispute().is_some() || node.is_halted() || is_blocked;
        is_lacking && self.every.is_some() && !is_stuck
    }

    /// Returns the entry that a new digest entry must cover for this server, or `None` if it needs none.
    fn needed_digest_entry(&self) -> Option<LogIndex> {
        let DigestProgress { loaded, restored, changed, replayed, recorded, disputed } = self.progress;
        // Only a new digest entry ends a dispute, so the index must be after the last recorded one.
        if let Some(disputed) = disputed {
            return Some(disputed.max(recorded.next()));
        }

        // A database may have changed while the server was down. A state in memory is unverified only if it came from
        // another server: a server's own snapshot has a digest.
        let unverified = if self.is_durable { loaded } else { restored };
        // The next start checks its replay against a digest of the changes before the stop.
        let changed_before_stop = changed.min(self.stops_after);
        let needed = replayed.max(unverified).max(changed_before_stop);
        if needed > recorded { Some(needed) } else { None }
    }

    /// Asks the leader, which may be this server, for the digest entry that this server needs.
    fn ask_for_digest_entry(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        if node.is_halted() {
            return;
        }
        let Some(index) = self.needed_digest_entry() else { return };
        let Some(leader) = node.leader() else { return };
        effects.send(leader, Content::AskDigestEntry(index));
    }

    /// Begins a comparison for the last entry of the log. Does nothing unless this server leads.
    fn begin_comparison(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        // A new leader first applies the entries of earlier terms, which may contain a digest entry; index 0 asks for
        // no entry beyond those. With a full disk, it could not record the result.
        if node.has_applied_as_leader(LogIndex(0)) && node.has_free_space() {
            let index = node.log().last().index;
            self.latest = Some((index, node.now()));
            self.first_change = None;
            self.ask_for_digests(node, index, effects);
        }
    }

    /// Asks all members, including this leader, for their digests after the entry at `index`.
    fn ask_for_digests(&mut self, node: &Node<impl Storage>, index: LogIndex, effects: &mut Effects) {
        if node.as_leader().is_some() {
            for to in node.follower_ids().chain([node.id()]) {
                effects.send(to, Content::AskDigest(index));
            }
        }
    }

    /// Returns the entry and the beginning of the last comparison, if its result is not recorded yet.
    fn open_comparison(&self, node: &Node<impl Storage>) -> Option<(LogIndex, u64)> {
        self.latest.filter(|(index, _)| *index > self.last_recorded(node))
    }

    /// Whether the comparison has no result, and may never get one: a server may have passed its entry.
    fn is_comparison_outdated(&self, node: &Node<impl Storage>) -> bool {
        self.open_comparison(node).is_some_and(|(index, _)| index < node.log().last().index)
            && self.has_comparison_ended(node)
    }

    /// Whether the last comparison has a result, or has timed out. It does not end before the leader's own digest,
    /// because the pause is only known after that.
    fn has_comparison_ended(&self, node: &Node<impl Storage>) -> bool {
        self.asked.is_empty()
            && self.open_comparison(node).is_none_or(|(_, began)| node.is_older(began, COMPARISON_TIMEOUTS))
    }

    /// The last entry whose digest is recorded. Includes the digest entries that this leader has appended, but not
    /// applied yet.
    fn last_recorded(&self, node: &Node<impl Storage>) -> LogIndex {
        let decided = node.as_leader().map(|leader| leader.state_digests.last_decided);
        self.progress.recorded.max(decided.unwrap_or_default())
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
