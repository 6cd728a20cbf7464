//! The end of a run.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use raft_core::Storage;

use super::EventLoop;
use crate::Replicated;
use crate::error::ServerError;
use crate::server::inbox::{STALL_MAX, ServerState, Shared};

impl<A: Replicated, S: Storage + 'static> EventLoop<A, S> {
    /// Completes the accepted requests, and waits until the log has a digest of their result (fault A1).
    pub(super) async fn prepare_shutdown(&mut self) -> Result<(), ServerError> {
        self.replica.stop_seeking_leadership();
        self.drain_connections().await?;
        self.complete_requests().await?;
        if self.shared.queues().skips_record {
            return Ok(());
        }
        let start = Instant::now();
        self.replica.record_state();
        self.run_until(|this| (!this.replica.is_recording_state() || start.elapsed() > STALL_MAX).then_some(())).await
    }

    /// Runs until all [guards](crate::StopGuard) are dropped. A call of a remote client may need further requests (fault K3).
    async fn drain_connections(&mut self) -> Result<(), ServerError> {
        let start = Instant::now();
        if !self.shared.draining.is_closed() {
            self.shared.draining.send_replace(true);
            self.run_until(|this| {
                (this.shared.draining.is_closed() || start.elapsed() > this.wait_max()).then_some(())
            })
            .await?;
        }
        Ok(())
    }

    /// Refuses new requests, and runs until the accepted reads and writes have their replies, or make no progress (fault A8).
    async fn complete_requests(&mut self) -> Result<(), ServerError> {
        self.shared.queues().closed = Some(ServerError::ShutDown.into());
        let start = Instant::now();
        self.run_until(|this| {
            let is_complete = !this.shared.queues().has_writes() && !this.callers.has_reads_or_writes();
            (is_complete || start.max(this.callers.last_progress).elapsed() > this.wait_max()).then_some(())
        })
        .await
    }

    fn wait_max(&self) -> Duration {
        let election_max = self.shared.options.election_timeout.saturating_mul(LEADERLESS_TIMEOUTS).min(STALL_MAX);
        if self.replica.node().leader().is_some() { STALL_MAX } else { election_max }
    }

    /// Transfers the leadership, waits for the disk, and seals the log.
    pub(super) async fn finish(&mut self) -> Result<(), ServerError> {
        let start = Instant::now();
        self.replica.resign_leadership();
        let is_over = |this: &Self| start.elapsed() > TRANSFER_MAX && !this.replica.node().is_transferring();
        self.run_until(|this| (this.replica.status().transfer.is_none() || is_over(this)).then_some(())).await?;
        let start = Instant::now();
        self.run_until(|this| (this.replica.is_idle() || start.elapsed() > SHUTDOWN_MAX).then_some(())).await?;
        self.replica.seal();
        Ok(())
    }

    /// Waits until the database of the state machine is closed, if it has one. A state in memory is dropped by its last user.
    pub(crate) fn close(self, initial: &A) {
        if self.has_database {
            let _closing = report_slow_close(self.shared.clone());
            self.snapshot_thread.join();
            self.machine_thread.join();
            self.readable.close(initial.machine());
            self.machine.close(initial.machine());
        }
    }
}

/// Ends a waiting shutdown with an error, unless the result is dropped in time (fault A8).
fn report_slow_close(shared: Arc<Shared>) -> Sender<()> {
    let (closing, closed) = channel();
    let limit = shared.options.election_timeout.saturating_mul(CLOSE_TIMEOUTS);
    // Without this thread, the shutdown only has no limit.
    drop(thread::Builder::new().spawn(move || {
        while closed.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            if shared.queues().is_stopping {
                return shared.state.send_modify(|state| {
                    if !matches!(state, ServerState::Stopped(_)) {
                        *state = ServerState::Halted(ServerError::DatabaseBusy);
                    }
                });
            }
        }
    }));
    closing
}

/// A shutdown waits for a database for this number of election timeouts.
const CLOSE_TIMEOUTS: u32 = 30;

/// Writes wait for a leader for this number of election timeouts. A failover usually takes at most two.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// An election takes a few milliseconds if another server is available.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

const SHUTDOWN_MAX: Duration = Duration::from_millis(500);
