//! Linearizable reads on the leader, without log entries (§8; `ReadIndex`, dissertation §6.4).
//!
//! A leader may have been replaced without knowing it. A read is safe once
//!
//! 1. the leader has committed an entry of its own term, so that it knows the commit index (fault R1),
//! 2. a quorum has responded to a heartbeat that was sent after the read arrived, so that no newer leader existed at
//!    that time, and
//! 3. the state machine has applied everything that was committed when that heartbeat was sent (fault R3).
//!
//! Reads that arrive during a heartbeat round wait for the next one (`state/read_rounds.rs`). Reads of followers take
//! part in the rounds (`follower_read.rs`). A valid leader lease replaces step 2 (`lease.rs`). A busy leader sends most
//! rounds to a quorum only (`state/fastest_quorum.rs`).
//!
//! Invariant: a quorum confirms a pair of term and round, both of which only this leader assigns. An old response
//! therefore cannot confirm a new read (fault R2).

use alloc::vec::Vec;

use crate::node::Node;
use crate::node::state::read_rounds::{ConfirmedRead, PendingReadIndex};
use crate::node::state::role::{Leader, Role};
use crate::traits::storage::Storage;
use crate::types::action::ReadKind;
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
        if !leader.reads.has_unconfirmed_round() {
            self.start_read_round();
        }
    }

    /// Handles a follower's request for a read index like a read of the leader. Only the latest request of each
    /// follower is kept.
    pub(in crate::node) fn on_read_index(&mut self, from: NodeId, request: ReadIndex, has_lease: bool) {
        let commit_index = self.log.commit_index();
        let token = request.token;
        let Role::Leader(leader) = &mut self.role else {
            self.send(from, Body::ReadIndexResponse(request.refused()));
            return;
        };
        // A server that is no member is not kept up to date, so it could wait for the index forever.
        let Some(progress) = leader.follower_mut(from) else {
            self.send(from, Body::ReadIndexResponse(request.refused()));
            return;
        };
        if has_lease {
            self.send_read_index(from, token, commit_index, true);
        } else if progress.pending_read.is_none_or(|pending| pending.is_older_than(token)) {
            mark!(ReadForwarded);
            progress.pending_read = Some(PendingReadIndex { token, round: None });
            // The follower needs the commit index in the heartbeats to serve its read.
            leader.fastest.add(from);
            if !leader.reads.has_unconfirmed_round() {
                self.start_read_round();
            }
        }
    }

    /// Starts a heartbeat round for all waiting reads.
    pub(in crate::node) fn start_read_round(&mut self) {
        let commit_index = self.log.commit_index();
        let now = self.now;
        let lease_window = self.config.lease_window();
        let Role::Leader(leader) = &mut self.role else { return };
        let mut pending = leader.followers().iter().filter_map(|(_, progress)| progress.pending_read);
        let is_needed = leader.reads.has_waiting_reads() || pending.any(|pending| pending.round.is_none());
        // Before the first commit of this term, the reads keep waiting (step 1). That commit starts their round.
        if !is_needed || commit_index < leader.first_index {
            return;
        }
        leader.reads.start_round(now, lease_window);
        leader.reads.assign_waiting(commit_index);
        let round = leader.reads.round();
        for pending in leader.followers_mut().filter_map(|(_, progress)| progress.pending_read.as_mut()) {
            pending.round.get_or_insert(round);
        }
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
        let id = self.config.id;
        let since = self.now;
        let kind = ReadKind::Quorum;
        let configuration = self.configurations.current();
        let is_confirmed = |leader: &Leader, round: u64| {
            let has_confirmed =
                |voter| voter == id || leader.follower(voter).is_some_and(|progress| progress.confirmed_round >= round);
            configuration.is_quorum(has_confirmed)
        };
        let Role::Leader(leader) = &mut self.role else { return };
        let mut last_confirmed = None;
        while let Some(round) = leader.reads.oldest_unconfirmed().filter(|round| is_confirmed(leader, *round)) {
            let Some((index, reads)) = leader.reads.confirm_oldest() else { break };
            self.confirmed_reads.extend(reads.map(|read| ConfirmedRead { index, read, kind, since }));
            last_confirmed = Some((round, index));
        }

        let Some((round, index)) = last_confirmed else { return };
        // The leader is busy, so the remaining rounds of this tick go only to the followers that were fastest.
        if leader.fastest.count_round() {
            let responded = leader.followers().iter().filter(|(_, progress)| progress.confirmed_round >= round);
            for follower in responded.map(|(follower, _)| *follower).collect::<Vec<_>>() {
                leader.fastest.add(follower);
            }
        }
        self.release_reads();
        self.respond_to_followers(round, index);
        self.start_read_round();
    }

    /// Sends the read index to each follower whose request belongs to a round up to `confirmed`.
    fn respond_to_followers(&mut self, confirmed: u64, index: LogIndex) {
        let is_confirmed = |pending: &mut PendingReadIndex| pending.round.is_some_and(|round| round <= confirmed);
        for at in 0.. {
            let Some(follower) = self.follower_at(at) else { break };
            let Role::Leader(leader) = &mut self.role else { break };
            let pending =
                leader.follower_mut(follower).and_then(|progress| progress.pending_read.take_if(is_confirmed));
            if let Some(PendingReadIndex { token, .. }) = pending {
                self.send_read_index(follower, token, index, false);
            }
        }
    }

    /// Answers the request of a follower. Its reads then wait for the entry at `index`, so it must receive that commit
    /// without delay.
    fn send_read_index(&mut self, to: NodeId, token: ReadToken, index: LogIndex, lease: bool) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.follower_mut(to) else { return };
        // If the follower lacks the entry, the announcement follows its acknowledgement.
        progress.awaited_commit = progress.awaited_commit.max(index);
        if progress.lacks_commit(index) {
            self.send_heartbeat(to);
        }
        self.send(to, Body::ReadIndexResponse(ReadIndexResponse { token, index: Some(index), lease }));
    }
}
