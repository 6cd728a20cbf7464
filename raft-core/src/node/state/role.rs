//! The roles of a server, each with the data that only this role needs.
//!
//! ```text
//!              election timeout         pre-votes of a quorum         votes of a quorum
//!  Follower ──────────────────> PreCandidate ───────────────> Candidate ───────────────> Leader
//!     ^  ^                           │ refused, or a leader exists │                        │
//!     │  └───────────────────────────┴─────────────────────────────┘                        │
//!     └─────────────────────────────────────────────────────────────────────────────────────┘
//!        a higher term; or for an election timeout no quorum responded, or no disk write completed
//! ```
//!
//! This is Figure 4 of the paper with pre-votes (dissertation §9.6). Only `node/roles.rs` changes the role.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::node::state::fastest_quorum::FastestQuorum;
use crate::node::state::progress::Progress;
use crate::node::state::read_rounds::ReadRounds;
use crate::node::state::state_digests::StateDigests;
use crate::types::action::RoleName;
use crate::types::event::MembershipChange;
use crate::types::{Entry, LogIndex, NodeId, WriteId};

/// The role of a server, with its volatile state.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    /// Responds to leaders and candidates. `leader` is the leader of the current term, if it is known.
    Follower { leader: Option<NodeId> },
    /// Asks whether it could win an election, before it increases its term.
    PreCandidate { votes: Votes },
    /// Asks for votes in a new term. `own_vote` is the write that makes its vote for itself durable.
    Candidate { votes: Votes, own_vote: WriteId },
    /// Appends entries, and replicates them.
    Leader(Box<Leader>),
}

/// Votes received in an election. The first vote of each server counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Votes(Vec<(NodeId, bool)>);

/// Volatile state on leaders (Figure 2), and what else belongs to one leadership.
#[derive(Clone, Debug)]
pub(crate) struct Leader {
    /// All other members, sorted by id.
    followers: Vec<(NodeId, Progress)>,
    /// The followers that the current configuration has removed, until it is committed.
    pub(crate) departing: Vec<(NodeId, Progress)>,
    /// Ticks since the last heartbeats.
    pub(crate) heartbeat_elapsed: u32,
    /// Index of this leader's first entry, usually a no-op. Entries from here on belong to its term.
    pub(crate) first_index: LogIndex,
    /// The reads that wait until a quorum confirms this leader.
    pub(crate) reads: ReadRounds,
    /// The followers that receive the heartbeats for these reads.
    pub(crate) fastest: FastestQuorum,
    pub(crate) uncommitted: Uncommitted,
    /// A membership change that waits until its new voters have caught up.
    pub(crate) promotion: Option<Promotion>,
    pub(crate) transfer: Option<Transfer>,
    /// Whether this leader has sent a `TimeoutNow`. That message may start an election at any later time, so the leader
    /// serves no more lease reads (`lease.rs`).
    pub(crate) timeout_now_sent: bool,
    /// Whether a member has responded whose incarnation the configuration does not record yet.
    pub(crate) has_unrecorded_incarnation: bool,
    /// The members' reports of their states (`state_digest.rs`).
    pub(crate) state_digests: StateDigests,
}

/// A leadership transfer in progress (dissertation §3.10).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Transfer {
    pub(crate) target: NodeId,
    /// Ticks since the start.
    pub(crate) elapsed: u32,
}

/// A membership change whose new voters are still learners. They go through catch-up rounds (dissertation §4.2.1): each
/// ends when they have the entries that were committed when it started. The first round that takes less than an
/// election timeout is the last.
#[derive(Clone, Debug)]
pub(crate) struct Promotion {
    pub(crate) change: MembershipChange,
    /// Index of the entry that made the new voters learners.
    pub(crate) start: LogIndex,
    /// Last entry of the current catch-up round.
    pub(crate) round_end: LogIndex,
    /// Tick at which the current catch-up round started.
    pub(crate) round_start: u64,
    /// Whether a catch-up round has lasted for an election timeout.
    pub(crate) is_slow: bool,
}

/// The size of the proposals that are not committed yet, which the leader limits as backpressure. The count ends with
/// the leadership, so entries that another leader removes cannot stay in it forever (fault L12).
#[derive(Clone, Debug, Default)]
pub(crate) struct Uncommitted {
    /// Last index and size in bytes of each proposal, or of each entry of a large one.
    proposals: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

impl Role {
    pub(crate) const fn name(&self) -> RoleName {
        match self {
            Self::Follower { .. } => RoleName::Follower,
            Self::PreCandidate { .. } => RoleName::PreCandidate,
            Self::Candidate { .. } => RoleName::Candidate,
            Self::Leader(_) => RoleName::Leader,
        }
    }
}

impl Votes {
    pub(crate) fn record(&mut self, voter: NodeId, granted: bool) {
        if self.of(voter).is_none() {
            self.0.push((voter, granted));
        }
    }

    pub(crate) fn granted(&self) -> usize {
        self.0.iter().filter(|(_, granted)| *granted).count()
    }

    /// Returns whether this server has granted its vote, or `None` if it has not responded.
    pub(crate) fn of(&self, voter: NodeId) -> Option<bool> {
        self.0.iter().find(|(id, _)| *id == voter).map(|(_, granted)| *granted)
    }
}

impl Leader {
    /// A new leader whose log ends at `last`. Its term will begin with the next entry.
    pub(crate) fn new(followers: impl Iterator<Item = NodeId>, last: LogIndex, now: u64) -> Self {
        Self {
            followers: followers.map(|id| (id, Progress::new(last.next(), now))).collect(),
            departing: Vec::new(),
            heartbeat_elapsed: 0,
            first_index: last.next(),
            reads: ReadRounds::default(),
            fastest: FastestQuorum::default(),
            uncommitted: Uncommitted::default(),
            promotion: None,
            transfer: None,
            timeout_now_sent: false,
            has_unrecorded_incarnation: false,
            state_digests: StateDigests::default(),
        }
    }

    /// Replaces the set of followers. Those that remain keep their progress, new ones are probed from `next` on, and
    /// the others become `departing`.
    pub(crate) fn set_followers(&mut self, followers: impl Iterator<Item = NodeId>, next: LogIndex, now: u64) {
        let mut previous = core::mem::take(&mut self.followers);
        let mut keep = |id: NodeId| {
            let at = previous.iter().position(|(follower, _)| *follower == id)?;
            Some(previous.swap_remove(at))
        };
        self.followers = followers.map(|id| keep(id).unwrap_or_else(|| (id, Progress::new(next, now)))).collect();
        self.departing = previous;
    }

    pub(crate) fn followers(&self) -> &[(NodeId, Progress)] {
        &self.followers
    }

    pub(crate) fn followers_mut(&mut self) -> impl Iterator<Item = (NodeId, &mut Progress)> {
        self.followers.iter_mut().map(|(id, progress)| (*id, progress))
    }

    pub(crate) fn follower(&self, id: NodeId) -> Option<&Progress> {
        self.followers.get(self.position(id)?).map(|(_, progress)| progress)
    }

    pub(crate) fn follower_mut(&mut self, id: NodeId) -> Option<&mut Progress> {
        let at = self.position(id)?;
        self.followers.get_mut(at).map(|(_, progress)| progress)
    }

    /// Returns the follower, unless it [has lost its disk](Progress::has_lost_disk).
    pub(crate) fn intact_follower(&self, id: NodeId) -> Option<&Progress> {
        self.follower(id).filter(|progress| !progress.has_lost_disk())
    }

    /// Position of a follower in the list. Ids are usually consecutive, except for the leader's own, so the search
    /// starts where the follower is in that case.
    fn position(&self, id: NodeId) -> Option<usize> {
        let is_at = |at: usize| self.followers.get(at).is_some_and(|(follower, _)| *follower == id);
        let (first, _) = self.followers.first()?;
        let guess = usize::try_from(id.0.checked_sub(first.0)?).unwrap_or(usize::MAX);
        if is_at(guess) {
            return Some(guess);
        }
        // The list lacks the leader, so a follower with a higher id is one position earlier.
        let before = guess.checked_sub(1)?;
        if is_at(before) { Some(before) } else { self.followers.iter().position(|(follower, _)| *follower == id) }
    }
}

impl Uncommitted {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a proposal of this size may be appended. One proposal is always accepted, because one above `max` could
    /// otherwise never be.
    pub(crate) fn has_capacity(&self, bytes: usize, max: usize) -> bool {
        self.bytes == 0 || self.bytes.saturating_add(bytes) <= max
    }

    /// Counts a proposal whose `entries` have this size.
    pub(crate) fn add_proposal(&mut self, entries: &[Entry], bytes: usize) {
        /// A proposal up to this size counts as a whole, which saves work per entry. A larger one may take seconds to
        /// commit on a slow disk, and its first entries must not count all that time.
        const WHOLE_BYTES_MAX: usize = 64 << 10;

        if bytes > WHOLE_BYTES_MAX {
            entries.iter().for_each(|entry| self.add(entry.index, entry.counted_bytes()));
        } else if let Some(last) = entries.last() {
            self.add(last.index, bytes);
        }
    }

    /// Counts these bytes until the entry `last` is committed.
    fn add(&mut self, last: LogIndex, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.proposals.push_back((last, bytes));
    }

    /// Removes the proposals that are committed.
    pub(crate) fn remove_committed(&mut self, commit_index: LogIndex) {
        while let Some((_, bytes)) = self.proposals.pop_front_if(|(last, _)| *last <= commit_index) {
            self.bytes = self.bytes.saturating_sub(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Payload, Term};

    #[test]
    fn the_first_vote_of_each_server_counts() {
        let mut votes = Votes::default();
        assert_eq!(votes.of(NodeId(2)), None);
        votes.record(NodeId(2), false);
        votes.record(NodeId(2), true);
        votes.record(NodeId(3), true);
        assert_eq!([1, 2, 3].map(|id| votes.of(NodeId(id))), [None, Some(false), Some(true)]);
    }

    #[test]
    fn l12_committed_proposals_free_capacity() {
        let mut uncommitted = Uncommitted::default();
        assert!(uncommitted.has_capacity(11, 10), "one proposal is always accepted");
        uncommitted.add(LogIndex(3), 4);
        uncommitted.add(LogIndex(5), 3);
        assert_eq!(uncommitted.bytes(), 7);
        assert!(uncommitted.has_capacity(3, 10));
        assert!(!uncommitted.has_capacity(4, 10));
        uncommitted.remove_committed(LogIndex(2));
        assert_eq!(uncommitted.bytes(), 7);
        uncommitted.remove_committed(LogIndex(4));
        assert_eq!(uncommitted.bytes(), 3, "a proposal counts until its last entry is committed");
        uncommitted.remove_committed(LogIndex(5));
        assert_eq!(uncommitted.bytes(), 0);
    }

    #[test]
    fn the_committed_entries_of_a_large_proposal_do_not_count() {
        let payload = Payload::Command(alloc::vec![7; 50_000].into());
        let entries = [1, 2, 3].map(|index| Entry { index: LogIndex(index), term: Term(1), payload: payload.clone() });
        let entry_bytes = entries[0].counted_bytes();
        let mut uncommitted = Uncommitted::default();
        uncommitted.add_proposal(&entries, 3 * entry_bytes);
        uncommitted.remove_committed(LogIndex(2));
        assert_eq!(uncommitted.bytes(), entry_bytes);
    }

    #[test]
    fn followers_are_found_for_all_gaps_between_ids() {
        for ids in [&[][..], &[4], &[1, 2, 3, 5, 6], &[2, 3, 4], &[3, 9, 10, 40], &[7, 8, 10, 11, 12, 20]] {
            let leader = Leader::new(ids.iter().copied().map(NodeId), LogIndex(6), 10);
            for id in 0..50 {
                let expected = ids.iter().position(|follower| *follower == id);
                assert_eq!(leader.position(NodeId(id)), expected, "{id} in {ids:?}");
            }
        }
    }

    #[test]
    fn remaining_followers_keep_their_progress() {
        let mut leader = Leader::new([2, 3].map(NodeId).into_iter(), LogIndex(6), 10);
        assert_eq!(leader.first_index, LogIndex(7));
        let initial = Progress::new(LogIndex(7), 10);
        assert_eq!(leader.followers(), [(NodeId(2), initial.clone()), (NodeId(3), initial)]);
        assert!(leader.follower_mut(NodeId(3)).is_some_and(|progress| progress.accepted(LogIndex(5), LogIndex(0))));
        assert!(leader.follower_mut(NodeId(4)).is_none());
        let remaining = leader.followers()[1].clone();
        leader.set_followers([3, 4].map(NodeId).into_iter(), LogIndex(9), 20);
        assert_eq!(leader.followers(), [remaining, (NodeId(4), Progress::new(LogIndex(9), 20))]);
    }
}
