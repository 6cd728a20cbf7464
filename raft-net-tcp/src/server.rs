//! A server: one Raft replica behind TCP sockets.
//!
//! # Architecture
//!
//! All tasks run on one thread and share one [`Hub`]: the replica, the connections and the configuration. Only the
//! storage writes on a thread of its own.
//!
//! ```text
//!   accept, dial ──> read (one task per connection) ──> Hub::on_bytes ──┐
//!   run_clock ────────────────────────────────────────> Hub::tick ──────┤ each wakes
//!   run_jobs (the application, on other threads) ─────> LocalClient ────┤ the event loop
//!   storage thread ("write 7 is durable") ────────────> Waker ──────────┤
//!                                                                       v
//!            run_event_loop ──> Hub::run_iteration: drain the replica, flush the sockets
//! ```
//!
//! # The path of a write
//!
//! 1. `connecting::accept` starts a task that reads from the connection.
//! 2. [`Hub::on_bytes`] decodes the request, queues its command in the replica, and wakes the event loop.
//! 3. The event loop runs after the tasks that were ready. Once no more commands arrive, it proposes all of them as one
//!    log entry (**group commit**, `hub/open_batch.rs`).
//! 4. The storage wakes the loop once the write is durable.
//! 5. Once a quorum has the entry, the next iteration applies it, encodes the replies, and flushes the sockets.
//!
//! # Overload and failures
//!
//! * **Backpressure:** requests, connections and send queues have budgets, see [`ServerConfig`].
//! * An iteration does a limited amount of work and leaves the rest to the next one, so that clients do not delay
//!   heartbeats (fault P4).
//! * The tasks of clients have a run queue of their own. Tokio runs a few dozen tasks of each queue in turn, so the clock,
//!   the event loop and the peers never wait for thousands of clients.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::panic::resume_unwind;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use raft_core::{NodeId, Replica, StartError, StateMachine, Status, Storage};
use raft_kv::proof::ChainSource;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, LocalSet, spawn_blocking, spawn_local, yield_now};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::client::deadline_after;
use crate::config::ServerConfig;
use crate::connecting::{SharedHub, accept, accept_peer, dial_members};
use crate::control::{Control, Job, JobQueue, ServerHandle};
use crate::hub::{Hub, LocalRequest};
use crate::local_client::{LocalClient, REQUEST_TIMEOUT};
use crate::notice::Notice;
use crate::peers::Peers;
use crate::tls::CertificateOwner;
use crate::waker::Waker;

/// A server that listens but does not run yet.
///
/// ```no_run
/// # fn storage(_: raft_net_tcp::Waker) -> raft_core::MemStorage { raft_core::MemStorage::new(raft_core::Configuration::new([])) }
/// use raft_core::NodeId;
/// use raft_kv::KvMachine;
/// use raft_net_tcp::{Server, ServerAddress, ServerConfig, Waker};
///
/// let peers = [(NodeId(2), "127.0.0.1:8002".parse::<ServerAddress>()?)];
/// let config = ServerConfig::new(NodeId(1), [7; 16], ([127, 0, 0, 1], 8001).into(), peers);
/// let waker = Waker::new();
/// let storage = storage(waker.clone());
/// let server = Server::bind(config, storage, KvMachine::default(), waker, |notice| println!("{notice}"))?;
/// server.run_blocking(std::future::pending())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Server<S, M> {
    pub(crate) hub: Hub<S, M>,
    listener: StdListener,
    pub(crate) services: Vec<Service<S, M>>,
    run_machine: Option<fn(&SharedHub<S, M>)>,
    /// Polled at the end of a shutdown, until it returns true.
    pub(crate) finish_storage: fn(&mut S) -> bool,
    address: SocketAddr,
    handle: ServerHandle<S, M>,
    jobs: JobQueue<S, M>,
}

/// Starts a task that serves other clients, within the event loop.
pub(crate) type Service<S, M> = Box<dyn FnOnce(Rc<LocalClient<S, M>>) -> io::Result<JoinHandle<()>> + Send>;

/// Why a server cannot start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The address is in use.
    #[error("port {} is in use: is this server already running? (address {address})", address.port())]
    AddressInUse {
        /// The address.
        address: SocketAddr,
    },
    /// The operating system refuses the address.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The reason.
        source: io::Error,
    },
    /// Other machines could connect without TLS (fault N11). See [`ServerConfig::insecure`].
    #[error(
        "{address} can be reached from other machines. Without TLS, everybody who reaches the port can read and erase all \
         data. Listen on a loopback address, use TLS, or allow an insecure server if only trusted machines can reach it"
    )]
    Exposed {
        /// The address.
        address: SocketAddr,
    },
    /// The certificate is not that of this server.
    #[error("the certificate belongs to {owner}: use that of server {id}")]
    OtherCertificate {
        /// Its owner.
        owner: CertificateOwner,
        /// This server.
        id: NodeId,
    },
    /// A server has the id 0.
    #[error("invalid id 0: the ids of servers begin at 1")]
    ZeroId,
    /// Two servers have the same id.
    #[error("the list of servers has server {id} twice")]
    DuplicateId {
        /// The id.
        id: NodeId,
    },
    /// [`ServerConfig::tick`] is zero.
    #[error("the tick must be longer than 0")]
    ZeroTick,
    /// The replica cannot start.
    #[error("{0}")]
    Start(#[from] StartError),
}

impl<S: Storage + 'static, M: StateMachine + 'static> Server<S, M> {
    /// Listens on the configured address.
    ///
    /// `machine` must be in its initial state; the log or a snapshot restores its contents. `storage` must wake a clone
    /// of `waker` whenever a write has become durable.
    pub fn bind(
        config: ServerConfig,
        storage: S,
        machine: M,
        waker: Waker,
        notices: impl FnMut(Notice) + Send + 'static,
    ) -> Result<Self, BindError> {
        config.check()?;
        let listener = listen(config.listen)?;
        Self::with_listener(config, listener, storage, machine, waker, notices)
    }

    /// Like [`bind`](Self::bind), with an existing listener.
    pub fn with_listener(
        mut config: ServerConfig,
        listener: StdListener,
        storage: S,
        machine: M,
        waker: Waker,
        notices: impl FnMut(Notice) + Send + 'static,
    ) -> Result<Self, BindError> {
        let listen_error = |source| BindError::Listen { address: config.listen, source };
        listener.set_nonblocking(true).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        config.listen = address;
        config.check()?;
        let files_max = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        config.connections = config.connections.within_open_files(files_max.unwrap_or(usize::MAX));
        config.peers.remove(&config.raft.id);
        let peers = Peers::new(config.connections);
        let replica = Replica::new(config.node_config(&machine), config.requests, storage, peers, machine)?;
        let (handle, jobs) = ServerHandle::new();
        let hub = Hub::new(config, replica, waker, Box::new(notices));
        Ok(Self {
            hub,
            listener,
            services: Vec::new(),
            run_machine: None,
            finish_storage: |_| true,
            address,
            handle,
            jobs,
        })
    }

    /// Serves proofs about the block chain. This needs every block since the first, so log compaction must keep them in
    /// the archive.
    #[must_use]
    pub fn with_proofs(mut self, source: fn(&mut S) -> &mut dyn ChainSource) -> Self {
        self.hub.proofs.source = Some(source);
        self.hub.waker.wake();
        self
    }

    /// Runs the state machine on a thread of its own, so that a slow command, query or snapshot does not delay heartbeats
    /// (fault P4). Each batch then takes about 50 µs longer. [`Replica::machine`] returns `placeholder` while it works.
    #[must_use]
    pub fn with_machine_thread(mut self, placeholder: M) -> Self
    where
        M: Send,
    {
        self.hub.replica = self.hub.replica.with_tasks(placeholder);
        self.run_machine = Some(|hub| drop(hub.borrow().alarm.spawn(run_machine(hub.clone()))));
        self
    }

    /// Verifies each snapshot with a state machine in its initial state, see [`Replica::with_trial_machine`].
    #[must_use]
    pub fn with_trial_machine(mut self, fresh: M) -> Self {
        self.hub.replica = self.hub.replica.with_trial_machine(fresh);
        self
    }

    /// Publishes the status once per tick.
    pub(crate) fn with_status(mut self, status: watch::Sender<Option<Status>>) -> Self {
        self.hub.published_status = status;
        self
    }

    /// The address on which this server listens.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// A handle for controlling this server.
    #[must_use]
    pub fn handle(&self) -> ServerHandle<S, M> {
        self.handle.clone()
    }

    /// Wakes the event loop of this server.
    #[must_use]
    pub fn waker(&self) -> Waker {
        self.hub.waker.clone()
    }

    /// Runs until `shutdown` completes or [`ServerHandle::stop`] is called. Then the server transfers leadership,
    /// finishes pending disk writes, closes its connections and drops the storage.
    ///
    /// Needs a Tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    /// The sockets cannot be used, or the state machine or the storage has panicked (fault P5). Create a new server then.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> io::Result<()> {
        let Self { hub, listener, services, run_machine, finish_storage, handle, jobs, .. } = self;
        let listener = TcpListener::from_std(listener)?;
        let alarm = hub.alarm.clone();
        let hub = Rc::new(RefCell::new(hub));
        let (protocol_tasks, client_tasks) = (LocalSet::new(), Rc::new(LocalSet::new()));
        let local = Rc::new(LocalClient::new(hub.clone()));
        let accepting = {
            let _entered = protocol_tasks.enter();
            if let Some(run_machine) = run_machine {
                run_machine(&hub);
            }
            start(&hub, listener, client_tasks.clone())
        };
        let serving = client_tasks.run_until(async {
            alarm.spawn(run_jobs(local.clone(), jobs));
            let services = services.into_iter().map(|start| start(local.clone())).collect::<io::Result<Vec<_>>>()?;
            tokio::select! {
                biased;
                () = alarm.raised() => return Err(io::Error::other("the state machine or the storage has panicked")),
                () = shutdown => {}
                () = handle.stopped() => {}
            }
            accepting.abort();
            services.iter().for_each(JoinHandle::abort);
            shut_down(&hub).await;
            wait_until(SHUTDOWN_STEP_MAX, || finish_storage(hub.borrow_mut().replica.storage_mut())).await;
            Ok(())
        });
        protocol_tasks.run_until(serving).await
    }

    /// Like [`run`](Self::run), with its own runtime on the calling thread.
    pub fn run_blocking(self, shutdown: impl Future<Output = ()>) -> io::Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(self.run(shutdown));
        // Does not wait for a slow state machine.
        runtime.shutdown_background();
        result
    }
}

pub(crate) fn listen(address: SocketAddr) -> Result<StdListener, BindError> {
    let bound = StdListener::bind(address).and_then(|listener| {
        rustix::net::listen(&listener, BACKLOG)?;
        Ok(listener)
    });
    bound.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => BindError::AddressInUse { address },
        _ => BindError::Listen { address, source },
    })
}

fn start<S: Storage + 'static, M: StateMachine + 'static>(
    hub: &SharedHub<S, M>,
    listener: TcpListener,
    client_tasks: Rc<LocalSet>,
) -> JoinHandle<()> {
    let alarm = hub.borrow().alarm.clone();
    alarm.spawn(run_event_loop(hub.clone()));
    alarm.spawn(run_clock(hub.clone()));
    spawn_local(dial_members(hub.clone()));
    let (shared, handshakes_max) = (hub.clone(), hub.borrow().config.connections.handshakes_max);
    let handshake = move |socket, from| accept_peer(shared.clone(), client_tasks.clone(), socket, from);
    spawn_local(accept(hub.clone(), listener, handshakes_max, handshake))
}

/// Runs an iteration when the [`Waker`] wakes this task, a full socket accepts more bytes, or a delayed message is due.
async fn run_event_loop<S: Storage, M: StateMachine>(hub: SharedHub<S, M>) {
    let waker = hub.borrow().waker.clone();
    let mut woken = pin!(waker.woken());
    let mut delay = pin!(sleep(Duration::ZERO));
    // Lets the ready tasks read their sockets before each iteration, so that their requests share one disk write.
    let mut other_tasks = pin!(yield_now());
    poll_fn(|context| {
        ready!(other_tasks.as_mut().poll(context));
        other_tasks.set(yield_now());
        // Consume the wake-ups so far, and register for the next one before the iteration begins.
        while woken.as_mut().poll(context).is_ready() {
            woken.set(waker.woken());
        }
        while let Some(due) = hub.borrow_mut().run_iteration(context) {
            delay.as_mut().reset(due.into());
            if delay.as_mut().poll(context).is_pending() {
                break;
            }
        }
        Poll::Pending
    })
    .await
}

/// Ticks missed while the process was stopped are skipped (fault P1).
async fn run_clock<S: Storage, M: StateMachine>(hub: SharedHub<S, M>) {
    let mut ticks = interval(hub.borrow().config.tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut cpu_time, mut reported) = (thread_time(), None::<Instant>);
    loop {
        ticks.tick().await;
        let (now, before) = (Instant::now(), std::mem::replace(&mut cpu_time, thread_time()));
        let mut hub = hub.borrow_mut();
        let excess = cpu_time.saturating_sub(before).saturating_sub(hub.config.tick);
        if excess > hub.config.election_timeout() / 10 && reported.is_none_or(|at| now - at > BUSY_REPORT_INTERVAL) {
            reported = Some(now);
            hub.notice(Notice::LoopBusy(excess));
        }
        hub.tick(now);
    }
}

/// The time for which this thread has run. It does not count the time in which other processes run.
fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// The event loop wakes this task when there is work. In between, it writes chunks of snapshots.
async fn run_machine<S: Storage, M: StateMachine + Send + 'static>(hub: SharedHub<S, M>) {
    let waker = hub.borrow().machine_waker.clone();
    loop {
        waker.woken().await;
        let Some(task) = hub.borrow_mut().take_machine_task() else { continue };
        match spawn_blocking(|| task.run()).await {
            Ok(task) => hub.borrow_mut().replica.finish_task(task),
            Err(error) => match error.try_into_panic() {
                // Ends the server.
                Ok(panic) => resume_unwind(panic),
                Err(_) => return,
            },
        }
        hub.borrow().waker.wake();
    }
}

async fn run_jobs<S: Storage + 'static, M: StateMachine + 'static>(
    local: Rc<LocalClient<S, M>>,
    mut jobs: JobQueue<S, M>,
) {
    let alarm = local.hub.borrow().alarm.clone();
    while let Some(job) = jobs.receiver.recv().await {
        match job {
            Job::Control(command) => {
                let mut hub = local.hub.borrow_mut();
                command(&mut Control::new(&mut hub));
                hub.waker.wake();
            }
            Job::Request(request, delivery, result) => {
                let local = local.clone();
                alarm.spawn(async move {
                    let request = match &request {
                        LocalRequest::Submit(command) => LocalRequest::Submit(&command[..]),
                        LocalRequest::Query(query) => LocalRequest::Query(&query[..]),
                    };
                    let reply = local.request(request, delivery, deadline_after(REQUEST_TIMEOUT)).await;
                    // Sending fails if the caller has stopped waiting.
                    drop(result.send(reply.map(|(reply, _)| reply)));
                });
            }
            Job::Write(command, result) => {
                let local = local.clone();
                alarm.spawn(async move {
                    drop(result.send(local.write(&serde_bytes::Bytes::new(&command)).await));
                });
            }
        }
    }
}

async fn shut_down<S: Storage, M: StateMachine>(hub: &SharedHub<S, M>) {
    hub.borrow_mut().transfer_leadership();
    wait_until(TRANSFER_MAX, || !hub.borrow().is_transferring_leadership()).await;
    wait_until(SHUTDOWN_STEP_MAX, || hub.borrow().replica.is_idle()).await;
    hub.borrow_mut().close_all();
    wait_until(SHUTDOWN_STEP_MAX, || hub.borrow_mut().has_no_connections()).await;
    hub.borrow_mut().replica.seal();
}

async fn wait_until(deadline: Duration, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            sleep(POLL_INTERVAL).await;
        }
    };
    drop(timeout(deadline, waiting).await);
}

/// Connections that wait to be accepted. Clients beyond this number retry after a second, and the default is only 128.
const BACKLOG: i32 = 4096;

const BUSY_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// An election takes a few milliseconds if another server is available.
const TRANSFER_MAX: Duration = Duration::from_millis(300);

const SHUTDOWN_STEP_MAX: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, MemStorage, NodeId};
    use raft_kv::KvMachine;
    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn p4_the_event_loop_does_not_wait_for_all_ready_clients() {
        let (id, address) = (NodeId(1), SocketAddr::from(([127, 0, 0, 1], 0)));
        let config = ServerConfig::new(id, [7; 16], address, [(id, address)]);
        let storage = MemStorage::new(Configuration::new([id]));
        let mut server = Server::bind(config, storage, KvMachine::default(), Waker::new(), drop).unwrap();
        let (sender, mut is_answered) = mpsc::unbounded_channel();
        server.services.push(Box::new(|local| {
            let deadline = deadline_after(REQUEST_TIMEOUT);
            let response = local.hub.borrow_mut().start_local_request(LocalRequest::Submit(b""), deadline);
            (0..1000).for_each(|_| drop(spawn_local(async {})));
            Ok(spawn_local(async move { sender.send(!response.is_empty()).unwrap() }))
        }));
        server.run_blocking(async { assert_eq!(is_answered.recv().await, Some(true)) }).unwrap();
    }
}
