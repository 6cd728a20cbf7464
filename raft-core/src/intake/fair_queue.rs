//! Orders the writes for which the replica has no room yet, so that no client can crowd out the others (fault P8).
//!
//! In the order of arrival, one client with many costly writes would delay everybody. So `intake.rs` puts the
//! waiting writes here, each with its *cost*: the replica's estimate of its work and its size. The queue has two
//! levels:
//!
//! * A *lane* has the writes of one client, in their order.
//! * A *class* has the lanes whose first writes have similar costs, within a factor of four. It serves them
//!   round-robin.
//!
//! All classes get the same share of the cost (start-time fair queueing). For that, each class has a *virtual time*,
//! which advances by the cost of each write that leaves it. The class with the earliest time goes next.
//!
//! So a client gains nothing from a long pipeline. With many connections it gains only within a class: a cheap write
//! never waits for more than a few costly ones. Urgent writes have lanes
//! and a class of their own.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::mem::take;

/// The waiting writes of one group.
///
/// Invariant: no lane is empty, and each is in the `round_robin` of one class.
pub struct FairQueue<T> {
    /// Each write with its cost.
    lanes: BTreeMap<Lane, VecDeque<(u64, T)>>,
    /// By the logarithm of the cost to base 4. `None` is the urgent class. So of two classes with the same `start`, the
    /// urgent or the cheaper one goes first.
    classes: BTreeMap<Option<u32>, Class>,
    /// The `start` of the last write that has left.
    virtual_time: u128,
}

/// Identifies a sequence of writes that keep their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lane {
    /// `None` for the callers in this process.
    pub client: Option<u64>,
    /// Whether its writes may overtake the client's other ones.
    pub is_urgent: bool,
}

/// The lanes whose first writes have similar costs.
#[derive(Default)]
struct Class {
    /// The virtual time of its next write. Each write adds its cost.
    start: u128,
    /// The first of these lanes is served next.
    round_robin: VecDeque<Lane>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { lanes: BTreeMap::new(), classes: BTreeMap::new(), virtual_time: 0 }
    }
}

impl<T> FairQueue<T> {
    /// Whether no write is waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Adds a write at the end of its lane.
    pub(super) fn push(&mut self, lane: Lane, cost: u64, write: T) {
        let writes = self.lanes.entry(lane).or_default();
        writes.push_back((cost, write));
        // A new lane is in no class yet.
        if writes.len() == 1 {
            self.schedule(lane);
        }
    }

    /// Removes the next write, if it `fits`. No other one overtakes it: cheap writes would starve a costly one.
    pub(super) fn pop_if(&mut self, fits: impl FnOnce(&T) -> bool) -> Option<T> {
        let waiting_classes = self.classes.values_mut().filter(|class| !class.round_robin.is_empty());
        let class = waiting_classes.min_by_key(|class| class.start)?;
        let lane = *class.round_robin.front()?;
        let (cost, write) = self.lanes.get_mut(&lane)?.pop_front_if(|(_, write)| fits(write))?;

        // Charge the class, and let the lane queue again: its next write may belong to another class.
        class.round_robin.pop_front();
        self.virtual_time = class.start;
        class.start = class.start.saturating_add(cost.into());
        self.schedule(lane);
        Some(write)
    }

    /// Returns the write with this number in a lane. The numbers must ascend within a lane.
    pub fn find_mut(&mut self, lane: Lane, number: u64, number_of: impl Fn(&T) -> u64) -> Option<&mut T> {
        let writes = self.lanes.get_mut(&lane)?;
        let position = writes.binary_search_by_key(&number, |(_, write)| number_of(write)).ok()?;
        writes.get_mut(position).map(|(_, write)| write)
    }

    /// Removes and returns the writes that meet `is_removed`. A lane keeps its place, unless it now belongs to another
    /// class.
    pub fn remove_if(&mut self, is_removed: impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        for writes in self.lanes.values_mut() {
            // This runs at each tick and seldom finds a write, so it rebuilds only the lanes that change.
            if !writes.iter().any(|(_, write)| is_removed(write)) {
                continue;
            }
            for (cost, write) in take(writes) {
                if is_removed(&write) { removed.push(write) } else { writes.push_back((cost, write)) }
            }
        }
        if !removed.is_empty() {
            self.reclassify_lanes();
        }
        removed
    }

    /// Restores the invariant after a removal: drops the empty lanes, and moves those whose first write now belongs to
    /// another class.
    fn reclassify_lanes(&mut self) {
        let mut displaced = Vec::new();
        for (key, class) in &mut self.classes {
            for lane in take(&mut class.round_robin) {
                let first = self.lanes.get(&lane).and_then(VecDeque::front);
                let stays = first.is_some_and(|(cost, _)| lane.class(*cost) == *key);
                if stays { class.round_robin.push_back(lane) } else { displaced.push(lane) }
            }
        }
        // These come last. Otherwise a client could overtake the others again and again, by abandoning a cheap write.
        displaced.into_iter().for_each(|lane| self.schedule(lane));
    }

    /// Puts a lane at the end of its class, or removes it if it is empty.
    fn schedule(&mut self, lane: Lane) {
        let Some((cost, _)) = self.lanes.get(&lane).and_then(VecDeque::front) else {
            self.lanes.remove(&lane);
            return;
        };
        let class = self.classes.entry(lane.class(*cost)).or_default();
        // A class that was idle has an old time. With that, it would block the others until it had caught up.
        class.start = class.start.max(self.virtual_time);
        class.round_robin.push_back(lane);
    }
}

impl Lane {
    /// The class of this lane while its first write has this cost.
    const fn class(self, cost: u64) -> Option<u32> {
        if self.is_urgent { None } else { cost.checked_ilog(4) }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const fn lane(client: u64) -> Lane {
        Lane { client: Some(client), is_urgent: false }
    }

    fn pop(queue: &mut FairQueue<char>, count: usize) -> String {
        core::iter::from_fn(|| queue.pop_if(|_| true)).take(count).collect()
    }

    #[test]
    fn p8_clients_are_served_round_robin_and_keep_their_order() {
        let mut queue = FairQueue::default();
        "abcde".chars().for_each(|write| queue.push(lane(1), 1, write));
        "XY".chars().for_each(|write| queue.push(lane(2), 1, write));
        queue.push(lane(3), 1, '-');
        assert_eq!(queue.remove_if(|write| "a-".contains(*write)), ['a', '-']);
        assert_eq!(pop(&mut queue, 9), "bXcYde");
        assert!(queue.is_empty());
    }

    #[test]
    fn p8_cheap_and_costly_writes_get_equal_shares_with_any_number_of_connections() {
        let mut queue = FairQueue::default();
        (1..1000).for_each(|client| queue.push(lane(client), 4, 'C'));
        pop(&mut queue, 700);
        (0..1000).for_each(|_| queue.push(lane(0), 1, '.'));
        assert_eq!(pop(&mut queue, 16), ".....C....C....C");
    }

    #[test]
    fn p8_a_renewal_overtakes_a_flood_also_of_its_own_client() {
        let mut queue = FairQueue::default();
        (0..1000).for_each(|number| queue.push(lane(number % 100), 1, '.'));
        queue.push(Lane { is_urgent: true, ..lane(7) }, 1, 'R');
        assert_eq!(pop(&mut queue, 3), "R..");
    }

    #[test]
    fn p8_a_client_that_abandons_a_cheap_write_overtakes_nobody() {
        let mut queue = FairQueue::default();
        queue.push(lane(1), 16, 'a');
        queue.push(lane(2), 1, '-');
        queue.push(lane(2), 16, 'b');
        queue.remove_if(|write| *write == '-');
        assert_eq!(pop(&mut queue, 2), "ab");
    }

    /// A write of one of three clients: its lane, its cost, and whether its caller leaves before the next write is taken.
    fn arrival() -> impl Strategy<Value = (Lane, u64, bool)> {
        let lane = (1..=3_u64, any::<bool>()).prop_map(|(client, is_urgent)| Lane { client: Some(client), is_urgent });
        (lane, 1..=16_u64, any::<bool>())
    }

    proptest! {
        #[test]
        fn each_write_leaves_once_and_in_the_order_of_its_lane(rounds in vec(vec(arrival(), 0..4), 0..40)) {
            let mut queue = FairQueue::default();
            let mut expected = Vec::new();
            let mut taken = Vec::new();
            for arrivals in rounds {
                for (lane, cost, leaves) in arrivals {
                    let write = if leaves { None } else { Some((lane, expected.len())) };
                    expected.extend(write);
                    queue.push(lane, cost, write);
                }
                queue.remove_if(Option::is_none);
                taken.extend(queue.pop_if(|_| true).map(Option::unwrap));
            }
            taken.extend(core::iter::from_fn(|| queue.pop_if(|_| true)).map(Option::unwrap));
            // This sort is stable, so it keeps the order within a lane.
            taken.sort_by_key(|(lane, _)| *lane);
            expected.sort();
            prop_assert_eq!(taken, expected);
            prop_assert!(queue.is_empty() && queue.classes.values().all(|class| class.round_robin.is_empty()));
        }

        #[test]
        fn p8_no_pattern_of_other_writes_starves_a_write(cost in 1..=16_u64, pattern in vec(arrival(), 1..6)) {
            let round = |queue: &mut FairQueue<char>| {
                for (lane, cost, leaves) in &pattern {
                    queue.push(*lane, *cost, if *leaves { '-' } else { '.' });
                }
                queue.remove_if(|write| *write == '-');
                queue.pop_if(|_| true)
            };
            let mut queue = FairQueue::default();
            for _ in 0..10 {
                round(&mut queue);
            }
            queue.push(lane(0), cost, 'w');
            // It waits for the last write of its class and for three lanes, with a cost of at most 16 each. Meanwhile, each of
            // the four classes gets that cost too.
            let rounds_max = 4 * 16 * 4;
            prop_assert!((0..rounds_max).any(|_| round(&mut queue) == Some('w')));
        }
    }
}
