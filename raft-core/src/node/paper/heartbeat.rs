//! Heartbeats (§5.2), and when a leader steps down.
//!
//! The leader sends a heartbeat to each follower at a fixed interval, so that no follower starts an election. A leader
//! that can no longer commit must stop: its heartbeats would keep the others from electing a new one. It steps down if,
//! for an election timeout,
//!
//! * no quorum has responded (check-quorum, dissertation §6.2; fault E9), or
//! * its disk has completed no write (fault E14). A disk that has been slow gets more time (fault E15). So does one
//!   while the followers have not stored the entries either: the servers may share a device that pauses, and an
//!   election would not help.

use crate::node::Node;
use crate::node::state::progress::ProgressState;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::error::Fault;
use crate::types::message::{AppendEntriesResponse, Body, Heartbeat, HeartbeatResponse};
use crate::types::notice::StepDownReason;

impl<S: Storage> Node<S> {
    /// `Some` if this leader can no longer commit entries. Called once per tick.
    pub(crate) fn reason_to_step_down(&self) -> Option<StepDownReason> {
        let timeout = self.config.election_timeout_ticks;
        let has_committed_all = self.log.commit_index() == self.log.last().index;
        // If all entries are committed, the followers' disks work, and one of them can lead. Otherwise they may be
        // stalled too, so the leader waits longer.
        if self.disk.is_stalled(timeout) && (has_committed_all || self.disk.is_beyond_slow(timeout)) {
            mark!(DiskStallStepDown);
            return Some(StepDownReason::DiskStalled);
        }
        if !self.has_active_quorum() {
            mark!(CheckQuorumStepDown);
            return Some(StepDownReason::NoQuorum);
        }
        None
    }

    /// Leaders 1 (Figure 2): repeat heartbeats, so that no follower starts an election.
    pub(in crate::node) fn tick_heartbeat(&mut self) {
        if self.advance_heartbeat_timer() {
            self.broadcast_heartbeat();
        }
    }

    /// Counts ticks that a busy leader has missed towards its next heartbeat, because the timers of its followers have
    /// run.
    pub(in crate::node) fn on_ticks_skipped(&mut self, count: u32) {
        if let Role::Leader(leader) = &mut self.role {
            leader.heartbeat_elapsed = leader.heartbeat_elapsed.saturating_add(count);
        }
    }

    /// Returns whether heartbeats are due: the interval has passed, or reads wait for a round that went to some
    /// followers only. The next interval then begins.
    fn advance_heartbeat_timer(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        leader.heartbeat_elapsed = leader.heartbeat_elapsed.saturating_add(1);
        // A busy leader sends the rounds for reads only to its fastest followers. One of them may have failed.
        let has_skipped_followers = leader.fastest.tick();
        let repeats_round = has_skipped_followers && leader.reads.in_flight() > 0;
        if leader.heartbeat_elapsed < self.config.heartbeat_ticks && !repeats_round {
            return false;
        }
        leader.heartbeat_elapsed = 0;
        if let Some(window) = self.config.lease_window() {
            // A leader lease is measured from the send time of a heartbeat, which is recorded per round.
            leader.reads.start_round(self.now, Some(window));
        }
        true
    }

    /// Adopts the commit index of a heartbeat, and responds.
    ///
    /// With an entry of the leader's own term at its end, this log is a prefix of the leader's (§5.3), so the leader's
    /// commit index applies to it. Without such an entry the log may differ from the leader's (fault L3).
    pub(in crate::node) fn on_heartbeat(&mut self, from: NodeId, request: Heartbeat) {
        if self.log.last().term == self.current_term {
            self.log.commit(request.leader_commit);
        }
        self.report_lost_entries(from, &request);
        let response = HeartbeatResponse { round: request.round, is_watched: self.is_watched() };
        self.send(from, Body::HeartbeatResponse(response));
    }

    /// The commit index of a heartbeat is limited to the entries that this server has acknowledged. If its log is
    /// shorter, it has lost some of them (fault D11).
    fn report_lost_entries(&mut self, leader: NodeId, request: &Heartbeat) {
        let last_log_index = self.log.last().index;
        if request.leader_commit > last_log_index {
            let response = AppendEntriesResponse::EntriesLost { last_log_index };
            self.send(leader, Body::AppendEntriesResponse(response));
        }
    }

    /// The follower is reachable: send what it lacks. An earlier append may have been lost, so one more is sent even if
    /// the follower's window is full.
    pub(in crate::node) fn on_heartbeat_response(
        &mut self,
        from: NodeId,
        response: HeartbeatResponse,
    ) -> Result<(), Fault> {
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.follower_mut(from) else { return Ok(()) };
        progress.is_watched = response.is_watched;
        progress.resume(self.now, self.config.retry_ticks(progress.chunks().in_flight_bytes()));
        if progress.match_index() < last || progress.state() != ProgressState::Replicate {
            self.replicate(from, true, &mut None)?;
        }
        self.settle_heartbeat(from, response.round)
    }

    /// Sends a heartbeat to each follower that lacks the commit index, if its clients should not wait for the next
    /// regular message.
    pub(in crate::node) fn announce_commit_index(&mut self) {
        for at in 0.. {
            let Role::Leader(leader) = &self.role else { return };
            let Some((follower, progress)) = leader.followers().get(at) else { return };
            // While an append is in flight, a watcher waits for its response: the next append often carries the index.
            let is_idle = progress.state() == ProgressState::Replicate && progress.in_flight() == 0;
            let is_urgent = progress.awaits_commit() || (progress.is_watched && is_idle);
            if is_urgent && progress.lacks_commit(self.log.commit_index()) {
                self.send_heartbeat(*follower);
            }
        }
    }

    /// Records whether clients wait for each commit on this server. `false` takes effect after an election timeout, so
    /// that a client can renew its watch meanwhile.
    pub(in crate::node) fn set_watched(&mut self, is_watched: bool) {
        let end_of_delay = self.now.saturating_add(self.config.election_timeout_ticks.into());
        self.watched_until = if is_watched { u64::MAX } else { self.watched_until.min(end_of_delay) };
    }

    pub(crate) const fn is_watched(&self) -> bool {
        self.now < self.watched_until
    }

    /// Whether a quorum has responded within the last election timeout, or somewhat longer on a slow link.
    fn has_active_quorum(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let timeout = u64::from(self.config.election_timeout_ticks.saturating_add(self.extra_silence_ticks()));
        let is_active = |last_active: u64| self.now.saturating_sub(last_active) < timeout;
        self.configurations.current().is_quorum(|voter| {
            voter == self.config.id || leader.follower(voter).is_some_and(|progress| is_active(progress.last_active))
        })
    }
}
