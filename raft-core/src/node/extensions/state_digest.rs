//! Comparison of the replicas' states. It detects faulty memory, a state machine that is not deterministic (fault A2),
//! and a release that applies old commands differently (fault A1).
//!
//! The servers report hashes of their states, the *state digests*, after the same entry
//! (`replica/machine/comparison.rs` decides when). The leader appends the result to the log, as a *digest entry*:
//!
//! | the reports show | the leader | each server that applies the digest entry |
//! |---|---|---|
//! | a majority with the leader's state | records that digest | halts if it had another state, also in a later replay |
//! | a majority with another state | halts | |
//! | a difference, and no majority | records a *dispute* | refuses reads and writes until a digest is recorded |
//!
//! Before it records a dispute, the leader waits one election timeout for the missing voters.
//!
//! # The weight of a report
//!
//! Servers with a common cause for a wrong state must not outvote the others. Until a digest entry confirms its state,
//! a server therefore reports its [`StateSource`]:
//!
//! * A *restored* state is a copy, and does not count for a majority. It counts only if all voters agree, which a
//!   cluster that has grown from one server needs. The mark does not survive a restart.
//! * A *replayed* state may come from a changed release. A majority of only such states waits for the other voters, and
//!   does not count against a live state.

use alloc::boxed::Box;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::node::state::state_digests::Tally;
use crate::traits::storage::Storage;
use crate::types::action::Action;
use crate::types::error::Fault;
use crate::types::message::{Body, StateDigest, StateReport, StateSource};
use crate::types::notice::Notice;
use crate::types::{Entry, LogIndex, NodeId, Payload};

impl<S: Storage> Node<S> {
    /// Handles the digest of this server's own state. A leader compares it with the other reports, and a follower sends
    /// it to its leader. Without a leader, the report is dropped.
    pub(in crate::node) fn on_own_state_report(&mut self, report: StateReport) -> Result<(), Fault> {
        let StateDigest { index, state } = report.digest;
        match &mut self.role {
            Role::Leader(leader) => {
                let is_new = leader.state_digests.add(self.config.id, &report, self.now);
                // Followers may have reported first. Their digests can be compared with the leader's only now.
                if is_new {
                    let reports = leader.state_digests.at(index);
                    let different = reports.filter(|(_, other)| !other.digest.state.agrees_with(state));
                    self.actions
                        .extend(different.map(|(peer, _)| Action::Notice(Notice::StateDiffers { peer, index })));
                }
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

    /// Handles a follower's report on the leader.
    pub(in crate::node) fn on_state_report(&mut self, from: NodeId, report: &StateReport) -> Result<(), Fault> {
        let StateDigest { index, state } = report.digest;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        // A new leader may have a lower commit index than its followers. It ignores their reports for later entries,
        // which also limits the number of reports. A server that is no member, or has lost its disk, does not count.
        if index > self.log.commit_index() || leader.intact_follower(from).is_none() {
            return Ok(());
        }

        let is_new = leader.state_digests.add(from, report, self.now);
        let own = leader.state_digests.of(index, self.config.id);
        if is_new && own.is_some_and(|own| !own.digest.state.agrees_with(state)) {
            self.notify(Notice::StateDiffers { peer: from, index });
        }
        self.compare_states(index)
    }

    /// Appends a digest entry for the state after `index`, once the reports allow a decision. Returns a fault if a
    /// majority has another state than this leader.
    fn compare_states(&mut self, index: LogIndex) -> Result<(), Fault> {
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let digests = &leader.state_digests;
        // This leader has already recorded a digest for this entry, or for a later one.
        if index <= digests.last_decided {
            return Ok(());
        }
        // The leader records only a digest that it can compare with its own.
        let Some(own) = digests.of(index, id) else { return Ok(()) };

        let members = self.configurations.current();
        let counts = |voter| members.is_voter(voter) && (voter == id || leader.intact_follower(voter).is_some());
        let tally = Tally::new(members, digests.at(index), counts);
        let is_overdue = digests.age(index, self.now) >= u64::from(self.config.election_timeout_ticks);
        // The leader stops waiting for missing voters after the timeout, except during a dispute: a missing voter may
        // be its other party.
        let is_final = tally.is_complete || (is_overdue && !own.is_disputed && digests.disputed.is_none());

        let digest_entry = match tally.majority(is_final) {
            Some(state) if state.agrees_with(own.digest.state) => StateDigest { index, state },
            // The leader is outvoted. After a replay, the cause may be a changed release, so that has its own fault.
            Some(_) if own.source == StateSource::Replayed => return Err(Fault::ReplayDiffers { index }),
            Some(_) => return Err(Fault::StateDiverged { index }),
            // The states differ, and none has a majority. One open dispute is enough to stop all requests.
            None if (is_final || is_overdue) && digests.disputed.is_none() && tally.has_difference() => {
                StateDigest::dispute(index)
            }
            // Further reports may still decide.
            None => return Ok(()),
        };

        // The target of a leadership transfer could never catch up with a log that grows (fault E13).
        if leader.transfer.is_some() {
            return Ok(());
        }
        mark!(StateDecided);
        leader.state_digests.record(&digest_entry);
        let payload = Payload::StateDigest(digest_entry.to_bytes());
        let entry = Entry { index: self.log.last().index.next(), term: self.current_term, payload };
        self.append_as_leader([entry].into())
    }
}
