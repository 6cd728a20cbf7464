//! Continues after a panic of the state machine, if an operator decides so.
//!
//! A committed command that panics does so on every server, and again after each restart (fault A5). The cluster can
//! only continue if all servers leave out the same *step*: one call of the state machine for an entry, such as a
//! command or the firing of timers. So the decision goes through the log:
//!
//! 1. The panic halts the server, because its state is half changed.
//! 2. The next run rebuilds the state, but stops before that entry. The server is *blocked*:
//!    it refuses reads and writes, but still votes and replicates.
//! 3. An operator requests to skip the step. The leader checks that no server has applied it, and appends a
//!    [`SkipDecision`] (`panics/skips.rs`).
//! 4. Once that is committed, each server applies the entry without the step.
//!
//! A decision follows the entry that it is about. So a server tracks the decisions in its whole log, and does not apply
//! an entry whose decision is uncommitted. A corrected release may apply a step before it receives the decision. It
//! then discards its state when it reaches the decision, and so before any read that began after the decision is
//! confirmed.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::entry::skip::{ApplyStep, MachineCall, MachinePanic, SkipDecision, Skipped};
use crate::types::error::Fault;
use crate::types::message::StateDigest;
use crate::types::notice::Notice;
use crate::types::{Entry, LogIndex};
use skips::PanicReports;

mod skips;

/// The panic that blocks this server, and the operators' decisions in its log.
#[derive(Debug, Default)]
pub(super) struct Panics {
    /// The panic that has ended the previous run. `Some` while this server is blocked.
    blocking: Option<MachinePanic>,
    /// The step that the operator has decided to skip in advance.
    skip: Option<ApplyStep>,
    /// Whether the notice about that panic was queued.
    is_announced: bool,
    /// The decisions that follow the state with which this run has started, by the index of their own entries.
    decisions: BTreeMap<LogIndex, SkipDecision>,
    /// A state digest in the log proves that a server has applied all entries up to this one.
    applied_elsewhere: LogIndex,
    reports: PanicReports,
}

/// The next action of a blocked server.
#[derive(Clone, Copy, Debug)]
pub(super) enum PanicProgress {
    /// It continues to apply entries.
    Unblocked,
    /// It requests this skip, which the operator has decided on in advance.
    RequestSkip(ApplyStep),
}

impl Panics {
    pub(super) fn new(blocking: Option<MachinePanic>, skip: Option<ApplyStep>) -> Self {
        Self { blocking, skip, ..Self::default() }
    }

    /// Keeps the decisions equal to those in the log. Call it for each write to the storage.
    pub(super) fn record_write(&mut self, write: &WriteOp) {
        match write {
            WriteOp::Append { entries, .. } => entries.iter().for_each(|entry| self.record(entry)),
            WriteOp::Truncate(first) => self.decisions.retain(|index, _| index < first),
            // This snapshot replaces the whole log.
            WriteOp::InstallSnapshot { keep_from: None, .. } => self.decisions.clear(),
            _ => {}
        }
    }

    /// Records an entry of the log, if it is a decision or a digest entry.
    pub(super) fn record(&mut self, entry: &Entry) {
        if let Some(decision) = SkipDecision::of(entry) {
            self.decisions.insert(entry.index, decision);
        } else if let Some(digest) = StateDigest::of_entry(entry) {
            self.applied_elsewhere = self.applied_elsewhere.max(digest.index);
        }
    }

    /// Returns the index of the entry with the decision to skip this step, committed or not.
    fn decided_at(&self, step: ApplyStep) -> Option<LogIndex> {
        self.skips().find(|(_, skipped)| *skipped == step).map(|(index, _)| index)
    }

    /// Returns the calls to skip in the next entry, and records them in `skipped`. Fails if the entry is the decision
    /// about a step that was applied.
    pub(super) fn admit(&self, entry: &Entry, skipped: &mut Skipped) -> Result<Vec<MachineCall>, ApplyStep> {
        match self.decisions.get(&entry.index) {
            // The step precedes its decision. If it is not among the skipped ones by now, this server has applied it.
            Some(SkipDecision::Skip(step)) if !skipped.steps.contains(step) => return Err(*step),
            Some(SkipDecision::ResumeTimers) => skipped.are_timers_suspended = false,
            Some(SkipDecision::Skip(_)) | None => {}
        }

        let mut calls = Vec::new();
        if skipped.are_timers_suspended {
            calls.push(MachineCall::Advance);
        }
        for (_, step) in self.skips().filter(|(_, step)| step.index == entry.index) {
            skipped.steps.push(step);
            // A skipped timer is still due, and would panic again in the next entry. So all timers stay suspended until
            // an operator resumes them.
            if step.call == MachineCall::Advance {
                skipped.are_timers_suspended = true;
            }
            calls.push(step.call);
        }
        Ok(calls)
    }

    /// The steps to skip, each with the index of its decision.
    fn skips(&self) -> impl Iterator<Item = (LogIndex, ApplyStep)> {
        self.decisions.iter().filter_map(|(index, decision)| match decision {
            SkipDecision::Skip(step) => Some((*index, *step)),
            SkipDecision::ResumeTimers => None,
        })
    }

    /// The panic for which this server awaits the [decision](crate::replica::ClusterRequest::Skip) of an operator. It
    /// refuses reads and writes meanwhile.
    pub(super) fn blocking_panic(&self, node: &Node<impl Storage>) -> Option<&MachinePanic> {
        self.blocking.as_ref().filter(|_| !node.is_halted())
    }

    /// The step before which this server waits for an operator, if it is blocked.
    pub(super) fn blocked_at(&self, node: &Node<impl Storage>) -> Option<ApplyStep> {
        self.blocking_panic(node).map(|panic| panic.step)
    }

    /// Unblocks this server once it can continue, or halts it if that will never happen. Otherwise it announces the
    /// panic, once.
    pub(super) fn poll(&mut self, node: &Node<impl Storage>, effects: &mut Effects) -> Option<PanicProgress> {
        let panic = self.blocking_panic(node)?.clone();
        let step = panic.step;
        let decided_at = self.decided_at(step);
        // A blocked server does not apply the entry, so only a snapshot can have taken its state past it.
        let is_in_snapshot = step.index <= node.last_applied();
        let is_skip_committed = decided_at.is_some_and(|index| index <= node.commit_index());

        if is_in_snapshot || is_skip_committed {
            self.blocking = None;
            effects.notice(Notice::Unblocked);
            return Some(PanicProgress::Unblocked);
        }
        if decided_at.is_none() && step.index <= self.applied_elsewhere {
            // Another server has applied the step, so the leader will not skip it. No decision will come, and the
            // entries that wait would fill the memory.
            effects.tell_node(Fault::PanickedOnApplied(panic).into());
        } else if !self.is_announced {
            self.is_announced = true;
            effects.notice(Notice::Blocked(panic.into()));
            if self.skip == Some(step) {
                return Some(PanicProgress::RequestSkip(step));
            }
        }
        None
    }

    /// Whether the operator has decided in advance to skip this step.
    pub(super) fn is_skip_planned(&self, step: ApplyStep) -> bool {
        self.skip == Some(step)
    }

    /// Returns the first entry that must not be applied yet. An entry must wait if it blocks this server, or if its
    /// decision is uncommitted: a new leader may still remove that decision.
    pub(super) fn first_undecided(&self, node: &Node<impl Storage>) -> Option<LogIndex> {
        let uncommitted = self.skips().filter(|(index, _)| *index > node.commit_index());
        uncommitted.map(|(_, step)| step).chain(self.blocked_at(node)).map(|step| step.index).min()
    }
}

/// Runs a call that only reads the state after the entry at `index`, and turns its panic into a fault. Such a call has
/// no step to skip.
pub(super) fn catch_inspection<R>(index: LogIndex, name: &str, run: impl FnOnce() -> R) -> Result<R, Fault> {
    catch(run).map_err(|message| Fault::InspectionPanicked { index, what: format!("{name} has panicked: {message}") })
}

/// Runs a step of the state machine, and turns its panic into a fault. That halts the server, so the half changed state
/// is never used.
#[inline]
pub(super) fn catch_panic<R>(index: LogIndex, call: MachineCall, run: impl FnOnce() -> R) -> Result<R, Fault> {
    catch(run).map_err(|message| Fault::Panicked(MachinePanic { step: ApplyStep { index, call }, message }))
}

/// Runs a call of the state machine, and returns the message of its panic.
#[cfg(feature = "std")]
#[inline]
pub(super) fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    /// The message is a part of each status, so a long one is cut.
    const CHARS_MAX: usize = 1000;
    std::panic::catch_unwind(core::panic::AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        let start: String = text.unwrap_or("no message").chars().take(CHARS_MAX).collect();
        crate::types::error::printable(&start)
    })
}

/// Only `std` can catch a panic.
#[cfg(not(feature = "std"))]
#[allow(clippy::unnecessary_wraps, reason = "the same signature as with `std`")]
pub(super) fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    Ok(run())
}
