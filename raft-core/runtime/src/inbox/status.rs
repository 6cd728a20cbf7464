//! Lets callers read the status of a server, and wait for its changes.
//!
//! The event loop publishes the status through Tokio's `watch`. A receiver lends that value under a lock, for which the
//! event loop would wait. So callers get a shared copy instead, and none of their code runs under that lock (fault A6).

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use raft_core::status::Status;
use tokio::sync::watch::Receiver;

use crate::error::ServerError;
use crate::inbox::ServerState;

/// The latest status of a server. From [`Raft::status`](crate::Raft::status); it does not keep the server running.
///
/// # Cancel safety
/// All methods are cancel safe.
#[derive(Clone)]
pub struct StatusWatch {
    pub(crate) status: Receiver<Arc<Option<Status>>>,
    /// Shows when the server has stopped, so that `wait_for` does not wait forever.
    pub(crate) state: Receiver<ServerState>,
}

/// The status at one moment, which dereferences to an `Option<Status>`. It holds no lock, so you may keep it.
#[derive(Debug)]
pub struct StatusRef(Arc<Option<Status>>);

impl StatusWatch {
    /// The current status.
    #[must_use]
    pub fn borrow(&self) -> StatusRef {
        StatusRef(self.status.borrow().clone())
    }

    /// Like [`borrow`](Self::borrow), but [`changed`](Self::changed) then waits for a later status.
    pub fn borrow_and_update(&mut self) -> StatusRef {
        StatusRef(self.status.borrow_and_update().clone())
    }

    /// Waits until the status has changed since the last call.
    ///
    /// # Errors
    /// The server has stopped, and all its handles were dropped.
    pub async fn changed(&mut self) -> Result<(), ServerError> {
        self.status.changed().await.map_err(|_| ServerError::ShutDown)
    }

    /// Waits until the status meets a condition, which the current one may already do.
    ///
    /// # Errors
    /// The server has stopped, for this reason.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&Option<Status>) -> bool,
    ) -> Result<StatusRef, ServerError> {
        loop {
            // A server publishes its last status before it stops. So read the state first: if it has stopped, the
            // condition then sees that last status.
            let cause = match &*self.state.borrow_and_update() {
                ServerState::Stopped(cause) => Some(cause.clone()),
                _ => None,
            };
            let status = self.borrow_and_update();
            if condition(&status) {
                return Ok(status);
            }
            if let Some(cause) = cause {
                return Err(cause);
            }

            // `changed` fails only after the server has stopped, which the next iteration detects.
            tokio::select! {
                _ = self.status.changed() => {}
                _ = self.state.changed() => {}
            }
        }
    }
}

impl fmt::Debug for StatusWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StatusWatch").field(&*self.borrow()).finish()
    }
}

impl Deref for StatusRef {
    type Target = Option<Status>;

    fn deref(&self) -> &Option<Status> {
        &self.0
    }
}
