//! The leader's check of a request to skip a step of the state machine that has panicked.
//!
//! A *step* is one call of the state machine for one entry. If it panics, the server is *blocked*: it applies nothing
//! until an operator decides to skip the step on all servers (fault A5). `panics.rs` explains the procedure, and
//! the leader runs this check before it appends the decision.
//!
//! Skipping a step that a server has applied could undo an acknowledged write. So each blocked server reports its step
//! regularly, and the leader requires the same step from
//!
//! * a quorum, which includes the leader,
//! * each member that responds,
//! * each member that has accepted the writes of that entry or of a later one. Only this *origin* acknowledges a write.

use alloc::collections::BTreeMap;

use super::Panics;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::entry::batch::{Batch, BatchHeader};
use crate::types::entry::skip::Skipped;
use crate::types::entry::skip::{ApplyStep, MachineCall, SkipDecision};
use crate::types::error::Refusal;
use crate::types::message::cluster_request::Content;
use crate::types::{Entry, LogIndex, NodeId};

/// The leader's record of the members that are blocked.
#[derive(Debug, Default)]
pub(super) struct PanicReports {
    /// The step of each blocked member, with the tick at which it was received. A report expires after an election
    /// timeout.
    reports: BTreeMap<NodeId, (ApplyStep, u64)>,
    /// The number of ticks since this server became the leader.
    leading_ticks: u32,
}

impl Panics {
    /// Drops expired reports. A blocked follower repeats its own report once per heartbeat interval.
    pub(in crate::replica::machine) fn tick_reports(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let lifetime = node.election_timeouts(1);
        let PanicReports { reports, leading_ticks } = &mut self.reports;
        reports.retain(|_, (_, received)| node.now().saturating_sub(*received) < lifetime);
        *leading_ticks = if node.as_leader().is_some() { leading_ticks.saturating_add(1) } else { 0 };

        if let Some(step) = self.blocked_at(node)
            && node.is_heartbeat_due()
            && let Some(leader) = node.leader()
            && leader != node.id()
        {
            effects.send(leader, Content::Blocked(step));
        }
    }

    /// Records that a member is blocked at this step.
    pub(in crate::replica::machine) fn on_report(&mut self, node: &Node<impl Storage>, from: NodeId, step: ApplyStep) {
        if node.configuration().is_member(from) {
            self.reports.reports.insert(from, (step, node.now()));
        }
    }

    /// Checks on the leader that it may append this decision.
    pub(in crate::replica::machine) fn check_decision(
        &self,
        node: &Node<impl Storage>,
        decision: SkipDecision,
        skipped: &Skipped,
    ) -> Result<(), Refusal> {
        match decision {
            SkipDecision::Skip(step) => self.check_skip(node, step, skipped)?,
            SkipDecision::ResumeTimers => self.check_resumption(node, skipped)?,
        }
        if !node.has_free_space() {
            return Err(Refusal::DiskFull);
        }

        // The node must accept the entry, which is small, but not an empty proposal (`false`).
        let entry_bytes = Entry::counted_bytes_of(&[0; Batch::HEADER_LEN]);
        node.proposal_refusal(false, entry_bytes).map_or(Ok(()), Err)
    }

    /// Checks that no server can have acknowledged a write that depends on this step.
    fn check_skip(&self, node: &Node<impl Storage>, step: ApplyStep, skipped: &Skipped) -> Result<(), Refusal> {
        // The decision exists already. `Unchanged` confirms the request, so it waits until the decision is committed
        // and no member reports the step any more.
        let decided_at = self.decided_at(step);
        if decided_at.is_some() || skipped.steps.contains(&step) {
            let is_awaited = node.configuration().members().into_iter().any(|id| self.has_panicked(node, id, step));
            // `decided_at` is `None` if the loaded state already includes the decision. That compares as committed.
            let is_done = !is_awaited && decided_at <= Some(node.commit_index());
            return Err(if is_done { Refusal::Unchanged } else { Refusal::ChangeInProgress });
        }

        // The entry must be committed, and no server may be known to have applied it. A migration is never skipped, and
        // a blocked leader only accepts the step at which it is blocked itself.
        let first_unapplied = node.last_applied().max(self.applied_elsewhere).next();
        let is_unapplied = (first_unapplied..=node.commit_index()).contains(&step.index);
        let is_blocked_elsewhere = self.blocked_at(node).is_some_and(|own| own != step);
        if !is_unapplied || step.call == MachineCall::Migrate || is_blocked_elsewhere {
            return Err(Refusal::NotSkippable);
        }

        // A member without a report may have applied the step. That is only harmless if a quorum has panicked, and the
        // member is down and cannot have acknowledged a write from this entry on.
        let members = node.configuration();
        let has_quorum = members.is_quorum(|id| self.has_panicked(node, id, step));
        let mut without_report = members.members().into_iter().filter(|id| !self.has_panicked(node, *id, step));
        let needed = without_report
            .find(|id| !has_quorum || !self.is_down(node, *id) || self.may_be_origin(node, *id, step.index));
        needed.map_or(Ok(()), |id| Err(Refusal::NotPanicked { id }))
    }

    /// Checks that the timers are suspended, so that a decision can resume them.
    fn check_resumption(&self, node: &Node<impl Storage>, skipped: &Skipped) -> Result<(), Refusal> {
        if let Some(step) = self.blocked_at(node) {
            return Err(Refusal::Panicked { step });
        }

        // A decision that is not applied yet may still suspend or resume the timers.
        let last_decision = self.decisions.keys().next_back().copied().unwrap_or_default();
        if !node.has_applied_as_leader(last_decision) {
            return Err(Refusal::ChangeInProgress);
        }
        if skipped.are_timers_suspended { Ok(()) } else { Err(Refusal::Unchanged) }
    }

    /// Whether this member is blocked at `step`, by its last report.
    fn has_panicked(&self, node: &Node<impl Storage>, id: NodeId, step: ApplyStep) -> bool {
        let blocked_at =
            if id == node.id() { self.blocked_at(node) } else { self.reports.reports.get(&id).map(|(step, _)| *step) };
        blocked_at == Some(step)
    }

    /// Whether this member is a follower that has not responded for [`SILENT_TIMEOUTS`].
    fn is_down(&self, node: &Node<impl Storage>, id: NodeId) -> bool {
        let ticks = node.config().election_timeout_ticks.saturating_mul(SILENT_TIMEOUTS);
        let follower = node.as_leader().and_then(|leader| leader.follower(id));
        // A new leader has not waited long enough for responses to tell.
        self.reports.leading_ticks >= ticks && follower.is_some_and(|its| !its.has_responded_within(ticks, node.now()))
    }

    /// Whether an entry from `next` on has this origin, or cannot be read.
    fn may_be_origin(&self, node: &Node<impl Storage>, id: NodeId, mut next: LogIndex) -> bool {
        let last = node.log().last().index;
        // One read may return only a part of the range. The loop stops before the end of the log if a read fails, or if
        // it finds a batch of this origin.
        while let Ok(entries) = node.entries(next, last)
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
