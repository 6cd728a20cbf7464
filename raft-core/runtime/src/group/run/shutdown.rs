//! The end of a run.

use std::time::{Duration, Instant};

use raft_core::Storage;
use raft_typed::Replicated;

use super::Run;
use crate::error::ServerError;
use crate::inbox::STALL_MAX;
use crate::inbox::host::HostKind;
use crate::inbox::loop_context::LoopContext;

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    /// Completes the accepted requests, and waits until the log has a digest of their result (fault A1).
    pub(super) async fn prepare_shutdown(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        self.drain_connections(context).await?;
        self.complete_requests(context).await?;
        if self.shared.queues().skips_digest_entry {
            return Ok(());
        }
        let start = Instant::now();
        self.replica.request_digest_entry();
        self.run_until(context, |this| {
            (!this.replica.awaits_digest_entry() || start.elapsed() > STALL_MAX).then_some(())
        })
        .await
    }

    /// Runs until all [guards](crate::StopGuard) are dropped. A call of a remote client may need further requests (fault K3).
    async fn drain_connections(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        let start = Instant::now();
        let host = &self.shared.host;
        if (host.kind == HostKind::OneGroup || host.is_stopping()) && !host.draining.is_closed() {
            host.draining.send_replace(true);
            self.run_until(context, |this| {
                (this.shared.host.draining.is_closed() || start.elapsed() > this.wait_max()).then_some(())
            })
            .await?;
        }
        Ok(())
    }

    /// Refuses new requests, and runs until the accepted reads and writes have their replies, or make no progress (fault A8).
    async fn complete_requests(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        self.shared.queues().closed = Some(ServerError::ShutDown.into());
        let start = Instant::now();
        self.run_until(context, |this| {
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
    pub(super) async fn finish(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        let start = Instant::now();
        self.replica.resign_leadership();
        let is_over = |this: &Self| start.elapsed() > TRANSFER_MAX && !this.replica.node().is_transferring();
        self.run_until(context, |this| (this.replica.status().transfer.is_none() || is_over(this)).then_some(()))
            .await?;
        let start = Instant::now();
        self.run_until(context, |this| (this.replica.is_idle() || start.elapsed() > SHUTDOWN_MAX).then_some(()))
            .await?;
        self.replica.seal();
        Ok(())
    }

    /// Waits until the database of the state machine is closed, if it has one. A state in memory is dropped by its last user.
    pub(crate) fn close(self, initial: &A) {
        if self.state.is_database {
            self.tasks.join();
            self.state.readable.close(initial.machine());
            self.state.machine.close(initial.machine());
        }
    }
}

/// Writes wait for a leader for this number of election timeouts. A failover usually takes at most two.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// An election takes a few milliseconds if another server is available.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

const SHUTDOWN_MAX: Duration = Duration::from_millis(500);
