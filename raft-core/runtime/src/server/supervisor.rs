//! The thread of a server.
//!
//! ```text
//!     ┌──> open the storage ──> event loop ──> stopped or removed: the end
//!     │           │                 │
//!     │           └────────┬────────┘ damaged storage, a wrong state, a panic in `apply`, or a lack of resources
//!     │                    v
//!     └── repair the storage, reset the server, or try again (recovery.rs)
//! ```
//!
//! Each pass is a *run*. The inbox and the transport outlast the runs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use raft_core::{LogIndex, Message, NodeId, Transport};
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, dispatcher, info_span};

use crate::Replicated;
use crate::error::{Cause, ServerError};
use crate::server::client_thread::ClientThread;
use crate::server::event_loop::EventLoop;
use crate::server::inbox::{Inbox, ServerState, Shared, StartTask, lock};
use crate::server::recovery::RecoveryDriver;
use crate::storage::{OpenStorage, StorageContext};

pub(crate) struct Parts<A, S> {
    pub(crate) initial: A,
    pub(crate) initial_command: Option<Vec<u8>>,
    pub(crate) storage: S,
    pub(crate) transport: OpenTransport,
}

type OpenTransport = Box<dyn FnOnce(Inbox) -> Result<Box<dyn Transport>, Cause> + Send>;

#[derive(Clone)]
pub(crate) struct SharedTransport(Rc<RefCell<Box<dyn Transport>>>);

/// Shared by all handles of a server.
pub(crate) struct StopOnDrop(pub(crate) Arc<Shared>);

/// Servers that stop in the background because their handles were dropped.
static DROPPED: Mutex<Vec<Weak<Shared>>> = Mutex::new(Vec::new());

pub(crate) fn spawn<A: Replicated, S: OpenStorage>(
    inbox: Inbox,
    tasks: UnboundedReceiver<StartTask>,
    parts: Parts<A, S>,
) -> Result<(), ServerError> {
    let shared = inbox.shared.clone();
    spawn_thread(shared.options.id, "", move || {
        let run = AssertUnwindSafe(|| run_tasks(&shared, supervise(inbox, parts), tasks));
        let reason = catch_unwind(run).map_or(ServerError::Panicked, |ended| ended.unwrap_or_else(Into::into));
        shared.close(&reason.clone().into());
        shared.status.send_replace(Arc::new(None));
        shared.state.send_replace(ServerState::Stopped(reason));
    })?;
    Ok(())
}

/// The thread logs to the subscriber of the caller.
pub(crate) fn spawn_thread(
    id: NodeId,
    suffix: &str,
    run: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    thread::Builder::new().name(format!("raft-{id}{suffix}")).spawn(move || {
        let _subscriber = (!subscriber.is::<NoSubscriber>()).then(|| dispatcher::set_default(&subscriber));
        info_span!("server", message = %id).in_scope(run);
    })
}

pub(crate) fn new_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs the server and its transport on this thread, and the tasks of clients on another one.
fn run_tasks(
    shared: &Arc<Shared>,
    server: impl Future<Output = ServerError> + 'static,
    tasks: UnboundedReceiver<StartTask>,
) -> io::Result<ServerError> {
    let runtime = new_runtime()?;
    let clients = ClientThread::start(shared.clone(), tasks)?;
    let reason = runtime.block_on(async {
        let server_tasks = LocalSet::new();
        server_tasks.run_until(server_tasks.spawn_local(server)).await
    });
    drop(clients);
    // Does not wait for a slow name lookup.
    runtime.shutdown_background();
    Ok(reason.unwrap_or(ServerError::Panicked))
}

async fn supervise<A: Replicated, S: OpenStorage>(inbox: Inbox, parts: Parts<A, S>) -> ServerError {
    let Parts { initial, initial_command, mut storage, transport } = parts;
    let shared = inbox.shared.clone();
    wait_for_dropped(shared.options.id, Some(&shared)).await;
    let transport = match transport(inbox) {
        Ok(transport) => SharedTransport(Rc::new(RefCell::new(transport))),
        Err(cause) => return ServerError::Transport(cause.into()),
    };
    if let Some(address) = transport.address().or_else(|| shared.options.own_address().map(String::from)) {
        shared.address.get_or_init(|| address);
    }
    let mut recovery = RecoveryDriver::new(shared.clone(), transport.clone());
    let mut applied = LogIndex(0);
    let reason = loop {
        shared.open();
        let opened = storage.open(&storage_context(&shared)).map_err(|cause| ServerError::Storage(cause.into()));
        let started = opened.and_then(|opened| {
            let config = recovery.begin_run(&storage, &opened);
            EventLoop::new(shared.clone(), config, opened, transport.clone(), &initial, initial_command.clone())
        });
        let end = match started {
            Ok(mut event_loop) => {
                let policy = recovery.run_started(&event_loop.status(), event_loop.has_database);
                let end = event_loop.run(&mut applied, policy, |replica| recovery.check(&mut storage, replica)).await;
                storage.close(event_loop.storage());
                event_loop.close(&initial);
                end
            }
            Err(error) => error,
        };
        let Some(step) = recovery.next_step(&end) else { break end };
        shared.close(&end.while_recovering());
        shared.state.send_replace(ServerState::Recovering);
        if let Err(error) = recovery.perform(step, &mut storage, end).await {
            break error;
        }
    };
    shared.close(&reason.clone().into());
    drop((recovery, transport));
    // Lets the tasks of the transport send their last responses.
    shared.draining.send_replace(true);
    sleep(LINGER).await;
    drop(timeout(shared.options.election_timeout, shared.draining.closed()).await);
    reason
}

pub(crate) fn storage_context(shared: &Arc<Shared>) -> StorageContext {
    StorageContext::new(&shared.options, shared.waker())
}

/// A dropped server with this id may still have the port and the files of a new one.
pub(crate) async fn wait_for_dropped(id: NodeId, new: Option<&Arc<Shared>>) {
    let dropped: Vec<Arc<Shared>> = lock(&DROPPED).iter().filter_map(Weak::upgrade).collect();
    // Only earlier ones, so that two servers never wait for each other.
    let earlier = dropped.iter().take_while(|server| new.is_none_or(|new| !Arc::ptr_eq(server, new)));
    for server in earlier.filter(|server| server.options.id == id) {
        server.stopped().await;
    }
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop();
        let mut dropped = lock(&DROPPED);
        dropped.retain(|server| server.strong_count() > 0);
        dropped.push(Arc::downgrade(&self.0));
    }
}

impl Transport for SharedTransport {
    fn send(&mut self, message: Message) {
        self.0.borrow_mut().send(message);
    }

    fn flush(&mut self) {
        self.0.borrow_mut().flush();
    }

    fn discard_data(&mut self) {
        self.0.borrow_mut().discard_data();
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, String>) {
        self.0.borrow_mut().set_peers(peers);
    }

    fn address(&self) -> Option<String> {
        self.0.borrow().address()
    }
}

pub(crate) const LINGER: Duration = Duration::from_millis(5);
