//! Lets an application react to changes of the state, outside of `apply`.
//!
//! The server only signals that it has applied entries. The watch then reads the state on its caller's thread, derives
//! a value, and compares that with the previous one. So it needs no queue, and the server runs none of its code.

use std::fmt;

use raft_core::error::Refusal;
use raft_typed::Replicated;
use tokio::sync::watch::Receiver;

use crate::error::{Error, Rejection, ServerError};
use crate::handle::raft::Raft;
use crate::inbox::ServerState;

/// A value that is derived from the state of a server. From [`Raft::watch`]; it keeps the server running.
///
/// It compares states, and does not collect events. So it never repeats a change after a restart, and does not miss one
/// that arrives in a snapshot. A slow watcher skips values, and delays nobody.
///
/// # Cancel safety
/// Both methods are cancel safe. If another branch of `tokio::select!` completes first, no change is lost.
pub struct Watch<A, T, F> {
    raft: Raft<A>,
    select: F,
    /// The value that was last returned.
    last: Option<T>,
    /// Whether no value was returned yet. The first one needs a confirmation, like a read.
    is_new: bool,
    /// Signals that entries were applied, or a snapshot was restored.
    applied: Receiver<u64>,
    /// The value of `applied` before the last read.
    updates: u64,
    /// Signals that the server has started, is being repaired, or has stopped.
    state: Receiver<ServerState>,
}

impl<A: Replicated> Raft<A> {
    /// Watches the result of `select`. It runs like the closure of [`read_local`](Self::read_local), whenever
    /// entries have been applied, so it should be fast.
    ///
    /// The first value is as fresh as a [`read`](Self::read): it has every write that was complete before you asked for
    /// it, on any server. Without a leader, the watch waits for one, with no timeout. Later values follow this server's
    /// state, and the leader announces each commit to a server with a watch at once.
    ///
    /// ```
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl raft_runtime::Application for Counter {
    /// #     type Command = u64;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, amount: u64) { self.0 += amount; }
    /// # }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raft_runtime::Error> {
    /// # let cluster = raft_runtime::TestCluster::start(3, Counter::default).await;
    /// let mut count = cluster.server(1).watch(|counter| counter.0);
    /// assert_eq!(count.next().await?, 0);
    /// cluster.server(2).write(5).await?;
    /// assert_eq!(count.next().await?, 5);
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch<T: Clone + PartialEq, F: FnMut(&A::State) -> T>(&self, select: F) -> Watch<A, T, F> {
        let shared = &self.inbox.shared;
        let applied = shared.applied.subscribe();
        let state = shared.state.subscribe();
        Watch { raft: self.clone(), select, last: None, is_new: true, applied, updates: 0, state }
    }
}

impl<A: Replicated, T: Clone + PartialEq, F: FnMut(&A::State) -> T> Watch<A, T, F> {
    /// Returns the current value at the first call, and then waits until it differs from the previous one. The first
    /// value needs a leader. It also waits while the server is empty, is repaired, or waits for a [skip](Raft::skip).
    ///
    /// A value that differs from itself, such as NaN, is returned again whenever the state may have changed.
    ///
    /// # Errors
    /// The closure panics, the states of the servers differ, or the server has stopped, or has halted for another
    /// reason.
    pub async fn next(&mut self) -> Result<T, Error> {
        // Such a value always counts as changed. Without this wait, a loop around `next` would spin.
        if self.last.as_ref().is_some_and(differs_from_itself) {
            tokio::select! {
                _ = self.applied.wait_for(|updates| *updates != self.updates) => {}
                _ = self.state.changed() => {}
            }
        }
        let last = self.last.clone();
        self.wait_for(|value| Some(value) != last.as_ref()).await
    }

    /// Waits until the value meets a condition, which the current one may already do.
    ///
    /// # Errors
    /// As for [`next`](Self::next).
    pub async fn wait_for(&mut self, mut condition: impl FnMut(&T) -> bool) -> Result<T, Error> {
        // If this future is dropped, `next` must not wait for a signal that the loop has consumed.
        if self.last.as_ref().is_some_and(differs_from_itself) {
            self.last = None;
        }

        while self.is_new {
            self.state.mark_unchanged();
            match self.raft.inbox.confirm_without_timeout().await {
                Ok(_) => break,
                Err(error) => self.wait_out(error).await?,
            }
        }

        loop {
            // Clear the signals before the read, so that a change during the read is not missed.
            self.updates = *self.applied.borrow_and_update();
            self.state.mark_unchanged();
            match self.raft.read_own_state(&mut self.select).await {
                Ok(value) if condition(&value) => {
                    self.is_new = false;
                    return Ok(self.last.insert(value).clone());
                }
                Ok(_) => self.server_changed().await,
                Err(error) => self.wait_out(error).await?,
            }
        }
    }

    /// Waits until a failed read is worth repeating. Returns its error if that ends the watch.
    async fn wait_out(&mut self, error: Error) -> Result<(), Error> {
        match error {
            // These errors pass: the server is being repaired, or its state machine is busy.
            Error::NotApplied(Rejection::Recovering | Rejection::Timeout) => {}
            // The server has no data yet, or was removed. It either gets entries or stops.
            Error::NotApplied(Rejection::Refused(Refusal::Unavailable(_))) => {}
            // A skip can follow. Just after the panic, a read only finds a half changed state, and cannot tell that.
            Error::Stopped(error) if error.is_skippable() || matches!(error, ServerError::Panicked) => {
                self.state.borrow().check_not_ended()?;
            }
            error => return Err(error),
        }
        self.server_changed().await;
        Ok(())
    }

    /// Waits until the value may have changed.
    async fn server_changed(&mut self) {
        // `raft` keeps the senders alive, so neither fails.
        tokio::select! {
            _ = self.applied.changed() => {}
            _ = self.state.changed() => {}
        }
    }
}

/// Whether the value is not equal to itself, like NaN.
fn differs_from_itself<T: PartialEq>(value: &T) -> bool {
    value.ne(value)
}

impl<A, T: fmt::Debug, F> fmt::Debug for Watch<A, T, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("last", &self.last).finish_non_exhaustive()
    }
}
