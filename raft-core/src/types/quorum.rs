//! The members of the cluster, and majorities of them. Elections, commits and reads all count with this file.
//!
//! A *quorum* is a majority of the voters. During a membership change the configuration is *joint*, and a quorum needs
//! a majority both of the old and of the new voters (§6). Two quorums always have a voter in common, also if one
//! belongs to a configuration and the other to its successor. All safety arguments of Raft rest on this.
//!
//! `member.rs` has the other half of [`Configuration`]: the addresses and disks of the members, and the encoding.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::types::id_encoding::list;
use crate::types::{Incarnation, LogIndex, NodeId};

/// The members of the cluster. All lists are sorted and without duplicates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The voters; in a joint configuration, those after the change.
    #[serde(with = "list::ids")]
    pub(crate) voters: Vec<NodeId>,
    /// The voters before the change. Empty unless the configuration is joint.
    #[serde(with = "list::ids")]
    pub(crate) voters_outgoing: Vec<NodeId>,
    /// The members that receive the log, but do not vote.
    #[serde(with = "list::ids")]
    pub(crate) learners: Vec<NodeId>,
    /// The address and the disk of each member for which one of them is recorded.
    #[serde(with = "list::pairs")]
    pub(crate) details: Vec<(NodeId, Member)>,
}

/// Details of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Member {
    /// The disk whose responses count as this member's. Another disk lacks its votes and its entries (fault M10).
    /// Unknown until the member first responds to a leader.
    pub incarnation: Incarnation,
    /// The network address, in the transport's format. Empty if it is unknown.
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

    /// Creates a configuration from all three lists, which need not be sorted. It is joint only if `voters_outgoing`,
    /// the voters from before a membership change, is not empty.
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

    /// Whether the voters for which `condition` holds form a quorum. Always `false` without voters.
    pub fn is_quorum(&self, condition: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |voters: &[NodeId]| voters.iter().filter(|id| condition(**id)).count() >= majority(voters);
        match (self.voters.is_empty(), self.voters_outgoing.is_empty()) {
            // A server that waits to be added has no voters yet. It must not win an election or commit.
            (true, true) => false,
            (false, true) => has_majority(&self.voters),
            (true, false) => has_majority(&self.voters_outgoing),
            // In a joint configuration, neither the old nor the new voters may decide alone.
            (false, false) => has_majority(&self.voters) && has_majority(&self.voters_outgoing),
        }
    }

    /// Returns the state of an election. `vote` returns `None` for a voter that has not responded.
    pub(crate) fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.is_quorum(|id| vote(id) == Some(true)) {
            VoteResult::Won
        } else if self.is_quorum(|id| vote(id) != Some(false)) {
            // The candidate still wins if the missing voters grant their votes.
            VoteResult::Pending
        } else {
            VoteResult::Lost
        }
    }

    /// Returns the highest value that a quorum has reached, but at least `floor`. With the `match_index` of each voter
    /// as its `value`, that is the last entry that a quorum has stored.
    ///
    /// It is called for each acknowledgement, so it does not allocate.
    pub(crate) fn quorum_value<V: Ord + Copy>(&self, floor: V, value: impl Fn(NodeId) -> V) -> V {
        let sets = [&self.voters, &self.voters_outgoing].into_iter().filter(|voters| !voters.is_empty());
        // A joint configuration needs both majorities, so the lower of their values counts.
        sets.map(|voters| majority_value(voters, floor, &value)).min().unwrap_or(floor)
    }
}

fn majority(voters: &[NodeId]) -> usize {
    voters.len() / 2 + 1
}

/// Returns the highest value that a majority of `voters` has reached, but at least `floor`.
///
/// Sorting the values would need an allocation, so this raises the result in passes. For the values 5, 7 and 9 and a
/// floor of 4, the first pass finds three voters above 4, and reaches 5. The second finds two above 5, and reaches 7.
fn majority_value<V: Ord + Copy>(voters: &[NodeId], floor: V, value: impl Fn(NodeId) -> V) -> V {
    let mut reached = floor;
    loop {
        // Count the voters above the result so far, and find the lowest of their values.
        let mut count = 0;
        let mut lowest: Option<V> = None;
        for id in voters {
            let value = value(*id);
            if value > reached {
                count += 1;
                if lowest.is_none_or(|lowest| value <= lowest) {
                    lowest = Some(value);
                }
            }
        }

        // If they are a majority, then a majority has reached that value.
        match lowest {
            Some(lowest) if count >= majority(voters) => reached = lowest,
            _ => return reached,
        }
        // A higher value would lose one of these voters, and so the majority. This usually saves a second pass.
        if count == majority(voters) {
            return reached;
        }
    }
}

/// For example `1,2,3, outgoing 1,2, learners 4`, or `1,2,3, vacant 3` while a voter gets a new disk.
impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let vacant = self.members().into_iter().filter(|id| self.incarnation(*id).is_vacant()).collect();
        for (name, ids) in [
            ("", &self.voters),
            (", outgoing ", &self.voters_outgoing),
            (", learners ", &self.learners),
            (", vacant ", &vacant),
        ] {
            for (at, id) in ids.iter().enumerate() {
                let prefix = if at == 0 { name } else { "," };
                write!(f, "{prefix}{id}")?;
            }
        }
        Ok(())
    }
}

/// Collects the ids in ascending order, without duplicates.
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
        prop::collection::vec((0_u64..9).prop_map(NodeId), 0..9)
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
