//! The thread of a host: opens the transport and the storage, runs the event loop, and closes both.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};

use raft_core::NodeId;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use crate::error::{Cause, ServerError};
use crate::event_loop::EventLoop;
use crate::inbox::StartTask;
use crate::inbox::client_thread::ClientThread;
use crate::inbox::host::{HostInbox, HostShared};
use crate::threads::{LINGER, lock, new_runtime, spawn_thread};
use crate::transport::HostTransport;

/// Shared by all handles of a host and of its groups. Dropping it stops the host.
pub(crate) struct RunningHost(Arc<HostShared>);

/// Hosts that stop in the background because their handles were dropped.
static DROPPED: Mutex<Vec<Weak<HostShared>>> = Mutex::new(Vec::new());

/// The thread keeps the result of `open_storage` until all groups are closed.
pub(crate) fn spawn<T: HostTransport + 'static, S: 'static>(
    host: Arc<HostShared>,
    tasks: UnboundedReceiver<StartTask>,
    open_transport: impl FnOnce(HostInbox) -> Result<T, Cause> + Send + 'static,
    open_storage: impl FnOnce(&HostShared) -> Result<S, Cause> + Send + 'static,
) -> Result<Arc<RunningHost>, ServerError> {
    let running = RunningHost(host.clone());
    let id = host.options.id;
    let spawned = spawn_thread(format!("raft-{id}"), Some(id), move || {
        let run = || run_tasks(&host, Box::pin(serve(host.clone(), open_transport, open_storage)), tasks);
        let ended = catch_unwind(AssertUnwindSafe(run));
        host.close(ended.map_or(ServerError::Panicked, |ended| ended.unwrap_or_else(Into::into)));
    });
    spawned.map_err(ServerError::from).inspect_err(|error| running.0.close(error.clone()))?;
    Ok(Arc::new(running))
}

/// Runs the host and its transport on this thread, and the tasks of clients on another one.
fn run_tasks(
    host: &Arc<HostShared>,
    server: Pin<Box<dyn Future<Output = ServerError>>>,
    tasks: UnboundedReceiver<StartTask>,
) -> io::Result<ServerError> {
    let runtime = new_runtime()?;
    let clients = ClientThread::start(host.clone(), tasks)?;
    let reason = runtime.block_on(async {
        let server_tasks = LocalSet::new();
        server_tasks.run_until(server_tasks.spawn_local(server)).await
    });
    drop(clients);
    // Does not wait for a slow name lookup.
    runtime.shutdown_background();
    Ok(reason.unwrap_or(ServerError::Panicked))
}

async fn serve<T: HostTransport + 'static, S>(
    host: Arc<HostShared>,
    open_transport: impl FnOnce(HostInbox) -> Result<T, Cause>,
    open_storage: impl FnOnce(&HostShared) -> Result<S, Cause>,
) -> ServerError {
    wait_for_dropped(host.options.id, Some(&host)).await;
    let transport = match open_transport(HostInbox(host.clone())) {
        Ok(transport) => transport,
        Err(cause) => return ServerError::Transport(cause.into()),
    };
    if let Some(address) = transport.address().or_else(|| host.options.own_address().map(String::from)) {
        host.address.get_or_init(|| address);
    }
    let _storage = match open_storage(&host) {
        Ok(storage) => storage,
        Err(cause) => return ServerError::Storage(cause.into()),
    };
    let reason = EventLoop::new(host.clone(), Box::new(transport)).run().await;
    // Lets the tasks of the transport send their last responses.
    host.draining.send_replace(true);
    sleep(LINGER).await;
    drop(timeout(host.options.election_timeout, host.draining.closed()).await);
    reason
}

/// A dropped host with this id may still have the port and the files of a new one.
pub(crate) async fn wait_for_dropped(id: NodeId, new: Option<&Arc<HostShared>>) {
    let dropped: Vec<Arc<HostShared>> = lock(&DROPPED).iter().filter_map(Weak::upgrade).collect();
    // Only earlier ones, so that two hosts never wait for each other.
    let earlier = dropped.iter().take_while(|host| new.is_none_or(|new| !Arc::ptr_eq(host, new)));
    for host in earlier.filter(|host| host.options.id == id) {
        host.stopped().await;
    }
}

impl Drop for RunningHost {
    fn drop(&mut self) {
        self.0.stop();
        let mut dropped = lock(&DROPPED);
        dropped.retain(|host| host.strong_count() > 0);
        dropped.push(Arc::downgrade(&self.0));
    }
}
