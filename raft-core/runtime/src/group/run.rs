//! One run of a group: passes the inbox and the ticks to the replica, and its replies to the callers.
//!
//! # The path of a write
//!
//! 1. The caller puts its command into the inbox, and wakes the event loop.
//! 2. The event loop submits all waiting commands. The replica makes them one batch, which it appends to the log or sends
//!    to the leader (**group commit**, `open_batch.rs`).
//! 3. The storage and the transport wake the event loop until the batch is committed.
//! 4. A thread of the pool for state machines applies the batch. The next iteration passes the replies to the callers.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, swap, take};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime};

use metrics::histogram;
use raft_core::error::Fault;
use raft_core::host::Activity;
use raft_core::recovery::{FormerMembership, RecoveryPolicy};
use raft_core::replica::{DecodeTask, MachineTask, SnapshotTask};
use raft_core::{Config, LogIndex, Message, NodeId, Replica, Storage, Term};
use raft_typed::Replicated;

use crate::backup::check_not_restoring;
use crate::error::ServerError;
use crate::group::workers::Worker;
use crate::inbox::loop_context::LoopContext;
use crate::inbox::machine::{MachineLock, SharedMachine};
use crate::inbox::{Job, Shared, Write};
use crate::policy::commit_timer::CommitTimer;
use crate::policy::open_batch::OpenBatch;
use crate::transport::Outbox;

mod callers;
mod lease_clock;
mod notice_log;
mod outputs;
mod shutdown;
mod vote_log;
mod writes;

use callers::{Caller, Callers};
use lease_clock::LeaseClock;
use notice_log::NoticeLog;
use vote_log::VoteLog;

pub(crate) struct Run<A: Replicated, S> {
    shared: Arc<Shared>,
    pub(crate) replica: Replica<S, Outbox, SharedMachine<A::Machine>>,
    machine: Arc<MachineLock<A::Machine>>,
    /// Callers read this. It is `machine`, unless a database has a [reader](crate::Database::reader).
    readable: Arc<MachineLock<A::Machine>>,
    pub(crate) has_database: bool,
    /// The marker of a reset that the storage had at the start.
    pub(crate) former: Option<FormerMembership>,
    machine_worker: Worker<MachineTask<SharedMachine<A::Machine>>>,
    snapshot_worker: Worker<SnapshotTask>,
    decode_worker: Worker<DecodeTask<SharedMachine<A::Machine>>>,
    /// `Some` while a task runs, with the number of applied commands at the last tick in that time.
    task_progress: Option<Option<u64>>,
    last_task: Instant,
    /// The last applied entry and the number of applied commands, at the last report of the availability.
    last_reported: (LogIndex, u64),
    start: Instant,
    clock_offset: Duration,
    /// The last entry that the watchers know of.
    announced: LogIndex,
    callers: Callers,
    /// `Some` until the state machine has its initial state. Requests wait for that.
    initial_command: Option<Vec<u8>>,
    /// The server is ready once it has applied this entry, which was committed before it started.
    ready_at: Option<LogIndex>,
    peers: BTreeMap<NodeId, String>,
    fault: Option<Fault>,
    /// Decides whether a fault ends the run.
    policy: RecoveryPolicy,
    /// Empty between iterations. They are swapped with the queues of the inbox, to reuse their memory.
    buffers: (Vec<Message>, VecDeque<Write>),
    /// Whether writes have waited for room in the last iteration.
    has_deferred: bool,
    batch: OpenBatch,
    lease_clock: Option<LeaseClock>,
    commit_timer: CommitTimer,
    /// The last term in which this server has had a leader.
    led_term: Term,
    notices: NoticeLog,
    votes: VoteLog,
    activity: Activity,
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
        let has_database = machine.is_durable;
        let former = config.rejoin;
        let activity = Activity::new(&config);
        let replica = Replica::new(config, options.limits, storage, Outbox::default(), machine)?;
        let pools = &shared.host.pools;
        let readers = lock.clone();
        let machine_worker =
            Worker::new(&pools.machine, &shared, move |task: MachineTask<_>, serve| readers.run_task(task, serve));
        let snapshot_worker = Worker::new(&pools.snapshot, &shared, SnapshotTask::run);
        let decode_worker = Worker::new(&pools.decode, &shared, |task: DecodeTask<_>, _| task.run());
        Ok(Self {
            ready_at: Some(replica.node().commit_index().max(replica.replay_end())),
            lease_clock: LeaseClock::new(options),
            shared,
            replica,
            readable: lock.for_reads(A::reader)?,
            machine: lock,
            has_database,
            former,
            machine_worker,
            snapshot_worker,
            decode_worker,
            task_progress: None,
            last_task: Instant::now(),
            last_reported: (LogIndex(0), 0),
            start: Instant::now(),
            clock_offset: Duration::ZERO,
            announced: LogIndex(0),
            callers: Callers::new(),
            initial_command,
            peers: BTreeMap::new(),
            fault: None,
            policy: RecoveryPolicy::default(),
            buffers: Default::default(),
            has_deferred: false,
            batch: OpenBatch::default(),
            commit_timer: CommitTimer::default(),
            led_term: Term(0),
            notices: NoticeLog::default(),
            votes: VoteLog::default(),
            activity,
        })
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
        if self.shared.options.join && self.replica.node().storage().last_index() == LogIndex(0) {
            self.log_waiting();
        }
        let reason = |this: &Self| match &this.fault {
            _ if this.shared.is_stopping() => Some(ServerError::ShutDown),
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
        self.readable.reads.end(error);
        *applied = self.replica.node().last_applied().max(*applied);
        finished.err().unwrap_or(end)
    }

    fn has_remedy(&self, fault: &Fault) -> bool {
        self.policy.clone().after_fault(fault).is_some()
    }

    /// Runs one iteration per visit, and begins with a tick.
    async fn run_until<R>(
        &mut self,
        context: &LoopContext,
        mut result: impl FnMut(&Self) -> Option<R>,
    ) -> Result<R, ServerError> {
        let mut ticks = 1;
        loop {
            if ticks > 0 {
                context.scheduler.borrow_mut().visit(self.shared.options.group, &mut self.replica);
                if let count @ 1.. = context.skipped_ticks.get() {
                    self.replica.skip_ticks(count);
                }
                (0..ticks).for_each(|_| self.tick());
            }
            self.iterate(context)?;
            if let Some(result) = result(self) {
                return Ok(result);
            }
            context.pause.set(self.batch.pause());
            context.end_of_rest.set(self.end_of_rest(context));
            ticks = context.next_visit().await;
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
            queues.is_collecting = false;
            take(&mut queues.receiving)
        };
        receiving.into_iter().for_each(|peer| self.replica.receiving(peer));
        self.replica.set_watched(!self.shared.applied.is_closed());
        if self.lease_clock.is_some() {
            self.count_lease_ticks()
        } else {
            self.replica.tick()
        }
        let applied = self.machine.applied.load(Relaxed);
        let applied_before = self.task_progress.as_mut().and_then(|progress| progress.replace(applied));
        if applied_before.is_some_and(|before| before != applied) || self.replica.node().is_transferring() {
            self.callers.last_progress = Instant::now();
        }
        self.callers.tick(Instant::now(), self.replica.node().leader().is_some());
        self.callers.expire_queued(&mut self.shared.queues());
        if !self.callers.is_empty() {
            self.replica.cancel(|request| self.callers.has_given_up(request));
            self.send_replies(None);
            self.callers.abandon_overdue_writes();
        }
        self.readable.reads.tick();
        self.continue_snapshots();
        self.activity.tick(&self.replica);
        self.tick_status();
        self.report_availability();
    }

    /// Call this before all other events, so that a lease ends in time.
    fn count_lease_ticks(&mut self) {
        let ticks = self.lease_clock.as_mut().map_or(0, LeaseClock::elapsed_ticks);
        (0..ticks).for_each(|_| self.replica.tick());
    }

    fn iterate(&mut self, context: &LoopContext) -> Result<(), ServerError> {
        self.finish_tasks()?;
        self.take_inbox();
        // After the commands have arrived, so that their timers are never early.
        let now = Instant::now();
        let clocks = [now - self.start, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()];
        let [monotonic, unix] = clocks.map(|time| time.saturating_add(self.clock_offset));
        self.replica.set_time(monotonic, unix);
        if self.batch.stays_open(self.replica.poll_writes(), now) {
            self.shared.request_visit();
        } else {
            self.replica.poll();
        }
        if let Some(duration) = self.commit_timer.update(self.replica.node(), now) {
            histogram!("raft_server_commit_duration_seconds").record(duration);
        }
        self.handle_notices();
        let vote = self.replica.node().voted_for().map(|candidate| (self.replica.node().current_term(), candidate));
        for message in self.replica.transport_mut().messages() {
            self.votes.push(message, vote, self.shared.host.kind);
        }
        // In this order, the other threads and servers work while this one sends.
        self.start_tasks(now);
        context.send(self.shared.options.group, self.replica.transport_mut());
        self.shared.may_be_deleted.store(self.replica.may_be_deleted(), Relaxed);
        self.send_replies(None);
        if self.ready_at.take_if(|index| *index <= self.replica.node().last_applied()).is_some() {
            self.publish_state();
        }
        if replace(&mut self.announced, self.replica.node().last_applied()) != self.announced {
            // Fails if there is no watcher.
            let _ = self.shared.applied.send(());
        }
        Ok(())
    }

    fn finish_tasks(&mut self) -> Result<(), ServerError> {
        if let Some(task) = self.machine_worker.finished()? {
            self.count_lease_ticks();
            self.task_progress = None;
            self.replica.finish_task(task);
        }
        while let Some(task) = self.decode_worker.finished()? {
            self.count_lease_ticks();
            self.replica.finish_receive(task);
        }
        while let Some(task) = self.snapshot_worker.finished()? {
            self.replica.finish_snapshot_task(task);
        }
        Ok(())
    }

    fn start_tasks(&mut self, now: Instant) {
        let is_awaited = !self.callers.is_empty()
            || self.has_deferred
            || self.ready_at.is_some()
            || !self.shared.applied.is_closed()
            || self.replica.is_recording_state();
        if (is_awaited || now - self.last_task >= TASK_INTERVAL)
            && let Some(task) = self.replica.take_task()
        {
            self.task_progress = Some(None);
            self.last_task = now;
            self.machine_worker.run(task);
        }
        if let Some(task) = self.replica.take_snapshot_task() {
            self.snapshot_worker.run(task);
        }
        if self.machine_worker.serve(&mut self.replica) | self.snapshot_worker.serve(&mut self.replica) {
            self.shared.request_visit();
        }
    }

    fn take_inbox(&mut self) {
        let (mut messages, mut writes) = take(&mut self.buffers);
        let (jobs, inspection) = {
            let mut queues = self.shared.queues();
            swap(&mut queues.messages, &mut messages);
            if !queues.is_collecting {
                swap(&mut queues.writes, &mut writes);
                self.callers.unconfirmed.append(&mut queues.reads);
            }
            self.clock_offset = queues.clock_offset;
            (take(&mut queues.jobs), queues.inspections.pop_front())
        };
        // After the reads have begun: they must not use a lease that ended before.
        self.count_lease_ticks();
        messages.iter().for_each(|message| self.activity.receive(message));
        for task in messages.drain(..).filter_map(|message| self.replica.begin_receive(message)) {
            self.decode_worker.run(task);
        }
        jobs.into_iter().for_each(|job| self.run_job(job));
        if let Some(look) = inspection {
            look(&mut self.replica);
            self.activity.record();
            self.shared.request_visit();
        }
        if self.replica.blocking_panic().is_some() || self.has_initial_state(!writes.is_empty()) {
            self.submit(&mut writes);
            if let Some(request) = self.callers.begin_reads() {
                self.replica.read(request);
            }
        }
        if !writes.is_empty() {
            let mut queues = self.shared.queues();
            writes.append(&mut queues.writes);
            swap(&mut queues.writes, &mut writes);
        }
        self.buffers = (messages, writes);
    }

    /// Submits the initial state if it is missing and a request needs it.
    fn has_initial_state(&mut self, has_writes: bool) -> bool {
        let Some(command) = &self.initial_command else { return true };
        let lacks_state = self.machine.try_read(A::lacks_initial_state);
        if lacks_state == Some(false) || self.replica.is_halted() {
            self.initial_command = None;
            return true;
        }
        if lacks_state == Some(true)
            && (has_writes || !self.callers.unconfirmed.is_empty())
            && let Some(request) = self.callers.begin_initial_state()
        {
            self.replica.submit(request, command);
        }
        false
    }

    fn run_job(&mut self, job: Job) {
        self.activity.record();
        match job {
            Job::Unreachable(peer) => self.replica.unreachable(peer),
            Job::PeerCannotGreet => self.replica.peer_cannot_greet(),
            Job::Change(change, caller) => self.replica.request(self.callers.insert(Caller::Change(caller)), change),
            Job::CheckStoppable(server, caller) => {
                self.replica.check_stoppable(self.callers.insert(Caller::Change(caller)), server);
            }
            Job::Snapshot(caller) => {
                self.callers.snapshots.push((self.replica.node().last_applied(), caller));
                self.continue_snapshots();
            }
        }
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

/// A task costs two context switches. While no caller or watcher waits for it, a server collects entries for this time, or until its
/// next tick.
const TASK_INTERVAL: Duration = Duration::from_millis(5);

/// With longer ticks, an idle group costs little even without rests.
const RESTING_TICK_MAX: Duration = Duration::from_millis(500);
