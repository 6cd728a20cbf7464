//! The leader's check of a request to skip a step that has panicked (fault A5). `apply/panics.rs` explains the procedure.
//!
//! Skipping a step that a server has applied could undo an acknowledged write. So each blocked server reports its step regularly, and
//! the leader requires the same step from
//!
//! * a quorum, which includes the leader,
//! * each member that responds,
//! * each member that is the origin of that entry or of a later one, because only its origin acknowledges a write.

use alloc::collections::BTreeMap;

use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::{Batch, BatchHeader};
use crate::types::entry::skip::{ApplyStep, MachineCall, SkipDecision};
use crate::types::error::Refusal;
use crate::types::message::cluster_request::Content;
use crate::types::{Entry, LogIndex, NodeId};

#[derive(Debug, Default)]
pub(super) struct PanicReports {
    /// With the tick at which each was received. They expire after an election timeout.
    reports: BTreeMap<NodeId, (ApplyStep, u64)>,
    /// The number of ticks since this server became the leader.
    leading_ticks: u32,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    pub(super) fn tick_panic_reports(&mut self) {
        let lifetime = self.election_timeouts(1);
        let PanicReports { reports, leading_ticks } = &mut self.members.panics;
        reports.retain(|_, (_, received)| self.node.now().saturating_sub(*received) < lifetime);
        *leading_ticks = if self.node.as_leader().is_some() { leading_ticks.saturating_add(1) } else { 0 };
        if let Some(step) = self.blocked_at().filter(|_| self.is_heartbeat_due())
            && let Some(leader) = self.node.leader().filter(|leader| *leader != self.node.id())
        {
            self.send_cluster_message(leader, None, Content::Blocked(step));
        }
    }

    pub(super) fn on_panic_report(&mut self, from: NodeId, step: ApplyStep) {
        if self.node.configuration().is_member(from) {
            self.members.panics.reports.insert(from, (step, self.node.now()));
        }
    }

    /// Checks on the leader that it may append this decision.
    pub(super) fn check_decision(&self, decision: SkipDecision) -> Result<SkipDecision, Refusal> {
        match decision {
            SkipDecision::Skip(step) => self.check_skip(step)?,
            SkipDecision::ResumeTimers => self.check_resumption()?,
        }
        if !self.has_free_space() {
            return Err(Refusal::DiskFull);
        }
        self.node.proposal_refusal(false, Entry::counted_bytes_of(&[0; Batch::HEADER_LEN])).map_or(Ok(decision), Err)
    }

    fn check_skip(&self, step: ApplyStep) -> Result<(), Refusal> {
        let decided_at = self.panics.decided_at(step);
        if decided_at.is_some() || self.apply_state.skipped.steps.contains(&step) {
            let is_awaited = self.node.configuration().members().into_iter().any(|id| self.has_panicked(id, step));
            let is_done = !is_awaited && decided_at <= Some(self.node.commit_index());
            return Err(if is_done { Refusal::Unchanged } else { Refusal::ChangeInProgress });
        }
        let first_unapplied = self.node.last_applied().max(self.panics.applied_elsewhere).next();
        if !(first_unapplied..=self.node.commit_index()).contains(&step.index)
            || step.call == MachineCall::Migrate
            || self.blocked_at().is_some_and(|own| own != step)
        {
            return Err(Refusal::NotSkippable);
        }
        let members = self.node.configuration();
        let has_quorum = members.is_quorum(|id| self.has_panicked(id, step));
        let mut others = members.members().into_iter().filter(|id| !self.has_panicked(*id, step));
        let needed = others.find(|id| !has_quorum || !self.is_down(*id) || self.may_be_origin(*id, step.index));
        needed.map_or(Ok(()), |id| Err(Refusal::NotPanicked { id }))
    }

    fn check_resumption(&self) -> Result<(), Refusal> {
        self.check_not_blocked()?;
        if !self.has_applied_as_leader(self.panics.decisions.keys().next_back().copied().unwrap_or_default()) {
            return Err(Refusal::ChangeInProgress);
        }
        if self.apply_state.skipped.are_timers_suspended { Ok(()) } else { Err(Refusal::Unchanged) }
    }

    fn has_panicked(&self, id: NodeId, step: ApplyStep) -> bool {
        let reported = self.members.panics.reports.get(&id).map(|(step, _)| *step);
        Some(step) == if id == self.node.id() { self.blocked_at() } else { reported }
    }

    fn is_down(&self, id: NodeId) -> bool {
        let ticks = self.node.config().election_timeout_ticks.saturating_mul(SILENT_TIMEOUTS);
        let follower = self.node.as_leader().and_then(|leader| leader.follower(id));
        self.members.panics.leading_ticks >= ticks
            && follower.is_some_and(|its| !its.has_responded_within(ticks, self.node.now()))
    }

    /// Whether an entry from `next` on has this origin, or cannot be read.
    fn may_be_origin(&self, id: NodeId, mut next: LogIndex) -> bool {
        let last = self.node.log().last().index;
        while let Ok(entries) = self.node.entries(next, last)
            && let Some(end) = entries.last()
            && entries.iter().filter_map(BatchHeader::of_entry).all(|batch| batch.origin != id)
        {
            next = end.index.next();
        }
        next <= last
    }
}

/// A member counts as down after this number of election timeouts without a response.
const SILENT_TIMEOUTS: u32 = 3;
