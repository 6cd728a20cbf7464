//! Leader election (§5.2, §5.4.1) with pre-vote (dissertation §9.6).
//!
//! A follower that receives nothing from a leader for an election timeout first asks the other voters whether they
//! would vote for it. Only if a quorum agrees does it increase its term, become a candidate and request real votes.
//! Without this extra round, a server behind a broken link would return with a high term and depose a working leader.
//!
//! Three rules make an election safe:
//!
//! * A server casts at most one vote per term, and the vote is durable before the response leaves (§5.2).
//! * A server votes only for a candidate whose log is at least as up-to-date as its own (§5.4.1). A new leader
//!   therefore has every committed entry.
//! * A server that receives messages from a leader grants no votes (§6). A removed or isolated server therefore cannot
//!   disrupt the cluster.
//!
//! These rules assume that a disk forgets nothing. `incarnation.rs` deals with a lost disk, and `old_copy.rs` with an
//! old copy of one.

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::error::Fault;
use crate::types::message::{Body, PreVote, PreVoteResponse, RequestVote, RequestVoteResponse};
use crate::types::quorum::{Configuration, VoteResult};
use crate::types::{LogIndex, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Followers 2 and Candidates 4 (Figure 2): start an election when the election timeout elapses.
    pub(in crate::node) fn tick_election(&mut self) -> Result<(), Fault> {
        if self.advance_election_timer() {
            self.succession = None;
            self.start_pre_vote()?;
            self.forget_leader();
            self.report_missing_entry();
        }
        Ok(())
    }

    /// Starts an election at the caller's request. It waits for the founding of the cluster and for the greetings after
    /// a start, so it begins those now instead of at the next tick.
    pub(in crate::node) fn on_campaign(&mut self) -> Result<(), Fault> {
        if !self.must_defer_campaign() {
            return self.start_pre_vote();
        }
        self.is_campaign_due = true;
        self.greet_awaited_peers();
        self.advance_founding(None);
        Ok(())
    }

    /// Starts the election that `on_campaign` has deferred, unless another server has won one meanwhile.
    pub(in crate::node) fn resume_campaign(&mut self) -> Result<(), Fault> {
        if !self.is_campaign_due || self.must_defer_campaign() {
            return Ok(());
        }
        self.is_campaign_due = false;
        if self.leader().is_none() { self.start_pre_vote() } else { Ok(()) }
    }

    fn must_defer_campaign(&self) -> bool {
        self.initial_members().is_some() || self.awaits_greetings()
    }

    /// Returns whether the timeout has elapsed. It is longer on a slow link. The timer waits while the term or the vote
    /// is being written: a server with a slow disk would otherwise start the next election before it can win this one
    /// (fault E15).
    fn advance_election_timer(&mut self) -> bool {
        if !self.gate.is_hard_state_persisted() {
            return false;
        }
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        let (elapsed, timeout) = self.election_timer();
        elapsed >= timeout
    }

    /// A server that may not campaign still forgets a leader that no longer sends, so that it refers no client to it.
    fn forget_leader(&mut self) {
        if let Role::Follower { leader: Some(_) } = self.role {
            self.become_follower(self.current_term, None);
        }
    }

    /// Asks all voters for a pre-vote. Does nothing on a leader (fault E12), on a server that may not campaign, and
    /// while a leader's lease may rely on this server.
    pub(in crate::node) fn start_pre_vote(&mut self) -> Result<(), Fault> {
        if !self.may_campaign() || self.has_lease_promise() {
            return Ok(());
        }
        self.become_pre_candidate();
        let last = self.log.last();
        let next_term = self.current_term.next();
        let request = PreVote { next_term, last_log_index: last.index, last_log_term: last.term };
        self.send_to_voters(&Body::PreVote(request));
        self.record_vote(self.config.id, true)
    }

    /// Responds whether this server would vote for the sender. A pre-vote changes no state, so it needs no disk write.
    pub(in crate::node) fn on_pre_vote(&mut self, from: NodeId, request: PreVote) {
        let vote_granted = request.next_term > self.current_term
            && !self.has_active_leader()
            && self.is_up_to_date(request.last_log_term, request.last_log_index)
            && !self.must_withhold_pre_vote(from, &request);
        let response = PreVoteResponse { next_term: request.next_term, vote_granted };
        self.send(from, Body::PreVoteResponse(response));
    }

    /// Our further reasons to refuse a pre-vote.
    fn must_withhold_pre_vote(&self, from: NodeId, request: &PreVote) -> bool {
        self.has_lease_promise()
            || self.knows_better_successor(from, request)
            || self.may_have_forgotten(request.last_log_term, request.last_log_index)
    }

    /// Counts a pre-vote. Responses to an earlier round are ignored: that round has been won, lost or restarted (fault
    /// E7).
    pub(in crate::node) fn on_pre_vote_response(
        &mut self,
        from: NodeId,
        response: PreVoteResponse,
    ) -> Result<(), Fault> {
        let is_pre_candidate = matches!(self.role, Role::PreCandidate { .. });
        if is_pre_candidate && response.next_term == self.current_term.next() {
            self.record_vote(from, response.vote_granted)?;
        } else {
            mark!(PreVoteLate);
        }
        Ok(())
    }

    /// `RequestVote` receiver (Figure 2). Rule 1, "reply false if term < currentTerm", has already been applied
    /// (`term.rs`).
    pub(in crate::node) fn on_request_vote(&mut self, from: NodeId, request: RequestVote) {
        // RequestVote receiver 2: If votedFor is null or candidateId, and candidate's log is at least as up-to-date as
        // receiver's log, grant vote.
        let has_vote_left = self.voted_for.is_none_or(|candidate| candidate == from);
        let vote_granted = has_vote_left
            && self.is_up_to_date(request.last_log_term, request.last_log_index)
            && !self.must_withhold_vote(from, &request);
        if vote_granted {
            mark!(VoteGranted);
            self.vote_for(from);
            // A repeated request may arrive after the candidate has won: the leader stays known.
            self.become_follower(self.current_term, self.leader());
        }
        // The write gate holds the response back until the vote is durable.
        self.send(from, Body::RequestVoteResponse(RequestVoteResponse { vote_granted }));
    }

    /// Our further reasons to refuse a vote. No new vote is cast against a known leader (§6), or against a leader lease
    /// unless its leader has invited the candidate.
    fn must_withhold_vote(&self, candidate: NodeId, request: &RequestVote) -> bool {
        let is_new_vote = self.voted_for != Some(candidate);
        let protects_leader = self.leader().is_some() || (self.has_lease_promise() && !request.leadership_transfer);
        (is_new_vote && protects_leader) || self.may_have_forgotten(request.last_log_term, request.last_log_index)
    }

    /// Whether this server may have forgotten a vote or an entry that would rule out a candidate whose log ends here.
    fn may_have_forgotten(&self, last_log_term: Term, last_log_index: LogIndex) -> bool {
        // This disk may replace one that has voted, unless the candidate names it. This server's own log can't settle
        // that: it may lag, and not show yet that the server was added again (fault M5).
        let is_named = self.handled.is_some_and(|message| message.names_this_disk);
        let may_be_new_disk = self.identity.incarnation.is_known() && !is_named;
        may_be_new_disk || self.awaits_greetings() || self.is_known_to_lag(last_log_term, last_log_index)
    }

    pub(in crate::node) fn on_request_vote_response(
        &mut self,
        from: NodeId,
        response: RequestVoteResponse,
    ) -> Result<(), Fault> {
        if matches!(self.role, Role::Candidate { .. }) { self.record_vote(from, response.vote_granted) } else { Ok(()) }
    }

    /// `TimeoutNow`: the leader transfers its leadership to this server (dissertation §3.10). It starts an election at
    /// once, without pre-votes.
    pub(in crate::node) fn on_timeout_now(&mut self) -> Result<(), Fault> {
        if !self.may_campaign() {
            return Ok(());
        }
        mark!(TimeoutNowTaken);
        self.request_votes(true)
    }

    /// Counts the candidate's vote for itself once it is durable (fault E2).
    pub(in crate::node) fn count_own_vote(&mut self) -> Result<(), Fault> {
        match &self.role {
            Role::Candidate { own_vote, .. } if self.gate.is_persisted(*own_vote) => {
                if self.disk.is_slow(self.config.election_timeout_ticks) {
                    // The disks of the others may need as long for their votes.
                    self.reset_election_timer();
                }
                self.record_vote(self.config.id, true)
            }
            _ => Ok(()),
        }
    }

    /// Counts a vote in the current round, and continues as soon as the round is decided.
    fn record_vote(&mut self, voter: NodeId, granted: bool) -> Result<(), Fault> {
        let (Role::PreCandidate { votes } | Role::Candidate { votes, .. }) = &mut self.role else { return Ok(()) };
        let configuration = self.configurations.current();
        if configuration.is_voter(voter) {
            votes.record(voter, granted);
        }
        match (configuration.vote_result(|id| votes.of(id)), &self.role) {
            (VoteResult::Pending, _) => Ok(()),
            // The real election follows. It is no leadership transfer, so voters with an active leader ignore it.
            (VoteResult::Won, Role::PreCandidate { .. }) => self.request_votes(false),
            // Candidates 2 (Figure 2): with the votes of a majority, become the leader.
            (VoteResult::Won, _) => self.become_leader(),
            (VoteResult::Lost, _) => {
                mark!(ElectionLost);
                self.become_follower(self.current_term, None);
                Ok(())
            }
        }
    }

    /// Candidates 1 (Figure 2): on conversion to candidate, increment currentTerm, vote for self, reset election timer,
    /// and send RequestVote RPCs to all other servers.
    fn request_votes(&mut self, leadership_transfer: bool) -> Result<(), Fault> {
        self.become_candidate();
        let last = self.log.last();
        let last_log_index = last.index;
        let last_log_term = last.term;
        self.send_to_voters(&Body::RequestVote(RequestVote { last_log_index, last_log_term, leadership_transfer }));
        self.count_own_vote()
    }

    /// Sends a request to all other voters.
    fn send_to_voters(&mut self, request: &Body) {
        for voter in self.configurations.current().members() {
            if voter != self.config.id && self.configurations.current().is_voter(voter) {
                self.send(voter, request.clone());
            }
        }
    }

    /// Whether this server may start an election: it is a voter with the recorded disk, and there is a next term.
    pub(in crate::node) fn may_campaign(&self) -> bool {
        let id = self.config.id;
        let identity = self.identity;
        let is_voter = |held: &Configuration| held.is_voter(id) && identity.is_recorded_in(held);
        !matches!(self.role, Role::Leader(_))
            && !self.awaits_lineage()
            && !self.awaits_greetings()
            && !self.lacks_committed_entry()
            && self.configurations.may_campaign(is_voter, self.log.commit_index())
            && !identity.is_replaced_in(self.configurations.current())
            && self.current_term.next() > self.current_term
    }

    /// "If the logs have last entries with different terms, then the log with the later term is more up-to-date. If the
    /// logs end with the same term, then whichever log is longer is more up-to-date" (§5.4.1).
    fn is_up_to_date(&self, last_log_term: Term, last_log_index: LogIndex) -> bool {
        let last = self.log.last();
        (last_log_term, last_log_index) >= (last.term, last.index)
    }
}
