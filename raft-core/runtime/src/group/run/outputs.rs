//! Passes the replies, notices and status of the replica on to callers and operators.

use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use raft_core::config::PeerAddress;
use raft_core::error::{Fault, MachinePanic, Refusal};
use raft_core::replica::{ClusterRequest, Outcome, Reply};
use raft_core::status::{Notice, SnapshotProgress};
use raft_core::{LogIndex, NodeId, Storage, Transport as _};
use raft_typed::Replicated;
use tracing::info;

use super::Run;
use super::callers::Caller;
use crate::error::{Error, Rejection, ServerError};
use crate::inbox::client_thread::ReplyBatch;
use crate::inbox::host::HostKind;
use crate::inbox::{ConfirmedState, ServerState};
use crate::options::ELECTION_TICKS;

/// The values that others have last received, so that only changes are passed on.
#[derive(Default)]
pub(super) struct Published {
    /// For the transport.
    peers: BTreeMap<NodeId, PeerAddress>,
    /// The last applied entry, for the watchers.
    applied: LogIndex,
    /// The last applied entry and the number of applied commands, for the availability.
    progress: (LogIndex, u64),
}

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    pub(super) fn handle_notices(&mut self) {
        let mut has_changed = false;
        while let Some(notice) = self.replica.next_notice() {
            if notice == Notice::SnapshotRefused(Refusal::SnapshotInProgress) {
                continue;
            }
            has_changed = true;
            self.monitor.record_notice(&notice);
            match notice {
                Notice::Halted(fault) => self.halt(fault),
                Notice::Dispute { .. } | Notice::DisputeEnded => self.publish_state(),
                Notice::Blocked(panic) => self.block(*panic),
                Notice::Unblocked => self.unblock(),
                // A server that rejoins asks for that by itself.
                Notice::ClusterFound { is_member: false, .. } if !self.replica.is_rejoining() => self.log_waiting(),
                Notice::SnapshotInstalled { .. } => self.continue_snapshots(),
                Notice::SnapshotRefused(refusal) => {
                    self.callers.fail_snapshots(&self.error(&Outcome::Refused(refusal), None))
                }
                Notice::SnapshotDiscarded(what) => self.callers.fail_snapshots(&Rejection::Invalid { what }.into()),
                _ => {}
            }
        }
        if has_changed {
            self.activity.record();
            self.publish_status();
            self.report_availability();
        }
    }

    fn halt(&mut self, fault: Fault) {
        let error = ServerError::Halted(fault.clone());
        self.callers.fail_snapshots(&error.clone().into());
        let state = if self.has_remedy(&fault) { ServerState::Recovering } else { ServerState::Halted(error) };
        self.fault = Some(fault);
        self.ready_at = None;
        self.publish_status();
        self.shared.state.send_replace(state);
    }

    /// Lets callers read the state, unless it is too old or may be wrong.
    pub(super) fn publish_state(&mut self) {
        if self.ready_at.is_none() && !self.replica.is_halted() && self.replica.blocking_panic().is_none() {
            self.publish_status();
            let running = ServerState::Running(self.state.readable.clone());
            self.shared.state.send_replace(self.replica.dispute().map_or(running, ServerState::Disputed));
        }
    }

    fn block(&mut self, panic: MachinePanic) {
        self.ready_at = None;
        if self.shared.options.skip == Some(panic.step) {
            info!("requesting to skip step {}, as RAFT_SKIP or the options specify", panic.step);
            self.replica.request(self.callers.insert(Caller::Gone), ClusterRequest::Skip(panic.step));
        } else {
            self.publish_status();
            self.shared.state.send_replace(ServerState::Halted(ServerError::Halted(Fault::Panicked(panic))));
        }
    }

    fn unblock(&mut self) {
        self.ready_at = self.ready_at.max(Some(self.replica.node().commit_index().max(self.replica.replay_end())));
        self.shared.state.send_replace(ServerState::Starting);
    }

    pub(super) fn log_waiting(&self) {
        if self.shared.host.kind == HostKind::ManyGroups {
            // The summary of the host lists the group as not ready.
            return;
        }
        let id = self.shared.options.id;
        let address = self.shared.host.address().unwrap_or("ADDRESS");
        info!("waiting to be added to a cluster; run this command in a client: add {id} {address}");
    }

    /// Publishes the status if it is due. That allocates, so an idle group avoids it: only the timers in its status change.
    pub(super) fn tick_status(&mut self) {
        let is_due = match self.activity.idle_ticks() {
            Some(ticks) if self.shared.status.is_closed() => {
                self.shared.was_status_read.load(Relaxed) && ticks.is_multiple_of(ELECTION_TICKS.into())
            }
            _ => true,
        };
        if is_due {
            self.publish_status();
        }
    }

    pub(super) fn publish_status(&mut self) {
        let peers = self.replica.peers();
        if peers != self.published.peers {
            self.replica.transport_mut().set_peers(&peers);
            self.published.peers = peers;
        }
        let status = self.replica.status();
        // A snapshot advances, and a peer that is no member expires, without any message.
        if status.snapshot_progress.is_some() || self.published.peers.len() >= status.members.len() {
            self.activity.record();
        }
        let status = Some(status);
        if **self.shared.status.borrow() != status {
            self.shared.status.send_replace(status.into());
        }
    }

    pub(super) fn wake_watchers(&mut self) {
        let applied = self.replica.node().last_applied();
        if self.published.applied != applied {
            self.published.applied = applied;
            // Fails if there is no watcher.
            let _ = self.shared.applied.send(());
        }
    }

    /// Call this after the status was published.
    pub(super) fn report_availability(&mut self) {
        let published = self.shared.status.borrow().clone();
        let Some(status) = &*published else { return };
        let applied = (status.last_applied, self.state.machine.applied.load(Relaxed));
        let has_applied = replace(&mut self.published.progress, applied) != applied;
        let awaits_snapshot = matches!(status.snapshot_progress, Some(SnapshotProgress::Receiving { .. }));
        let awaits_large_entry =
            self.replica.node().is_transferring() && !awaits_snapshot && !self.tasks.pace.is_running();
        let availability = &mut self.shared.queues().availability;
        availability.report(status.readiness, has_applied || awaits_large_entry);
        self.callers.refusal = availability.refusal();
    }

    /// `end` is the error for requests that were cancelled because the run ends.
    pub(super) fn send_replies(&mut self, end: Option<&Error>) {
        let mut has_applied = false;
        let mut has_confirmed = false;
        let mut replies = ReplyBatch::default();
        while let Some(Reply { request, outcome }) = self.replica.next_reply() {
            let Some(caller) = self.callers.remove(request) else { continue };
            has_applied |= matches!(outcome, Outcome::Applied { .. } | Outcome::ReplyLost);
            has_confirmed |= matches!(outcome, Outcome::Readable { .. });
            match (caller, outcome) {
                (Caller::Write(caller), Outcome::Applied { position, reply }) => {
                    let reply = if caller.is_remote { self.shared.count_reply(reply) } else { reply };
                    replies.writes.push(caller, (position, reply))
                }
                (Caller::Reads(callers), Outcome::Readable { index, .. }) => {
                    let digest = self.replica.node().digest(index).ok().flatten();
                    let state = ConfirmedState { machine: self.state.readable.clone(), index, digest };
                    callers.into_iter().for_each(|caller| replies.reads.push(caller, state.clone()));
                }
                (Caller::Change(caller), Outcome::Done) => {
                    self.publish_status();
                    caller.finish(Ok(()));
                }
                (Caller::InitialState, Outcome::Applied { .. } | Outcome::ReplyLost) => {}
                (caller, outcome) => {
                    let error = self.error(&outcome, end);
                    self.callers.fail(caller, error);
                }
            }
        }
        replies.send(&self.shared);
        if has_applied {
            self.callers.last_progress = Instant::now();
        }
        // The replica may have room again.
        if (has_applied || has_confirmed) && (self.shared.queues().has_writes() || !self.callers.unconfirmed.is_empty())
        {
            self.shared.request_poll();
        }
    }

    fn error(&self, outcome: &Outcome, end: Option<&Error>) -> Error {
        if let (Outcome::Refused(Refusal::Panicked { .. }), Some(panic)) = (outcome, self.replica.blocking_panic()) {
            return ServerError::Halted(Fault::Panicked(panic.clone())).into();
        }
        match (outcome, &self.fault, end) {
            (Outcome::Refused(Refusal::Halted), Some(fault), _) => ServerError::Halted(fault.clone()).into(),
            (Outcome::Refused(Refusal::Cancelled), _, Some(end)) => end.clone(),
            (Outcome::Refused(refusal), ..) => (*refusal).into(),
            (Outcome::ReplyLost, ..) => Error::ReplyLost,
            (Outcome::Blocked(obstacle), ..) => Error::Blocked(obstacle.clone()),
            _ => Error::OutcomeUnknown,
        }
    }
}
