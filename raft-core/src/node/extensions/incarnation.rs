//! Recognizes a server that has lost its disk: a member is an id *and* a disk (fault M10).
//!
//! Raft assumes that a server never forgets its vote or its log. A server that restarts with an empty disk breaks this
//! assumption: it could vote twice in one term, or deny having an entry that it acknowledged. And after a server was
//! replaced, its old machine may boot again, so that two processes use one id.
//!
//! So every disk has a random identifier, its [incarnation](crate::storage::Incarnation), and the configuration records
//! that of each member. A message names the disks of its sender and of its receiver:
//!
//! * A process with another disk than the named one does not handle the message. It responds with a greeting
//!   (`greeting.rs`).
//! * A leader drops the messages of another disk than the member's, and a candidate drops its votes. Other servers drop
//!   nothing: their configuration may be older than the replacement.
//! * A server only votes for a candidate that names its disk, and only campaigns if its own log records that disk.
//! * If a member is silent while an *empty* disk greets under its id, the leader reports that the disk is lost.
//! * A voter only gets another disk by way of a vacant seat (`replica/members/rejoin.rs`).
//!
//! # Why this is sufficient
//!
//! A configuration with recorded incarnations names disks, not just ids. A new disk under an old id is therefore a
//! different server, which is not a member, and the proofs of the paper hold for the servers that are. The first
//! configuration records the disks of all founders (`founding.rs`), and a member that is added becomes a voter only
//! after the leader knows its disk. (A log of release 0.4.0 may have a voter without one. That voter doesn't vote until
//! a leader has recorded it.)
//!
//! # Limits
//!
//! * An old copy of a disk has the same incarnation, so it is not detected here (`old_copy.rs`).
//! * If a majority of the voters lose their disks, no quorum is left.

use crate::node::Node;
use crate::node::state::disk_identity::ReplacementReport;
use crate::node::state::progress::{Challenge, Progress};
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::error::{Fault, PeerFault};
use crate::types::message::Body;
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::{Incarnation, NodeId};

impl<S: Storage> Node<S> {
    /// Returns the disk that this server expects of a member, which may be unknown. Until the log records it, a leader
    /// takes the first one that has responded.
    pub(crate) fn incarnation_of(&self, member: NodeId) -> Incarnation {
        let responded = self.as_leader().and_then(|leader| leader.follower(member)).map(Progress::incarnation);
        responded.filter(|disk| disk.is_known()).unwrap_or_else(|| self.configurations.current().incarnation(member))
    }

    /// Returns the disk for which a message to `to` is meant. An unknown incarnation means any disk.
    pub(in crate::node) fn receiving_incarnation(&self, to: NodeId, body: &Body) -> Incarnation {
        // A leader or a candidate addresses the member, and no other process with its id.
        if body.is_from_leader() || matches!(body, Body::PreVote(_) | Body::RequestVote(_)) {
            return self.incarnation_of(to);
        }

        // A response is for the process that has asked. Another one with its id could take a vote for its own.
        let request = self.handled.filter(|request| request.from == to);
        match (request, self.leader_disk) {
            (Some(request), _) => request.from_incarnation,
            // A request to the leader names the disk that leads. Otherwise an old machine with the leader's id would
            // refuse each read and each forwarded write, often before the leader accepts it.
            (None, (leader, disk)) if leader == to && self.leader() == Some(to) => disk,
            (None, _) => Incarnation::UNKNOWN,
        }
    }

    /// Checks the disk of a message's sender, and returns whether the message may be handled. Also records the disk of
    /// a leader, or of a server that has responded.
    pub(in crate::node) fn recognize_sender(&mut self, from: NodeId, disk: Incarnation, body: &Body) -> bool {
        if body.is_from_leader() {
            self.leader_disk = (from, disk);
        }

        // Only votes and the messages to a leader are checked, because they count towards a quorum. The configuration
        // of any other receiver may be older than the sender's disk.
        let is_vote = matches!(body, Body::PreVoteResponse(_) | Body::RequestVoteResponse(_));
        if !is_vote && self.as_leader().is_none() {
            return true;
        }
        let expected = self.incarnation_of(from);
        if !expected.matches(disk) {
            mark!(OtherDiskDropped);
            self.drop_message(from, PeerFault::OtherIncarnation);
            return false;
        }

        // A response is a sign of life. The first one also shows the disk that the configuration must record.
        let is_response = matches!(
            body,
            Body::AppendEntriesResponse(_)
                | Body::HeartbeatResponse(_)
                | Body::InstallSnapshotResponse(_)
                | Body::Receiving
        );
        if is_response
            && let Role::Leader(leader) = &mut self.role
            && let Some(progress) = leader.follower_mut(from)
        {
            progress.record_response(disk, self.now);
            leader.has_unrecorded_incarnation |= disk.is_known() && !expected.is_known();
        }
        true
    }

    /// Whether a member may still be running with its own disk. A process with its id and another disk is then no sign
    /// of a lost disk.
    ///
    /// Followers exchange no messages, so a follower assumes that all members are running while it has a leader.
    pub(crate) fn may_be_running(&self, member: NodeId) -> bool {
        let Some(leader) = self.as_leader() else { return self.has_active_leader() };
        // The progress exists, because `on_greeting` and `replace_disk` only ask about other members.
        let silence =
            leader.follower(member).map_or(u64::MAX, |progress| self.now.saturating_sub(progress.last_active));
        silence < self.config.election_timeout_ticks.into()
    }

    /// Challenges a follower to show that its disk is still running, unless an earlier challenge is unconfirmed. Does
    /// nothing unless this server leads.
    ///
    /// Responses alone do not show that: a congested link delivers them long after their disk was lost. But a lost disk
    /// cannot confirm a round that begins now. The regular heartbeats carry that round.
    pub(crate) fn challenge_follower(&mut self, follower: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        // The progress exists, because `is_other_disk` in `respond` only holds for a member.
        if leader.follower(follower).is_none_or(|progress| progress.unconfirmed_challenge().is_some()) {
            return;
        }
        leader.reads.start_round(self.now, self.config.lease_window());
        let challenge = Challenge { round: leader.reads.round(), since: self.now };
        if let Some(progress) = leader.follower_mut(follower) {
            progress.challenge = Some(challenge);
        }
    }

    /// Handles a greeting from an empty disk under the id of a silent member. A leader forgets what that member has
    /// acknowledged, and reports the loss once. Any other server only reports the message.
    pub(in crate::node) fn on_disk_lost(&mut self, member: NodeId) {
        let next = self.log.last().index.next();
        let Role::Leader(leader) = &mut self.role else {
            return self.drop_message(member, PeerFault::OtherIncarnation);
        };
        if let Some(progress) = leader.follower_mut(member).filter(|progress| !progress.has_lost_disk()) {
            mark!(DiskReplaced);
            progress.disk_lost(next);
            self.notify(Notice::DiskReplaced { id: member });
        }
    }

    /// Records that this server is empty, and that a server with data has recorded another disk under its id.
    pub(in crate::node) fn on_own_disk_lost(&mut self) {
        self.has_lost_disk = true;
        self.replacement_report.request_check();
    }

    /// Appends the next configuration on the way to recording `disk` for a member. Does nothing during another change,
    /// or before this leader has committed an entry of its term.
    ///
    /// A voter's seat is vacated first. A quorum of the old disk and one of the new disk need not overlap, but every
    /// quorum with the vacant seat is also a quorum with either of them.
    pub(in crate::node) fn on_replace_disk(&mut self, member: NodeId, disk: Incarnation) -> Result<(), Fault> {
        if self.check_no_change().is_err() {
            return Ok(());
        }
        let current = self.configurations.current();
        let old = current.incarnation(member);
        let must_vacate = current.is_voter(member) && !old.is_vacant();
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.follower_mut(member) else { return Ok(()) };
        // The acknowledgements of the old disk must not count for the vacancy or for the new disk.
        let next = self.log.last().index.next();
        *progress = Progress::new(next, self.now);
        if must_vacate {
            mark!(SeatVacated);
            progress.disk_lost(next);
        }
        let disk = if must_vacate { old.vacated() } else { disk };
        self.append_configuration(current.clone().with_incarnation(member, disk))
    }

    /// Appends a configuration with new incarnations, as soon as no other membership change is in progress.
    pub(in crate::node) fn record_incarnations(&mut self) -> Result<(), Fault> {
        let Role::Leader(leader) = &self.role else { return Ok(()) };
        if !leader.has_unrecorded_incarnation || self.check_no_change().is_err() {
            return Ok(());
        }
        mark!(IncarnationsRecorded);
        // This adds the incarnations, with `with_incarnations`.
        self.append_configuration(self.configurations.current().clone())
    }

    /// Adds the incarnations that this leader has seen to a configuration that it is about to append. Recorded ones are
    /// not replaced.
    pub(in crate::node) fn with_incarnations(&mut self, mut configuration: Configuration) -> Configuration {
        let Role::Leader(leader) = &mut self.role else { return configuration };
        leader.has_unrecorded_incarnation = false;
        for (id, progress) in leader.followers() {
            if !configuration.incarnation(*id).is_known() {
                configuration = configuration.with_incarnation(*id, progress.incarnation());
            }
        }
        configuration
    }

    /// Reports once that this server's own disk is not the recorded one.
    pub(in crate::node) fn report_replacement(&mut self) {
        if self.replacement_report != ReplacementReport::CheckDue {
            return;
        }
        self.replacement_report = ReplacementReport::NotReplaced;
        if self.is_replaced() {
            self.replacement_report = ReplacementReport::Sent;
            self.notify(Notice::DiskReplaced { id: self.config.id });
        }
    }
}
