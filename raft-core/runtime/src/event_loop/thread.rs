//! The main thread of a host: opens the transport and the storage, runs the event loop, and closes both.
//!
//! `Builder` and `Host` call `spawn`. The thread has a Tokio runtime of its own, so that the work of the application
//! delays no heartbeat. However it ends, even by a panic, it then closes the host, so that no caller waits forever. On
//! virtual time, one task replaces this thread and that of the clients.
//!
//! Dropping the last handle stops a host in the background. A new host waits for that if it needs the same port or the
//! same files.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument as _;

use crate::error::{Cause, ServerError};
use crate::event_loop::EventLoop;
use crate::executor::Executor;
use crate::inbox::client_thread::{ClientThread, RunningThreads};
use crate::inbox::host::{HostInbox, HostShared};
use crate::options::RaftOptions;
use crate::threads::{LINGER, new_runtime, server_span, spawn_thread};
use crate::transport::HostTransport;

/// Shared by all handles of a host and of its groups. Dropping it stops the host.
pub(crate) struct RunningHost(Arc<HostShared>);

/// Closes a host with this reason when it is dropped.
struct CloseOnDrop {
    host: Arc<HostShared>,
    reason: ServerError,
}

/// The future of `serve`.
type HostFuture = Pin<Box<dyn Future<Output = ServerError>>>;

/// Hosts that stop in the background because their handles were dropped.
static DROPPED: Mutex<Vec<Weak<HostShared>>> = Mutex::new(Vec::new());

/// Starts the threads of a host, and returns the value that keeps it running. The main thread keeps the result of
/// `open_storage` until all groups are closed.
pub(crate) fn spawn<T: HostTransport + 'static, S: 'static>(
    host: Arc<HostShared>,
    clients: Vec<ClientThread>,
    open_transport: impl FnOnce(HostInbox) -> Result<T, Cause> + Send + 'static,
    open_storage: impl FnOnce(&HostShared) -> Result<S, Cause> + Send + 'static,
) -> Result<Arc<RunningHost>, ServerError> {
    let running = RunningHost(host.clone());
    if let Executor::Virtual(time) = &running.0.options.executor {
        let span = server_span(host.options.id);
        time.spawn(move || {
            let server = Box::pin(serve(host.clone(), open_transport, open_storage));
            run_as_task(host, server, clients).instrument(span)
        });
        return Ok(Arc::new(running));
    }

    let spawned = spawn_thread(host.options.id, "", move || {
        let run = || run_tasks(&host, Box::pin(serve(host.clone(), open_transport, open_storage)), clients);
        let reason = match catch_unwind(AssertUnwindSafe(run)) {
            Ok(Ok(reason)) => reason,
            // The runtime or a client thread could not be created.
            Ok(Err(error)) => ServerError::from(error),
            Err(_) => ServerError::Panicked,
        };
        host.close(reason);
    });
    if let Err(error) = spawned {
        // No thread will close the host, and a later host with this id would wait for it.
        let error = ServerError::from(error);
        running.0.close(error.clone());
        return Err(error);
    }
    Ok(Arc::new(running))
}

/// Runs the host and its transport on this thread, and the tasks of clients on their own ones.
fn run_tasks(host: &Arc<HostShared>, server: HostFuture, clients: Vec<ClientThread>) -> io::Result<ServerError> {
    let runtime = new_runtime()?;
    let clients = RunningThreads::start(host, clients)?;
    let reason = runtime.block_on(run_with_transport(server));
    // Waits until the sockets of the clients are closed.
    drop(clients);
    // Does not wait for a slow name lookup.
    runtime.shutdown_background();
    Ok(reason)
}

/// On virtual time: runs the host, its transport and the tasks of clients, and then closes the host.
async fn run_as_task(host: Arc<HostShared>, server: HostFuture, clients: Vec<ClientThread>) {
    // The end of a test drops this task. The host and its groups refer to each other, so they would never be freed.
    let mut end = CloseOnDrop { host, reason: ServerError::ShutDown };
    let (stop_clients, stopped) = watch::channel(());
    let server = async {
        let reason = run_with_transport(server).await;
        drop(stop_clients);
        reason
    };
    let clients = async {
        // Virtual time has exactly one.
        if let Some(thread) = clients.into_iter().next() {
            thread.run_as_task(&end.host, stopped).await;
        }
    };
    (end.reason, ()) = tokio::join!(server, clients);
}

/// Runs the host, and the local tasks of its transport, which end with it.
async fn run_with_transport(server: HostFuture) -> ServerError {
    let tasks = LocalSet::new();
    tasks.run_until(tasks.spawn_local(server)).await.unwrap_or(ServerError::Panicked)
}

/// Opens the transport and the storage, and runs the event loop. Returns the reason for which the host has stopped, or
/// could not start.
async fn serve<T: HostTransport + 'static, S>(
    host: Arc<HostShared>,
    open_transport: impl FnOnce(HostInbox) -> Result<T, Cause>,
    open_storage: impl FnOnce(&HostShared) -> Result<S, Cause>,
) -> ServerError {
    wait_for_dropped(&host.options, Some(&host)).await;

    let transport = match open_transport(HostInbox(host.clone())) {
        Ok(transport) => transport,
        Err(cause) => return ServerError::Transport(cause.into()),
    };
    // The transport has the actual address, for example if the options have port 0.
    if let Some(address) = transport.address().or_else(|| host.options.own_address().map(String::from)) {
        host.address.get_or_init(|| address);
    }
    let _storage = match open_storage(&host) {
        Ok(storage) => storage,
        Err(cause) => return ServerError::Storage(cause.into()),
    };

    let reason = EventLoop::new(host.clone(), Box::new(transport)).run().await;

    // Asks the connections to end, and lets them send their last responses. Then waits a limited time for those that
    // hold a `StopGuard`.
    host.stop_guards.request_stop();
    sleep(LINGER).await;
    drop(timeout(host.options.election_timeout, host.stop_guards.all_dropped()).await);
    reason
}

/// Waits until the dropped hosts have stopped that may still have this port or these files. `new` is the
/// host that needs these, if the caller is one.
pub(crate) async fn wait_for_dropped(options: &RaftOptions, new: Option<&Arc<HostShared>>) {
    let dropped: Vec<Arc<HostShared>> = DROPPED.lock().iter().filter_map(Weak::upgrade).collect();
    // `new` may have been dropped too. It waits only for earlier hosts, so that it never waits for itself, and two
    // hosts never wait for each other.
    let earlier = dropped.iter().take_while(|host| new.is_none_or(|new| !Arc::ptr_eq(host, new)));
    // A host with another clock belongs to another test, which must not affect a run on virtual time.
    let is_in_the_way =
        |other: &RaftOptions| other.may_share_resources(options) && other.executor.shares_clock(&options.executor);
    for host in earlier.filter(|host| is_in_the_way(&host.options)) {
        host.stopped().await;
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.host.close(self.reason.clone());
    }
}

impl Drop for RunningHost {
    fn drop(&mut self) {
        self.0.stop();
        let mut dropped = DROPPED.lock();
        dropped.retain(|host| host.strong_count() > 0);
        dropped.push(Arc::downgrade(&self.0));
    }
}
