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

use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::entry::skip::ApplyStep;
use crate::types::event::Event;
use crate::types::message::Body;
use crate::types::message::cluster_request::{Content, Health};
use crate::types::notice::Notice;
use crate::types::{LogIndex, NodeId};

/// Measures the running task of the state machine.
#[derive(Debug, Default)]
pub(super) struct TaskTimer {
    /// Whether a task has the state machine.
    is_running: bool,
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

impl TaskTimer {
    /// Starts to measure a task that applies the entries up to `last`.
    pub(super) fn start(&mut self, last: LogIndex) {
        *self = Self { is_running: true, last, ..Self::default() };
    }

    pub(super) const fn stop(&mut self) {
        self.is_running = false;
    }

    /// Whether the running task began before the last tick.
    pub(super) const fn has_task_seen_tick(&self) -> bool {
        self.is_running && self.ticks > 0
    }

    /// Whether the running task has taken too long, or a panic has blocked the state machine.
    pub(super) fn is_stalled(&self, node: &Node<impl Storage>, blocked_at: Option<ApplyStep>) -> bool {
        let hangs = self.is_running && self.ticks >= node.election_timeouts(STALL_TIMEOUTS);
        hangs || blocked_at.is_some()
    }

    /// Whether a task has run for an election timeout. A leader then holds back forwarded writes (`writes/cost.rs`).
    ///
    /// A stalled state machine does not count: the followers continue without it.
    pub(super) fn is_behind(&self, node: &Node<impl Storage>, blocked_at: Option<ApplyStep>) -> bool {
        self.is_running && self.ticks >= node.election_timeouts(1) && !self.is_stalled(node, blocked_at)
    }

    /// Advances the timer of the task. A stalled leader asks its followers for their health once per heartbeat
    /// interval.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, blocked_at: Option<ApplyStep>, effects: &mut Effects) {
        let is_leader = node.as_leader().is_some();
        self.ticks = self.ticks.saturating_add(1);
        self.leaderless_ticks = if node.leader().is_none() { self.leaderless_ticks.saturating_add(1) } else { 0 };
        if is_leader {
            self.leading_ticks = self.leading_ticks.saturating_add(1);
        } else {
            self.leading_ticks = 0;
            self.transfer_at = None;
        }

        if !is_leader || !self.is_stalled(node, blocked_at) || !node.is_heartbeat_due() {
            return;
        }
        let token = effects.next_token();
        for to in node.follower_ids() {
            effects.send(to, Content::AskHealth(token));
        }
    }

    /// Transfers the leadership of a stalled server to `target`, if its report shows that it has applied the entry at
    /// which this server is stuck.
    pub(super) fn transfer_if_overtaken(
        &mut self,
        node: &Node<impl Storage>,
        target: NodeId,
        health: &Health,
        blocked_at: Option<ApplyStep>,
        effects: &mut Effects,
    ) {
        let panicked_at = blocked_at.map(|step| step.index);
        let stuck_at = panicked_at.unwrap_or(self.last);
        let is_overtaken =
            self.is_stalled(node, blocked_at) && health.applied.is_some_and(|applied| applied >= stuck_at);
        if !is_overtaken || node.transfer_refusal(target).is_some() {
            return;
        }

        // The first such report sets the time of the transfer. A slow command may be just about to finish here too, so
        // the task gets the same time again. After a panic, waiting does not help.
        let pause = node.election_timeouts(STALL_TIMEOUTS);
        let first_due = if panicked_at.is_some() { 0 } else { self.leading_ticks.saturating_mul(2) };
        let due = *self.transfer_at.get_or_insert(first_due);
        if self.leading_ticks < due {
            return;
        }

        // A transfer may fail, and each attempt delays the writes of the followers. So the next one waits.
        self.transfer_at = Some(self.leading_ticks.saturating_add(pause));
        effects.notice(Notice::MachineStalled { target });
        effects.tell_node(Event::TransferLeadership(target));
    }

    /// Whether this server drops the message, because it is stalled and the message could make it a candidate.
    pub(super) fn declines_election(
        &self,
        node: &Node<impl Storage>,
        body: &Body,
        blocked_at: Option<ApplyStep>,
    ) -> bool {
        matches!(body, Body::TimeoutNow | Body::PreVoteResponse(..))
            && self.is_stalled(node, blocked_at)
            && self.leaderless_ticks < node.election_timeouts(DECLINE_TIMEOUTS)
    }
}

/// A state machine is stalled after a task has run for this number of election timeouts: 1.5 s by default.
const STALL_TIMEOUTS: u64 = 5;

/// A stalled server becomes a candidate only after this number of election timeouts without a leader. That leaves the
/// others time to win an election first.
const DECLINE_TIMEOUTS: u64 = 4;
