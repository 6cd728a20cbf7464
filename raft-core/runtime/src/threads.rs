//! Helpers for threads and locks. The submodules have the thread pools, the clocks of the system, and the warning about
//! a busy event loop.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raft_core::NodeId;
use tokio::runtime::Runtime;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span, dispatcher, info_span};

pub(crate) mod busy_warning;
pub(crate) mod pool;

/// Starts a thread of a server, which logs to the subscriber of the caller.
pub(crate) fn spawn_thread(
    id: NodeId,
    suffix: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    thread::Builder::new().name(format!("raft-{id}{suffix}")).spawn(move || {
        // If the caller has no subscriber, the thread sets none, so that it uses a global one that is installed later.
        let has_subscriber = !subscriber.is::<NoSubscriber>();
        let _subscriber = if has_subscriber { Some(dispatcher::set_default(&subscriber)) } else { None };
        server_span(id).in_scope(run);
    })
}

/// Returns the span that names a server in its log lines.
pub(crate) fn server_span(id: NodeId) -> Span {
    info_span!("server", message = %id)
}

/// Creates a Tokio runtime with timers and sockets, which runs its tasks on one thread.
pub(crate) fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Takes a lock, even a poisoned one. Only a storage or a state machine can panic under one of these locks,
/// and that stops its group.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A thread that ends gives its tasks this time to send their last responses. Each shutdown waits for it, so it is
/// short.
pub(crate) const LINGER: Duration = Duration::from_millis(5);
