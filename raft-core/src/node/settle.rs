//! The consequences that progress in one section of the protocol has in the others.
//!
//! One event may enable a chain of steps. An acknowledgement, for example, may commit an entry, which may end a
//! membership change and let reads continue. The files for the sections of the paper (`election.rs`, `replication.rs`
//! and so on) do not call each other for that. Each changes its own state, then calls a function of this file, so the
//! order of the follow-ups is in one place.
//!
//! The consequences of a change of the log are in `log_changes.rs`.

use super::Node;
use crate::node::paper::membership::MembershipStep;
use crate::node::state::read_rounds::ConfirmedRead;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::{Fault, Refusal};
use crate::types::notice::Notice;
use crate::types::{LogIndex, NodeId, WriteId};

impl<S: Storage> Node<S> {
    /// Runs the steps that have waited until `write` and all earlier writes are durable.
    pub(super) fn on_persisted(&mut self, write: WriteId) -> Result<(), Fault> {
        let is_new = self.gate.persisted(write);
        if !is_new {
            return Ok(());
        }
        self.log.persisted(write);
        self.log.limit_committed(self.config.committed_cache_bytes());
        self.disk.write_completed();

        // A promise counts once it is durable. It may be the last one, so that an election can follow.
        self.advance_founding(None);
        self.resume_campaign()?;
        // The candidate's vote for itself counts once it is durable. It may win the election.
        self.count_own_vote()?;
        // The leader's own copy of the entries may complete a quorum.
        if matches!(self.role, Role::Leader(_)) {
            self.settle(self.log.persisted_index(), None)?;
        }
        // A received snapshot is restored once its last chunk is durable.
        self.start_restore();
        // A commit above may allow the leader to record the disks of its members.
        self.record_incarnations()?;
        // Messages that waited for these writes leave.
        self.gate.release(&mut self.actions);
        Ok(())
    }

    /// Runs the steps that have become possible for a leader because a server has all entries up to `match_index`. That
    /// server is `follower`, or the leader itself for `None`. Each step may enable the ones after it.
    pub(super) fn settle(&mut self, match_index: LogIndex, follower: Option<NodeId>) -> Result<(), Fault> {
        // 1. Entries commit once a quorum has them.
        if match_index > self.log.commit_index() {
            self.advance_commit_index();
        }
        // 2. The follower gets the next entries, with the new commit index. Followers that need it sooner get a
        //    message of their own.
        if let Some(follower) = follower {
            self.replicate(follower, false, &mut None)?;
        }
        self.announce_commit_index();
        self.announce_unacknowledged_commit()?;
        // 3. A committed configuration may have removed servers or have a successor, and an up-to-date server may be
        //    promoted.
        self.dismiss_departing()?;
        self.advance_membership()?;
        // 4. Leadership is transferred to the follower once its log is complete.
        if let Some(follower) = follower {
            self.advance_transfer(follower);
        }
        Ok(())
    }

    /// Runs the steps that have waited for a follower's response to a heartbeat of this round.
    pub(super) fn settle_heartbeat(&mut self, follower: NodeId, round: u64) -> Result<(), Fault> {
        self.advance_transfer(follower);
        self.confirm_round(follower, round);
        // The response may have reported that clients of the follower now wait for each commit.
        self.announce_commit_index();
        self.announce_unacknowledged_commit()?;
        self.advance_membership()
    }

    /// Sends an append to each follower whose clients wait for a committed entry that it has not acknowledged yet.
    ///
    /// A heartbeat can only commit acknowledged entries (fault L3). So it would cost a follower that is farther away
    /// than the quorum another round trip. An append verifies the log itself, even if it has no entries.
    pub(super) fn announce_unacknowledged_commit(&mut self) -> Result<(), Fault> {
        for at in 0.. {
            let Some((follower, progress)) = self.as_leader().and_then(|leader| leader.followers().get(at)) else {
                break;
            };
            if progress.awaits_commit() && progress.lacks_commit_of_sent(self.log.commit_index()) {
                mark!(UnacknowledgedCommitAnnounced);
                self.replicate(*follower, true, &mut None)?;
            }
        }
        Ok(())
    }

    /// Commits the entries that a quorum has.
    fn advance_commit_index(&mut self) {
        let is_first_of_term = !self.has_committed_in_term();
        let committed = self.update_commit_index();
        // Reads have waited for the first commit of this term: until then, the commit index may be too low (§8).
        if committed && is_first_of_term {
            self.start_read_round();
        }
    }

    /// Takes the next step of a membership change, if there is one.
    fn advance_membership(&mut self) -> Result<(), Fault> {
        match self.next_membership_step() {
            Some(MembershipStep::Append(configuration)) => self.append_configuration(configuration),
            Some(MembershipStep::TransferLeadership) => {
                self.transfer_to_best_voter();
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Serves the confirmed reads whose index is applied. An earlier state could lack a completed write.
    pub(super) fn release_reads(&mut self) {
        let applied = self.log.last_applied();
        while let Some(confirmed) = self.confirmed_reads.pop_front_if(|confirmed| confirmed.index <= applied) {
            let ConfirmedRead { read, index, kind, .. } = confirmed;
            self.actions.push(Action::ReadReady { read, index, kind });
        }
    }

    /// Does the work that any event may cause, at the end of each step: writes a changed term or vote, hands out the
    /// committed entries, and reports changes.
    pub(super) fn finish_step(&mut self) {
        if self.hard_state_changed {
            self.persist_hard_state();
        }
        self.fail_reads_of_former_leader();
        self.apply_committed();
        self.report_replacement();

        // A step may pass through several roles. Only the result is reported.
        let role = self.role.name();
        let term = self.current_term;
        let leader = self.leader();
        if (role, term, leader) != self.reported_role {
            self.reported_role = (role, term, leader);
            self.notify(Notice::RoleChanged { role, term, leader });
        }
    }

    /// All Servers 1 (Figure 2): apply the committed entries in order. They wait while a snapshot is restored.
    fn apply_committed(&mut self) {
        if !self.is_restoring()
            && let Some((first, last)) = self.log.next_to_apply(self.config.max_apply_bytes)
        {
            self.emit(|| Action::Apply { first, last });
        }
    }

    /// Stops this node after a fault. All reads and the unfinished snapshot get an answer.
    #[cold]
    pub(super) fn halt(&mut self, fault: Fault) {
        let reason = Refusal::Halted;
        let failed = |read| Action::ReadFailed { read, reason };
        if let Role::Leader(leader) = core::mem::replace(&mut self.role, Role::Follower { leader: None }) {
            self.actions.extend(leader.reads.into_reads().map(failed));
        }
        self.actions.extend(self.confirmed_reads.drain(..).map(|confirmed| failed(confirmed.read)));
        self.actions.extend(self.forwarded_reads.take_all().map(failed));
        if self.own_snapshot.is_some() {
            self.own_snapshot = None;
            self.notify(Notice::SnapshotRefused(reason));
        }

        self.fault = Some(fault.clone());
        self.actions.push(Action::Halt(fault));
    }
}
