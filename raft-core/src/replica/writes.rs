//! The path of a write. Every server accepts writes, and each applies exactly once, in the order of the calls.
//!
//! ```text
//!   submit ──> numbered batch ──> leader (as `Forward`, from a follower) ──> log ──> commit
//!                                                                                      │
//!   reply <── the state machine of the origin <── every server applies the batch <─────┘
//! ```
//!
//! This file connects the origin's side (`writes/own.rs`), the leader's side (`writes/forwarded.rs`) and the replicated
//! table that skips copies (`origins.rs`) with the node.

use alloc::vec::Vec;

use bytes::Bytes;

use super::Replica;
use crate::replica::disk::free_space::length_of;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::{CommandNeeds, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::action::RoleName;
use crate::types::entry::batch::{Batch, BatchHeader, Condition, Stamp};
use crate::types::error::Refusal;
use crate::types::event::Event;
use crate::types::{Entry, NodeId, ReadId, Term};
use forwarded::ForwardedWrites;
use own::{Estimate, REMOVED};

mod cost;
pub(crate) mod decode_task;
pub(crate) mod forwarded;
pub(crate) mod own;
pub(crate) mod send_window;
pub(crate) mod timers;

/// Whether a follower has applied what was committed when it began to follow its leader. Until then it forwards nothing:
/// its batches may already be in the log, and a snapshot would probably replace new ones, with their replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CatchUp {
    Unknown,
    /// The read [`CATCH_UP_READ`] is in progress.
    Reading,
    /// The read has failed, and is repeated after the next tick.
    Failed,
    Done,
}

/// The ids of the callers' reads begin at 1.
pub(super) const CATCH_UP_READ: ReadId = ReadId(0);

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Submits a command, on any server. A later [`poll`](Self::poll) proposes it, or forwards it to the leader. It waits
    /// while there is no leader, until it is [cancelled](Self::cancel).
    pub fn submit(&mut self, request: RequestId, command: &[u8]) {
        self.submit_checked(request, command, M::check_command(command).ok(), None);
    }

    /// Like [`submit`](Self::submit), but the command applies only in an entry of `term`, which this server must lead. Otherwise
    /// it is refused as [`LeadershipLost`](Refusal::LeadershipLost). So it never applies after a write through a later leader
    /// (fencing).
    pub fn submit_as_leader(&mut self, request: RequestId, command: &[u8], term: Term) {
        self.submit_checked(request, command, M::check_command(command).ok(), Some(term));
    }

    /// Like [`submit`](Self::submit), or with a `term` like [`submit_as_leader`](Self::submit_as_leader), but does not decode the command.
    /// `needs` must be the result of [`check_command`](StateMachine::check_command), which may have run on another thread.
    pub fn submit_checked(
        &mut self,
        request: RequestId,
        command: &[u8],
        needs: Option<CommandNeeds>,
        term: Option<Term>,
    ) {
        let leads = |term| (self.node.role(), self.node.current_term()) == (RoleName::Leader, term);
        if !term.is_none_or(leads) && !self.is_halted() {
            return self.reply(request, Outcome::Refused(Refusal::LeadershipLost));
        }
        match self.check_submission(command, needs) {
            Ok(needs) if !self.has_room(command.len(), &needs) => {
                self.reply(request, Outcome::Refused(Refusal::Overloaded));
            }
            Ok(needs @ CommandNeeds { version, work, .. }) => {
                // This server may not have applied an activation yet. So the log decides, in the order of the calls.
                let is_conditional = version > self.active_version() || term.is_some();
                let condition = is_conditional.then_some(Condition { version, term });
                let estimate = Estimate { work, cost: self.cost_of(command.len(), &needs) };
                self.own_writes.push(request, condition, command, estimate, self.limits.max_batch_bytes);
            }
            Err(refusal) => self.reply(request, Outcome::Refused(refusal)),
        }
    }

    fn check_submission(&mut self, command: &[u8], needs: Option<CommandNeeds>) -> Result<CommandNeeds, Refusal> {
        self.check_not_blocked()?;
        let largest = length_of(self.limits.max_command_bytes).min(Batch::COMMAND_BYTES_MAX.into());
        if self.is_halted() {
            Err(Refusal::Halted)
        } else if let Some(refusal) = self.dispute() {
            Err(refusal)
        } else if self.has_left() {
            Err(REMOVED)
        } else if length_of(command.len()) > largest {
            Err(Refusal::TooLarge { limit: largest })
        } else if !self.has_free_space() {
            Err(Refusal::DiskFull)
        } else {
            let needs = needs.filter(|it| it.version <= self.facts.versions.newest);
            match needs.ok_or(Refusal::Undecodable)? {
                needs if needs.work > CommandNeeds::WORK_MAX => Err(Refusal::TooMuchWork),
                needs if needs.may_grow => self.check_growth(command.len(), &needs).map(|()| needs),
                needs => Ok(needs),
            }
        }
    }

    /// Ends the waiting requests for which `is_cancelled` returns `true`, for example after a timeout. It scans all
    /// waiting requests, so call it once per tick.
    ///
    /// A command that was not sent yet is refused as [`Cancelled`](Refusal::Cancelled). The outcome of a sent one is
    /// [`Unknown`](Outcome::Unknown): it may still apply, but not after a command that was submitted later.
    ///
    /// A [`request`](Self::request) is `Unknown` if a leader may have begun it, and `Done` if it is complete. Otherwise it
    /// is refused with the reason for which it was waiting.
    pub fn cancel(&mut self, is_cancelled: impl Fn(RequestId) -> bool) {
        self.cancel_cluster_requests(&is_cancelled);
        self.own_writes.cancel(is_cancelled, &mut self.replies);
    }

    /// The size of the batches that [`send_batches`](Self::send_batches) would propose or forward now.
    pub(super) fn due_bytes(&self) -> usize {
        if self.node.role() != RoleName::Leader {
            // A removed server receives no more entries, so it would never learn the outcome of another batch.
            let may_forward = self.own_writes.may_forward(self.node.config().max_inflight_bytes) && !self.is_leaving();
            let is_due = may_forward && self.catch_up == CatchUp::Done && self.node.leader().is_some();
            return if is_due { self.own_writes.due_sizes().sum() } else { 0 };
        }
        // Group commit: batches grow while the disk is busy. A new leader's log may already contain its own batches.
        if self.durable != self.begun || !self.node.has_committed_in_term() {
            return 0;
        }
        let bytes = self.proposal_bytes();
        let is_due = bytes > 0 && self.has_free_space() && self.node.proposal_refusal(false, bytes).is_none();
        if is_due { bytes } else { 0 }
    }

    /// The size of the entries that wait for this leader's log.
    pub(super) fn proposal_bytes(&self) -> usize {
        if self.node.role() != RoleName::Leader || self.blocked_at().is_some() {
            return 0;
        }
        let sizes = self.own_writes.due_sizes().chain(self.forwarded_writes.sizes().take_while(|_| !self.is_behind()));
        match sizes.map(|size| size.saturating_add(Entry::counted_bytes_of(&[]))).sum() {
            0 if self.is_timer_due() => Entry::counted_bytes_of(&[0; Batch::HEADER_LEN]),
            bytes => bytes,
        }
    }

    /// Proposes all batches that are due, or forwards the next one.
    pub(super) fn send_batches(&mut self) {
        let commit_index = self.node.commit_index();
        if self.node.role() == RoleName::Leader {
            let stamp = self.stamp();
            let (forwarded, responses) =
                if self.is_behind() { Default::default() } else { self.forwarded_writes.take() };
            let mut payloads: Vec<Bytes> = forwarded.into_iter().map(|payload| stamp.put_on(payload)).collect();
            payloads.extend(core::iter::from_fn(|| self.own_writes.next_payload(commit_index, &stamp)));
            if payloads.is_empty() {
                mark!(TimerEntry);
                self.count_timer_entry();
                payloads.push(stamp.put_on(Batch::default().into_payload()));
            }
            self.own_writes.confirm_all();
            self.propose(payloads);
            for (origin, response) in responses {
                self.handle(Event::ConfirmForward(origin, response));
            }
        } else if let Some(payload) = self.own_writes.next_payload(commit_index, &Stamp::default()) {
            self.handle(Event::Forward(payload));
        }
    }

    pub(super) fn propose(&mut self, stamped: Vec<Bytes>) {
        self.handle(Event::Propose(stamped));
        self.clock.record_entry(self.node.log().last().index);
    }

    /// A follower with writes checks that it is not far behind.
    pub(super) fn start_catch_up(&mut self) {
        let is_following = self.node.role() == RoleName::Follower && self.node.leader().is_some();
        if self.catch_up == CatchUp::Unknown && is_following && self.own_writes.bytes() > 0 {
            self.catch_up = CatchUp::Reading;
            self.handle(Event::Read(CATCH_UP_READ));
        }
    }

    pub(super) fn tick_writes(&mut self) {
        self.own_writes.window.tick(self.node.config().retry_ticks(self.own_writes.unconfirmed_bytes()));
        if self.catch_up == CatchUp::Failed {
            self.catch_up = CatchUp::Unknown;
        }
        if self.has_left() {
            self.own_writes.refuse_unsent(|_| true, REMOVED, &mut self.replies);
        }
    }

    /// A confirmation is valid only while its sender leads.
    pub(super) fn on_leader_changed(&mut self) {
        if core::mem::replace(&mut self.was_leader, self.node.role() == RoleName::Leader) {
            self.transport.discard_data();
        }
        self.own_writes.send_all_again();
        self.forwarded_writes = ForwardedWrites::default();
        self.catch_up = CatchUp::Unknown;
        self.lag.reset();
        self.restart_clock();
        self.renew_version_reports();
        self.forget_rounds();
        self.growth.forget_reports();
        self.is_dropping_data = false;
    }

    pub(super) fn on_forwarded(&mut self, from: NodeId, payload: Bytes) {
        let Some(batch) = BatchHeader::of(&payload).filter(|batch| batch.origin == from) else { return };
        if let Some(response) = self.forwarded_writes.receive(batch, payload, self.limits.max_queued_bytes) {
            mark!(CopyConfirmed);
            self.events.push_back(Event::ConfirmForward(from, response));
        }
    }
}
