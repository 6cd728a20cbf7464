//! Draws the old copies of disks (`world/old_copy.rs`), each with the partitions in which it could lose a write.

use rand::RngExt;

use super::draw::{down, pick};
use super::{FaultTarget, InjectedFault, RunPlan};
use crate::time::{Rng, Time, between, chance};

impl RunPlan {
    /// In some plans a server restarts from an old copy of its disk, or meets a leader with another history.
    pub(super) fn add_old_copies(&mut self, rng: &mut Rng) {
        if !self.allows_further_faults() || chance(rng, 700) {
            return;
        }
        for _ in 0..rng.random_range(1..=6) {
            let at = between(rng, Time::ZERO, self.shape.duration);
            if self.shape.voters < 3 || chance(rng, 200) {
                let target = FaultTarget::Server(rng.random_range(1..=self.shape.voters));
                self.add(at, InjectedFault::ForeignLeader { target, down: down(rng) });
            } else {
                self.add_old_copy(at, rng);
            }
        }
    }

    /// Replaces a few plans by a series of old copies. A copy is only restored while all servers are intact and agree
    /// on the members, which is rare among other faults.
    pub(super) fn repeat_old_copies(&mut self, rng: &mut Rng) {
        if !chance(rng, 30) {
            return;
        }
        *self = Self::calm(self.seed, pick(rng, &[3, 3, 5]));
        self.shape.duration = ROUND.times(ROUNDS);
        self.shape.think = pick(rng, &[Time::millis(20), Time::millis(100)]);
        for round in 0..ROUNDS {
            self.add_old_copy(ROUND.times(round) + Time::secs(1), rng);
        }
    }

    /// A minority misses the writes that the copy lacks. Afterwards it may only reach the restored server, with which
    /// it is a quorum.
    fn add_old_copy(&mut self, at: Time, rng: &mut Rng) {
        let voters = self.shape.voters;
        let copied = rng.random_range(1..=voters);
        let target = FaultTarget::Server(copied);
        let age = between(rng, Time::millis(500), AGE_MAX);
        self.add(at, InjectedFault::OldCopy { target, age });

        let others = (1..=voters).filter(|id| *id != copied);
        let stale: Vec<u32> = others.clone().take((voters / 2) as usize).collect();
        let current: Vec<u32> = others.filter(|id| !stale.contains(id)).collect();
        // The restored server may hear from a leader before it loses contact, with or without catching up.
        let contact = between(rng, Time::ZERO, self.shape.tick.times(self.shape.heartbeat_ticks.into()).times(2));
        if chance(rng, 500) {
            let to = pick(rng, &current);
            self.add(at + age, InjectedFault::Clog { from: copied, to, lasts: contact + Time::millis(1) });
        }
        let with_copy = |side: &[u32]| [side, &[copied]].concat();
        let sides = vec![stale.clone(), with_copy(&current)];
        self.add(at, InjectedFault::Partition { sides, lasts: age + contact });
        if chance(rng, 700) {
            let sides = vec![with_copy(&stale), current];
            self.add(at + age + contact, InjectedFault::Partition { sides, lasts: Time::secs(3) });
        }
    }
}

/// The longest time between a copy and its restore.
const AGE_MAX: Time = Time::secs(4);

/// The length of a round: the age of a copy, the partition that follows, and the time to replace a disk.
const ROUND: Time = Time::secs(9);

/// With this many rounds, a run lasts about as long as an ordinary one.
const ROUNDS: u64 = 10;
