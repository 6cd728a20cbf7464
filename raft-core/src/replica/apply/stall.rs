//! Keeps the leadership away from a server whose state machine hangs (fault A6).
//!
//! The state machine runs in *tasks* on another thread. So such a leader still sends heartbeats, but answers no client
//! and fires no timer. It cannot tell by itself whether its state machine hangs, or a command is slow on every server.
//! So it compares itself with its followers:
//!
//! 1. A state machine is *stalled* once a task has run for [`STALL_TIMEOUTS`]. A leader then asks its followers for
//!    their health.
//! 2. A healthy voter reports that it has applied all entries of that task: it has *overtaken* the leader.
//! 3. The leader waits until the task has taken twice as long as at that report, and then transfers its leadership.
//!
//! A stalled server lets the others win elections. It only waits for a while, because no other log may be up-to-date.
//!
//! A server that a panic has blocked is stalled too, and does not wait in step 3.

use alloc::vec::Vec;

use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::event::Event;
use crate::types::message::Body;
use crate::types::message::cluster_request::{Content, Health};
use crate::types::notice::Notice;
use crate::types::{LogIndex, NodeId};

/// Measures the running task of the state machine.
#[derive(Debug, Default)]
pub(in crate::replica) struct TaskTimer {
    /// The last applied entry after the task.
    last: LogIndex,
    /// The ticks since the task began. They also count after its end, so they only have a meaning while it runs.
    ticks: u64,
    /// The number of these ticks since this server last had a leader.
    leaderless_ticks: u64,
    /// The number of these ticks since this server became the leader; 0 on a follower.
    leading_ticks: u64,
    /// The value of `leading_ticks` from which on a transfer is due. `None` until a follower has applied `last`.
    transfer_at: Option<u64>,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Starts to measure a task that applies the entries up to `last`.
    pub(crate) fn start_task_timer(&mut self, last: LogIndex) {
        self.task_timer = TaskTimer { last, ..TaskTimer::default() };
    }

    /// Whether the running task began before the last tick.
    pub(in crate::replica) const fn has_task_seen_tick(&self) -> bool {
        self.is_machine_away() && self.task_timer.ticks > 0
    }

    /// Whether the running task has taken too long, or a panic has blocked the state machine.
    pub(in crate::replica) fn is_stalled(&self) -> bool {
        let hangs = self.is_machine_away() && self.task_timer.ticks >= self.node.election_timeouts(STALL_TIMEOUTS);
        hangs || self.blocked_at().is_some()
    }

    /// Whether a task has run for an election timeout. A leader then holds back forwarded writes (`writes/cost.rs`).
    ///
    /// A stalled state machine does not count: the followers continue without it.
    pub(crate) fn is_behind(&self) -> bool {
        self.is_machine_away() && self.task_timer.ticks >= self.node.election_timeouts(1) && !self.is_stalled()
    }

    /// Advances the timer of the task. A stalled leader asks its followers for their health once per heartbeat
    /// interval.
    pub(in crate::replica) fn tick_stall(&mut self) {
        let is_leader = self.node.as_leader().is_some();
        let task = &mut self.task_timer;
        task.ticks = task.ticks.saturating_add(1);
        task.leaderless_ticks = if self.node.leader().is_none() { task.leaderless_ticks.saturating_add(1) } else { 0 };
        if is_leader {
            task.leading_ticks = task.leading_ticks.saturating_add(1);
        } else {
            task.leading_ticks = 0;
            task.transfer_at = None;
        }

        let Some(leader) = self.node.as_leader() else { return };
        if !self.is_stalled() || !self.node.is_heartbeat_due() {
            return;
        }
        let followers: Vec<NodeId> = leader.followers().iter().map(|(id, _)| *id).collect();
        let token = self.effects.next_token();
        for to in followers {
            self.effects.send(to, Content::AskHealth(token));
        }
    }

    /// Transfers the leadership of a stalled server to `target`, if its report shows that it has applied the entry at
    /// which this server is stuck.
    pub(in crate::replica) fn transfer_if_overtaken(&mut self, target: NodeId, health: &Health) {
        let panicked_at = self.blocked_at().map(|step| step.index);
        let stuck_at = panicked_at.unwrap_or(self.task_timer.last);
        let is_overtaken = self.is_stalled() && health.applied.is_some_and(|applied| applied >= stuck_at);
        if !is_overtaken || self.node.transfer_refusal(target).is_some() {
            return;
        }

        // The first such report sets the time of the transfer. A slow command may be just about to finish here too, so
        // the task gets the same time again. After a panic, waiting does not help.
        let pause = self.node.election_timeouts(STALL_TIMEOUTS);
        let task = &mut self.task_timer;
        let first_due = if panicked_at.is_some() { 0 } else { task.leading_ticks.saturating_mul(2) };
        let due = *task.transfer_at.get_or_insert(first_due);
        if task.leading_ticks < due {
            return;
        }

        // A transfer may fail, and each attempt delays the writes of the followers. So the next one waits.
        task.transfer_at = Some(task.leading_ticks.saturating_add(pause));
        self.effects.notice(Notice::MachineStalled { target });
        self.handle(Event::TransferLeadership(target));
    }

    /// Whether this server drops the message, because it is stalled and the message could make it a candidate.
    pub(in crate::replica) fn declines_election(&self, body: &Body) -> bool {
        matches!(body, Body::TimeoutNow | Body::PreVoteResponse(..))
            && self.is_stalled()
            && self.task_timer.leaderless_ticks < self.node.election_timeouts(DECLINE_TIMEOUTS)
    }
}

/// A state machine is stalled after a task has run for this number of election timeouts: 1.5 s by default.
const STALL_TIMEOUTS: u64 = 5;

/// A stalled server becomes a candidate only after this number of election timeouts without a leader. That leaves the
/// others time to win an election first.
const DECLINE_TIMEOUTS: u64 = 4;
