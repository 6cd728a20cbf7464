//! Draws plans that look for lost requests (`world/liveness.rs`).
//!
//! In an ordinary plan, the next crash or election usually hides a lost request before its deadline, and the operator
//! rarely has a request open when a server halts. These plans instead have short *incidents* in a fast cluster. They
//! come in rounds, each of which ends with enough quiet time for a lost request to miss its deadline.

use raft_core::LogIndex;
use raft_core::machine::{ApplyStep, MachineCall};
use raft_core::replica::ClusterRequest;
use rand::RngExt;

use super::calm::FAST_TASK_MAX;
use super::draw::{cluster_request, pick};
use super::{FaultTarget, InjectedFault, RunPlan, ScheduledFault};
use crate::time::{Rng, Time, between, chance};

impl RunPlan {
    /// Replaces a few plans by a series of incidents.
    pub(super) fn isolate_incidents(&mut self, rng: &mut Rng) {
        if !chance(rng, 80) {
            return;
        }
        *self = Self::calm(self.seed, pick(rng, &[3, 3, 5]));
        let shape = &mut self.shape;
        shape.others = pick(rng, &[0, 0, 1]);
        shape.duration = ROUND.times(ROUNDS) + GAP;
        shape.clients = 6;
        shape.think = Time::millis(100);
        shape.machine_task = pick(rng, &[Time::ZERO, FAST_TASK_MAX]);
        shape.limits.snapshot_every_bytes = Some(100_000);
        // With these limits, any two waiting commands are a backlog.
        if chance(rng, 700) {
            shape.limits.max_batch_bytes = 1;
            shape.limits.max_inflight_bytes = 100;
        }
        // A halt must answer its requests at once, so only the last incident of a round needs quiet time.
        for round in 0..ROUNDS {
            let start = ROUND.times(round) + GAP;
            self.add_halt(start, rng);
            self.add_halt(start + GAP, rng);
            self.add_cut(start + GAP.times(2), rng);
        }
    }

    /// Lets requests pile up on a server that can't send, and then makes it halt.
    fn add_halt(&mut self, start: Time, rng: &mut Rng) {
        let target = self.draw_target(rng);
        let halts_at = start + between(rng, Time::ZERO, REQUEST_WINDOW);
        self.add(start, InjectedFault::OneWay { target, outgoing: true, lasts: REQUEST_WINDOW });
        self.add(halts_at, InjectedFault::FailedWrite { target, down: REQUEST_WINDOW });
        // The snapshot makes sure that the server writes something.
        self.add(halts_at, InjectedFault::Snapshot { target });
        self.add_requests(start, target, rng);
    }

    /// Usually cuts off a server for a moment. Either way, the operator requests a snapshot and a few other things.
    fn add_cut(&mut self, start: Time, rng: &mut Rng) {
        let target = self.draw_target(rng);
        let lasts = between(rng, Time::millis(200), GAP);
        match rng.random_range(0..5) {
            // The leader refuses proposals during this transfer. It fails, so no election makes anyone resend them.
            0 | 1 => {
                let to = rng.random_range(1..=self.shape.voters);
                self.add(start, InjectedFault::Isolate { target: FaultTarget::Server(to), lasts });
                self.add(start, InjectedFault::Transfer { to });
            }
            2 | 3 => self.add(start, InjectedFault::OneWay { target, outgoing: chance(rng, 500), lasts }),
            _ => {}
        }
        self.add(start, InjectedFault::Snapshot { target });
        self.add_requests(start, target, rng);
    }

    fn add_requests(&mut self, start: Time, target: FaultTarget, rng: &mut Rng) {
        for _ in 0..rng.random_range(0..=3) {
            let at = start + between(rng, Time::ZERO, REQUEST_WINDOW);
            self.add(at, operator_request(target, self.shape.voters + self.shape.others, rng));
        }
    }

    fn draw_target(&self, rng: &mut Rng) -> FaultTarget {
        let server = FaultTarget::Server(rng.random_range(1..=self.shape.voters));
        if chance(rng, 300) { FaultTarget::Leader } else { server }
    }

    pub(super) fn add(&mut self, at: Time, fault: InjectedFault) {
        self.faults.push(ScheduledFault { at, fault });
    }
}

fn operator_request(target: FaultTarget, servers: u32, rng: &mut Rng) -> InjectedFault {
    // Nothing panics in a simulation, so the leader must refuse to skip this step.
    let step = ApplyStep { index: LogIndex(1), call: MachineCall::Advance };
    match rng.random_range(0..7) {
        0 | 1 => InjectedFault::PlannedRestart { target, down: Time::millis(20) },
        2 => InjectedFault::Request { target, change: ClusterRequest::Skip(step) },
        3 => InjectedFault::Request { target, change: ClusterRequest::ResumeTimers },
        _ => InjectedFault::Request { target, change: cluster_request(servers, rng) },
    }
}

/// The time in which an incident's requests arrive. It is less than an election timeout (200 ms), after which most of
/// them would be refused.
const REQUEST_WINDOW: Time = Time::millis(150);

/// The time between the incidents of a round. It is enough for a restart and an election.
const GAP: Time = Time::millis(700);

/// The length of a round: three gaps, the deadline of a request (4.8 s), and some time to recover.
const ROUND: Time = Time::millis(7_500);

/// With this many rounds, a run lasts about as long as an ordinary one.
const ROUNDS: u64 = 12;
