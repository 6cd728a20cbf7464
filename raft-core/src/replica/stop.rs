//! Stops a server in order, so that it fails as few requests as possible and causes no election timeout.
//!
//! The replica keeps running during all steps, and each of them ends after some time without progress.

use core::time::Duration;

use super::Replica;
use super::request::STALL_MAX;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::event::Event;

/// The steps that a stop takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopKind {
    /// All of them.
    Planned,
    /// All but [`Digest`](StopStep::Digest), for a server whose data is about to be deleted.
    WithoutDigest,
    /// Those from [`Transfer`](StopStep::Transfer) on, for a removed or halted server that can't complete its requests.
    Abort,
}

/// The steps of a stop, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopStep {
    /// Waits while clients [are connected](super::Clients::are_connected). Their calls may need further requests (fault
    /// K3).
    Connections,
    /// Waits for the accepted reads and writes. Refuse new ones from now on.
    Requests,
    /// Has the cluster record a digest of the state. The next start checks its replay against it, and so detects a
    /// release that computes other results (fault A1).
    Digest,
    /// Transfers the leadership. Fail the writes that you still have queued.
    Transfer,
    /// Waits for the last writes and the last task.
    Disk,
    /// The log is *sealed*: the storage has recorded where its durable part ends. All requests have had their replies.
    Done,
}

/// The progress of a stop.
#[derive(Debug, Default)]
pub(super) struct Stop {
    /// `None` until the stop begins.
    pub(super) step: Option<StopStep>,
    /// That step, until it has become an output.
    pub(super) unannounced: Option<StopStep>,
    /// Whether no poll has checked yet if that step has ended.
    pub(super) is_new: bool,
    /// The uptime at which it began.
    since: Duration,
    skips_digest: bool,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    pub(super) fn begin_stop(&mut self, kind: StopKind) {
        if self.stop.step.is_none() {
            self.members.prefer_as_leader(None);
            self.stop.skips_digest = kind == StopKind::WithoutDigest;
            self.begin_step(if kind == StopKind::Abort { StopStep::Transfer } else { StopStep::Connections });
        }
    }

    /// Begins the next step if the current one has ended. The caller must have seen that one, so that it can react.
    pub(super) fn continue_stop(&mut self) {
        let Stop { step: Some(step), unannounced: None, since, skips_digest, .. } = self.stop else { return };
        self.stop.is_new = false;
        let waited = self.clocks.uptime().saturating_sub(since);
        let (has_ended, next) = match step {
            StopStep::Connections => (!self.clients.are_connected || waited > self.wait_max(), StopStep::Requests),
            StopStep::Requests => {
                let is_complete = !self.clients.have_queued_writes && !self.callers.has_reads_or_writes();
                // Each applied write extends the wait, so that a long backlog completes too.
                let is_stalled = waited.min(self.time_without_progress()) > self.wait_max();
                (is_complete || is_stalled, if skips_digest { StopStep::Transfer } else { StopStep::Digest })
            }
            StopStep::Digest => {
                (!self.machine.awaits_digest_entry(&self.node) || waited > STALL_MAX, StopStep::Transfer)
            }
            StopStep::Transfer => {
                // The successor needs the whole log first, so the wait continues while large entries make progress.
                let has_failed = waited > TRANSFER_MAX && !self.node.is_transferring();
                (has_failed || self.node.status().transfer.is_none(), StopStep::Disk)
            }
            StopStep::Disk => (self.is_idle() || waited > DISK_MAX, StopStep::Done),
            StopStep::Done => return,
        };
        if has_ended {
            self.begin_step(next);
        }
    }

    fn begin_step(&mut self, step: StopStep) {
        self.stop =
            Stop { step: Some(step), unannounced: Some(step), is_new: true, since: self.clocks.uptime(), ..self.stop };
        match step {
            StopStep::Connections | StopStep::Requests | StopStep::Disk => {}
            StopStep::Digest => self.machine.request_digest_entry(&self.node, &mut self.effects),
            StopStep::Transfer => self.handle(Event::ResignLeadership),
            StopStep::Done => {
                super::stepper::seal(&mut self.node);
                self.end_all_requests();
            }
        }
    }

    /// How long a stop waits for connections or requests. Without a leader they cannot complete, so it only waits for
    /// three election timeouts. A failover usually takes at most two.
    fn wait_max(&self) -> Duration {
        let config = self.node.config();
        let failover = config.tick.saturating_mul(config.election_timeout_ticks).saturating_mul(3);
        if self.node.leader().is_some() { STALL_MAX } else { failover.min(STALL_MAX) }
    }
}

/// Limits the wait for the transfer. The election takes a few milliseconds if another server is available.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

/// Limits the wait for the disk and the last task. No write is acknowledged before it is durable, so giving up is safe.
const DISK_MAX: Duration = Duration::from_millis(500);
