//! Watches the storage during a run, and drives the recovery between two runs. [`raft_core::recovery`] makes the decisions.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use raft_core::error::{Fault, MachinePanic, StorageError};
use raft_core::recovery::{FormerMembership, Recovery, RecoveryOutcome, RecoveryPolicy, RecoveryStep};
use raft_core::status::Status;
use raft_core::{Config, NodeId, Replica, StateMachine, Transport as _};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::{info, warn};

use crate::error::ServerError;
use crate::server::inbox::{Shared, lock};
use crate::server::supervisor::{SharedTransport, storage_context};
use crate::storage::OpenStorage;

/// Outlasts the runs of a server.
pub(crate) struct RecoveryDriver {
    shared: Arc<Shared>,
    transport: SharedTransport,
    policy: RecoveryPolicy,
    /// `Some` while the storage has the marker of a reset.
    former: Option<FormerMembership>,
    /// The panic that has ended the last run.
    panic: Option<MachinePanic>,
    /// The status at the end of the last run that had one.
    last_status: Option<Status>,
    remarks: VecDeque<String>,
}

impl RecoveryDriver {
    pub(crate) fn new(shared: Arc<Shared>, transport: SharedTransport) -> Self {
        let (policy, remarks) = (RecoveryPolicy::default(), VecDeque::new());
        Self { shared, transport, policy, former: None, panic: None, last_status: None, remarks }
    }

    /// Returns the configuration of a run with this storage.
    pub(crate) fn begin_run<S: OpenStorage>(&mut self, opener: &S, storage: &S::Storage) -> Config {
        self.former = opener.former_membership(storage);
        Config { rejoin: self.former, panic: self.panic.take(), ..self.node_config() }
    }

    /// Returns the policy for a run that has started with this status.
    pub(crate) fn run_started(&mut self, status: &Status, has_database: bool) -> RecoveryPolicy {
        self.policy.run_started(status, &self.shared.options.limits, has_database);
        self.policy.clone()
    }

    /// Called after each iteration of the event loop. Returns the fault that a check of the storage has found.
    pub(crate) fn check<S: OpenStorage>(
        &mut self,
        opener: &mut S,
        replica: &Replica<S::Storage, SharedTransport, impl StateMachine>,
    ) -> Option<Fault> {
        let node = replica.node();
        if let Some(Err(error)) = self.former.take_if(|_| !replica.is_rejoining()).map(|former| opener.rejoined(former))
        {
            warn!(
                "member of the cluster again, but this could not be stored and it will rejoin at the next start: {error}"
            );
        }
        match opener.check(node.storage()) {
            Ok(None) => {}
            Ok(Some(remark)) => self.publish_remarks(Some(remark)),
            Err(error) => return Some(error.into()),
        }
        None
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
    pub(crate) async fn perform(
        &mut self,
        step: RecoveryStep,
        opener: &mut impl OpenStorage,
        cause: ServerError,
    ) -> Result<(), ServerError> {
        self.last_status =
            Arc::unwrap_or_clone(self.shared.status.send_replace(Arc::new(None))).or(self.last_status.take());
        let remark = match step {
            RecoveryStep::Retry(line) => return self.pause(&line).await,
            RecoveryStep::RebuildState(line) => line,
            RecoveryStep::Repair | RecoveryStep::Reset(_) => {
                let mut recovery = self.open_recovery(opener).await?.ok_or(cause)?;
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

    async fn open_recovery(&self, opener: &mut impl OpenStorage) -> Result<Option<Recovery>, ServerError> {
        let storage = loop {
            match opener.open_damaged(&storage_context(&self.shared)) {
                Ok(storage) => break storage,
                Err(cause) => match cause.downcast_ref() {
                    Some(StorageError::Exhausted { what }) => self.pause(&format!("{what}; trying again")).await?,
                    _ => return Err(ServerError::Storage(cause.into())),
                },
            }
        };
        let lineage = self.last_status.as_ref().map(|status| status.lineage).unwrap_or_default();
        let (config, tick, peers) = (self.node_config(), self.shared.options.tick(), self.peers());
        Ok(storage.map(|storage| Recovery::new(config, tick, peers, storage).with_lineage(lineage)))
    }

    async fn drive(&mut self, mut recovery: Recovery) -> Result<RecoveryOutcome, ServerError> {
        let (mut ticks, mut peers) = (interval(self.shared.options.tick()), BTreeMap::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => recovery.tick(),
                () = self.shared.woken.notified() => {}
            }
            let receiving = take(&mut self.shared.queues().receiving);
            receiving.into_iter().for_each(|peer| recovery.receiving(peer));
            let messages = take(&mut self.shared.queues().messages);
            messages.into_iter().for_each(|message| recovery.receive(message));
            if peers != *recovery.peers() {
                peers.clone_from(recovery.peers());
                self.transport.set_peers(&peers);
            }
            std::iter::from_fn(|| recovery.next_notice()).for_each(|line| info!("{line}"));
            std::iter::from_fn(|| recovery.next_message()).for_each(|message| self.transport.send(message));
            self.transport.flush();
            if let Some(outcome) = recovery.take_outcome() {
                return outcome.map_err(|error| ServerError::Storage(Arc::new(error)));
            }
            self.check_not_stopping()?;
        }
    }

    async fn pause(&self, line: &str) -> Result<(), ServerError> {
        warn!("{line}");
        for _ in 0..self.shared.options.ticks(RETRY_PAUSE) {
            sleep(self.shared.options.tick()).await;
            self.shared.queues().messages.clear();
            self.check_not_stopping()?;
        }
        Ok(())
    }

    /// The members of the last run, or else the initial ones.
    fn peers(&self) -> BTreeMap<NodeId, String> {
        let options = &self.shared.options;
        let listed: BTreeMap<NodeId, String> = options.members.iter().cloned().collect();
        let initial = options.initial_configuration();
        let configuration = self.last_status.as_ref().map_or(&initial, |status| &status.configuration);
        let address = |id: NodeId| {
            let moved = options.moved.get(&id).map(String::as_str);
            moved.or(configuration.address(id)).or(listed.get(&id).map(String::as_str)).unwrap_or_default().into()
        };
        configuration.members().into_iter().map(|id| (id, address(id))).collect()
    }

    fn node_config(&self) -> Config {
        self.shared.options.node_config(self.shared.address.get().map(String::as_str))
    }

    fn check_not_stopping(&self) -> Result<(), ServerError> {
        if self.shared.queues().is_stopping { Err(ServerError::ShutDown) } else { Ok(()) }
    }

    /// `check` is the last result of the background check.
    fn publish_remarks(&self, check: Option<String>) {
        *lock(&self.shared.remarks) = self.remarks.iter().cloned().chain(check).collect();
    }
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
