//! A *rest*: the host keeps back some ticks of a group, and then delivers them together.
//!
//! On a host with many groups, most of the cost of a tick is to load the group's memory into the CPU cache. With rests,
//! that happens once per heartbeat instead of once per tick. A group may rest if it's idle (`activity.rs`), or if its
//! host is busy with the writes of several groups.
//!
//! A rest makes the timers of the group coarser, so it ends when the next heartbeat is due, and it never lasts until
//! an election timeout. On a busy host, inputs pass the ticks that are kept back, so a timer that they start may also
//! expire almost a heartbeat interval early. Only a leader lease needs exact timers, and a group with one never rests.

use crate::types::config::Config;

/// When a replica gets its next ticks. The default is no rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rest {
    /// From this tick of the host on, an input ends the rest. An earlier input passes the ticks that are kept back.
    pub earliest_end: u64,
    /// The rest ends at this tick of the host, even without an input.
    pub end: u64,
}

/// The state of a replica that may rest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resting {
    /// Whether it gets few inputs, so that each of them may as well end the rest.
    pub(super) is_idle: bool,
    pub(super) is_leader: bool,
    /// The ticks since it has heard from its leader, which is 0 on the leader itself.
    pub(super) silent_ticks: u32,
}

impl Rest {
    /// Plans the rest of a replica that has received the ticks of its host up to `last`.
    pub(super) fn after(last: u64, replica: Resting, config: &Config) -> Self {
        let interval = u64::from(config.heartbeat_ticks);
        let end = if replica.is_leader {
            // All leaders of the host choose the same tick, so that their heartbeats share a write.
            last.saturating_add(1).checked_next_multiple_of(interval).unwrap_or(last)
        } else {
            // A message from the leader normally ends this rest, so the follower needs no poll for its ticks.
            last.saturating_add(interval.saturating_mul(2))
        };
        let silence = end.saturating_sub(last).saturating_add(replica.silent_ticks.into());
        if silence >= config.election_timeout_ticks.into() {
            return Self::default();
        }

        if replica.is_idle {
            mark!(GroupRests);
            Self { earliest_end: last, end }
        } else {
            mark!(BusyGroupRests);
            Self { earliest_end: end.min(last.saturating_add(interval)), end }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn rest(last: u64, is_idle: bool, is_leader: bool, silent_ticks: u32) -> (u64, u64) {
        let config = Config { election_timeout_ticks: 15, heartbeat_ticks: 3, ..Config::new(NodeId(1)) };
        let rest = Rest::after(last, Resting { is_idle, is_leader, silent_ticks }, &config);
        (rest.earliest_end, rest.end)
    }

    #[test]
    fn a_leader_rests_until_the_next_heartbeat() {
        assert_eq!([100, 101, 102].map(|last| rest(last, true, true, 0)), [(100, 102), (101, 102), (102, 105)]);
        assert_eq!([100, 101, 102].map(|last| rest(last, false, true, 0)), [(102, 102), (102, 102), (105, 105)]);
    }

    #[test]
    fn a_follower_waits_for_an_input_but_not_until_its_election_timeout() {
        assert_eq!([0, 8, 9].map(|silence| rest(100, true, false, silence)), [(100, 106), (100, 106), (0, 0)]);
        assert_eq!([0, 8, 9].map(|silence| rest(100, false, false, silence)), [(103, 106), (103, 106), (0, 0)]);
    }
}
