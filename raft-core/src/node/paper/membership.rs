//! Membership changes by joint consensus (§6).
//!
//! If the voters change, the leader first appends a *joint* configuration, in which elections and commits need
//! majorities of the old and of the new voters:
//!
//! ```text
//!   old ──appended──> joint (old + new) ──committed by both majorities──> new ──committed──> done
//! ```
//!
//! If the leader fails in between, the next leader continues (fault M3).
//!
//! New voters are first added as learners, which do not count. The leader promotes them when it knows their disks
//! (`incarnation.rs`) and, if requested, when they have caught up (dissertation §4.2.1). If that is slow and the change
//! removes no voter, it promotes each one separately, so that a failed server does not block the others (fault A8).
//!
//! Invariants:
//!
//! * A configuration is in effect as soon as its entry is in the log (`node/log_changes.rs`).
//! * At most one configuration is uncommitted, and none is appended before the leader has committed an entry of its own
//!   term (faults M1, M4).
//! * No change is started whose new voters could not commit it, because it would stop the cluster.
//! * A removed follower learns that its removal is committed, if it keeps up. So it can answer all of its clients.
//! * A leader that is no longer a voter transfers its leadership once its removal is committed (fault M7).

use alloc::vec::Vec;

use crate::node::Node;
use crate::node::state::progress::{Progress, ProgressState};
use crate::node::state::role::{Leader, Promotion, Role};
use crate::traits::storage::Storage;
use crate::types::error::{Fault, Refusal};
use crate::types::event::MembershipChange;
use crate::types::message::{Body, Message};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

/// The next thing that a leader does to complete a membership change.
pub(crate) enum MembershipStep {
    Append(Configuration),
    /// This leader has been removed.
    TransferLeadership,
}

impl<S: Storage> Node<S> {
    /// Appends the first configuration of a membership change, or reports why the change is refused.
    pub(in crate::node) fn on_membership_change(&mut self, change: MembershipChange) -> Result<(), Fault> {
        let (configuration, must_wait) = match self.plan_change(&change) {
            Ok(plan) => plan,
            Err(refusal) => {
                self.notify(Notice::MembershipRefused(refusal));
                return Ok(());
            }
        };
        let index = self.log.last().index.next();
        // Each server compares this index with the last change of its own list of addresses (`address_book.rs`).
        let addressed = change.addresses.iter().filter(|(_, address)| !address.is_empty());
        let configuration = addressed.fold(configuration, |members, (id, _)| members.with_added_at(*id, index));
        if let Role::Leader(leader) = &mut self.role {
            let promotion = Promotion { change, start: index, round_end: index, round_start: self.now, is_slow: false };
            leader.promotion = must_wait.then_some(promotion);
        }
        // The entry is in the log even if sending it fails and this node halts.
        let result = self.append_configuration(configuration);
        self.notify(Notice::MembershipAppended { index, term: self.current_term });
        result
    }

    /// Checks that this server leads, and may begin a membership change.
    pub(crate) fn check_no_change(&self) -> Result<&Leader, Refusal> {
        let current = self.configurations.current();
        let Role::Leader(leader) = &self.role else { return Err(Refusal::NotLeader { leader: self.leader() }) };
        if let Some(transfer) = &leader.transfer {
            return Err(Refusal::TransferInProgress { target: transfer.target });
        }
        if !self.has_committed_in_term() {
            mark!(ChangeBeforeCommit);
            return Err(Refusal::NoCommitInTerm);
        }
        if current.is_joint() || self.configurations.index() > self.log.commit_index() {
            mark!(ChangeInProgress);
            return Err(Refusal::ChangeInProgress);
        }
        Ok(leader)
    }

    /// Returns the first configuration to append, and whether the change must then wait for its new voters.
    pub(crate) fn plan_change(&self, change: &MembershipChange) -> Result<(Configuration, bool), Refusal> {
        let leader = self.check_no_change()?;
        let current = self.configurations.current();
        if change.voters.is_empty() {
            return Err(Refusal::EmptyVoters);
        }
        if change.addresses.iter().any(|(_, address)| address.len() > MAX_ADDRESS_LEN) {
            return Err(Refusal::TooLarge { limit: MAX_ADDRESS_LEN as u64 });
        }

        let target = change.configuration().inheriting(current);
        // While a change waits for its new voters, requesting the current members cancels it. An address is recorded
        // even if it stays the same, so that it overrides the lists of the servers again.
        if target == *current && leader.promotion.is_none() && change.addresses.is_empty() {
            return Err(Refusal::Unchanged);
        }

        let is_new = |id| !current.is_voter(id);
        let id = self.config.id;
        if current.voters() == [id] && target.voters().iter().any(|voter| is_new(*voter)) && self.would_found_alone() {
            return Err(Refusal::FoundsAlone { id });
        }
        // New voters may still be silent: they then begin as learners.
        self.check_voters(leader, &target, is_new)?;
        // An acknowledgement from before the member was added may belong to a disk that is lost by now.
        let has_current_configuration = |progress: &Progress| progress.match_index() >= self.configurations.index();
        let is_known = |id| id == self.config.id || leader.follower(id).is_some_and(has_current_configuration);
        let is_ready = |id| !self.identity.incarnation.is_known() || (self.is_responsive(leader, id) && is_known(id));
        let must_wait = target.voters().iter().any(|id| is_new(*id) && (change.catch_up || !is_ready(*id)));
        if !must_wait {
            return Ok((next_configuration(current, &target), false));
        }

        // The voters stay as they are, and the new ones begin as learners.
        let learners = current.learners().iter().chain(target.voters()).copied().filter(|id| is_new(*id));
        let with_learners = Configuration::joint(current.voters().iter().copied(), [], learners);
        Ok((with_learners.inheriting(&target).inheriting(current), true))
    }

    /// Checks that the other voters could commit entries while the seat of `member` is vacant.
    pub(crate) fn check_vacancy(&self, member: NodeId) -> Result<(), Refusal> {
        let leader = self.check_no_change()?;
        let is_available = |id| id != member && self.is_responsive(leader, id);
        let current = self.configurations.current();
        if current.is_quorum(is_available) {
            return Ok(());
        }
        let silent = current.voters().iter().find(|id| **id != member && !is_available(**id));
        Err(Refusal::VoterUnreachable { id: silent.copied().unwrap_or(member) })
    }

    /// Whether this server would found a second cluster after losing its disk (`founding.rs`).
    fn would_found_alone(&self) -> bool {
        self.identity.incarnation.is_known() && self.config.would_found_alone()
    }

    /// Checks that the voters of `target` could commit entries. Those that `may_be_silent` count without a response.
    fn check_voters(
        &self,
        leader: &Leader,
        target: &Configuration,
        may_be_silent: impl Fn(NodeId) -> bool,
    ) -> Result<(), Refusal> {
        let has_lost_disk = |id| leader.follower(id).is_some_and(Progress::has_lost_disk);
        // A silent server without an incarnation may be about to return.
        let may_respond =
            |id| may_be_silent(id) || !self.identity.incarnation.is_known() || self.is_responsive(leader, id);
        let is_available = |id| !has_lost_disk(id) && may_respond(id);
        let has_quorum = target.is_quorum(is_available);
        let is_new = |id| !self.configurations.current().is_voter(id);
        // Without a quorum, name a voter that is missing. With one, refuse only a vote for a disk that is lost.
        let is_obstacle = |id| if has_quorum { has_lost_disk(id) && is_new(id) } else { !is_available(id) };
        match target.voters().iter().copied().find(|id| is_obstacle(*id)) {
            Some(id) if has_lost_disk(id) => Err(Refusal::DiskLost { id }),
            Some(id) => Err(Refusal::VoterUnreachable { id }),
            None => Ok(()),
        }
    }

    fn is_responsive(&self, leader: &Leader, id: NodeId) -> bool {
        let timeout = self.config.election_timeout_ticks;
        id == self.config.id
            || leader.follower(id).is_some_and(|progress| progress.has_responded_within(timeout, self.now))
    }

    /// Once their removal is committed, sends the removed followers the entries that they lack, and the commit index.
    /// Nothing is repeated, so an unreachable server delays nothing.
    pub(in crate::node) fn dismiss_departing(&mut self) -> Result<(), Fault> {
        let removal = self.configurations.index();
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        if leader.departing.is_empty() || removal > self.log.commit_index() {
            return Ok(());
        }
        for (id, progress) in core::mem::take(&mut leader.departing) {
            let mut next = progress.next_index();
            let is_keeping_up = progress.state() == ProgressState::Replicate && next > self.log.compacted_index();
            // A follower that lags gets nothing. Any other gets at most one window of appends.
            let appends = if is_keeping_up { self.config.max_inflight } else { 0 };
            for _ in 0..appends {
                mark!(RemovedFollowerInformed);
                let (append, _) = self.log.append_entries(&self.storage, next, Some(self.config.max_append_bytes))?;
                next = append.entries.last().map_or(removal, |last| last.index).next();
                let message = self.message(id, self.current_term, Body::AppendEntries(append));
                // The configuration no longer records this server's disk, so take it from the progress.
                self.gate.send(Message { to_incarnation: progress.incarnation(), ..message }, None, &mut self.actions);
                if next > removal {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the next step of a membership change, once the current configuration and an entry of this leader are
    /// committed.
    pub(in crate::node) fn next_membership_step(&mut self) -> Option<MembershipStep> {
        let commit_index = self.log.commit_index();
        let Role::Leader(leader) = &mut self.role else { return None };
        if self.configurations.index() > commit_index || commit_index < leader.first_index {
            return None;
        }
        let current = self.configurations.current();
        if current.is_joint() {
            mark!(JointLeft);
            let next = Configuration::joint(current.voters().to_vec(), [], current.learners().to_vec());
            return Some(MembershipStep::Append(next.inheriting(current)));
        }
        // A promotion waits during a leadership transfer, because the log must not grow then.
        if let Some(promotion) = leader.promotion.take_if(|_| leader.transfer.is_none()) {
            return self.promote(promotion).map(MembershipStep::Append);
        }
        if !current.is_voter(self.config.id) && leader.transfer.is_none() {
            mark!(RemovedLeaderLeaves);
            return Some(MembershipStep::TransferLeadership);
        }
        None
    }

    /// Returns the configuration that gives the new voters their votes, or `None` if they must still catch up.
    fn promote(&mut self, mut promotion: Promotion) -> Option<Configuration> {
        let commit_index = self.log.commit_index();
        let current = self.configurations.current();
        let Role::Leader(leader) = &self.role else { return None };
        // In a catch-up round, the new voters receive the entries up to `round_end`. A round that is shorter than an
        // election timeout shows that they keep up (dissertation §4.2.1).
        let duration = self.now.saturating_sub(promotion.round_start);
        let is_short_round = duration < u64::from(self.disk.timeout(self.config.election_timeout_ticks));
        promotion.is_slow |= !is_short_round;

        let partial = self.partial_target(leader, &promotion);
        let is_partial = partial.is_some();
        let target = partial.unwrap_or_else(|| promotion.change.configuration()).inheriting(current);

        // Old voters need not catch up: they count already, even if they are down.
        let new_voters = target.voters().iter().filter(|id| !current.is_voter(**id));
        let new_voters = new_voters.filter(|id| leader.follower(**id).is_some());
        let matched = new_voters.map(|id| leader.follower(*id).map_or(LogIndex(0), Progress::match_index));
        let reached = matched.min().unwrap_or(commit_index).min(commit_index);
        let is_up_to_date = reached == commit_index || (reached >= promotion.round_end && is_short_round);
        // A server that has the entry which made it a learner has responded since, so its disk is known.
        let is_ready = reached >= promotion.start && (is_up_to_date || !promotion.change.catch_up);

        let mut next = None;
        // Now that the new voters get their votes, no silent server counts towards the quorum.
        if is_ready && self.check_voters(leader, &target, |_| false).is_ok() {
            mark!(LearnerPromoted);
            next = Some(next_configuration(current, &target));
        } else if reached >= promotion.round_end {
            // The catch-up round is over, and the new voters are not ready. The next one ends at the current commit
            // index.
            mark!(CatchUpRound);
            promotion.round_end = commit_index;
            promotion.round_start = self.now;
        }
        // The promotion continues until all of its new voters have their votes.
        if let Role::Leader(leader) = &mut self.role {
            leader.promotion = (next.is_none() || is_partial).then_some(promotion);
        }
        next
    }

    /// The current members, with votes for the new voters that have finished the catch-up round. `None` if they wait
    /// for the others.
    fn partial_target(&self, leader: &Leader, promotion: &Promotion) -> Option<Configuration> {
        let current = self.configurations.current();
        let voters = &promotion.change.voters;
        if !promotion.is_slow || !current.voters().iter().all(|id| voters.contains(id)) {
            return None;
        }
        let has_finished = |id| leader.follower(id).is_some_and(|its| its.match_index() >= promotion.round_end);
        let (ahead, behind): (Vec<NodeId>, Vec<NodeId>) = voters
            .iter()
            .partition(|id| current.is_voter(**id) || (has_finished(**id) && self.is_responsive(leader, **id)));
        let learners = current.learners().iter().copied().filter(|id| !ahead.contains(id));
        let target = Configuration::joint(ahead.iter().copied(), [], learners);
        (!behind.is_empty() && target.voters() != current.voters()).then_some(target)
    }
}

/// Returns the next configuration on the way to `target`: a joint one if the voters change.
fn next_configuration(current: &Configuration, target: &Configuration) -> Configuration {
    if current.voters() == target.voters() {
        return target.clone();
    }
    let joint = Configuration::joint(target.voters().to_vec(), current.voters().to_vec(), target.learners().to_vec());
    joint.inheriting(target).inheriting(current)
}

/// In bytes: a host name of 253 characters, a port, and some reserve.
pub(crate) const MAX_ADDRESS_LEN: usize = 512;
