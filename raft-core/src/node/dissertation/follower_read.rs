//! Linearizable reads on a follower (dissertation §6.4).
//!
//! The state of a follower may be stale. So it asks its leader for a *read index*: a commit index from after the read
//! arrived (`read_index.rs`). The follower waits until it has applied that entry, and serves the read from its own
//! state.
//!
//! Reads that arrive during a request share the next one. It begins when no request is in flight any more, or earlier
//! if the caller asks for it (`replica/pipelining.rs`). A response confirms its request and all earlier ones. Messages
//! may be lost, so the newest request is repeated.
//!
//! Invariant: a response confirms only reads that arrived before its request was first sent (fault R2). The request's
//! token contains a boot id, because the sequence numbers start again after a restart.

use crate::node::state::read_rounds::ConfirmedRead;
use crate::node::{IN_FLIGHT_MAX, Node};
use crate::traits::storage::Storage;
use crate::types::action::{Action, ReadKind};
use crate::types::error::Refusal;
use crate::types::message::{Body, ReadIndex, ReadIndexResponse};
use crate::types::{NodeId, ReadId};

impl<S: Storage> Node<S> {
    /// Queues a read for the next request to the leader. It fails at once without a leader, or without a boot id for
    /// the token.
    pub(in crate::node) fn read_as_follower(&mut self, read: ReadId) {
        // A request needs a boot id, which tells its response from one to a request from before a restart.
        if self.leader().is_none() || self.config.boot_id.is_none() {
            let reason = Refusal::NotLeader { leader: self.leader() };
            self.actions.push(Action::ReadFailed { read, reason });
            return;
        }
        self.forwarded_reads.push(read);
        self.request_read_index_if_idle();
    }

    /// Continues with the reads that arrived during the previous request.
    fn forward_waiting_reads(&mut self) {
        if self.forwarded_reads.has_waiting() {
            self.request_read_index_if_idle();
        }
    }

    /// Starts a request unless one is in flight. So a burst of reads needs only two requests.
    pub(in crate::node) fn request_read_index_if_idle(&mut self) {
        if self.forwarded_reads.requests().is_empty() {
            self.request_read_index();
        }
    }

    /// Whether reads wait, and could begin a request beside those in flight.
    pub(in crate::node) fn may_request_read_index(&self) -> bool {
        self.forwarded_reads.has_waiting() && self.forwarded_reads.requests().len() < IN_FLIGHT_MAX
    }

    /// Starts a request for all waiting reads, also if there are none.
    pub(in crate::node) fn request_read_index(&mut self) {
        let (Some(leader), Some(boot_id)) = (self.leader(), self.config.boot_id) else { return };
        let token = self.forwarded_reads.start_request(boot_id, leader, self.current_term, self.now);
        self.send(leader, Body::ReadIndex(ReadIndex { token }));
    }

    /// Handles the leader's response. The reads of its request, and of all earlier ones, then wait until its index is
    /// applied.
    pub(in crate::node) fn on_read_index_response(&mut self, from: NodeId, response: ReadIndexResponse) {
        let ReadIndexResponse { token, index, lease } = response;

        // Even a late response can measure the lag of this server, unless its request is from before a restart.
        if let Some(index) = index
            && Some(token.boot_id) == self.config.boot_id
        {
            self.forwarded_reads.record_response(token.sequence, index);
        }

        // The index of a response to a request that has ended may be too old for the current reads.
        let is_expected = self
            .forwarded_reads
            .requests()
            .iter()
            .any(|request| request.token == token && request.leader == from && request.term == self.current_term);
        if !is_expected {
            mark!(ForwardedAnswerStale);
            return;
        }
        // The peer has refused: it no longer leads, or this server is not its follower.
        let Some(index) = index else {
            self.fail_forwarded_reads(Refusal::LeadershipLost);
            return;
        };

        let kind = if lease { ReadKind::ForwardedLease } else { ReadKind::ForwardedQuorum };
        let since = self.now;
        let confirmed = self.forwarded_reads.end_requests(token).map(|read| ConfirmedRead { index, read, kind, since });
        self.confirmed_reads.extend(confirmed);
        self.release_reads();
        self.forward_waiting_reads();
    }

    /// Fails the reads that have waited too long, and repeats the newest request once per heartbeat interval.
    pub(in crate::node) fn tick_forwarded_reads(&mut self) {
        let now = self.now;
        let timeout = u64::from(self.config.election_timeout_ticks);
        let reason = Refusal::ReadTimeout { leader: self.leader() };
        let commit_index = self.log.commit_index();
        let is_transferring = self.is_transferring();

        // A confirmed read fails if the commit of its entry does not arrive in time, unless large entries are on their
        // way. A committed entry only waits for this server's own disk and state machine, so its reads have no timeout.
        let is_overdue = |read: &mut ConfirmedRead| {
            read.index > commit_index && now.saturating_sub(read.since) >= timeout && !is_transferring
        };
        while let Some(ConfirmedRead { read, .. }) = self.confirmed_reads.pop_front_if(is_overdue) {
            mark!(ForwardedLags);
            self.actions.push(Action::ReadFailed { read, reason });
        }

        while let Some(&oldest) = self.forwarded_reads.requests().front()
            && now - oldest.since >= timeout.saturating_mul(REQUEST_TIMEOUTS)
        {
            mark!(ForwardedTimedOut);
            let reads = self.forwarded_reads.end_requests(oldest.token);
            self.actions.extend(reads.map(|read| Action::ReadFailed { read, reason }));
        }

        match self.forwarded_reads.requests().back() {
            // Its response confirms the earlier requests too, so they need no copies.
            Some(newest) if (now - newest.since).is_multiple_of(self.config.heartbeat_ticks.into()) => {
                mark!(ForwardedResent);
                self.send(newest.leader, Body::ReadIndex(ReadIndex { token: newest.token }));
            }
            Some(_) => {}
            None => self.forward_waiting_reads(),
        }
    }

    /// Fails all unconfirmed reads if the term or the leader has changed since their request. The former leader will
    /// probably never confirm them, and their callers can retry at once.
    pub(in crate::node) fn fail_reads_of_former_leader(&mut self) {
        if let Some(request) = self.forwarded_reads.requests().front()
            && (request.term, Some(request.leader)) != (self.current_term, self.leader())
        {
            mark!(ForwardedElsewhere);
            self.fail_forwarded_reads(Refusal::LeadershipLost);
        }
    }

    fn fail_forwarded_reads(&mut self, reason: Refusal) {
        self.actions.extend(self.forwarded_reads.take_all().map(|read| Action::ReadFailed { read, reason }));
    }
}

/// The election timeouts after which a request fails. It needs up to three round trips, each of which may be slow on a
/// narrow link: its own, and two heartbeat rounds of the leader.
const REQUEST_TIMEOUTS: u64 = 3;
