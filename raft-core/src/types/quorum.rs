//! The members of the cluster, and majorities of them.
//!
//! A *quorum* is a majority of the voters, and during a membership change a majority both of the old and of the new
//! voters (§6). Two quorums always have a voter in common, also if one belongs to a configuration and the other to its
//! successor. All safety arguments of Raft rest on this.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::{Incarnation, LogIndex, NodeId};

/// The members of the cluster. All lists are sorted and without duplicates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    pub(crate) voters: Vec<NodeId>,
    pub(crate) voters_outgoing: Vec<NodeId>,
    pub(crate) learners: Vec<NodeId>,
    pub(crate) details: Vec<(NodeId, Member)>,
}

/// Details of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The disk whose responses count as this member's (fault M10). Unknown until it first responds to a leader.
    pub incarnation: Incarnation,
    /// The network address, in the transport's format.
    pub address: String,
    /// The entry in which a membership change has set the address. 0 if the cluster began with it.
    pub added_at: LogIndex,
}

/// State of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    /// The result is still open.
    Pending,
    /// A quorum has voted for the candidate.
    Won,
    /// A quorum can no longer be reached.
    Lost,
}

impl Configuration {
    /// A configuration without learners.
    #[must_use]
    pub fn new(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self::joint(voters, [], [])
    }

    /// A configuration with voters from before a membership change, and learners.
    #[must_use]
    pub fn joint(
        voters: impl IntoIterator<Item = NodeId>,
        voters_outgoing: impl IntoIterator<Item = NodeId>,
        learners: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        Self {
            voters: sorted(voters),
            voters_outgoing: sorted(voters_outgoing),
            learners: sorted(learners),
            details: Vec::new(),
        }
    }

    /// The voters, in a joint configuration those after the change.
    #[must_use]
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The voters before the change. Empty if the configuration is not joint.
    #[must_use]
    pub fn voters_outgoing(&self) -> &[NodeId] {
        &self.voters_outgoing
    }

    /// The learners, which do not count towards a quorum.
    #[must_use]
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Whether a membership change is in progress.
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether the server is a voter before or after the change.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether the server is a voter or a learner.
    #[must_use]
    pub fn is_member(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id)
    }

    /// All voters and learners, sorted by id.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        sorted(self.voters.iter().chain(&self.voters_outgoing).chain(&self.learners).copied())
    }

    /// Whether the voters with `condition` form a quorum.
    pub fn is_quorum(&self, condition: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &[NodeId]| voters.iter().filter(|id| condition(**id)).count() >= majority(voters);
        match (self.voters.is_empty(), self.voters_outgoing.is_empty()) {
            (true, true) => false,
            (false, true) => has_majority(&self.voters),
            (true, false) => has_majority(&self.voters_outgoing),
            (false, false) => has_majority(&self.voters) && has_majority(&self.voters_outgoing),
        }
    }

    /// The state of an election. `vote` returns `None` for a voter that has not responded.
    pub(crate) fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.is_quorum(|id| vote(id) == Some(true)) {
            VoteResult::Won
        } else if self.is_quorum(|id| vote(id) != Some(false)) {
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }

    /// Highest value that a quorum has reached, but at least `floor`. Called for each acknowledgement, so it does not
    /// allocate.
    pub(crate) fn quorum_value<V: Ord + Copy>(&self, floor: V, value: impl Fn(NodeId) -> V) -> V {
        let sets = [&self.voters, &self.voters_outgoing].into_iter().filter(|voters| !voters.is_empty());
        sets.map(|voters| majority_value(voters, floor, &value)).min().unwrap_or(floor)
    }
}

fn majority(voters: &[NodeId]) -> usize {
    voters.len() / 2 + 1
}

/// Each pass finds the voters above the result so far. If they are a majority, the lowest of their values becomes the
/// new result. If they are exactly a majority, no higher value is possible, which is usually so after the first pass.
fn majority_value<V: Ord + Copy>(voters: &[NodeId], floor: V, value: impl Fn(NodeId) -> V) -> V {
    let mut reached = floor;
    loop {
        let mut count = 0;
        let mut lowest = None;
        for id in voters {
            let value = value(*id);
            if value > reached {
                count += 1;
                lowest = lowest.filter(|lowest| *lowest < value).or(Some(value));
            }
        }
        match lowest {
            Some(lowest) if count >= majority(voters) => reached = lowest,
            _ => return reached,
        }
        if count == majority(voters) {
            return reached;
        }
    }
}

/// For example `1,2,3, outgoing 1,2, learners 4`.
impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, ids) in [("", &self.voters), (", outgoing ", &self.voters_outgoing), (", learners ", &self.learners)]
        {
            for (at, id) in ids.iter().enumerate() {
                write!(f, "{}{id}", if at == 0 { name } else { "," })?;
            }
        }
        Ok(())
    }
}

fn sorted(ids: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
    let mut ids: Vec<NodeId> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition: sort the values of each set of voters and take the one in the middle.
    fn naive_committed(sets: [&[NodeId]; 2], reached: &[u64]) -> u64 {
        sets.iter()
            .filter(|voters| !voters.is_empty())
            .map(|voters| {
                let mut sorted: Vec<u64> = voters.iter().map(|id| reached[id.0 as usize]).collect();
                sorted.sort_unstable_by(|a, b| b.cmp(a));
                sorted[voters.len() / 2]
            })
            .min()
            .unwrap_or(0)
    }

    fn ids() -> impl Strategy<Value = Vec<NodeId>> {
        prop::collection::vec((0_u32..9).prop_map(NodeId), 0..9)
    }

    proptest! {
        #[test]
        fn l9_the_committed_index_equals_the_naive_count(
            voters in ids(), outgoing in ids(), reached in prop::collection::vec(0_u64..6, 9), floor in 0_u64..6,
        ) {
            let configuration = Configuration::joint(voters, outgoing, []);
            let expected = naive_committed([configuration.voters(), configuration.voters_outgoing()], &reached);
            prop_assert_eq!(configuration.quorum_value(LogIndex(0), |id| LogIndex(reached[id.0 as usize])), LogIndex(expected));
            prop_assert_eq!(configuration.quorum_value(floor, |id| reached[id.0 as usize]), expected.max(floor));
        }

        #[test]
        fn two_quorums_have_a_voter_in_common(voters in ids(), outgoing in ids(), a in 0_u16..512, b in 0_u16..512) {
            let configuration = Configuration::joint(voters, outgoing, []);
            let is_in = |set: u16| move |id: NodeId| set & (1 << id.0) != 0;
            if configuration.is_quorum(is_in(a)) && configuration.is_quorum(is_in(b)) {
                let members = configuration.members();
                prop_assert!(members.iter().any(|id| is_in(a)(*id) && is_in(b)(*id)));
            }
        }

        #[test]
        fn an_election_is_decided_once_all_voters_have_responded(
            voters in ids(), outgoing in ids(), grants in 0_u16..512,
        ) {
            let configuration = Configuration::joint(voters, outgoing, []);
            let granted = |id: NodeId| grants & (1 << id.0) != 0;
            let expected = if configuration.is_quorum(granted) { VoteResult::Won } else { VoteResult::Lost };
            prop_assert_eq!(configuration.vote_result(|id| Some(granted(id))), expected);
        }
    }

    #[test]
    fn there_is_no_quorum_without_voters() {
        let empty = Configuration::new([]);
        assert!(!empty.is_quorum(|_| true));
        assert_eq!(empty.quorum_value(LogIndex(0), |_| LogIndex(7)), LogIndex(0));
    }

    #[test]
    fn learners_do_not_count_towards_a_quorum() {
        let configuration = Configuration::joint([NodeId(1), NodeId(2)], [], [NodeId(3)]);
        assert!(!configuration.is_quorum(|id| id != NodeId(2)));
        assert!(!configuration.is_voter(NodeId(3)));
        assert_eq!(configuration.members(), [NodeId(1), NodeId(2), NodeId(3)]);
    }
}
