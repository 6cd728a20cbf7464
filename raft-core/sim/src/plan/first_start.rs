//! Draws how a cluster begins, and the faults during its first start.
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
        } else if shape.creates_groups() && shape.voters > 1 && chance(rng, 500) {
            shape.first_start = FirstStart::OneOpens(rng.random_range(1..=shape.voters));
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

    /// Whether this is neither a plan without faults, nor one that checks deadlines which allow no further fault.
    pub(super) fn allows_further_faults(&self) -> bool {
        !self.faults.is_empty() && !self.has_strict_deadlines()
    }
}
