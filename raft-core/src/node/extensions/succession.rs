//! Replaces a leader whose process has stopped, without waiting for the election timeout (fault E16).
//!
//! When a process ends, its machine closes its connections and refuses new ones. The transport reports that, and a
//! follower that loses its leader this way starts a pre-vote at once. This begins its *succession*.
//!
//! All survivors get the report at about the same time, so they would split the vote. Instead of waiting for a random
//! time, they *rank* each other by the log, and then by the id:
//!
//! * A survivor that is asked by a better one gives up its own pre-vote, and refuses all worse ones from then on.
//! * A survivor that is asked by a worse one refuses, and repeats its own pre-vote. Its first request may have arrived
//!   before the report, and been refused.
//!
//! The report is only a hint. A voter that still hears the leader refuses the pre-vote as always, and the real election
//! follows the usual rules. The election timer keeps running, and the ranks only count while this server would
//! otherwise have refused every pre-vote. So if the best survivor can't win, the timers elect another as soon as they
//! would have without a report.

use core::cmp::Reverse;

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::error::Fault;
use crate::types::message::PreVote;
use crate::types::{LogIndex, NodeId, Term};

/// The state from a report until a leader's message, a new term or the election timeout.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct Succession {
    /// The id that ranks first among equal logs. The higher ones follow, and then the lower ones.
    first_id: NodeId,
    /// The best server that is known to campaign, which may be this one.
    best: Option<Rank>,
}

/// The greatest rank is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last_log: (Term, LogIndex),
    distance_from_first_id: Reverse<u64>,
}

impl Succession {
    const fn rank(&self, id: NodeId, last_log: (Term, LogIndex)) -> Rank {
        Rank { last_log, distance_from_first_id: Reverse(id.0.wrapping_sub(self.first_id.0)) }
    }
}

impl<S: Storage> Node<S> {
    /// Begins a succession if `peer` is the leader. A promise for its lease still holds, because the report may be false.
    pub(in crate::node) fn on_peer_stopped(&mut self, peer: NodeId) -> Result<(), Fault> {
        if peer == self.config.id
            || self.leader() != Some(peer)
            || !self.has_active_leader()
            || self.has_lease_promise()
        {
            return Ok(());
        }
        mark!(SuccessionBegun);
        let succession = Succession { first_id: self.first_successor(peer), best: None };
        self.succession = Some(Succession { best: self.own_rank(&succession), ..succession });
        // A server that may not campaign forgets its leader too, so that it can vote.
        self.become_follower(self.current_term, None);
        self.start_pre_vote()
    }

    /// Compares the sender of a pre-vote with the best survivor so far, before the request is answered.
    pub(in crate::node) fn rank_successor(&mut self, from: NodeId, request: &PreVote) -> Result<(), Fault> {
        let Some((succession, rank)) = self.rank_of(from, request) else { return Ok(()) };
        if Some(rank) > succession.best {
            mark!(SuccessorAccepted);
            self.succession = Some(Succession { best: Some(rank), ..succession });
            self.become_follower(self.current_term, None);
        } else if succession.best == self.own_rank(&succession) {
            mark!(SuccessorAsksAgain);
            self.start_pre_vote()?;
        }
        Ok(())
    }

    /// Whether a better survivor than the sender of this pre-vote campaigns.
    pub(in crate::node) fn knows_better_successor(&self, from: NodeId, request: &PreVote) -> bool {
        self.rank_of(from, request).is_some_and(|(succession, rank)| Some(rank) < succession.best)
    }

    /// Whether this server has a leader, or has only given it up because of a report. A request then waits as long as it
    /// would have without the report.
    pub(crate) fn expects_leader(&self) -> bool {
        self.leader().is_some() || self.succession.is_some()
    }

    /// Returns the rank of the sender of a pre-vote, if ranks count for it.
    fn rank_of(&self, from: NodeId, request: &PreVote) -> Option<(Succession, Rank)> {
        let is_early = self.election_elapsed < self.config.election_timeout_ticks;
        let succession = self.succession.filter(|_| is_early && request.next_term == self.current_term.next())?;
        Some((succession, succession.rank(from, (request.last_log_term, request.last_log_index))))
    }

    fn own_rank(&self, succession: &Succession) -> Option<Rank> {
        let last = self.log.last();
        self.may_campaign().then(|| succession.rank(self.config.id, (last.term, last.index)))
    }

    /// Chooses a surviving voter by the group, so that the groups of a stopped host spread over the other hosts. Servers
    /// with equal logs have the same voters, so they choose the same one. In group 0, it's the lowest id.
    fn first_successor(&self, stopped: NodeId) -> NodeId {
        /// 2^64 divided by the golden ratio. Its multiples are spread evenly, even for group ids such as 10, 20 and 30.
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

        let mut survivors = self.configurations.current().voters().iter().filter(|id| **id != stopped);
        let fraction = u128::from(self.config.group.0.wrapping_mul(GOLDEN_RATIO));
        let position = (fraction * survivors.clone().count() as u128) >> u64::BITS;
        usize::try_from(position).ok().and_then(|position| survivors.nth(position)).copied().unwrap_or(stopped)
    }
}
