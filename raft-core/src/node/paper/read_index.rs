//! Linearizable reads on the leader, without log entries (§8; `ReadIndex`, dissertation §6.4).
//!
//! A leader may have been replaced without knowing it. A read is safe once
//!
//! 1. the leader has committed an entry of its own term, so that it knows the commit index (fault R1),
//! 2. a quorum has responded to a heartbeat that was sent after the read arrived, so that no newer leader existed at
//!    that time, and
//! 3. the state machine has applied everything that was committed when that heartbeat was sent (fault R3).
//!
//! Reads that arrive during a heartbeat round share the next one (`state/read_rounds.rs`). It begins when no round is
//! in flight any more, or earlier if the caller asks for it (`replica/pipelining.rs`). A valid leader lease replaces
//! step 2 (`lease.rs`). A busy leader sends most rounds to a quorum only (`state/fastest_quorum.rs`).
//!
//! The request of a follower stands for its reads (`follower_read.rs`). It was sent after they arrived, and has this
//! leader's term. So for these reads, it counts like that follower's response in step 2. If the two servers are no
//! quorum, the request takes part in a round.
//!
//! Invariant: a quorum confirms a pair of term and round, both of which only this leader assigns. An old response
//! therefore cannot confirm a new read (fault R2).

use alloc::vec::Vec;

use crate::node::state::read_rounds::{ConfirmedRead, FollowerRequest, ReadRound};
use crate::node::state::role::{Leader, Role};
use crate::node::{IN_FLIGHT_MAX, Node};
use crate::traits::storage::Storage;
use crate::types::action::ReadKind;
use crate::types::error::Fault;
use crate::types::message::{Body, ReadIndex, ReadIndexResponse, ReadToken};
use crate::types::{LogIndex, NodeId, ReadId};

impl<S: Storage> Node<S> {
    /// Starts a read on the leader. It waits for the next round, unless a leader lease confirms the leadership.
    pub(in crate::node) fn read_as_leader(&mut self, read: ReadId, has_lease: bool) {
        let index = self.log.commit_index();
        let since = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        if has_lease {
            mark!(ReadByLease);
            self.confirmed_reads.push_back(ConfirmedRead { index, read, kind: ReadKind::Lease, since });
            self.release_reads();
            return;
        }
        leader.reads.push(read);
        self.start_read_round_if_idle();
    }

    /// Handles a follower's request for a read index. The response leaves at once if no further server must confirm
    /// the leadership, and otherwise after the next round.
    pub(in crate::node) fn on_read_index(
        &mut self,
        from: NodeId,
        request: ReadIndex,
        has_lease: bool,
    ) -> Result<(), Fault> {
        let token = request.token;
        // A server that is no member is not kept up to date, so it could wait for the index forever.
        let is_from_follower = self.as_leader().is_some_and(|leader| leader.follower(from).is_some());
        if !is_from_follower {
            self.send(from, Body::ReadIndexResponse(request.refused()));
            return Ok(());
        }

        if has_lease || self.is_confirmed_by_request(from) {
            mark!(ReadIndexWithoutRound);
            self.send_read_index(from, token, self.log.commit_index(), has_lease);
        } else if let Role::Leader(leader) = &mut self.role {
            mark!(ReadForwarded);
            leader.reads.push_request(FollowerRequest { follower: from, token });
            // The follower needs the commit index in the heartbeats to serve its read.
            leader.fastest.add(from);
            self.start_read_round_if_idle();
        }
        self.announce_unacknowledged_commit()
    }

    /// Whether a request of this follower fulfils steps 1 and 2 for its own reads.
    ///
    /// It proves nothing for any other read, and extends no leader lease: it may have been delayed for any time.
    fn is_confirmed_by_request(&self, follower: NodeId) -> bool {
        let is_quorum = self.configurations.current().is_quorum(|voter| [self.config.id, follower].contains(&voter));
        is_quorum && self.has_committed_in_term()
    }

    /// Starts a round for the waiting reads, unless one is in flight. So a burst of reads needs only two rounds.
    fn start_read_round_if_idle(&mut self) {
        if self.as_leader().is_some_and(|leader| leader.reads.in_flight() == 0) {
            self.start_read_round();
        }
    }

    /// Whether this server leads, and has reads that could begin a round now.
    pub(in crate::node) fn may_start_read_round(&self) -> bool {
        let Some(Leader { reads, .. }) = self.as_leader() else { return false };
        // Before the first commit of this term, the reads keep waiting (step 1). That commit starts their round.
        reads.has_waiting() && reads.in_flight() < IN_FLIGHT_MAX && self.has_committed_in_term()
    }

    /// Starts a heartbeat round for all waiting reads, if they may begin one.
    pub(in crate::node) fn start_read_round(&mut self) {
        if !self.may_start_read_round() {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        leader.reads.start_round(self.now, self.config.lease_window());
        leader.reads.assign_waiting(self.log.commit_index());
        self.send_read_round();
        // A leader that is the only voter needs no response.
        self.confirm_reads();
    }

    fn send_read_round(&mut self) {
        for at in 0.. {
            let Role::Leader(leader) = &self.role else { return };
            let Some((follower, _)) = leader.followers().get(at) else { return };
            if leader.fastest.includes(*follower) {
                self.send_heartbeat(*follower);
            }
        }
    }

    /// Records that a follower has responded to a heartbeat of this round.
    pub(in crate::node) fn confirm_round(&mut self, from: NodeId, round: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        // A faulty peer may send a round that does not exist yet.
        let round = round.min(leader.reads.round());
        let sent_at = leader.reads.sent_at(round);
        let Some(progress) = leader.follower_mut(from) else { return };
        progress.confirmed_round = progress.confirmed_round.max(round);
        progress.lease_start = progress.lease_start.max(sent_at);
        self.confirm_reads();
    }

    /// Confirms the reads of each round to which a quorum has responded, and starts the next round.
    pub(in crate::node) fn confirm_reads(&mut self) {
        let mut last_confirmed = None;
        while let Some(ReadRound { round, index, requests, .. }) = self.confirm_oldest_round() {
            self.release_reads();
            for FollowerRequest { follower, token } in requests {
                self.send_read_index(follower, token, index, false);
            }
            last_confirmed = Some(round);
        }

        let Some(round) = last_confirmed else { return };
        let Role::Leader(leader) = &mut self.role else { return };
        // The leader is busy, so the remaining rounds of this tick go only to the followers that were fastest.
        if leader.fastest.count_round() {
            let responded = leader.followers().iter().filter(|(_, progress)| progress.confirmed_round >= round);
            for follower in responded.map(|(follower, _)| *follower).collect::<Vec<_>>() {
                leader.fastest.add(follower);
            }
        }
        self.start_read_round_if_idle();
    }

    /// Ends the oldest round in flight and returns it, if a quorum has responded. The leader's own reads in it then
    /// wait until its index is applied.
    fn confirm_oldest_round(&mut self) -> Option<ReadRound> {
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return None };
        let oldest = leader.reads.oldest_unconfirmed()?;
        let has_confirmed =
            |voter| voter == id || leader.follower(voter).is_some_and(|progress| progress.confirmed_round >= oldest);
        if !self.configurations.current().is_quorum(has_confirmed) {
            return None;
        }

        let (round, reads) = leader.reads.confirm_oldest()?;
        let confirmed = |read| ConfirmedRead { index: round.index, read, kind: ReadKind::Quorum, since: self.now };
        self.confirmed_reads.extend(reads.map(confirmed));
        Some(round)
    }

    /// Answers the request of a follower. Its reads then wait for the entry at `index`, so it must receive that commit
    /// without delay.
    fn send_read_index(&mut self, to: NodeId, token: ReadToken, index: LogIndex, lease: bool) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.follower_mut(to) else { return };
        // If the follower has not acknowledged the entry, an append announces the commit (`settle.rs`).
        progress.awaited_commit = progress.awaited_commit.max(index);
        if progress.lacks_commit(index) {
            self.send_heartbeat(to);
        }
        self.send(to, Body::ReadIndexResponse(ReadIndexResponse { token, index: Some(index), lease }));
    }
}
