//! Runs a server that looks after its own files.
//!
//! ```text
//!     ┌──> open the files ──> serve ──> stopped, or the state machine has panicked: the end
//!     │          │              │
//!     │          └──────┬───────┘ damaged files, a wrong state, or a lack of resources
//!     │                 v
//!     └── repair the files, reset the server, or try again (recovery.rs)
//! ```
//!
//! Each pass is a *run* (`run.rs`). While a server runs, its files are checked in the background (`scrub.rs`).
//!
//! The engine logs with `tracing`, in a span that names the server.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use raft_core::{Configuration, LogIndex, NodeId, StateMachine, Status, Storage as _};
use raft_kv::recording::{RecordError, Recorder};
use raft_kv::{BlockLog, ClusterId, FileDisk, Genesis, LogOptions, OpenError};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, info_span, warn};

use crate::address::ServerAddress;
use crate::client::{ClientError, RequestError};
use crate::config::ServerConfig;
use crate::control::ServerHandle;
use crate::repair::{RecoveryContext, RepairError, RepairOutcome};
use crate::server::{BindError, Server};

mod notice_log;
mod recovery;
mod removal;
mod run;
mod scrub;

use recovery::{RecoveryHistory, RecoveryStep};

/// Options of a server with its own files.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftOptions {
    /// Addresses, timeouts and budgets.
    pub server: ServerConfig,
    /// The members of the cluster when it is created: the same on every server, and in later starts.
    pub initial_members: Configuration,
    /// Join a running cluster instead of creating one: the server waits until it is added. Needed at every start of a
    /// server that was added later, or that has lost its files.
    pub join: bool,
    /// The directory of this server's files. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// Options of the log.
    pub log: LogOptions,
    /// Rate at which the files are checked for damage in the background; 0 disables this.
    pub scrub_mib_per_second: u32,
    /// Record all events in a new file, for [`raft_kv::recording`].
    pub recording: Option<RecordingOptions>,
}

/// Where to record the events of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordingOptions {
    /// Directory of the recordings.
    pub dir: PathBuf,
    /// The recording ends at about this size.
    pub bytes_max: u64,
}

impl RaftOptions {
    /// A server of a cluster with these initial members. All of them need the same list. The server listens on its own
    /// address. If that is a host name, it listens on all IPv4 addresses of the machine.
    pub fn new(
        id: impl Into<NodeId>,
        members: impl IntoIterator<Item = (impl Into<NodeId>, ServerAddress)>,
        data_dir: impl Into<PathBuf>,
    ) -> Self {
        let id = id.into();
        let peers: BTreeMap<NodeId, ServerAddress> =
            members.into_iter().map(|(id, address)| (id.into(), address)).collect();
        let initial_members = Configuration::new(peers.keys().copied());
        let own = peers.get(&id).cloned();
        let listen = own.as_ref().map_or((Ipv4Addr::UNSPECIFIED, 0).into(), |address| {
            address.as_str().parse().unwrap_or((Ipv4Addr::UNSPECIFIED, address.port()).into())
        });
        let mut server = ServerConfig::new(id, ClusterId::from_name("raft").0, listen, peers);
        server.advertise = own;
        server.requests.snapshot_every_bytes = Some(SNAPSHOT_EVERY_BYTES);
        Self {
            server,
            initial_members,
            join: false,
            data_dir: data_dir.into(),
            log: LogOptions::default(),
            scrub_mib_per_second: 4,
            recording: None,
        }
    }

    /// Uses another cluster id, derived from this name. Servers refuse connections from other clusters.
    #[must_use]
    pub fn cluster(mut self, name: &str) -> Self {
        self.server.cluster = ClusterId::from_name(name).0;
        self
    }

    fn id(&self) -> NodeId {
        self.server.raft.id
    }

    /// Makes this server, which must be stopped, the only member of its cluster, after a majority of the servers is lost for
    /// good. Returns the last block, or `None` if it is already the only member. See [`raft_core::force_new_cluster`].
    ///
    /// # Errors
    /// There is no intact log, or another member responds.
    pub fn force_new_cluster(&self) -> Result<Option<LogIndex>, EngineError> {
        let (mut context, id) = (self.recovery_context(), self.id());
        let disk = FileDisk::open(&context.dir, || ()).map_err(OpenError::Disk)?;
        let Genesis { cluster, configuration } = context.genesis.clone();
        let mut log = BlockLog::open(disk, cluster, configuration, context.options)?;
        if let Some((_, newest)) = log.configurations().map_err(OpenError::Storage)?.pop() {
            context = context.with_addresses(&newest, &self.server.moved);
        }
        check_stopped(&context.peers)?;
        let forced =
            raft_core::force_new_cluster(&mut log, id, context.address.as_str()).map_err(OpenError::Storage)?;
        log.into_disk().shutdown().map_err(OpenError::Disk)?;
        Ok(forced)
    }

    pub(crate) fn recovery_context(&self) -> RecoveryContext {
        let id = self.id();
        RecoveryContext {
            id,
            dir: self.data_dir.clone(),
            genesis: Genesis { cluster: ClusterId(self.server.cluster), configuration: self.initial_members.clone() },
            options: self.log,
            listen: self.server.listen,
            address: self.server.own_address(),
            peers: self.server.peers.clone().into_iter().filter(|(peer, _)| *peer != id).collect(),
            tls: self.server.tls.clone(),
            election_timeout: self.server.election_timeout(),
        }
    }
}

/// The storage of a server that an [`Engine`] runs.
pub type EngineLog = Recorder<BlockLog<FileDisk>>;

/// Runs a server, and repairs it after faults.
pub struct Engine<M> {
    options: RaftOptions,
    new_machine: Box<dyn Fn() -> M + Send>,
    set_up: Box<SetUp<M>>,
    state: watch::Sender<EngineState<M>>,
    status: watch::Sender<Option<Status>>,
    stop: watch::Receiver<bool>,
    is_rejoining: Arc<AtomicBool>,
}

type SetUp<M> = dyn Fn(Server<EngineLog, M>) -> Result<Server<EngineLog, M>, BindError> + Send;

/// Controls a running [`Engine`] from any thread. The engine stops when all its handles are dropped.
pub struct EngineHandle<M> {
    state: watch::Receiver<EngineState<M>>,
    status: watch::Receiver<Option<Status>>,
    stop: Arc<watch::Sender<bool>>,
}

pub(crate) enum EngineState<M> {
    /// It opens, repairs or resets its files.
    Recovering,
    Running(ServerHandle<EngineLog, M>),
    /// With the error, if any.
    Stopped(Option<String>),
}

/// Why a server cannot run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The id is not in the list of members.
    #[error("server {id} is not an initial member: add it to the list on all servers, or let it join the cluster")]
    NoMember {
        /// The id.
        id: NodeId,
    },
    /// [`RaftOptions::force_new_cluster`] is only for the survivor of a lost majority.
    #[error(
        "server {id} responds, so the cluster is not lost. Let this server join it. If you want to give up that \
         cluster, stop all of its servers first"
    )]
    OtherServerRuns {
        /// The other server.
        id: NodeId,
    },
    /// The files cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The files cannot be repaired.
    #[error(transparent)]
    Repair(#[from] RepairError),
    /// The server cannot start.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// Another server or a client has removed this server from the cluster.
    #[error("removed from the cluster. To use this server again, delete its files, and let it join the cluster")]
    Removed,
    /// The events cannot be recorded.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The sockets cannot be used, or the state machine has panicked.
    #[error("the server cannot run: {0}")]
    Run(#[from] std::io::Error),
}

/// Refuses to replace a cluster that still runs.
pub(crate) fn check_stopped(servers: &BTreeMap<NodeId, ServerAddress>) -> Result<(), EngineError> {
    run::runtime()?.block_on(async {
        for (id, address) in servers {
            if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, TcpStream::connect(address.as_str())).await {
                return Err(EngineError::OtherServerRuns { id: *id });
            }
        }
        Ok(())
    })
}

impl<M: StateMachine + 'static> Engine<M> {
    /// `new_machine` returns a state machine in its initial state, for each run.
    pub fn new(options: RaftOptions, new_machine: impl Fn() -> M + Send + 'static) -> (Self, EngineHandle<M>) {
        let (state, status) = (watch::Sender::new(EngineState::Recovering), watch::Sender::new(None));
        let (stop, stopped) = watch::channel(false);
        let handle = EngineHandle { state: state.subscribe(), status: status.subscribe(), stop: stop.into() };
        let engine = Self {
            options,
            new_machine: Box::new(new_machine),
            set_up: Box::new(Ok),
            state,
            status,
            stop: stopped,
            is_rejoining: Arc::default(),
        };
        (engine, handle)
    }

    /// Changes the server before each run, for example with [`Server::with_redis`].
    #[must_use]
    pub fn with_server(
        mut self,
        set_up: impl Fn(Server<EngineLog, M>) -> Result<Server<EngineLog, M>, BindError> + Send + 'static,
    ) -> Self {
        self.set_up = Box::new(set_up);
        self
    }

    /// Runs on this thread until [`EngineHandle::stop`] is called. The server then transfers its leadership.
    ///
    /// # Errors
    /// As in [`EngineError`]. Damaged files are no error: they are repaired.
    pub fn run(self) -> Result<(), EngineError> {
        let _span = info_span!("server", message = %self.options.id()).entered();
        let result = self.run_until_stopped();
        self.status.send_replace(None);
        self.state.send_replace(EngineState::Stopped(result.as_ref().err().map(ToString::to_string)));
        result
    }

    fn run_until_stopped(&self) -> Result<(), EngineError> {
        let id = self.options.id();
        if !self.options.join && !self.options.initial_members.is_member(id) {
            return Err(EngineError::NoMember { id });
        }
        let context = self.options.recovery_context();
        let mut history = RecoveryHistory::default();
        loop {
            let end = self.run_once(&context, history.remarks())?;
            let Some(step) = history.next_step(&end) else { return Ok(()) };
            self.status.send_replace(None);
            self.state.send_replace(EngineState::Recovering);
            let reset_reason = match step {
                RecoveryStep::RebuildState(message) => {
                    warn!("{message}");
                    history.add_remark(message);
                    continue;
                }
                RecoveryStep::Retry(message) => {
                    warn!("{message}");
                    if self.stops_within(RETRY_PAUSE) {
                        return Ok(());
                    }
                    continue;
                }
                RecoveryStep::Repair => None,
                RecoveryStep::Reset(reason) => Some(reason),
            };
            let Some(outcome) = self.recover(&context, reset_reason)? else { return Ok(()) };
            warn!("{outcome}");
            history.repaired(end, &outcome);
            history.add_remark(outcome.to_string());
        }
    }

    /// Without a runtime, which might need the resource that the system lacks.
    fn stops_within(&self, pause: Duration) -> bool {
        let start = Instant::now();
        while start.elapsed() < pause {
            if *self.stop.borrow() || self.stop.has_changed().is_err() {
                return true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        false
    }

    /// Resets the server if there is a `reset_reason`, else repairs its files. Returns `None` if it is stopped meanwhile.
    fn recover(
        &self,
        context: &RecoveryContext,
        reset_reason: Option<String>,
    ) -> Result<Option<RepairOutcome>, EngineError> {
        let log = |line: String| info!("{line}");
        let recovery = async {
            match reset_reason {
                None => context.repair(log).await,
                Some(reason) => context.reset(reason, log).await,
            }
        };
        let outcome = run::runtime()?.block_on(async {
            tokio::select! {
                outcome = recovery => Some(outcome),
                () = stopped(self.stop.clone()) => None,
            }
        });
        Ok(outcome.transpose()?)
    }
}

impl<M> EngineState<M> {
    fn server(&self) -> Result<ServerHandle<EngineLog, M>, ClientError> {
        let reason = match self {
            Self::Running(server) => return Ok(server.clone()),
            Self::Recovering => "the server is restoring its files: try again",
            Self::Stopped(None) => "the server has stopped",
            Self::Stopped(Some(error)) => error,
        };
        Err(ClientError::Stopped { reason: reason.into(), unknown: false })
    }
}

impl<M> EngineHandle<M> {
    /// The running server.
    ///
    /// # Errors
    /// The server has stopped, or is restoring its files.
    pub fn server(&self) -> Result<ServerHandle<EngineLog, M>, ClientError> {
        self.state.borrow().server()
    }

    /// Sends a request to the running server. If the server stops meanwhile, the error has the reason.
    pub(crate) async fn request<T>(
        &self,
        send: impl AsyncFnOnce(ServerHandle<EngineLog, M>) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let mut state = self.state.clone();
        let server = state.borrow_and_update().server()?;
        match send(server).await {
            Err(RequestError::Client(ClientError::Stopped { unknown, .. })) => {
                // The state changes after the end of the run.
                let error = match state.changed().await {
                    Ok(()) => state.borrow().server().err(),
                    Err(_) => None,
                };
                let reason = match error {
                    Some(ClientError::Stopped { reason, .. }) => reason,
                    _ => String::from("the server was interrupted"),
                };
                Err(ClientError::Stopped { reason, unknown }.into())
            }
            result => result,
        }
    }

    /// The status of the server, updated once per tick: leader, term, role, progress and faults. `None` while it does
    /// not run.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Option<Status>> {
        self.status.clone()
    }

    /// Asks the engine to stop.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits for a state. Returns the error if the server has stopped.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&EngineState<M>) -> bool) -> Result<(), String> {
        match self.state.clone().wait_for(condition).await.as_deref() {
            Ok(EngineState::Stopped(Some(error))) => Err(error.clone()),
            Ok(_) => Ok(()),
            Err(_) => Err(String::from("the server has panicked")),
        }
    }
}

impl<M> Clone for EngineHandle<M> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), status: self.status.clone(), stop: self.stop.clone() }
    }
}

/// Also returns if all handles are dropped.
async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|is_stopped| *is_stopped).await;
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

const SNAPSHOT_EVERY_BYTES: usize = 64 << 20;
