//! Chooses the followers that confirm reads on a busy leader.
//!
//! A heartbeat round needs responses from a quorum only. The first rounds of each tick go to all followers. Later rounds of
//! the same tick go to those that responded first, which saves half of the messages. If one of them fails, the reads wait
//! until the next tick, when the leader repeats the heartbeat to all followers.
//!
//! Safety does not depend on this choice: a heartbeat that is not sent is like one that is lost.

use alloc::vec::Vec;

use crate::types::NodeId;

#[derive(Clone, Debug, Default)]
pub(crate) struct FastestQuorum {
    /// Number of rounds that were confirmed in this tick.
    rounds: u32,
    /// Empty until [`ROUNDS_TO_ALL`] rounds are confirmed.
    followers: Vec<NodeId>,
}

impl FastestQuorum {
    /// Counts a confirmed round. Returns whether it is time to [`choose`](Self::choose).
    pub(crate) const fn count_round(&mut self) -> bool {
        self.rounds = self.rounds.saturating_add(1);
        self.rounds == ROUNDS_TO_ALL
    }

    /// Limits the remaining rounds of this tick to `followers`.
    pub(crate) fn choose(&mut self, followers: Vec<NodeId>) {
        self.followers = followers;
    }

    pub(crate) fn includes(&self, follower: NodeId) -> bool {
        self.followers.is_empty() || self.followers.contains(&follower)
    }

    /// Includes all followers again. Returns whether some may have missed the latest round.
    pub(crate) fn tick(&mut self) -> bool {
        !core::mem::take(self).followers.is_empty()
    }
}

/// With fewer rounds per tick, the messages cost little, and each read profits from the fastest response.
const ROUNDS_TO_ALL: u32 = 8;
