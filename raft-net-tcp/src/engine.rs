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

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use raft_core::{NodeId, Refusal, StateMachine, Status};
use raft_kv::{BlockLog, FileDisk, OpenError};
use tokio::sync::watch;
use tracing::{info, info_span, warn};

use crate::address::ServerAddress;
use crate::client::{ClientError, RequestError};
use crate::control::ServerHandle;
use crate::repair::RepairError;
use crate::server::{BindError, Server};

mod notice_log;
mod options;
mod recovery;
mod removal;
mod run;
mod scrub;

pub use options::RaftOptions;
pub(crate) use options::check_stopped;
use recovery::{RecoveryHistory, RecoveryStep};

/// The storage of a server that an [`Engine`] runs.
pub type EngineLog = BlockLog<FileDisk>;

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
        "server {id} responds, so the cluster is not lost. If that server has lost its files, or you want to \
         give up its cluster, stop it first"
    )]
    OtherServerRuns {
        /// The other server.
        id: NodeId,
    },
    /// It is unknown whether another server runs. See [`RaftOptions::assume_stopped`].
    #[error(
        "server {id} cannot be reached at {address} ({cause}), so it may still run. Make sure that it is shut down or \
         locked out, then assume that it is stopped"
    )]
    OtherServerMayRun {
        /// The other server.
        id: NodeId,
        /// Its address.
        address: ServerAddress,
        /// Why it cannot be reached.
        cause: std::io::Error,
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
    /// The sockets cannot be used, or the state machine has panicked.
    #[error("the server cannot run: {0}")]
    Run(#[from] std::io::Error),
}

impl<M: StateMachine + 'static> Engine<M> {
    /// `new_machine` returns a state machine in its initial state. Each run has two: the second one
    /// [verifies snapshots](Server::with_trial_machine).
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
        self.options.check()?;
        let mut context = self.options.recovery_context();
        let mut history = RecoveryHistory::default();
        loop {
            let end = self.run_once(&context, history.remarks())?;
            let Some(step) = history.next_step(&end) else { return Ok(()) };
            let last_status = self.status.send_replace(None);
            self.state.send_replace(EngineState::Recovering);
            if matches!(step, RecoveryStep::Repair | RecoveryStep::Reset(_)) {
                // A reset must not lead this server into another history.
                context.history =
                    last_status.map_or_else(|| raft_kv::repair::history(&context.dir), |status| status.history);
            }
            let log = |line: String| info!("{line}");
            let outcome = match step {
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
                RecoveryStep::Repair => run_unless_stopped(&self.stop, context.repair(log))?,
                RecoveryStep::Reset(reason) => run_unless_stopped(&self.stop, context.reset(reason, log))?,
            };
            let Some(outcome) = outcome.transpose()? else { return Ok(()) };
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
}

impl<M> EngineState<M> {
    fn server(&self) -> Result<ServerHandle<EngineLog, M>, ClientError> {
        let reason = match self {
            Self::Running(server) => return Ok(server.clone()),
            Self::Recovering => "the server is restoring its files: try again",
            Self::Stopped(None) => "the server has stopped",
            Self::Stopped(Some(error)) => error,
        };
        Err(ClientError::stopped(reason))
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
                let reason = match state.changed().await.map(|()| state.borrow().server()) {
                    Ok(Err(ClientError::Stopped { reason, .. })) => reason,
                    _ => String::from("the server was interrupted"),
                };
                Err(ClientError::Stopped { reason, unknown }.into())
            }
            Err(RequestError::Client(ClientError::Refused(Refusal::Halted))) => Err(self.halted().await.into()),
            result => result,
        }
    }

    /// The error of a halted server. Its status has the fault after the next tick.
    async fn halted(&self) -> ClientError {
        let mut status = self.status.clone();
        let published = status.wait_for(|status| status.as_ref().is_none_or(|status| status.fault.is_some())).await;
        let fault = published.ok().and_then(|status| status.as_ref()?.fault.clone());
        fault.map_or(ClientError::Refused(Refusal::Halted), |fault| ClientError::stopped(fault.to_string()))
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
    pub(crate) async fn wait_for(&self, condition: impl Fn(&EngineState<M>) -> bool) -> Result<(), ClientError> {
        match self.state.clone().wait_for(condition).await.as_deref() {
            Ok(EngineState::Stopped(Some(error))) => Err(ClientError::stopped(error)),
            Ok(_) => Ok(()),
            Err(_) => Err(ClientError::stopped("the server has panicked")),
        }
    }
}

impl<M> Clone for EngineHandle<M> {
    fn clone(&self) -> Self {
        Self { state: self.state.clone(), status: self.status.clone(), stop: self.stop.clone() }
    }
}

/// Runs `work` on this thread. Returns `None` if the engine is stopped meanwhile.
fn run_unless_stopped<T>(stop: &watch::Receiver<bool>, work: impl Future<Output = T>) -> std::io::Result<Option<T>> {
    run::runtime()?.block_on(async {
        tokio::select! {
            result = work => Ok(Some(result)),
            () = stopped(stop.clone()) => Ok(None),
        }
    })
}

/// Also returns if all handles are dropped.
async fn stopped(mut stop: watch::Receiver<bool>) {
    let _ = stop.wait_for(|is_stopped| *is_stopped).await;
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(20);
