//! One run of a group: passes the inbox and the ticks to the replica, and its replies to the callers.
//!
//! # The path of a write
//!
//! 1. The caller puts its command into the inbox, and wakes the event loop.
//! 2. The event loop submits all waiting commands. The replica makes them one batch, which it appends to the log or sends
//!    to the leader (**group commit**, `open_batch.rs`).
//! 3. The storage and the transport wake the event loop until the batch is committed.
//! 4. A thread of the pool for state machines applies the batch. The next iteration passes the replies to the callers.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use raft_core::error::Fault;
use raft_core::host::Activity;
use raft_core::recovery::{FormerMembership, RecoveryPolicy};
use raft_core::{Config, LogIndex, Replica, Storage};
use raft_typed::Replicated;

use crate::backup::check_not_restoring;
use crate::error::ServerError;
use crate::inbox::Shared;
use crate::inbox::loop_context::LoopContext;
use crate::inbox::machine::{MachineLock, SharedMachine};
use crate::options::PREFERRED_AFTER;
use crate::policy::open_batch::OpenBatch;
use crate::transport::Outbox;

mod callers;
mod clocks;
mod inputs;
mod monitor;
mod notice_log;
mod outputs;
mod shutdown;
mod tasks;
mod vote_log;

use callers::Callers;
use clocks::Clocks;
use inputs::Inputs;
use monitor::Monitor;
use outputs::Published;
use tasks::Tasks;

pub(crate) struct Run<A: Replicated, S> {
    shared: Arc<Shared>,
    pub(crate) replica: Replica<S, Outbox, SharedMachine<A::Machine>>,
    state: State<A::Machine>,

    // The path of a request, in its order.
    inputs: Inputs,
    batch: OpenBatch,
    tasks: Tasks<A::Machine>,
    callers: Callers,
    published: Published,

    clocks: Clocks,
    activity: Activity,
    monitor: Monitor,

    /// The server is ready once it has applied this entry, which was committed before it started.
    ready_at: Option<LogIndex>,
    /// The marker of a reset that the storage had at the start.
    pub(crate) former: Option<FormerMembership>,
    fault: Option<Fault>,
    /// Decides whether a fault ends the run.
    policy: RecoveryPolicy,
}

/// The locks of the state machine.
struct State<M> {
    machine: Arc<MachineLock<M>>,
    /// Callers read this. It is `machine`, unless a database has a [reader](crate::Database::reader).
    readable: Arc<MachineLock<M>>,
    is_database: bool,
}

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    pub(crate) fn new(
        shared: Arc<Shared>,
        config: Config,
        storage: S,
        initial: &A,
        initial_command: Option<Vec<u8>>,
    ) -> Result<Self, ServerError> {
        check_not_restoring(&storage)?;
        let options = &shared.options;
        let machine = SharedMachine::new(initial.machine());
        let lock = machine.lock.clone();
        let is_database = machine.is_durable;
        let former = config.rejoin;
        let activity = Activity::new(&config);
        // Two new groups could otherwise both find a shared database empty, and both claim it (fault S12).
        let is_new_database = is_database && storage.last_index() == LogIndex(0);
        let claim = is_new_database.then(|| crate::threads::lock(&shared.host.database_claim));
        let replica = Replica::new(config, options.limits, storage, Outbox::default(), machine)?;
        drop(claim);
        Ok(Self {
            state: State { readable: lock.for_reads(A::reader)?, machine: lock.clone(), is_database },
            inputs: Inputs::new(initial_command),
            batch: OpenBatch::default(),
            tasks: Tasks::new(&shared, lock),
            callers: Callers::new(),
            published: Published::default(),
            clocks: Clocks::new(options),
            activity,
            monitor: Monitor::new(shared.host.kind),
            ready_at: Some(replica.node().commit_index().max(replica.replay_end())),
            former,
            fault: None,
            policy: RecoveryPolicy::default(),
            replica,
            shared,
        })
    }

    pub(crate) const fn has_database(&self) -> bool {
        self.state.is_database
    }

    pub(crate) const fn storage(&mut self) -> &mut S {
        self.replica.storage_mut()
    }

    /// Runs until the server is stopped or removed, `check` returns a fault, or `policy` has a remedy for a fault. Then it transfers
    /// its leadership, and finishes its writes. `applied` is the last entry that any run has applied: callers must not read an older
    /// state.
    pub(crate) async fn drive(
        &mut self,
        context: &LoopContext,
        applied: &mut LogIndex,
        policy: RecoveryPolicy,
        mut check: impl FnMut(&Replica<S, Outbox, SharedMachine<A::Machine>>) -> Option<Fault>,
    ) -> ServerError {
        self.policy = policy;
        self.ready_at = self.ready_at.max(Some(*applied));
        self.publish_status();
        let is_empty = self.replica.node().storage().last_index() == LogIndex(0);
        if self.shared.options.join && is_empty && !self.replica.is_rejoining() {
            self.log_waiting();
        }
        let reason = |this: &Self| match &this.fault {
            _ if this.shared.is_stopping() => Some(ServerError::ShutDown),
            _ if this.replica.is_removed() && this.replica.is_replaced() => Some(ServerError::Replaced),
            _ if this.replica.is_removed() => Some(ServerError::Removed),
            fault => {
                check(&this.replica).or_else(|| fault.clone().filter(|it| this.has_remedy(it))).map(ServerError::Halted)
            }
        };
        let end = match self.run_until(context, reason).await {
            Ok(end) => end,
            Err(error) => return error,
        };
        let error = if matches!(end, ServerError::Halted(_)) { end.while_recovering() } else { end.clone().into() };
        if matches!(end, ServerError::ShutDown)
            && let Err(error) = self.prepare_shutdown(context).await
        {
            return error;
        }
        self.shared.close(&error);
        let finished = self.finish(context).await;
        self.replica.cancel(|_| true);
        self.send_replies(Some(&error));
        self.callers.fail_all(&error);
        self.state.readable.reads.end(error);
        *applied = self.replica.node().last_applied().max(*applied);
        finished.err().unwrap_or(end)
    }

    fn has_remedy(&self, fault: &Fault) -> bool {
        self.policy.clone().after_fault(fault).is_some()
    }

    /// Runs one iteration per poll, and begins with a tick.
    async fn run_until<R>(
        &mut self,
        context: &LoopContext,
        mut result: impl FnMut(&Self) -> Option<R>,
    ) -> Result<R, ServerError> {
        let mut ticks = 1;
        loop {
            if ticks > 0 {
                context.scheduler.borrow_mut().poll(self.shared.options.group, &mut self.replica);
                if let count @ 1.. = context.skipped_ticks.get() {
                    self.replica.skip_ticks(count);
                }
                (0..ticks).for_each(|_| self.tick());
            }
            self.iterate(context)?;
            if let Some(result) = result(self) {
                return Ok(result);
            }
            context.needs_pause.set(self.batch.needs_pause());
            context.end_of_rest.set(self.end_of_rest(context));
            ticks = context.next_poll().await;
        }
    }

    fn end_of_rest(&self, context: &LoopContext) -> Option<u64> {
        // The replica detects a pause of the process at the tick after it, and must not take a rest for one (fault P7).
        let could_hide_pause = context.skipped_ticks.get() > 0 || self.shared.options.tick() > RESTING_TICK_MAX;
        // The timeouts of callers are checked at each tick.
        if could_hide_pause || !self.callers.is_empty() {
            return None;
        }
        context.scheduler.borrow().end_of_rest(&self.replica, &self.activity, context.ticks.get())
    }

    fn tick(&mut self) {
        let receiving = {
            let mut queues = self.shared.queues();
            queues.handover.finish();
            take(&mut queues.receiving)
        };
        receiving.into_iter().for_each(|peer| self.replica.receiving(peer));
        self.replica.set_watched(self.shared.has_watchers());
        self.update_preference();
        for _ in 0..self.clocks.lease_ticks().unwrap_or(1) {
            self.replica.tick();
        }
        // A slow batch or a large entry on its way is progress, although no write completes.
        let is_applying = self.tasks.pace.tick(self.state.machine.applied.load(Relaxed));
        if is_applying || self.replica.node().is_transferring() {
            self.callers.last_progress = Instant::now();
        }
        self.callers.tick(Instant::now(), self.replica.node().leader().is_some());
        self.callers.expire_queued(&mut self.shared.queues());
        if !self.callers.is_empty() {
            self.replica.cancel(|request| self.callers.has_given_up(request));
            self.send_replies(None);
            self.callers.abandon_overdue_writes();
        }
        self.state.readable.reads.tick();
        self.continue_snapshots();
        self.activity.tick(&self.replica);
        self.tick_status();
        self.report_availability();
    }

    /// A server that stops must not ask for the leadership.
    fn update_preference(&mut self) {
        let is_preferred = self.shared.is_preferred.load(Relaxed) && !self.shared.is_stopping();
        self.replica.prefer_as_leader(is_preferred.then(|| self.shared.options.ticks(PREFERRED_AFTER)));
    }

    /// Call this before all other events, so that a leader lease ends in time.
    fn count_lease_ticks(&mut self) {
        let ticks = self.clocks.lease_ticks().unwrap_or(0);
        (0..ticks).for_each(|_| self.replica.tick());
    }

    fn iterate(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        self.finish_tasks()?;
        self.take_inbox();
        // After the commands have arrived, so that their timers are never early.
        let now = Instant::now();
        let [monotonic, unix] = self.clocks.read(now);
        self.replica.set_time(monotonic, unix);
        if self.batch.stays_open(self.replica.poll_writes(), now) {
            self.shared.request_poll();
        } else {
            self.replica.poll();
        }
        self.handle_notices();
        self.monitor.record_iteration(&mut self.replica, now);
        // In this order, the other threads and servers work while this one sends.
        self.start_tasks(now);
        context.send(self.shared.options.group, self.replica.transport_mut());
        self.shared.may_be_deleted.store(self.replica.may_be_deleted(), Relaxed);
        self.send_replies(None);
        if self.ready_at.take_if(|index| *index <= self.replica.node().last_applied()).is_some() {
            self.publish_state();
        }
        self.wake_watchers();
        Ok(())
    }

    /// A snapshot that was in progress may lack entries that a caller waits for. Then another one follows.
    fn continue_snapshots(&mut self) {
        if self.callers.snapshots.is_empty() {
            return;
        }
        let installed = self.replica.status().snapshot_index;
        self.publish_status();
        let is_durable = self.replica.is_snapshot_durable();
        for (_, caller) in self.callers.snapshots.extract_if(.., |(index, _)| is_durable && *index <= installed) {
            caller.finish(Ok(()));
        }
        // A halted replica refuses, which ends the wait.
        if self.callers.snapshots.iter().any(|(index, _)| *index > installed || self.replica.is_halted()) {
            self.replica.create_snapshot();
        }
    }
}

/// With longer ticks, an idle group costs little even without rests.
const RESTING_TICK_MAX: Duration = Duration::from_millis(500);
