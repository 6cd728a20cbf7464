//! Watches the storage during a run, and drives the recovery between two runs. [`raft_core::recovery`] makes the decisions.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::config::PeerAddress;
use raft_core::error::{Fault, MachinePanic, StorageError};
use raft_core::recovery::{DamagedStorage, FormerMembership, Recovery, RecoveryOutcome, RecoveryPolicy, RecoveryStep};
use raft_core::storage::LineageId;
use raft_core::{Config, NodeId, Replica, StateMachine, Transport as _};
use raft_typed::Replicated;
use tracing::{info, warn};

use crate::error::ServerError;
use crate::group::run::Run;
use crate::inbox::Shared;
use crate::inbox::loop_context::LoopContext;
use crate::storage::OpenStorage;
use crate::threads::lock;
use crate::transport::Outbox;

/// Outlasts the runs of a server.
pub(crate) struct RecoveryDriver<S> {
    shared: Arc<Shared>,
    context: Rc<LoopContext>,
    opener: Arc<Mutex<S>>,
    policy: RecoveryPolicy,
    /// `Some` while the storage has the marker of a reset.
    former: Option<FormerMembership>,
    /// The removal of that marker, once it has begun.
    rejoined: Option<PoolCall>,
    /// The panic that has ended the last run.
    panic: Option<MachinePanic>,
    /// The lineage and the other members at the end of the last run; unknown and empty before the first one.
    lineage: LineageId,
    peers: BTreeMap<NodeId, PeerAddress>,
    remarks: VecDeque<String>,
}

type PoolCall = Pin<Box<dyn Future<Output = Result<(), ServerError>>>>;

type SendRecovery = Recovery<dyn DamagedStorage + Send>;

impl<S: OpenStorage> RecoveryDriver<S> {
    pub(crate) fn new(shared: Arc<Shared>, context: Rc<LoopContext>, opener: Arc<Mutex<S>>) -> Self {
        let policy = RecoveryPolicy::default();
        let remarks = VecDeque::new();
        // An inbox may outlive its server, and must not keep the storage.
        let weak = Arc::downgrade(&opener);
        let restart_check = move || match weak.upgrade().as_deref().map(Mutex::try_lock) {
            Some(Ok(mut opener)) => opener.restart_check(),
            _ => Err("the storage is busy: try again".into()),
        };
        shared.restart_check.get_or_init(|| Box::new(restart_check));
        Self {
            shared,
            context,
            opener,
            policy,
            former: None,
            rejoined: None,
            panic: None,
            lineage: LineageId::UNKNOWN,
            peers: BTreeMap::new(),
            remarks,
        }
    }

    /// Returns the configuration of the next run.
    pub(crate) fn begin_run(&self) -> Config {
        Config { panic: self.panic.clone(), ..self.node_config() }
    }

    /// Returns the policy for a run that has started.
    pub(crate) fn run_started(&mut self, run: &Run<impl Replicated, S::Storage>) -> RecoveryPolicy {
        self.panic = None;
        self.former = run.former;
        self.policy.run_started(&run.replica.status(), &self.shared.options.limits, run.has_database());
        self.policy.clone()
    }

    /// Called after each iteration of a run. Returns the fault that a check of the storage has found.
    pub(crate) fn check(&mut self, replica: &Replica<S::Storage, Outbox, impl StateMachine>) -> Option<Fault> {
        if let Some(former) = self.former.take_if(|_| !replica.is_rejoining()) {
            let opener = self.opener.clone();
            self.rejoined = Some(Box::pin(self.shared.on_storage_pool(move || {
                if let Err(error) = lock(&opener).rejoined(former) {
                    let consequence = "it will rejoin at the next start";
                    warn!("member of the cluster again, but this could not be stored and {consequence}: {error}");
                }
            })));
        }
        match self.opener.try_lock().ok()?.check(replica.node().storage()) {
            Ok(None) => {}
            Ok(Some(remark)) => self.publish_remarks(Some(remark)),
            Err(error) => return Some(error.into()),
        }
        None
    }

    /// Call this before the storage is closed.
    pub(crate) async fn end_run(&mut self, run: &Run<impl Replicated, S::Storage>) {
        let node = run.replica.node();
        self.lineage = node.lineage();
        self.peers = run.replica.peers();
        self.peers.retain(|id, _| node.configuration().is_member(*id));
        if let Some(rejoined) = self.rejoined.take() {
            drop(rejoined.await);
        }
    }

    /// The step after a run that has ended for this reason; `None` if the server stops.
    pub(crate) fn next_step(&mut self, end: &ServerError) -> Option<RecoveryStep> {
        if let ServerError::Halted(Fault::Panicked(panic)) = end {
            self.panic = Some(panic.clone());
        }
        let step = match end {
            ServerError::Halted(fault) => return self.policy.after_fault(fault),
            ServerError::Start(error) => self.policy.after_start_error(error),
            _ => self.policy.after_fault(&storage_error(end)?.clone().into()),
        };
        if let Some(StorageError::Damaged { place, .. }) = storage_error(end) {
            // The repair logs the details.
            warn!("the files are damaged ({place}); repairing them");
        }
        step
    }

    /// Prepares the next run. Fails with `cause` if the storage does not support the step.
    pub(crate) async fn perform(&mut self, step: RecoveryStep, cause: ServerError) -> Result<(), ServerError> {
        self.shared.status.send_replace(Arc::new(None));
        let remark = match step {
            RecoveryStep::Retry(line) => return self.pause(&line).await,
            RecoveryStep::RebuildState(line) => line,
            RecoveryStep::Repair | RecoveryStep::Reset(_) => {
                let mut recovery = self.open_recovery().await?.ok_or(cause)?;
                if let RecoveryStep::Reset(reason) = step {
                    recovery = recovery.with_reset(reason);
                }
                let outcome = self.drive(recovery).await?;
                self.policy.recovered(&outcome);
                outcome.to_string()
            }
        };
        warn!("{remark}");
        if self.remarks.len() >= REMARKS_MAX {
            self.remarks.pop_front();
        }
        self.remarks.push_back(remark);
        self.publish_remarks(None);
        Ok(())
    }

    async fn open_recovery(&self) -> Result<Option<SendRecovery>, ServerError> {
        let storage = loop {
            let opener = self.opener.clone();
            let context = self.shared.storage_context();
            match self.shared.on_storage_pool(move || lock(&opener).open_damaged(&context)).await? {
                Ok(storage) => break storage,
                Err(cause) => match cause.downcast_ref() {
                    Some(StorageError::Exhausted { what }) => self.pause(&format!("{what}; trying again")).await?,
                    _ => return Err(ServerError::Storage(cause.into())),
                },
            }
        };
        let config = self.node_config();
        let tick = self.shared.options.tick();
        let peers = self.peers.clone();
        Ok(storage.map(|storage| Recovery::new(config, tick, peers, storage).with_lineage(self.lineage)))
    }

    /// Each step runs on the pool, because it may read or write the whole storage.
    async fn drive(&self, mut recovery: SendRecovery) -> Result<RecoveryOutcome, ServerError> {
        let mut peers = BTreeMap::new();
        let mut last_tick = None;
        let outcome = loop {
            let tick = self.context.ticks.get();
            let is_tick = last_tick.replace(tick) != Some(tick);
            let shared = self.shared.clone();
            recovery = self.shared.on_storage_pool(move || step(recovery, &shared, is_tick)).await?;
            let mut outbox = Outbox::default();
            if peers != *recovery.peers() {
                peers.clone_from(recovery.peers());
                outbox.set_peers(&peers);
            }
            std::iter::from_fn(|| recovery.next_notice()).for_each(|line| info!("{line}"));
            std::iter::from_fn(|| recovery.next_message()).for_each(|message| outbox.send(message));
            self.context.send(self.shared.options.group, &mut outbox);
            if let Some(outcome) = recovery.take_outcome() {
                break outcome.map_err(|error| ServerError::Storage(Arc::new(error)));
            }
            if self.shared.is_stopping() {
                break Err(ServerError::ShutDown);
            }
            while self.context.ticks.get() == tick && self.shared.queues().messages.is_empty() {
                self.context.next_poll().await;
            }
        };
        self.shared.on_storage_pool(move || drop(recovery)).await?;
        outcome
    }

    async fn pause(&self, line: &str) -> Result<(), ServerError> {
        warn!("{line}");
        for _ in 0..self.shared.options.ticks(RETRY_PAUSE) {
            self.context.wait_ticks(1).await;
            self.shared.queues().messages.clear();
            if self.shared.is_stopping() {
                return Err(ServerError::ShutDown);
            }
        }
        Ok(())
    }

    fn node_config(&self) -> Config {
        self.shared.options.node_config(self.shared.host.address())
    }

    /// `check` is the last result of the background check.
    fn publish_remarks(&self, check: Option<String>) {
        *lock(&self.shared.remarks) = self.remarks.iter().cloned().chain(check).collect();
    }
}

/// Passes the waiting inputs to a recovery.
fn step(mut recovery: SendRecovery, shared: &Shared, is_tick: bool) -> SendRecovery {
    if is_tick {
        recovery.tick();
    }
    let receiving = take(&mut shared.queues().receiving);
    receiving.into_iter().for_each(|peer| recovery.receiving(peer));
    let messages = take(&mut shared.queues().messages);
    messages.into_iter().for_each(|message| recovery.receive(message));
    recovery
}

/// The error of the storage that has prevented a start.
fn storage_error(error: &ServerError) -> Option<&StorageError> {
    match error {
        ServerError::Storage(cause) => cause.downcast_ref(),
        ServerError::Start(raft_core::error::StartError::Storage(error)) => Some(error),
        _ => None,
    }
}

const RETRY_PAUSE: Duration = Duration::from_secs(1);

const REMARKS_MAX: usize = 16;
