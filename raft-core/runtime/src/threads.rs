//! Helpers for threads. The submodules have the thread pools, the warning about a busy event loop, and hints for its cache.

use std::io;
use std::panic::resume_unwind;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raft_core::NodeId;
use tokio::runtime::Runtime;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span, dispatcher, info_span};

use crate::executor::Executor;

pub(crate) mod busy_warning;
pub(crate) mod memory;
pub(crate) mod pool;

/// Starts a thread of a server, which logs to the subscriber of the caller.
pub(crate) fn spawn_thread(
    id: NodeId,
    suffix: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    thread::Builder::new()
        .name(format!("raft-{id}{suffix}"))
        .spawn(with_subscriber(move || server_span(id).in_scope(run)))
}

/// Runs `work` on a new thread, and blocks until it has ended. A database may call `block_on`, which would panic within
/// one of our runtimes. Virtual time has no threads, so it runs the work in place.
pub(crate) fn outside_runtime<R: Send>(executor: &Executor, work: impl FnOnce() -> R + Send) -> io::Result<R> {
    if executor.is_virtual() {
        return Ok(work());
    }
    let span = Span::current();
    let work = with_subscriber(move || span.in_scope(work));
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("raft-open".into()).spawn_scoped(scope, work)?;
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Lets the function of a new thread log to the subscriber of this one.
fn with_subscriber<R>(run: impl FnOnce() -> R) -> impl FnOnce() -> R {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    move || {
        // If the caller has no subscriber, the thread sets none, so that it uses a global one that is installed later.
        let has_subscriber = !subscriber.is::<NoSubscriber>();
        let _subscriber = if has_subscriber { Some(dispatcher::set_default(&subscriber)) } else { None };
        run()
    }
}

/// Returns the span that names a server in its log lines.
pub(crate) fn server_span(id: NodeId) -> Span {
    info_span!("server", message = %id)
}

/// Creates a Tokio runtime with timers and sockets, which runs its tasks on one thread.
pub(crate) fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// A thread that ends gives its tasks this time to send their last responses. Each shutdown waits for it, so it is
/// short.
pub(crate) const LINGER: Duration = Duration::from_millis(5);
