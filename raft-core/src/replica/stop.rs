//! Stops a server in order, so that it fails as few requests as possible and causes no election timeout.
//!
//! This part owns the current step, and promises that each one ends, at the latest after some time without progress.
//! The replica keeps running during all of them, and the router does the work with which a step begins.

use core::time::Duration;

use super::request::STALL_MAX;
use crate::node::Node;
use crate::traits::storage::Storage;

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
    step: Option<StopStep>,
    /// That step, until it has become an output.
    unannounced: Option<StopStep>,
    /// Whether no poll has checked yet if that step has ended.
    is_new: bool,
    /// The uptime at which it began.
    since: Duration,
    skips_digest: bool,
}

/// The work that a stop may have to wait for.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenWork {
    pub(super) has_connections: bool,
    /// Whether reads or writes are waiting, inside the replica or in front of it.
    pub(super) has_requests: bool,
    /// The time since a write was last applied.
    pub(super) time_without_progress: Duration,
    pub(super) awaits_digest_entry: bool,
    /// Whether a write to the disk or a task is in progress, or is due.
    pub(super) is_busy: bool,
}

impl Stop {
    pub(super) const fn has_begun(&self) -> bool {
        self.step.is_some()
    }

    /// Whether a step has begun since the last poll, so that the next one must check at once whether it has ended.
    pub(super) const fn needs_poll(&self) -> bool {
        self.is_new
    }

    /// Returns the current step once.
    pub(super) const fn take_unannounced(&mut self) -> Option<StopStep> {
        self.unannounced.take()
    }

    /// Begins the first step and returns it, unless the stop has begun already.
    pub(super) fn begin(&mut self, kind: StopKind, uptime: Duration) -> Option<StopStep> {
        if self.has_begun() {
            return None;
        }
        self.skips_digest = kind == StopKind::WithoutDigest;
        Some(self.enter(if kind == StopKind::Abort { StopStep::Transfer } else { StopStep::Connections }, uptime))
    }

    /// Begins the next step and returns it, if the current one has ended. The caller must have seen that one, so that
    /// it can react.
    pub(super) fn advance(&mut self, node: &Node<impl Storage>, work: OpenWork, uptime: Duration) -> Option<StopStep> {
        let Self { step: Some(step), unannounced: None, since, skips_digest, .. } = *self else { return None };
        self.is_new = false;
        let waited = uptime.saturating_sub(since);
        let (has_ended, next) = match step {
            StopStep::Connections => (!work.has_connections || waited > wait_max(node), StopStep::Requests),
            StopStep::Requests => {
                // Each applied write extends the wait, so that a long backlog completes too.
                let is_stalled = waited.min(work.time_without_progress) > wait_max(node);
                (!work.has_requests || is_stalled, if skips_digest { StopStep::Transfer } else { StopStep::Digest })
            }
            StopStep::Digest => (!work.awaits_digest_entry || waited > STALL_MAX, StopStep::Transfer),
            StopStep::Transfer => {
                // The successor needs the whole log first, so the wait continues while large entries make progress.
                let has_failed = waited > TRANSFER_MAX && !node.is_transferring();
                (has_failed || node.status().transfer.is_none(), StopStep::Disk)
            }
            StopStep::Disk => (!work.is_busy || waited > DISK_MAX, StopStep::Done),
            StopStep::Done => return None,
        };
        has_ended.then(|| self.enter(next, uptime))
    }

    const fn enter(&mut self, step: StopStep, uptime: Duration) -> StopStep {
        *self = Self { step: Some(step), unannounced: Some(step), is_new: true, since: uptime, ..*self };
        step
    }
}

/// How long a stop waits for connections or requests. Without a leader they cannot complete, so it only waits for
/// three election timeouts. A failover usually takes at most two.
fn wait_max(node: &Node<impl Storage>) -> Duration {
    let config = node.config();
    let failover = config.tick.saturating_mul(config.election_timeout_ticks).saturating_mul(3);
    if node.leader().is_some() { STALL_MAX } else { failover.min(STALL_MAX) }
}

/// Limits the wait for the transfer. The election takes a few milliseconds if another server is available.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

/// Limits the wait for the disk and the last task. No write is acknowledged before it is durable, so giving up is safe.
const DISK_MAX: Duration = Duration::from_millis(500);
