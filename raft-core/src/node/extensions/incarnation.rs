//! Servers that have lost their disk (fault M10).
//!
//! Raft assumes that a server never forgets its vote or its log. A server that restarts with an empty disk breaks this
//! assumption: it could vote twice in one term, or deny having an entry that it acknowledged.
//!
//! To detect this, every disk has a random identifier, its [incarnation](crate::storage::Incarnation). Responses carry it, and
//! the configuration records the incarnation of each member. A response from another incarnation does not count towards
//! a quorum. To use the new disk, an operator removes the member and adds it again.
//!
//! # Why this is sufficient
//!
//! A configuration with recorded incarnations names disks, not just ids. A new disk under an old id is therefore a
//! different server, which is not a member, and the proofs of the paper hold for the servers that are. A member that is
//! added becomes a voter only after the leader knows its disk, so only the initial members ever vote before their
//! incarnations are recorded.
//!
//! # Limits
//!
//! * An initial member that loses its disk and restarts without
//!   [`is_initial_member`](crate::Config::is_initial_member)` = false` looks like one that starts for the first time,
//!   unless it reaches a server that has recorded its old disk. It may then vote for a candidate that has not. A
//!   majority of such servers creates a second cluster, with another lineage (`lineage.rs`).
//! * An old copy of a disk has the same incarnation, so it is not detected here.
//! * If a majority of the voters lose their disks, no quorum is left.

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::action::Action;
use crate::types::error::{Fault, PeerFault};
use crate::types::message::Body;
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;

impl<S: Storage> Node<S> {
    /// A server that joins a cluster must not act as an initial member after a restart. The first step writes this to the storage.
    pub(in crate::node) fn record_join(&mut self) {
        if self.is_empty() && !self.identity.is_initial_member && !self.has_joined {
            self.has_joined = true;
            self.hard_state_changed = true;
        }
    }

    /// Whether a vote comes from the recorded disk. Other messages are not checked here.
    pub(in crate::node) fn is_vote_recognized(&mut self, from: NodeId, body: &Body) -> bool {
        let (Body::PreVoteResponse(incarnation, _) | Body::RequestVoteResponse(incarnation, _)) = body else {
            return true;
        };
        if self.configurations.current().incarnation(from).matches(*incarnation) {
            return true;
        }
        mark!(OtherDiskVotes);
        self.drop_message(from, PeerFault::OtherIncarnation);
        false
    }

    /// Records which disk has responded to this candidate or leader. If it is not the recorded one, its
    /// acknowledgements are tracked, but do not count.
    pub(in crate::node) fn record_response(&mut self, from: NodeId, body: &Body) {
        if let (Role::Candidate { disks, .. }, Body::RequestVoteResponse(disk, response)) = (&mut self.role, body)
            && response.vote_granted
            && self.configurations.current().is_voter(from)
        {
            disks.entry(from).or_insert(*disk);
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let (Body::AppendEntriesResponse(incarnation, _)
        | Body::HeartbeatResponse(incarnation, _)
        | Body::InstallSnapshotResponse(incarnation, _)
        | Body::Receiving(incarnation)) = body
        else {
            return;
        };
        let recorded = self.configurations.current().incarnation(from);
        let Some(progress) = leader.follower_mut(from) else { return };
        let previous = progress.first_incarnation();
        let was_recognized = progress.is_recognized();
        progress.record_response(*incarnation, recorded, self.log.last().index.next(), self.now);
        let is_new = previous != progress.first_incarnation() && incarnation.is_known();
        if was_recognized && !progress.is_recognized() {
            self.actions.push(Action::Notice(Notice::DiskReplaced { id: from }));
        }
        leader.has_unrecorded_incarnation |= is_new;
    }

    /// Appends a configuration with new incarnations, as soon as no other membership change is in progress.
    pub(in crate::node) fn record_incarnations(&mut self) -> Result<(), Fault> {
        let Role::Leader(leader) = &self.role else { return Ok(()) };
        if !leader.has_unrecorded_incarnation || leader.transfer.is_some() {
            return Ok(());
        }
        let current = self.configurations.current();
        let quorum_has_noop = self.has_committed_in_term() || self.precedes_lineage(self.quorum_match_index());
        if current.is_joint() || !quorum_has_noop || self.configurations.index() > self.log.commit_index() {
            return Ok(());
        }
        mark!(IncarnationsRecorded);
        self.append_configuration(current.clone())
    }

    /// Adds the incarnations that this leader has seen. Recorded ones are not replaced.
    pub(in crate::node) fn with_incarnations(&mut self, mut configuration: Configuration) -> Configuration {
        let Role::Leader(leader) = &mut self.role else { return configuration };
        leader.has_unrecorded_incarnation = false;
        let seen = leader.followers().iter().filter_map(|(id, progress)| Some((*id, progress.first_incarnation()?)));
        for (id, incarnation) in seen.chain([(self.config.id, self.identity.incarnation)]) {
            if !configuration.incarnation(id).is_known() {
                configuration = configuration.with_incarnation(id, incarnation);
            }
        }
        configuration
    }

    /// Reports once that this server's own disk is not the recorded one.
    pub(in crate::node) fn report_replacement(&mut self) {
        if core::mem::take(&mut self.must_check_replacement) && self.is_replaced() && !self.replacement_reported {
            self.replacement_reported = true;
            self.notify(Notice::DiskReplaced { id: self.config.id });
        }
    }
}
