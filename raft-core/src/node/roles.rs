//! Transitions between the roles: Figure 4 of the Raft paper, with the pre-vote.
//!
//! A follower whose leader is silent becomes a pre-candidate, then a candidate, and with the votes of a quorum the
//! leader (`state/role.rs` has the diagram). The handlers decide when a transition happens. These functions perform it,
//! together with the changes of the term, the vote and the election timer. Apart from a halt, no other code changes the
//! role.

use alloc::boxed::Box;
use alloc::sync::Arc;

use rand::RngExt;

use super::Node;
use crate::node::state::role::{Leader, Role, Votes};
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::{Fault, PeerFault, Refusal};
use crate::types::notice::{Notice, StepDownReason};
use crate::types::{Entry, NodeId, Payload, Term};

impl<S: Storage> Node<S> {
    /// Becomes a follower of `leader`, or of nobody yet. The vote is cleared only if the term increases. Otherwise a
    /// candidate that steps down within its term could vote in it a second time (fault E1).
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        if term > self.current_term {
            self.current_term = term;
            self.voted_for = None;
            self.hard_state_changed = true;
            self.succession = None;
            // These messages belong to the old term and still wait for a disk write.
            self.gate.discard_messages();
        }
        self.reset_election_timer();
        let former_role = core::mem::replace(&mut self.role, Role::Follower { leader });
        // No quorum will confirm the reads of a former leader.
        if let Role::Leader(deposed) = former_role {
            let reason = Refusal::LeadershipLost;
            self.actions.extend(deposed.reads.into_reads().map(|read| Action::ReadFailed { read, reason }));
        }
    }

    /// Becomes a follower of nobody yet. A leader reports the reason.
    pub(super) fn step_down(&mut self, term: Term, reason: StepDownReason) {
        if matches!(self.role, Role::Leader(_)) {
            self.notify(Notice::SteppedDown(reason));
        }
        self.become_follower(term, None);
    }

    /// Follows the sender of a leader's message of the current term (Candidates 3, Figure 2). If this term already has
    /// another leader, drops the message and returns `false`: only a faulty server can send it.
    pub(super) fn follow(&mut self, from: NodeId) -> bool {
        self.succession = None;
        match &mut self.role {
            // The usual case: a message from the known leader, or the first one of this term.
            Role::Follower { leader } if leader.is_none_or(|leader| leader == from) => {
                *leader = Some(from);
                self.election_elapsed = 0;
            }
            // The term has a leader, so the campaign ends.
            Role::PreCandidate { .. } | Role::Candidate { .. } => self.become_follower(self.current_term, Some(from)),
            Role::Follower { .. } | Role::Leader(_) => {
                self.drop_message(from, PeerFault::SecondLeader);
                return false;
            }
        }
        self.renew_lease_promise();
        true
    }

    /// Starts a pre-vote, in the same term. The server forgets its leader, which has probably failed: while it has one,
    /// it refuses pre-votes to others (fault E6).
    pub(super) fn become_pre_candidate(&mut self) {
        self.reset_election_timer();
        self.role = Role::PreCandidate { votes: Votes::default() };
    }

    /// Candidates 1 (Figure 2): increment currentTerm, vote for self, reset election timer.
    pub(super) fn become_candidate(&mut self) {
        self.become_follower(self.current_term.next(), None);
        self.vote_for(self.config.id);
        // The own vote counts only when this write is durable.
        let own_vote = self.persist_hard_state();
        self.role = Role::Candidate { votes: Votes::default(), own_vote };
    }

    /// Leaders 1 (Figure 2): becomes the leader and appends a no-op, which is then sent to each follower. Entries of
    /// earlier terms commit together with it (§5.4.2), and reads wait for it (§8).
    pub(super) fn become_leader(&mut self) -> Result<(), Fault> {
        let id = self.config.id;
        let last = self.log.last().index;
        let others = self.configurations.current().members().into_iter().filter(|member| *member != id);
        self.role = Role::Leader(Box::new(Leader::new(others, last, self.now)));
        let noop = Entry { index: last.next(), term: self.current_term, payload: Payload::Noop };
        self.append_as_leader(Arc::new([noop]))
    }

    /// Casts the vote of the current term. A repeated vote needs no write.
    pub(super) fn vote_for(&mut self, candidate: NodeId) {
        self.hard_state_changed |= self.voted_for != Some(candidate);
        self.voted_for = Some(candidate);
    }

    /// Restarts the election timer with a new random timeout, so that servers rarely campaign at the same time (§5.2).
    /// It is between 1 and 1.75 times the configured timeout. This must be much longer than a round trip with its disk
    /// write (§5.6), so it grows with the latency of the disk (fault E15).
    ///
    /// The timer keeps running during an early pre-vote, which may fail (`succession.rs`).
    pub(super) fn reset_election_timer(&mut self) {
        if self.succession.is_some() {
            return;
        }
        let shortest = self.disk.timeout(self.config.election_timeout_ticks);
        let spread = (shortest.saturating_mul(3) / 4).saturating_sub(1);
        self.election_elapsed = 0;
        self.randomized_election_timeout = self.rng.random_range(shortest..=shortest.saturating_add(spread));
    }

    /// Promises to grant no vote during the next election timeout, if leader leases are on. The lease of a leader
    /// relies on this promise of each server that receives its messages (`lease.rs`).
    pub(super) fn renew_lease_promise(&mut self) {
        if let Some(window) = self.config.lease_window() {
            self.lease_promise_end = self.now.saturating_add(window);
        }
    }
}
