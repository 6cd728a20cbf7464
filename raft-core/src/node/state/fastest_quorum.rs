//! Chooses the followers that confirm reads on a busy leader.
//!
//! Before it serves reads, a leader confirms its leadership with a *round* of heartbeats (`read_index.rs`). A round
//! needs responses from a quorum only. The first rounds of each tick go to all followers. Later rounds of the same tick
//! go to those that responded first, which saves half of the messages. If such a follower fails, the reads wait until
//! the next tick, when the leader repeats the heartbeat to all followers.
//!
//! Safety does not depend on this choice: a heartbeat that is not sent is like one that is lost.

use alloc::vec::Vec;

use crate::types::NodeId;

/// The receivers of the heartbeat rounds of the current tick.
#[derive(Clone, Debug, Default)]
pub(crate) struct FastestQuorum {
    /// Number of rounds that were confirmed in this tick.
    rounds: u32,
    /// The receivers of all rounds after the first [`ROUNDS_TO_ALL`].
    followers: Vec<NodeId>,
}

impl FastestQuorum {
    /// Counts a confirmed round. Returns whether it was the last one to all followers. The caller must then
    /// [`add`](Self::add) those that confirmed it.
    pub(crate) const fn count_round(&mut self) -> bool {
        self.rounds = self.rounds.saturating_add(1);
        self.rounds == ROUNDS_TO_ALL
    }

    /// Includes this follower in all remaining rounds of this tick.
    pub(crate) fn add(&mut self, follower: NodeId) {
        if !self.followers.contains(&follower) {
            self.followers.push(follower);
        }
    }

    /// Whether the next round goes to this follower.
    pub(crate) fn includes(&self, follower: NodeId) -> bool {
        self.rounds < ROUNDS_TO_ALL || self.followers.contains(&follower)
    }

    /// Includes all followers again. Returns whether some may have missed the latest round.
    pub(crate) fn tick(&mut self) -> bool {
        self.followers.clear();
        let rounds = core::mem::take(&mut self.rounds);
        rounds >= ROUNDS_TO_ALL
    }
}

/// Number of rounds per tick that go to all followers. So few rounds cost little, and a failed follower then delays no
/// read.
const ROUNDS_TO_ALL: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader adds a follower for each of its requests.
    #[test]
    fn a_follower_is_stored_once() {
        let mut fastest = FastestQuorum::default();
        fastest.add(NodeId(2));
        fastest.add(NodeId(2));
        assert_eq!(fastest.followers, [NodeId(2)]);
    }
}
