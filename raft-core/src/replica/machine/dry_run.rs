//! Tries the migrations to a version on one server, before an operator activates it (fault V5).
//!
//! A migration cannot be skipped, and an activation cannot be undone. So a migration that fails on the real data would
//! halt all servers, and lock the previous release out. A *dry run* finds that while the cluster can still go back:
//!
//! 1. The server catches up, as for a linearizable read.
//! 2. It waits for its running snapshot, which may keep the database open, or hold a second copy of the state.
//! 3. A task migrates a state that the state machine then [discards](StateMachine::dry_run). Commands wait meanwhile.
//!
//! A later write can still make the real migration fail. So the activation also waits for that (`members/origin.rs`).

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::applier::Applier;
use super::panics::{catch, catch_inspection};
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::replica::request::{Outcome, Reply, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::types::LogIndex;
use crate::types::error::{DatabaseError, Fault, Obstacle, Refusal};
use crate::types::notice::Notice;

/// The dry runs that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct DryRuns {
    runs: Vec<DryRun>,
}

/// One request for a dry run.
#[derive(Debug)]
struct DryRun {
    request: RequestId,
    version: u32,
    stage: Stage,
    /// The tick from which a read that fails is not repeated.
    last_read: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// A read with the same request id is in progress.
    CatchingUp,
    /// That read was refused for this reason. The next tick repeats it.
    Refused(Refusal),
    /// It waits for the state machine.
    Ready,
    /// The current task performs it.
    Running,
}

/// The result of the task.
#[derive(Debug)]
pub(super) struct DryRunReport {
    /// Why the version must not be activated.
    failure: Option<String>,
    /// Why this server cannot continue with its state.
    pub(super) fault: Option<Fault>,
}

impl DryRuns {
    /// Registers a request. A read with the same id must follow.
    pub(super) fn begin(&mut self, node: &Node<impl Storage>, request: RequestId, version: u32) {
        let last_read = node.now().saturating_add(node.election_timeouts(CATCH_UP_TIMEOUTS));
        self.runs.push(DryRun { request, version, stage: Stage::CatchingUp, last_read });
    }

    /// Replies to a read, unless it is that of a dry run, which then continues. `active` is the active version.
    pub(super) fn on_read(
        &mut self,
        node: &Node<impl Storage>,
        Reply { request, outcome }: Reply,
        active: u32,
        effects: &mut Effects,
    ) {
        let Some(run) = self.runs.iter_mut().find(|run| run.request == request) else {
            return effects.reply(request, outcome);
        };
        // A server that was behind may have found the activation in its log.
        let outcome = if run.version <= active { Outcome::Done } else { outcome };
        match outcome {
            Outcome::Readable { .. } => run.stage = Stage::Ready,
            // An operator often activates just after the last restart, and so during an election.
            Outcome::Refused(refusal) if node.now() < run.last_read && may_pass(refusal) => {
                run.stage = Stage::Refused(refusal);
            }
            outcome => {
                self.runs.retain(|run| run.request != request);
                effects.reply(request, outcome);
            }
        }
    }

    /// Returns the requests whose reads were refused, and must be repeated.
    pub(super) fn tick(&mut self) -> Vec<RequestId> {
        let mut requests = Vec::new();
        for run in self.runs.iter_mut().filter(|run| matches!(run.stage, Stage::Refused(_))) {
            run.stage = Stage::CatchingUp;
            requests.push(run.request);
        }
        requests
    }

    /// Ends the dry runs that their callers have cancelled, or all of them after a halt. A running task continues.
    /// Returns their requests, whose reads must not reply later.
    pub(super) fn end(
        &mut self,
        node: &Node<impl Storage>,
        is_cancelled: impl Fn(RequestId) -> bool,
        effects: &mut Effects,
    ) -> Vec<RequestId> {
        let mut ended = Vec::new();
        for DryRun { request, version, stage, .. } in self.runs.extract_if(.., |run| is_cancelled(run.request)) {
            ended.push(request);
            let outcome = match stage {
                _ if node.is_halted() => Outcome::Refused(Refusal::Halted),
                Stage::CatchingUp => Outcome::Refused(Refusal::Cancelled),
                Stage::Refused(refusal) => Outcome::Refused(refusal),
                Stage::Ready | Stage::Running => blocked(version, "it has not ended in time: raise the timeout".into()),
            };
            effects.reply(request, outcome);
        }
        ended
    }

    /// Whether a dry run waits for the state machine. No snapshot becomes due meanwhile, or it could wait forever.
    pub(super) fn is_ready(&self) -> bool {
        self.runs.iter().any(|run| run.stage == Stage::Ready)
    }

    /// Returns the version of the dry run that the next task performs, if one is ready.
    pub(super) fn start_next(&mut self) -> Option<u32> {
        let run = self.runs.iter_mut().find(|run| run.stage == Stage::Ready)?;
        run.stage = Stage::Running;
        Some(run.version)
    }

    /// Replies to the running dry run, unless it was cancelled.
    pub(super) fn finish(&mut self, version: u32, report: DryRunReport, effects: &mut Effects) {
        let outcome = match (report.failure, &report.fault) {
            (Some(reason), _) => {
                mark!(DryRunFailed);
                effects.notice(Notice::DryRunFailed { version, reason: reason.clone() });
                blocked(version, reason)
            }
            (None, Some(_)) => Outcome::Refused(Refusal::Halted),
            (None, None) => Outcome::Done,
        };
        let running = self.runs.extract_if(.., |run| run.stage == Stage::Running).next();
        if let Some(run) = running {
            effects.reply(run.request, outcome);
        }
        if let Some(fault) = report.fault {
            effects.halt_node(fault);
        }
    }
}

impl<M: StateMachine> Applier<M> {
    /// Tries the migrations up to `version` on the state after the entry `applied`, and checks that this has left no
    /// trace.
    pub(super) fn dry_run(&mut self, applied: LogIndex, version: u32) -> DryRunReport {
        let active = self.version.max(1);
        let mut failure = None;
        let is_unchanged = self.digest(applied).and_then(|before| {
            let mut migrate = |machine: &mut dyn StateMachine| failure = migrate(machine, active, version).err();
            catch_inspection(applied, "the dry run", || self.machine.dry_run(&mut migrate))?;
            Ok(self.digest(applied)? == before)
        });

        let (cause, fault) = match is_unchanged {
            Ok(true) => return DryRunReport { failure, fault: None },
            // For example, the database cannot be opened again.
            Err(fault) => return DryRunReport { failure, fault: Some(fault) },
            Ok(false) if self.facts.is_durable => {
                let cause = "the database has kept changes of the migration: dropping it must roll them back";
                (cause, Fault::Database(DatabaseError::new(cause)))
            }
            // The files are unchanged, so the server can rebuild its state.
            Ok(false) => (
                "the migration of a clone has changed the original: let the state own its data, or let `clone` copy them",
                Fault::StateCorrupted { index: applied },
            ),
        };
        DryRunReport { failure: Some(cause.into()), fault: Some(fault) }
    }
}

/// Migrates `machine` from the `active` version to `version`. The error names the migration that has failed.
fn migrate(machine: &mut dyn StateMachine, active: u32, version: u32) -> Result<(), String> {
    for previous in active..version {
        let next = previous + 1;
        catch(|| machine.migrate(next)).map_err(|message| format!("`migrate({next})` has panicked: {message}"))?;
        if let Some(error) = machine.durable().and_then(|database| database.failure()) {
            return Err(format!("`migrate({next})` has failed: {}", error.what));
        }
    }
    Ok(())
}

fn blocked(version: u32, reason: String) -> Outcome {
    Outcome::Blocked(Box::new(Obstacle::DryRun { version, reason }))
}

/// Whether a later read may succeed. A read is tied to no term, so it may also follow a change of the leader.
fn may_pass(refusal: Refusal) -> bool {
    refusal.is_retryable() || refusal == Refusal::LeadershipLost
}

/// A dry run waits for a leader for this number of election timeouts: 3 s by default, like the activation.
const CATCH_UP_TIMEOUTS: u64 = 10;
