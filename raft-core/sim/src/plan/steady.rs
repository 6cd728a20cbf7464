//! Draws plans with narrow links (faults N12, S14).

use rand::RngExt;

use super::draw::pick;
use super::{FaultTarget, InjectedFault, RunPlan, ScheduledFault, SteadyLoad};
use crate::time::{Rng, Time, between, chance};

impl RunPlan {
    /// Returns a plan without faults, in which large commands and snapshots cross links of 2 Mbit/s with a round trip of
    /// 100 ms. Each command needs more than an election timeout.
    #[must_use]
    pub fn steady(seed: u64, voters: u32) -> Self {
        let mut plan = Self::calm(seed, voters);
        let shape = &mut plan.shape;
        shape.steady = Some(SteadyLoad { command_bytes: 200_000, snapshot_bytes: 600_000, command_time: Time::ZERO });
        shape.election_ticks = 15;
        shape.heartbeat_ticks = 3;
        shape.duration = Time::secs(70);
        shape.think = Time::millis(200);
        shape.network.capacity = Some(250);
        shape.network.latency_min = Time::millis(50);
        shape.network.is_stream = true;
        shape.network.has_control_lane = true;
        shape.limits.snapshot_every_bytes = Some(50_000);
        shape.limits.tail_entries = 0;
        shape.limits.segment_bytes = 256 << 10;
        plan
    }

    /// Makes half of the links with a limited capacity streams, and replaces a few plans by steady ones.
    pub(super) fn narrow_links(&mut self, rng: &mut Rng) {
        if chance(rng, 50) {
            *self = Self::draw_steady(self.seed, rng);
        } else if self.shape.network.capacity.is_some() {
            self.shape.network.is_stream = chance(rng, 500);
            self.shape.network.has_control_lane = chance(rng, 500);
        }
    }

    /// One server is absent now and then, early enough to catch up before the end.
    fn draw_steady(seed: u64, rng: &mut Rng) -> Self {
        let mut plan = Self::steady(seed, pick(rng, &[3, 3, 5]));
        let shape = &mut plan.shape;
        shape.steady = Some(SteadyLoad {
            command_bytes: rng.random_range(10_000..=200_000),
            snapshot_bytes: rng.random_range(0..=600_000),
            command_time: Time::micros(pick(rng, &[0, 100, 1_000])),
        });
        shape.network.latency_min = Time::millis(pick(rng, &[1, 10, 50]));
        shape.network.has_control_lane = chance(rng, 500);
        shape.limits.max_chunk_bytes = pick(rng, &[64 << 10, 256 << 10]);
        shape.machine_task = Time::micros(pick(rng, &[0, 50]));
        shape.snapshot_task = Time::millis(pick(rng, &[0, 1, 100]));
        let target = FaultTarget::Server(rng.random_range(1..=shape.voters));
        for _ in 0..rng.random_range(1..=2) {
            let at = between(rng, Time::secs(6), Time::secs(15));
            let lasts = between(rng, Time::ZERO, Time::secs(15));
            let fault = if chance(rng, 500) {
                InjectedFault::Crash { target, down: lasts }
            } else {
                InjectedFault::Isolate { target, lasts }
            };
            plan.faults.push(ScheduledFault { at, fault });
        }
        plan
    }
}
