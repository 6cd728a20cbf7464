//! Draws how a cluster begins, the faults during its first start, and the old copies of disks.
//!
//! A first start is over within a few round trips, so the ordinary faults of a plan would hardly ever hit it.

use rand::RngExt;

use super::draw::{down, pick};
use super::{FaultTarget, FirstStart, InjectedFault, RunPlan};
use crate::time::{Rng, Time, between, chance};

impl RunPlan {
    /// Varies the first start of some plans, and adds faults to it.
    pub(super) fn disturb_first_start(&mut self, rng: &mut Rng) {
        if !self.allows_further_faults() {
            return;
        }
        let shape = &mut self.shape;
        if shape.hosting.is_none() && chance(rng, 500) {
            shape.first_start = match (shape.begins_with_init, shape.voters) {
                (true, 1) => FirstStart::Ordinary,
                (true, _) => FirstStart::OneJoins,
                (false, 1) if !shape.has_moves => FirstStart::ListsOnlyItself,
                (false, _) => pick(rng, &[FirstStart::SharedDirectory, FirstStart::UnrecordedDisk]),
            };
        }
        if chance(rng, 400) {
            return;
        }

        // The promises pass from one disk to the next, and a fault should be able to hit each step.
        let step = shape.network.latency_min + shape.network.latency_mean + shape.disk.sync_min + shape.disk.sync_mean;
        let mut start = shape.first_init();
        let window = shape.tick.times(2) + step.times(u64::from(shape.voters) + 4);
        for _ in 0..rng.random_range(1..=6) {
            let at = start + between(rng, Time::ZERO, window);
            let fault = self.draw_first_start_fault(rng);
            // Most faults stall the founding, which then continues at their end.
            if chance(rng, 300) {
                start = at + fault.duration().unwrap_or(Time::ZERO);
            }
            self.add(at, fault);
        }
    }

    fn draw_first_start_fault(&self, rng: &mut Rng) -> InjectedFault {
        let voters = self.shape.voters;
        let target = FaultTarget::Server(rng.random_range(1..=voters));
        let lasts = between(rng, Time::millis(10), Time::secs(3));
        match rng.random_range(0..10) {
            0..3 => InjectedFault::LostFiles { target, down: down(rng), torn: chance(rng, 200) },
            3 => InjectedFault::Crash { target, down: lasts },
            4 | 5 => {
                let writes = rng.random_range(1..=3);
                InjectedFault::CrashAtWrite {
                    target,
                    writes,
                    durable: chance(rng, 500),
                    down: pick(rng, &[Time::millis(10), lasts]),
                }
            }
            6 => InjectedFault::OneWay { target, outgoing: chance(rng, 500), lasts },
            7 => InjectedFault::Clog { from: rng.random_range(1..=voters), to: rng.random_range(1..=voters), lasts },
            8 => InjectedFault::StuckDisk { target, lasts },
            _ => InjectedFault::OldCopy { target, age: lasts + Time::secs(1) },
        }
    }

    /// In some plans a server restarts from an old copy of its disk, or meets a leader with another history.
    pub(super) fn add_old_copies(&mut self, rng: &mut Rng) {
        if !self.allows_further_faults() || chance(rng, 700) {
            return;
        }
        let voters = self.shape.voters;
        for _ in 0..rng.random_range(1..=6) {
            let at = between(rng, Time::ZERO, self.shape.duration);
            let copied = rng.random_range(1..=voters);
            let target = FaultTarget::Server(copied);
            if voters < 3 || chance(rng, 200) {
                self.add(at, InjectedFault::ForeignLeader { target, down: down(rng) });
                continue;
            }
            let age = between(rng, Time::millis(500), Time::secs(4));
            self.add(at, InjectedFault::OldCopy { target, age });

            // A minority misses the writes that the copy lacks. Afterwards it may only reach the restored server, with
            // which it is a quorum.
            let others = (1..=voters).filter(|id| *id != copied);
            let stale: Vec<u32> = others.clone().take((voters / 2) as usize).collect();
            let current: Vec<u32> = others.filter(|id| !stale.contains(id)).chain([copied]).collect();
            // The restored server may get a message from a leader before it loses contact.
            let lasts =
                age + between(rng, Time::ZERO, self.shape.tick.times(self.shape.heartbeat_ticks.into()).times(2));
            self.add(at, InjectedFault::Partition { sides: vec![stale.clone(), current.clone()], lasts });
            if chance(rng, 700) {
                let sides = vec![stale.into_iter().chain([copied]).collect(), current];
                self.add(at + lasts, InjectedFault::Partition { sides, lasts: Time::secs(3) });
            }
        }
    }

    /// Whether this is neither a plan without faults, nor one that checks deadlines which allow no further fault.
    fn allows_further_faults(&self) -> bool {
        !self.faults.is_empty() && !self.has_strict_deadlines()
    }
}
