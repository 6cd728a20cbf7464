//! Continues after a panic of the state machine, if an operator decides so (fault A5).
//!
//! 1. The panic halts the server, because its state is half changed.
//! 2. The next run rebuilds the state, but stops before that entry ([`Config::panic`](crate::Config::panic)). The server is *blocked*: it
//!    refuses reads and writes, but still votes and replicates.
//! 3. An operator requests to skip the step. The leader checks that no server has applied it, and appends a [`SkipDecision`]
//!    (`members/skips.rs`).
//! 4. Once that is committed, each server applies the entry without the step.
//!
//! A decision follows the entry that it is about. So a server tracks the decisions in its whole log, and does not apply an entry whose
//! decision is uncommitted. A corrected release may apply a step before it receives the decision. It then discards its state when it
//! reaches the decision, and so before any read that began after the decision is confirmed.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::machine_task::WaitingWork;
use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::WriteOp;
use crate::types::entry::skip::{ApplyStep, MachineCall, MachinePanic, SkipDecision, Skipped};
use crate::types::error::{Fault, Refusal};
use crate::types::message::StateDigest;
use crate::types::notice::Notice;
use crate::types::{Entry, LogIndex};

#[derive(Debug, Default)]
pub(crate) struct Panics {
    /// `Some` while this server is blocked.
    pub(crate) blocking: Option<MachinePanic>,
    is_announced: bool,
    /// The decisions that follow the state with which this run has started, by the index of their own entries.
    pub(crate) decisions: BTreeMap<LogIndex, SkipDecision>,
    /// A state digest in the log proves that a server has applied all entries up to this one.
    pub(crate) applied_elsewhere: LogIndex,
}

impl Panics {
    pub(crate) fn new(blocking: Option<MachinePanic>) -> Self {
        Self { blocking, ..Self::default() }
    }

    pub(crate) fn record_write(&mut self, write: &WriteOp) {
        match write {
            WriteOp::Append { entries, .. } => entries.iter().for_each(|entry| self.record(entry)),
            WriteOp::Truncate(first) => self.decisions.retain(|index, _| index < first),
            WriteOp::InstallSnapshot { keep_from: None, .. } => self.decisions.clear(),
            _ => {}
        }
    }

    pub(crate) fn record(&mut self, entry: &Entry) {
        if let Some(decision) = SkipDecision::of(entry) {
            self.decisions.insert(entry.index, decision);
        } else if let Some(digest) = StateDigest::of_entry(entry) {
            self.applied_elsewhere = self.applied_elsewhere.max(digest.index);
        }
    }

    /// The entry with the decision to skip this step.
    pub(crate) fn decided_at(&self, step: ApplyStep) -> Option<LogIndex> {
        self.skips().find(|(_, skipped)| *skipped == step).map(|(index, _)| index)
    }

    /// Returns the calls to skip in the next entry, and records them. Fails if the entry is the decision about a step that was applied.
    pub(super) fn admit(&self, entry: &Entry, skipped: &mut Skipped) -> Result<Vec<MachineCall>, ApplyStep> {
        match self.decisions.get(&entry.index) {
            Some(SkipDecision::Skip(step)) if !skipped.steps.contains(step) => return Err(*step),
            Some(SkipDecision::ResumeTimers) => skipped.are_timers_suspended = false,
            Some(SkipDecision::Skip(_)) | None => {}
        }
        let mut calls = Vec::from_iter(skipped.are_timers_suspended.then_some(MachineCall::Advance));
        for (_, step) in self.skips().filter(|(_, step)| step.index == entry.index) {
            skipped.steps.push(step);
            skipped.are_timers_suspended |= step.call == MachineCall::Advance;
            calls.push(step.call);
        }
        Ok(calls)
    }

    fn skips(&self) -> impl Iterator<Item = (LogIndex, ApplyStep)> {
        self.decisions.iter().filter_map(|(index, decision)| match decision {
            SkipDecision::Skip(step) => Some((*index, *step)),
            SkipDecision::ResumeTimers => None,
        })
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// The panic for which this server awaits the [decision](crate::replica::ClusterRequest::Skip) of an operator. It refuses reads and
    /// writes meanwhile.
    #[must_use]
    pub fn blocking_panic(&self) -> Option<&MachinePanic> {
        self.panics.blocking.as_ref().filter(|_| !self.is_halted())
    }

    pub(crate) fn blocked_at(&self) -> Option<ApplyStep> {
        self.blocking_panic().map(|panic| panic.step)
    }

    pub(crate) fn check_not_blocked(&self) -> Result<(), Refusal> {
        self.blocked_at().map_or(Ok(()), |step| Err(Refusal::Panicked { step }))
    }

    pub(crate) fn poll_panic(&mut self) {
        let Some(panic) = self.blocking_panic().cloned() else { return };
        let step = panic.step;
        let decided_at = self.panics.decided_at(step);
        let is_in_snapshot = step.index <= self.node.last_applied();
        if is_in_snapshot || decided_at.is_some_and(|index| index <= self.node.commit_index()) {
            self.panics.blocking = None;
            self.notice(Notice::Unblocked);
        } else if decided_at.is_none() && step.index <= self.panics.applied_elsewhere {
            // No decision will come, and the entries that wait would fill the memory.
            self.handle(Fault::PanickedOnApplied(panic).into());
        } else if !core::mem::replace(&mut self.panics.is_announced, true) {
            self.notice(Notice::Blocked(panic.into()));
        }
    }

    /// Takes the next work that needs no decision.
    pub(super) fn next_work(&mut self) -> Option<WaitingWork> {
        let uncommitted = self.panics.skips().filter(|(index, _)| *index > self.node.commit_index());
        let undecided = uncommitted.map(|(_, step)| step).chain(self.blocked_at()).map(|step| step.index).min();
        match (self.waiting_work.front_mut()?, undecided) {
            (WaitingWork::Apply { first, .. }, Some(undecided)) if undecided <= *first => {
                self.waiting_work.pop_back_if(|work| matches!(work, WaitingWork::Restore(_)))
            }
            (WaitingWork::Apply { first, last }, Some(undecided)) if undecided <= *last => {
                Some(WaitingWork::Apply { first: core::mem::replace(first, undecided), last: undecided.prev() })
            }
            _ => self.waiting_work.pop_front(),
        }
    }

    pub(super) fn skip_missed(&self, step: ApplyStep) -> Fault {
        Fault::SkipMissed { step, is_stored: self.facts.is_durable || step.index <= self.node.log().snapshot_index() }
    }

    /// Reports the skipped steps after this number of earlier ones.
    pub(super) fn announce_skips(&mut self, earlier: usize) {
        self.notices.extend(self.apply_state.skipped.steps.iter().skip(earlier).copied().map(Notice::Skipped));
    }
}

/// Runs a call that only reads the state after the entry at `index`, and so has no step to skip.
pub(super) fn catch_inspection<R>(index: LogIndex, name: &str, run: impl FnOnce() -> R) -> Result<R, Fault> {
    catch(run).map_err(|message| Fault::InspectionPanicked { index, what: format!("{name} has panicked: {message}") })
}

/// Runs a call of the state machine. Its panic halts the server, so the half changed state is never used.
#[inline]
pub(super) fn catch_panic<R>(index: LogIndex, call: MachineCall, run: impl FnOnce() -> R) -> Result<R, Fault> {
    catch(run).map_err(|message| Fault::Panicked(MachinePanic { step: ApplyStep { index, call }, message }))
}

#[cfg(feature = "std")]
#[inline]
fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    /// The message is a part of each status.
    const CHARS_MAX: usize = 1000;
    std::panic::catch_unwind(core::panic::AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
        text.unwrap_or("no message").chars().take(CHARS_MAX).collect()
    })
}

/// Only `std` can catch a panic.
#[cfg(not(feature = "std"))]
#[allow(clippy::unnecessary_wraps, reason = "the same signature as with `std`")]
fn catch<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    Ok(run())
}
