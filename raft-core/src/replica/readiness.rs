//! Decides whether this server is ready: it has a leader, and has caught up. A rolling restart waits for that before it
//! stops the next server, so a premature answer could cost the cluster its quorum (fault P7).
//!
//! This part owns the measurements for that, and changes nothing else.
//!
//! A follower cannot see in a heartbeat how far it is behind, because the commit index there is limited to the entries
//! that it has acknowledged. So it measures that with *lag checks*. A lag check asks the leader for a read index, and
//! ends when that entry is applied. The state then has everything that was committed when the lag check began. A leader
//! uses its own commit index.
//!
//! The server has caught up once a lag check is short. It has fallen behind once the last complete lag check began long
//! ago. The second limit is much higher than the first, so that the result does not alternate under a steady load.
//!
//! After a restart, a server may have replayed commands that no digest in the log covers. It then also waits until the
//! servers have compared their states. So a rolling restart ends at the first server whose release applies these
//! commands differently (fault A1).
//!
//! These rules give the *read readiness*: whether the server can answer reads. A ready server must also take part in
//! writes. So a voter that rejoins must have its vote again. And the server must have no *write stall*, in which its
//! disk completes no write, or it leads and commits nothing. Lag checks cannot show a write stall of a quorum, because
//! nothing is committed then, so no server falls behind.

use core::time::Duration;

use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::LogIndex;
use crate::types::action::RoleName;
use crate::types::event::Event;
use crate::types::notice::Notice;
use crate::types::readiness::Readiness;

/// The measurements from which the readiness follows.
#[derive(Debug, Default)]
pub(super) struct ReadinessMonitor {
    lag: LagMonitor,
    write_monitor: WriteMonitor,
}

/// The conditions under which even a current state machine serves no clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hindrances {
    /// Whether it waits for an operator after a panic.
    pub(super) is_blocked: bool,
    /// Whether the servers' states differ.
    pub(super) is_disputed: bool,
    /// Whether it waits until the servers have compared their states.
    pub(super) awaits_comparison: bool,
    /// Whether it was removed from the cluster.
    pub(super) has_left: bool,
}

/// Measures how far the state of this server is behind the cluster.
#[derive(Debug, Default)]
struct LagMonitor {
    /// The monotonic time at the last tick.
    ticked_at: Duration,
    /// The lag check in progress.
    check: Option<LagCheck>,
    /// The beginning of the last complete lag check: the state has all that was committed then. `None` unless the
    /// server has caught up.
    current_at: Option<Moment>,
}

/// Detects a write stall. It counts ticks, so the time in which the process was paused or overloaded does not count.
#[derive(Debug, Default)]
struct WriteMonitor {
    /// The commit index at the last tick.
    commit_index: LogIndex,
    /// The ticks for which this leader has waited to commit the entry after that.
    uncommitted_ticks: u32,
    /// The kind of the write stall, if there is one.
    stall: Option<Readiness>,
}

/// One measurement of the lag.
#[derive(Clone, Copy, Debug)]
struct LagCheck {
    began: Moment,
    /// The sequence number of the last request for a read index before the lag check. Only the response to a later
    /// request counts.
    sequence: u64,
    /// The entry that ends the lag check when it is applied. `None` until the leader has named it.
    target: Option<LogIndex>,
}

/// A point in time, by the ticks of the node and by the monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Moment {
    tick: u64,
    time: Duration,
}

/// A duration: the longer of a fixed time and a number of election timeouts. Those are longer on a slow network, where
/// a fixed time might never be enough.
#[derive(Clone, Copy, Debug)]
struct Span {
    time: Duration,
    election_timeouts: u64,
}

impl ReadinessMonitor {
    /// Discards all measurements of the lag, so that the server must catch up again.
    pub(super) const fn reset(&mut self) {
        self.lag.check = None;
        self.lag.current_at = None;
    }

    /// Whether this server has a leader, has caught up, and takes part in writes. `awaits_vote` is whether it was a
    /// voter, and its rejoin has not ended.
    pub(super) fn readiness(&self, node: &Node<impl Storage>, state: Hindrances, awaits_vote: bool) -> Readiness {
        match (self.read_readiness(node, state), self.write_monitor.stall) {
            (failure @ (Readiness::Halted | Readiness::StatesDiffer), _) => failure,
            // A disk that hangs also makes its server fall behind, or step down. Report the cause.
            (_, Some(stall)) => stall,
            (Readiness::Ready | Readiness::CatchingUp, None) if awaits_vote => Readiness::Rejoining,
            (readiness, None) => readiness,
        }
    }

    /// Whether this server has a leader and has caught up.
    pub(super) fn read_readiness(&self, node: &Node<impl Storage>, state: Hindrances) -> Readiness {
        // A server that waits for an operator after a panic serves no client, so it is reported like a halted one.
        if state.is_blocked {
            Readiness::Halted
        } else if state.is_disputed && !node.is_halted() {
            Readiness::StatesDiffer
        } else if state.has_left && !node.is_halted() {
            // No leader contacts this server any more, although the cluster may well have one.
            Readiness::NoMember
        } else if self.may_be_ready(node) && self.lag.current_at.is_some() && !state.awaits_comparison {
            Readiness::Ready
        } else {
            node.unmeasured_readiness()
        }
    }

    pub(super) const fn has_write_stall(&self) -> bool {
        self.write_monitor.stall.is_some()
    }

    /// Decides whether this server has a write stall, and reports each change.
    pub(super) fn tick_write_stall(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        // A halted server has reported the real cause.
        if node.is_halted() {
            return;
        }
        let commit_index = node.commit_index();
        let awaits_commit = node.role() == RoleName::Leader && node.log().last().index > commit_index;
        let monitor = &mut self.write_monitor;
        if !awaits_commit || monitor.commit_index != commit_index {
            monitor.commit_index = commit_index;
            monitor.uncommitted_ticks = 0;
        } else if !node.is_transferring() {
            // A large entry on a narrow link only suspends the count. It must not restart it, because the leader also
            // repeats such an entry to a follower whose disk hangs.
            monitor.uncommitted_ticks = monitor.uncommitted_ticks.saturating_add(1);
        }

        let stall = if self.is_write_stall(node, node.disk().stalled_ticks()) {
            Some(Readiness::DiskStalled)
        } else if self.is_write_stall(node, self.write_monitor.uncommitted_ticks) {
            Some(Readiness::CommitStalled)
        } else {
            None
        };
        if self.write_monitor.stall != stall {
            self.write_monitor.stall = stall;
            effects.notice(stall.map_or(Notice::WriteStallEnded, Notice::WriteStall));
        }
    }

    /// Begins, continues or ends a lag check, and decides whether this server has caught up.
    pub(super) fn tick_lag(&mut self, node: &Node<impl Storage>, time: Duration, effects: &mut Effects) {
        // A process that was paused has missed its ticks, so only the clock shows how old its state is.
        let pause = time.saturating_sub(self.lag.ticked_at);
        self.lag.ticked_at = time;
        if !self.may_be_ready(node) || pause > LAG_MAX.time {
            return self.reset();
        }
        let has_fallen_behind = self.lag.current_at.is_some_and(|at| self.has_passed(node, LAG_MAX, at, time));
        if has_fallen_behind {
            self.lag.current_at = None;
        }

        let Some(mut check) = self.lag.check.or_else(|| self.begin_lag_check(node, time)) else { return };
        if check.target.is_none() {
            check.target = self.find_target(node, check.sequence, effects);
        }
        let is_complete = check.target.is_some_and(|target| target <= node.last_applied());
        if !is_complete {
            self.lag.check = Some(check);
            return;
        }

        // Only a short lag check makes a server ready. To stay ready, any complete lag check is enough.
        self.lag.check = None;
        let was_ready = self.lag.current_at.is_some();
        if was_ready || !self.has_passed(node, SHORT_LAG_CHECK, check.began, time) {
            self.lag.current_at = Some(check.began);
        }
    }

    /// Whether only its lag can keep this server from being ready: it is a member, has a leader, and is not receiving a
    /// snapshot.
    fn may_be_ready(&self, node: &Node<impl Storage>) -> bool {
        node.unmeasured_readiness() == Readiness::CatchingUp && node.active_incoming_snapshot().is_none()
    }

    /// Returns a new lag check, or `None` if it is too early. A server that has caught up begins only one lag check per
    /// election timeout, because each costs a request to the leader.
    fn begin_lag_check(&self, node: &Node<impl Storage>, time: Duration) -> Option<LagCheck> {
        let began = Moment { tick: node.now(), time };
        if self.lag.current_at.is_some_and(|at| began.tick.saturating_sub(at.tick) < node.election_timeouts(1)) {
            return None;
        }
        Some(LagCheck { began, sequence: node.forwarded_reads().sequence(), target: None })
    }

    /// Returns an index that covers all entries that were committed when the lag check began, or `None` if that is not
    /// known yet. A follower then asks the leader for it.
    fn find_target(&self, node: &Node<impl Storage>, sequence: u64, effects: &mut Effects) -> Option<LogIndex> {
        if node.role() == RoleName::Leader {
            // The commit index of a new leader may be too low until an entry of its own term is committed (§8).
            return if node.has_committed_in_term() { Some(node.commit_index()) } else { None };
        }

        let index = node.forwarded_reads().index_after(sequence);
        if index.is_none() {
            effects.tell_node(Event::RequestReadIndex);
        }
        index
    }

    /// Whether this number of ticks without progress is a write stall.
    fn is_write_stall(&self, node: &Node<impl Storage>, ticks: u32) -> bool {
        u64::from(ticks) >= node.election_timeouts(WRITE_STALL.election_timeouts)
            && node.config().tick.saturating_mul(ticks) >= WRITE_STALL.time
    }

    /// Whether more than `span` has passed, both by the clock and in ticks.
    fn has_passed(&self, node: &Node<impl Storage>, span: Span, since: Moment, time: Duration) -> bool {
        time.saturating_sub(since.time) > span.time
            && node.now().saturating_sub(since.tick) > node.election_timeouts(span.election_timeouts)
    }
}

/// A server has caught up after a lag check that took at most this long. Two such lag checks stay below `LAG_MAX`, so a
/// server that keeps this pace stays ready.
const SHORT_LAG_CHECK: Span = Span { time: Duration::from_millis(1500), election_timeouts: 1 };

/// A server has fallen behind if its last complete lag check began longer ago than this. Just before a lag check ends,
/// that age includes two lag checks, so this limit is about three times `SHORT_LAG_CHECK`.
const LAG_MAX: Span = Span { time: Duration::from_secs(5), election_timeouts: 3 };

/// A wait for a write or a commit is a stall from this length on. The slowest disk that is tolerated needs four
/// election timeouts per sync, and a write may wait for two syncs (fault E15).
const WRITE_STALL: Span = Span { time: Duration::from_secs(5), election_timeouts: 10 };
