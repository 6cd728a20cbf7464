//! Comparison of the replicas' states, which detects faulty memory and state machines that are not deterministic.
//!
//! Every server regularly reports a digest of its state to the leader. If a majority has the same digest as the leader,
//! the leader appends it to the log, and a server that had another state halts when it applies this entry. If a
//! majority agrees on another state than the leader's, the leader halts. It also halts if three or more voters all have
//! different states, so that a state machine that is not deterministic is noticed. In other cases without a majority, for
//! example with two voters, the leader only reports the difference.
//!
//! # Restored states
//!
//! A server that restores a peer's snapshot also takes over a wrong state, so it must not confirm that state as an
//! independent voter before it applies a digest entry that agrees with its own state. If too few independent voters are
//! left, for example in a cluster that has grown from one server, the leader appends an entry when all voters report
//! the same digest. That entry halts nobody, but makes all voters independent again.
//!
//! The mark is not persistent: a server that restores a wrong snapshot and restarts before the next comparison counts
//! as independent.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::Fault;
use crate::types::message::{Body, StateDigest, StateReport};
use crate::types::notice::Notice;
use crate::types::{Digest, Entry, LogIndex, NodeId, Payload};

impl<S: Storage> Node<S> {
    pub(in crate::node) fn on_own_state_report(&mut self, report: StateReport) -> Result<(), Fault> {
        let (id, StateDigest { index, state }) = (self.config.id, report.digest);
        match &mut self.role {
            Role::Leader(leader) => {
                leader.state_digests.add(id, &report);
                let reports = leader.state_digests.at(index).iter();
                let different = reports.filter(|(_, other)| other.digest.state != state);
                self.actions
                    .extend(different.map(|(peer, _)| Action::Notice(Notice::StateDiffers { peer: *peer, index })));
                self.compare_states(index)
            }
            Role::Follower { leader: Some(leader) } => {
                let leader = *leader;
                self.send(leader, Body::StateDigest(Box::new(report)));
                Ok(())
            }
            Role::Follower { leader: None } | Role::PreCandidate { .. } | Role::Candidate { .. } => Ok(()),
        }
    }

    pub(in crate::node) fn on_state_report(&mut self, from: NodeId, report: &StateReport) -> Result<(), Fault> {
        let StateDigest { index, state } = report.digest;
        let (id, commit_index) = (self.config.id, self.log.commit_index());
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        // A new leader may know a lower commit index than its followers. Ignoring those reports also limits their
        // number.
        let is_relevant = index <= commit_index && leader.recognized(from).is_some();
        if !is_relevant || !leader.state_digests.add(from, report) {
            return Ok(());
        }
        if leader.state_digests.state_of(index, id).is_some_and(|own| own != state) {
            self.notify(Notice::StateDiffers { peer: from, index });
        }
        self.compare_states(index)
    }

    fn compare_states(&mut self, index: LogIndex) -> Result<(), Fault> {
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let digests = &leader.state_digests;
        let Some(own) = digests.state_of(index, id).filter(|_| index > digests.last_decided) else { return Ok(()) };
        let report = |voter, state: Digest| {
            let report = digests.of(index, voter).filter(|report| report.digest.state == state);
            let is_recognized = voter == id || leader.recognized(voter).is_some();
            report.filter(|_| is_recognized).map(|report| report.is_independent)
        };
        let members = self.configurations.current();
        let has_majority = |state| members.is_quorum(|voter| report(voter, state) == Some(true));
        let mut voters = members.voters().iter().chain(members.voters_outgoing());
        let is_decided = has_majority(own) || voters.all(|voter| report(*voter, own).is_some());
        let mut other_states =
            digests.at(index).iter().map(|(_, report)| report.digest.state).filter(|state| *state != own);
        if other_states.any(has_majority) {
            return Err(Fault::StateDiverged { index });
        }
        let states: BTreeSet<_> =
            members.voters().iter().filter_map(|voter| Some(digests.state_of(index, *voter)?.0)).collect();
        if states.len() == members.voters().len().max(3) {
            return Err(Fault::NotDeterministic { index });
        }
        // The log must not grow during a leadership transfer (fault E13).
        if !is_decided || leader.transfer.is_some() {
            return Ok(());
        }
        mark!(StateDecided);
        leader.state_digests.last_decided = index;
        let payload = Payload::StateDigest(StateDigest { index, state: own }.to_bytes());
        let entry = Entry { index: self.log.last().index.next(), term: self.current_term, payload };
        self.append_as_leader([entry].into())
    }
}
