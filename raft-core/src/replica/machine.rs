//! The state machine: applies committed entries to it, and checks that the result is the same on all servers.
//!
//! This part owns the state machine, which it lends to one *task* at a time, and the library's share of the replicated
//! state. It promises that each committed entry applies once and in order, and that the state is only called
//! [readable](StateAccess) while nothing suggests that it's outdated or wrong.
//!
//! Begin with `task.rs`, and continue with `schedule.rs` and `applier.rs`.
//!
//! | file | content |
//! |---|---|
//! | `task.rs` | the work of the state machine, which runs on another thread |
//! | `schedule.rs` | chooses the work of the next task, and takes back its results |
//! | `applier.rs` | calls the state machine for one entry or snapshot |
//! | `database.rs` | loads the state at the start, from a snapshot or a database |
//! | `startup.rs` | how far the state must get after a start |
//! | `comparison.rs` | decides when the servers compare the digests of their states |
//! | `digests.rs` | checks this server's state against the results in the log |
//! | `panics.rs` | lets an operator skip a step in which the state machine panics |
//! | `stall.rs` | gives up the leadership while the state machine hangs |
//! | `dry_run.rs` | tries the migrations before a version is activated |
//! | `backup.rs` | captures a fresh state for a backup |
//! | `import.rs`, `replay.rs` | make existing data the state of a new log, and apply a log without a server |

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use super::decoding;
use super::effects::Effects;
use super::request::{Limits, Outcome, Reply, RequestId, StateAccess};
use super::supervision::Supervision;
use crate::node::Node;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::entry::apply_state::ApplyState;
use crate::types::entry::skip::{ApplyStep, MachineCall, SkipDecision};
use crate::types::error::{Fault, Refusal, StartError};
use crate::types::event::Event;
use crate::types::message::cluster_request::Content;
use crate::types::message::{Body, SnapshotMeta};
use crate::types::{LogIndex, NodeId};
use applier::{Applier, MachineFacts};
use backup::{BackupReceiver, Backups};
use comparison::Comparisons;
use dry_run::DryRuns;
use panics::{PanicProgress, Panics};
use schedule::WaitingWork;
use stall::TaskTimer;
use startup::Startup;

mod applier;
pub(crate) mod backup;
mod comparison;
mod database;
mod digests;
mod dry_run;
pub(crate) mod import;
mod panics;
pub(crate) mod replay;
pub(super) mod schedule;
mod stall;
mod startup;
pub(super) mod task;

/// A state machine, with the work that waits for it.
#[derive(Debug)]
pub(super) struct Machine<M> {
    /// The state machine. `None` while a task has it.
    applier: Option<Applier<M>>,
    /// A copy of the state machine's properties, as of the last finished task.
    facts: MachineFacts,
    /// The library's part of the replicated state, as of the last entry that was passed to a task.
    apply_state: ApplyState,
    /// The entries to apply and the snapshots to restore in the next tasks, in order.
    waiting_work: VecDeque<WaitingWork>,
    /// The uptime from which a task may begin even if nobody waits for it.
    next_task_at: Duration,
    announced_access: StateAccess,
    startup: Startup,
    timer: TaskTimer,
    panics: Panics,
    comparisons: Comparisons,
    dry_runs: DryRuns,
    backups: Backups,
}

/// The sizes from which the compaction continues after a start.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadedSizes {
    /// The snapshot that was restored, or 0.
    pub(super) snapshot_bytes: u64,
    /// The entries that a database has applied since the last compaction.
    pub(super) applied_bytes: usize,
}

// The changes.
impl<M: StateMachine> Machine<M> {
    /// Brings an empty state machine to the newest state that this server has stored, and checks the log after it.
    pub(super) fn load(
        node: &Node<impl Storage>,
        machine: M,
        limits: &Limits,
        supervision: Supervision,
        effects: &mut Effects,
    ) -> Result<(Self, LoadedSizes), StartError> {
        let Supervision { check_command, panic, skip, applied, .. } = supervision;
        let mut applier = Applier::new(machine, check_command, skip);
        let (stored, snapshot_bytes) = database::load_state(node, &mut applier)?;
        let mut panics = Panics::new(panic, skip);
        // An entry that this program cannot apply must stop it now, before it votes or writes anything. The same pass
        // finds the operators' decisions to skip a step.
        let state = stored.apply_state.clone();
        let record = |entry: &_| panics.record(entry);
        let findings =
            decoding::check_log(check_command, node.storage(), stored.index, state, applier.facts.versions, record)?;
        let recorded = startup::prepare_replay_check(node, limits, &mut applier, stored.index, &findings)?;

        let mut loaded = Self {
            facts: applier.facts,
            comparisons: Comparisons::new(limits, applier.facts.is_durable),
            applier: Some(applier),
            apply_state: stored.apply_state,
            waiting_work: VecDeque::new(),
            next_task_at: Duration::ZERO,
            announced_access: StateAccess::Starting,
            startup: Startup::new((stored.index, stored.term), recorded, findings.last_recovery, applied),
            timer: TaskTimer::default(),
            panics,
            dry_runs: DryRuns::default(),
            backups: Backups::default(),
        };
        loaded.update_comparisons(node, effects);
        loaded.startup.await_replay(node);
        Ok((loaded, LoadedSizes { snapshot_bytes, applied_bytes: stored.applied_bytes }))
    }

    fn update_comparisons(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        if let Some(digests) = self.applier.as_ref().and_then(|applier| applier.digests.as_ref()) {
            self.comparisons.update(node, digests.progress, effects);
        }
    }

    /// Queues committed entries for a task. After a restart, a database may already contain some of them, or all.
    pub(super) fn queue_entries(
        &mut self,
        node: &Node<impl Storage>,
        first: LogIndex,
        last: LogIndex,
        effects: &mut Effects,
    ) {
        match self.startup.skip_stored(node, first, last) {
            Ok(Some(first)) => self.waiting_work.push_back(WaitingWork::Apply { first, last }),
            Ok(None) => effects.tell_node(Event::Applied(last)),
            Err(fault) => effects.halt_node(fault),
        }
    }

    pub(super) fn queue_restore(&mut self, meta: Box<SnapshotMeta>) {
        self.waiting_work.push_back(WaitingWork::Restore(meta));
    }

    /// Continues from the received snapshot that a task has just restored. That has replaced the state from the start,
    /// and any entries that have waited for a decision about a panic.
    pub(super) fn on_restored(&mut self, meta: &SnapshotMeta) {
        self.apply_state.clone_from(&meta.apply_state);
        self.startup.forget_stored();
        self.waiting_work.clear();
    }

    /// Follows the operators' decisions in a write to the log.
    pub(super) fn record_write(&mut self, write: &WriteOp) {
        self.panics.record_write(write);
    }

    pub(super) fn on_leader_changed(&mut self, node: &Node<impl Storage>) {
        self.comparisons.on_leader_changed(node);
    }

    /// Tells the node which entries were applied before the restart, so that it can commit them without a leader.
    pub(super) fn report_stored(&self, node: &Node<impl Storage>, effects: &mut Effects) {
        self.startup.report_stored(node, effects);
    }

    /// Advances the timers, and repeats the questions that have no response. Returns the dry runs whose reads must be
    /// repeated.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, effects: &mut Effects) -> Vec<RequestId> {
        let blocked_at = self.blocked_at(node);
        if !node.is_halted() {
            self.timer.tick(node, blocked_at, effects);
            self.panics.tick_reports(node, effects);
        }
        self.comparisons.tick(node, blocked_at.is_some(), self.is_away(), effects);
        self.dry_runs.tick()
    }

    /// Unblocks this server once it can continue after a panic. Returns a skip that this server has to request.
    pub(super) fn poll_panic(&mut self, node: &Node<impl Storage>, effects: &mut Effects) -> Option<ApplyStep> {
        match self.panics.poll(node, effects)? {
            PanicProgress::RequestSkip(step) => Some(step),
            PanicProgress::Unblocked => {
                self.startup.await_replay(node);
                None
            }
        }
    }

    /// Begins a routine comparison of the states, if this server leads and one is due.
    pub(super) fn compare_if_due(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        self.comparisons.begin_if_due(node, effects);
    }

    /// Asks the cluster to record a digest that covers all commands in this server's log, before a stop.
    pub(super) fn request_digest_entry(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        self.comparisons.request_digest_entry(node, effects);
    }

    /// Handles a cluster message about the state or the health of a server, and ignores any other.
    pub(super) fn receive(
        &mut self,
        node: &Node<impl Storage>,
        from: NodeId,
        content: &Content,
        effects: &mut Effects,
    ) {
        match content {
            Content::AskDigest(index) => self.comparisons.on_ask_digest(node, from, *index, effects),
            Content::AskDigestEntry(index) => self.comparisons.on_ask_digest_entry(node, *index, effects),
            Content::AskWholeDigest(index) => self.comparisons.on_ask_whole_digest(node, from, *index, effects),
            Content::Blocked(step) => self.panics.on_report(node, from, *step),
            Content::Health(health) => {
                self.timer.transfer_if_overtaken(node, from, health, self.blocked_at(node), effects);
            }
            _ => {}
        }
    }

    /// Begins to try the migrations up to `version`. Returns whether a read with this id must follow, by which the
    /// server catches up first.
    pub(super) fn begin_dry_run(
        &mut self,
        node: &Node<impl Storage>,
        request: RequestId,
        version: u32,
        effects: &mut Effects,
    ) -> bool {
        // The activation itself has the answer in these cases.
        if version <= self.active_version()
            || !self.facts.versions.contains(version)
            || self.has_failed_to_migrate(node)
        {
            effects.reply(request, Outcome::Done);
            return false;
        }
        self.dry_runs.begin(node, request, version);
        true
    }

    /// Passes on the reply to a read, unless it is that of a dry run, which then continues.
    pub(super) fn on_read(&mut self, node: &Node<impl Storage>, reply: Reply, effects: &mut Effects) {
        self.dry_runs.on_read(node, reply, self.active_version(), effects);
    }

    /// Ends the selected dry runs. Returns their requests, whose reads must not reply later.
    pub(super) fn end_dry_runs(
        &mut self,
        node: &Node<impl Storage>,
        is_ended: impl Fn(RequestId) -> bool,
        effects: &mut Effects,
    ) -> Vec<RequestId> {
        self.dry_runs.end(node, is_ended, effects)
    }

    pub(super) fn request_backup(&mut self, receiver: BackupReceiver) {
        self.backups.request(receiver);
    }

    pub(super) fn cancel_backups(&mut self) {
        self.backups.cancel();
    }

    /// Returns the access to the state if it has changed since the last call.
    pub(super) fn take_new_access(&mut self, node: &Node<impl Storage>) -> Option<StateAccess> {
        let access = self.access(node);
        if access == self.announced_access {
            return None;
        }
        self.announced_access = access.clone();
        Some(access)
    }
}

// The questions.
impl<M: StateMachine> Machine<M> {
    /// The state machine, unless a task has it.
    pub(super) fn get(&self) -> Option<&M> {
        self.applier.as_ref().map(|applier| &applier.machine)
    }

    /// The properties of the state machine, as of the last finished task.
    pub(super) const fn facts(&self) -> &MachineFacts {
        &self.facts
    }

    /// The library's part of the replicated state, as of the last entry that was passed to a task.
    pub(super) const fn apply_state(&self) -> &ApplyState {
        &self.apply_state
    }

    /// The active version. It is at least 1, also before the first batch has set one.
    pub(super) fn active_version(&self) -> u32 {
        self.apply_state.active_version()
    }

    /// The version of this server's state. It is behind the active one while a task migrates.
    pub(super) fn migrated_version(&self) -> u32 {
        self.facts.version.max(1)
    }

    /// Whether this server has halted in a migration, or is blocked by its panic. So an activation is committed.
    pub(super) fn has_failed_to_migrate(&self, node: &Node<impl Storage>) -> bool {
        let has_halted = node.is_halted() && self.migrated_version() < self.active_version();
        has_halted || self.blocked_at(node).is_some_and(|step| step.call == MachineCall::Migrate)
    }

    /// Whether the state may be read now.
    pub(super) fn access(&self, node: &Node<impl Storage>) -> StateAccess {
        match (node.fault(), self.panics.blocking_panic(node)) {
            (Some(fault), _) => StateAccess::Halted(fault.clone()),
            // The operator has decided in advance, so the start just waits for the skip.
            (None, Some(panic)) if self.panics.is_skip_planned(panic.step) => StateAccess::Starting,
            (None, Some(panic)) => StateAccess::Blocked(panic.clone()),
            (None, None) if self.startup.is_replaying(node) => StateAccess::Starting,
            (None, None) => self.dispute().map_or(StateAccess::Readable, StateAccess::Disputed),
        }
    }

    /// The panic that blocks this server, or else the fault that has halted it.
    pub(super) fn fault(&self, node: &Node<impl Storage>) -> Option<Fault> {
        self.panics.blocking_panic(node).cloned().map(Fault::Panicked).or_else(|| node.fault().cloned())
    }

    /// Why this server refuses all reads and writes, if it does.
    #[inline]
    pub(super) fn refusal(&self, node: &Node<impl Storage>) -> Option<Refusal> {
        if node.is_halted() {
            return Some(Refusal::Halted);
        }
        self.blocked_at(node).map(|step| Refusal::Panicked { step }).or(self.dispute())
    }

    /// The step before which this server waits for an operator, if a panic has blocked it.
    pub(super) fn blocked_at(&self, node: &Node<impl Storage>) -> Option<ApplyStep> {
        self.panics.blocked_at(node)
    }

    /// The refusal for all requests while the servers have different states, and none has a majority.
    pub(super) fn dispute(&self) -> Option<Refusal> {
        self.comparisons.dispute()
    }

    /// Whether this server waits for the cluster to confirm its state with a digest entry.
    pub(super) fn awaits_digest_entry(&self, node: &Node<impl Storage>) -> bool {
        self.comparisons.awaits_digest_entry(node, self.blocked_at(node).is_some())
    }

    /// Checks on the leader that it may append this decision about a panic.
    pub(super) fn check_decision(&self, node: &Node<impl Storage>, decision: SkipDecision) -> Result<(), Refusal> {
        self.panics.check_decision(node, decision, &self.apply_state.skipped)
    }

    /// Whether a timer is pending, and the state has not received the time of the current leader yet.
    pub(super) fn has_time_of_earlier_term(&self, node: &Node<impl Storage>) -> bool {
        self.facts.next_deadline.is_some() && self.facts.time_term < node.current_term()
    }

    /// Whether a task has the state machine.
    pub(super) const fn is_away(&self) -> bool {
        self.applier.is_none()
    }

    /// Whether no task is running or could begin. The work of a blocked server waits for an operator, so it doesn't
    /// count.
    pub(super) fn is_idle(&self, node: &Node<impl Storage>) -> bool {
        !self.is_away() && (self.waiting_work.is_empty() || self.blocked_at(node).is_some())
    }

    /// Whether the running task began before the last tick.
    pub(super) const fn has_task_seen_tick(&self) -> bool {
        self.timer.has_task_seen_tick()
    }

    /// Whether the running task has taken too long, or a panic has blocked the state machine.
    pub(super) fn is_stalled(&self, node: &Node<impl Storage>) -> bool {
        self.timer.is_stalled(node, self.blocked_at(node))
    }

    /// Whether a task has run for an election timeout, but isn't stalled yet.
    pub(super) fn is_behind(&self, node: &Node<impl Storage>) -> bool {
        self.timer.is_behind(node, self.blocked_at(node))
    }

    /// Whether this server drops the message, because it is stalled and the message could make it a candidate.
    pub(super) fn declines_election(&self, node: &Node<impl Storage>, body: &Body) -> bool {
        self.timer.declines_election(node, body, self.blocked_at(node))
    }

    /// Whether the state is still being loaded or checked after the start, so that it allows no snapshot.
    pub(super) fn is_starting(&self, node: &Node<impl Storage>) -> bool {
        self.startup.is_starting(node)
    }

    /// Whether a dry run waits for the state machine.
    pub(super) fn is_dry_run_ready(&self) -> bool {
        self.dry_runs.is_ready()
    }

    /// Whether a backup holds a frozen state.
    pub(super) fn is_frozen_for_backup(&self) -> bool {
        self.backups.has_frozen_state()
    }

    /// Whether a backup holds the one frozen state that a database may have.
    pub(super) fn is_database_in_backup(&self) -> bool {
        self.facts.is_durable && self.is_frozen_for_backup()
    }
}
