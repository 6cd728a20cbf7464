//! Draws a plan from a seed.
//!
//! Each seed has its own cluster and its own selection of faults (swarm testing, Groce et al., 2012). If every fault
//! were possible in every run, no run would get far enough to show the bugs that need only one of them.
//!
//! Any change to the order or the number of random choices gives every seed another plan; a test detects this.

use std::iter::repeat_n;

use raft_core::NodeId;
use raft_core::config::MembershipChange;
use raft_core::replica::ClusterRequest;
use rand::RngExt;

use super::scenarios::FaultScenario;
use super::{
    ClusterShape, DiskProfile, FaultTarget, FirstStart, InjectedFault, NetworkProfile, RunPlan, ScheduledFault,
    ServerLimits, number_of,
};
use crate::network::address;
use crate::time::{Rng, Time, between, chance, exponential, rng};

impl RunPlan {
    /// Returns the plan of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let stream = |part| rng(seed, part);
        let rng = &mut stream("plan");
        let mut shape = shape(rng);
        shape.limits.segment_bytes = pick(&mut stream("segments"), &[1 << 10, 4 << 10, 16 << 10, 64 << 10]);
        let faults = FaultMix::draw(&shape, rng);
        faults.scenarios.iter().for_each(|scenario| scenario.prepare(&mut shape.limits));
        let faults = faults.schedule(shape.duration, rng);
        let mut plan = Self { seed, shape, faults };
        plan.strand_leaders(&mut stream("stranded leaders"));
        plan.alter_states(&mut stream("states"));
        plan.slow_down_disks(&mut stream("disks"));
        plan.refuse_resources(&mut stream("resources"));
        plan.slow_down_machines(&mut stream("machines"));
        plan.add_disasters(&mut stream("disasters"));
        plan.add_routine_events(&mut stream("routine"));
        plan.change_apply(&mut stream("changed apply"));
        plan.add_groups(&mut stream("groups"));
        plan.hang_machines(&mut stream("hung machines"));
        plan.narrow_links(&mut stream("narrow links"));
        plan.shape.has_moves = chance(&mut stream("moves"), 500);
        plan.follow_recipes(&mut stream("recipes"));
        plan.disturb_first_start(&mut stream("first start"));
        plan.add_old_copies(&mut stream("old copies"));
        plan.limit_bytes_in_flight(&mut stream("bytes in flight"));
        plan.pause_lease_holders(&mut stream("paused leases"));
        plan.add_rare_scenarios(&mut stream("rare scenarios"));
        plan.keep_only_requests(&mut stream("only requests"));
        plan.repeat_old_copies(&mut stream("series of old copies"));
        plan.isolate_incidents(&mut stream("incidents"));
        plan.enlarge_ids(&mut stream("large ids"));
        plan.faults.sort_by_key(|timed| timed.at);
        plan
    }

    /// In some plans the servers have large ids. One of them must be a founder, or the cluster might refuse the others.
    fn enlarge_ids(&mut self, rng: &mut Rng) {
        let shape = &mut self.shape;
        shape.has_large_ids = shape.voters > 1 && chance(rng, 200);
        let enlarge = |id: &mut NodeId| *id = shape.id_of(number_of(*id));
        for ScheduledFault { fault, .. } in &mut self.faults {
            let InjectedFault::Request { change, .. } = fault else { continue };
            match change {
                ClusterRequest::AddVoter { id, address: at } | ClusterRequest::AddLearner { id, address: at } => {
                    enlarge(id);
                    *at = address(*id);
                }
                ClusterRequest::Promote { id }
                | ClusterRequest::Remove { id }
                | ClusterRequest::TransferLeadership { target: Some(id) } => enlarge(id),
                ClusterRequest::SetMembers(change) => {
                    change.voters.iter_mut().chain(&mut change.learners).for_each(enlarge);
                }
                _ => {}
            }
        }
    }

    /// Slows the clock of the leader during some partitions. In a minority, it then still leads after the others have
    /// replaced it, and its side must serve no read (fault R3).
    fn strand_leaders(&mut self, rng: &mut Rng) {
        // Leader leases rely on correct clocks.
        if self.shape.limits.lease_drift.is_some() {
            return;
        }
        for ScheduledFault { at, fault } in self.faults.clone() {
            if let InjectedFault::Partition { lasts, .. } = fault
                && chance(rng, 300)
            {
                let fault = InjectedFault::Drift { target: FaultTarget::Leader, permille: 300, lasts };
                self.faults.push(ScheduledFault { at, fault });
            }
        }
    }

    /// Pauses leaders that have a lease, which must have ended by the time they resume (fault R4).
    fn pause_lease_holders(&mut self, rng: &mut Rng) {
        if self.shape.limits.lease_drift.is_some() && !self.faults.is_empty() && !self.has_strict_deadlines() {
            self.add_some(rng, |_, rng| InjectedFault::Pause { target: FaultTarget::Leader, lasts: lasts(rng) });
        }
    }

    /// Some plans only keep the requests of their operator, in a calm cluster. No timeout may hide a lost request there.
    fn keep_only_requests(&mut self, rng: &mut Rng) {
        let requests: Vec<ScheduledFault> = self.faults.iter().filter(|timed| timed.is_request()).cloned().collect();
        if !requests.is_empty() && chance(rng, 60) {
            let ClusterShape { voters, others, duration, think, .. } = self.shape;
            let shape = ClusterShape { others, duration, think, ..Self::calm(self.seed, voters).shape };
            *self = Self { seed: self.seed, shape, faults: requests };
        }
    }

    /// In some plans a few small batches are already a backlog, which a server sends in several polls (fault P4).
    fn limit_bytes_in_flight(&mut self, rng: &mut Rng) {
        // A steady run must fill its links.
        if self.shape.steady.is_none() && chance(rng, 200) {
            self.shape.limits.max_inflight_bytes = pick(rng, &[300, 1_000]);
        }
    }

    /// In some plans the operator continues with one server (faults M12, M13). Its state must not be altered, because it
    /// becomes the only voter.
    fn add_disasters(&mut self, rng: &mut Rng) {
        let is_altered = |timed: &ScheduledFault| matches!(timed.fault, InjectedFault::AlteredState { .. });
        if self.faults.is_empty() || self.faults.iter().any(is_altered) || chance(rng, 750) {
            return;
        }
        for _ in 0..rng.random_range(1..=3) {
            let at = between(rng, Time::ZERO, self.shape.duration);
            let target = FaultTarget::Server(rng.random_range(1..=self.shape.voters));
            let down = down(rng);
            let lasts = between(rng, Time::millis(500), Time::secs(8));
            // A survivor that was isolated lacks writes. Wiped servers that cannot reach it must create no cluster.
            let (fault, isolated_from) = match rng.random_range(0..4) {
                0 => (InjectedFault::ForcedRecovery { target, down }, at - lasts),
                1 => (InjectedFault::Restore { target, down }, at - lasts),
                _ => (InjectedFault::WipedMajority { target, lasts }, at + Time::micros(1)),
            };
            self.faults.push(ScheduledFault { at, fault });
            if chance(rng, 500) {
                let fault = InjectedFault::Isolate { target, lasts: between(rng, Time(lasts.0 / 2), lasts) };
                self.faults.push(ScheduledFault { at: isolated_from, fault });
            }
        }
    }

    /// In some plans the operator creates the cluster with `init`, or replaces one disk after another, as
    /// the pages in docs/operations describe.
    fn follow_recipes(&mut self, rng: &mut Rng) {
        // A host creates its groups in another way.
        if self.shape.hosting.is_some() || self.has_strict_deadlines() {
            return;
        }
        self.shape.begins_with_init = self.shape.others == 0 && chance(rng, 500);
        if !self.faults.is_empty() && chance(rng, 200) {
            for _ in 0..rng.random_range(1..=3) {
                let fault = InjectedFault::RollingReplacement { lasts: between(rng, Time::ZERO, Time::secs(6)) };
                self.faults.push(ScheduledFault { at: between(rng, Time::ZERO, self.shape.duration), fault });
            }
        }
    }

    /// Whether this plan checks deadlines that allow no further fault.
    pub(super) fn has_strict_deadlines(&self) -> bool {
        let is_only_hang = matches!(self.faults[..], [ScheduledFault { fault: InjectedFault::HungMachine { .. }, .. }]);
        self.shape.steady.is_some() || is_only_hang
    }

    /// Some plans also have the events of a normal day: broken connections, planned restarts, backups and
    /// elections that the application starts.
    fn add_routine_events(&mut self, rng: &mut Rng) {
        if !self.faults.is_empty() && chance(rng, 300) {
            self.add_some(rng, |target, rng| match rng.random_range(0..5) {
                0 => InjectedFault::PlannedRestart { target, down: down(rng) },
                1 => InjectedFault::Backup { target },
                2 => InjectedFault::Campaign { target },
                _ => InjectedFault::Disconnect { target, is_refused: chance(rng, 300) },
            });
        }
    }

    /// In a few plans, every sync takes up to three election timeouts (fault E15).
    fn slow_down_disks(&mut self, rng: &mut Rng) {
        // Few plans have a single voter. It campaigns as soon as it restarts, so a slow disk matters more there.
        if chance(rng, if self.shape.voters == 1 { 500 } else { 80 }) {
            let election = self.shape.tick.times(u64::from(self.shape.election_ticks));
            self.shape.disk.sync_min = between(rng, Time(election.0 / 4), election.times(3));
        }
    }

    /// In some plans, each task of the state machine takes up to three election timeouts (fault P4).
    fn slow_down_machines(&mut self, rng: &mut Rng) {
        let election = self.shape.tick.times(u64::from(self.shape.election_ticks));
        self.shape.machine_task = if chance(rng, 100) {
            between(rng, Time::ZERO, election.times(3))
        } else {
            Time::micros(pick(rng, &[0, 50, 50, 500, 5_000]))
        };
        self.shape.snapshot_task = Time::millis(pick(rng, &[0, 0, 1, 10, 100]));
    }

    /// In some plans, state machines hang (fault A6). A few plans are replaced by one without other faults, in which the leader
    /// must hand over in time.
    fn hang_machines(&mut self, rng: &mut Rng) {
        if chance(rng, 20) {
            let lasts = between(rng, Time::secs(2), Time::secs(8));
            let fault = InjectedFault::HungMachine { target: FaultTarget::Leader, lasts };
            *self =
                Self::calm(self.seed, pick(rng, &[2, 3, 3, 5])).with(between(rng, Time::secs(1), Time::secs(4)), fault);
        } else if !self.faults.is_empty() && chance(rng, 100) {
            self.add_some(rng, |target, rng| InjectedFault::HungMachine { target, lasts: lasts(rng) });
        }
    }

    /// The operating system refuses resources for a moment (fault D13).
    fn refuse_resources(&mut self, rng: &mut Rng) {
        let ClusterShape { voters, others, duration, .. } = self.shape;
        if self.faults.is_empty() || chance(rng, 800) {
            return;
        }
        for _ in 0..rng.random_range(1..=8) {
            let target = FaultTarget::Server(rng.random_range(1..=voters + others));
            let fault = InjectedFault::LackingResources { target, lasts: lasts(rng) };
            self.faults.push(ScheduledFault { at: between(rng, Time::ZERO, duration), fault });
        }
    }

    /// Changes only plans in which servers compare their states and no server is ever the only voter.
    fn alter_states(&mut self, rng: &mut Rng) {
        let ClusterShape { voters, others, duration, .. } = self.shape;
        let has_single_voter = |timed: &ScheduledFault| matches!(&timed.fault, InjectedFault::Membership { voters, .. } if voters.len() < 2);
        let is_compared = self.shape.limits.state_digest_every.is_some();
        let has_peers = voters >= 3 && !self.faults.iter().any(has_single_voter);
        if !is_compared || !has_peers || self.faults.is_empty() || chance(rng, 500) {
            return;
        }
        for _ in 0..rng.random_range(1..=8) {
            let at = between(rng, Time::ZERO, duration);
            let server = rng.random_range(1..=voters + others);
            let target = if chance(rng, 300) { FaultTarget::Leader } else { FaultTarget::Server(server) };
            self.faults.push(ScheduledFault { at, fault: InjectedFault::AlteredState { target } });
        }
    }
}

fn shape(rng: &mut Rng) -> ClusterShape {
    let voters = pick(rng, &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]);
    let others = pick(rng, &[0, 0, 1, 1, 2]);
    let heartbeat_ticks = rng.random_range(1..=3);
    let election_ticks = heartbeat_ticks * rng.random_range(4..=6);
    let tick = Time::millis(pick(rng, &[10, 20, 20, 50]));
    // With slower disks elections would time out.
    let slowest = Time(tick.0.saturating_mul(u64::from(election_ticks)) / 12);
    ClusterShape {
        application: None,
        voters,
        others,
        duration: between(rng, Time::secs(20), Time::secs(160)),
        tick,
        election_ticks,
        heartbeat_ticks,
        batch_window: Time::micros(pick(rng, &[0, 50, 500])),
        network: network(rng),
        disk: DiskProfile {
            sync_min: Time::micros(pick(rng, &[20, 100, 100, 1_000])),
            sync_mean: pick(rng, &[Time::micros(50), Time::micros(500), Time::micros(500), Time::millis(5), slowest]),
            capacity: None,
        },
        machine_task: Time::ZERO,
        snapshot_task: Time::ZERO,
        limits: limits(rng),
        clients: rng.random_range(1..=6),
        think: Time::millis(pick(rng, &[20, 100, 100, 400])),
        hang_ups: None,
        steady: None,
        hosting: None,
        has_moves: false,
        begins_with_init: false,
        has_large_ids: false,
        only_wrong_clock: None,
        first_start: FirstStart::Ordinary,
    }
}

fn network(rng: &mut Rng) -> NetworkProfile {
    let rough = chance(rng, 600);
    let mut permille = |most: u32| if rough && chance(rng, 600) { rng.random_range(0..=most) } else { 0 };
    let loss = permille(300);
    let duplication = permille(500);
    let late = permille(300);
    NetworkProfile {
        latency_min: Time::micros(pick(rng, &[50, 200, 1_000, 5_000])),
        latency_mean: Time::micros(pick(rng, &[100, 500, 2_000, 10_000])),
        loss,
        duplication,
        late: if chance(rng, 500) { late } else { late / 6 },
        late_max: Time::millis(pick(rng, &[20, 100, 500, 3_000])),
        in_order: chance(rng, 500),
        capacity: chance(rng, 200).then(|| pick(rng, &[20, 100, 1_000])),
        is_stream: false,
        has_control_lane: false,
    }
}

fn limits(rng: &mut Rng) -> ServerLimits {
    ServerLimits {
        max_append_bytes: pick(rng, &[1, 200, 2_000, 512 << 10]),
        max_inflight: pick(rng, &[1, 2, 8, 32]),
        max_inflight_bytes: super::shape::max_inflight_bytes(),
        max_uncommitted_bytes: pick(rng, &[2_000, 20_000, 1 << 20]),
        max_apply_bytes: pick(rng, &[1, 500, 16 << 20]),
        cache_bytes: pick(rng, &[0, 500, 4 << 20]),
        max_chunk_bytes: pick(rng, &[150, 500, 256 << 10]),
        tail_entries: pick(rng, &[0, 3, 50, 4096]),
        max_state_bytes: None,
        max_command_bytes: None,
        max_batch_bytes: pick(rng, &[100, 1_000, 1 << 20]),
        snapshot_every_bytes: chance(rng, 600).then(|| pick(rng, &[2_000, 10_000, 50_000])),
        state_digest_every: pick(rng, &[Some(1), Some(4), Some(16), Some(64), None]),
        lease_drift: chance(rng, 200).then_some(1),
        segment_bytes: 0,
    }
}

struct FaultMix {
    servers: u32,
    voters: u32,
    kinds: Vec<(usize, DrawFault)>,
    scenarios: Vec<FaultScenario>,
    election: Time,
    every: Time,
    /// How many faults, in thousandths, follow the previous one at once. Many bugs need two faults at the same time.
    together: u32,
}

type DrawFault = fn(&FaultMix, &mut Rng) -> InjectedFault;

const CLOCK_FAULTS: [(usize, DrawFault); 3] = [
    (3, |faults, rng| InjectedFault::Pause { target: faults.target(rng), lasts: lasts(rng) }),
    (2, |faults, rng| InjectedFault::Drift {
        target: faults.target(rng),
        permille: pick(rng, &[300, 800, 950, 1_050, 1_300, 3_000]),
        lasts: lasts(rng).times(3),
    }),
    (2, |faults, rng| InjectedFault::Jump { target: faults.target(rng), ticks: pick(rng, &[2, 10, 30, 100]) }),
];

const OTHER_FAULTS: [(usize, DrawFault); 21] = [
    (6, |faults, rng| InjectedFault::Crash { target: faults.target(rng), down: down(rng) }),
    (4, |faults, rng| InjectedFault::CrashAtWrite {
        target: faults.target(rng),
        writes: rng.random_range(1..=5),
        durable: chance(rng, 500),
        down: down(rng),
    }),
    (4, |faults, rng| InjectedFault::Partition { sides: faults.sides(rng), lasts: lasts(rng) }),
    (3, |faults, rng| InjectedFault::Isolate { target: faults.target(rng), lasts: lasts(rng) }),
    (3, |faults, rng| InjectedFault::OneWay {
        target: faults.target(rng),
        outgoing: chance(rng, 500),
        lasts: lasts(rng),
    }),
    (1, |_, rng| InjectedFault::Chain { lasts: lasts(rng) }),
    (3, |faults, rng| InjectedFault::Clog { from: faults.server(rng), to: faults.server(rng), lasts: lasts(rng) }),
    (2, |faults, rng| InjectedFault::SlowDisk {
        target: faults.target(rng),
        factor: pick(rng, &[3, 20, 100]),
        lasts: lasts(rng),
    }),
    (2, |faults, rng| InjectedFault::StuckDisk { target: faults.target(rng), lasts: lasts(rng) }),
    (2, |faults, rng| InjectedFault::FailedWrite { target: faults.target(rng), down: down(rng) }),
    (2, |faults, rng| InjectedFault::FailedReads { target: faults.target(rng), lasts: lasts(rng) }),
    (1, |faults, rng| InjectedFault::FullDisk { target: faults.target(rng), lasts: lasts(rng) }),
    (2, |faults, rng| InjectedFault::BitRot { target: faults.target(rng), down: down(rng) }),
    (2, |faults, rng| InjectedFault::LostEntries { target: faults.target(rng), down: down(rng) }),
    (2, |faults, rng| InjectedFault::LostFiles { target: faults.target(rng), down: down(rng), torn: chance(rng, 850) }),
    (2, |faults, rng| InjectedFault::FalseReport { target: FaultTarget::Server(faults.server(rng)) }),
    (4, FaultMix::membership),
    (6, FaultMix::request),
    (3, |faults, rng| InjectedFault::Transfer { to: faults.server(rng) }),
    (1, |_, _| InjectedFault::HandOver),
    (3, |faults, rng| InjectedFault::Snapshot { target: faults.target(rng) }),
];

impl FaultMix {
    fn draw(shape: &ClusterShape, rng: &mut Rng) -> Self {
        let calm = chance(rng, 50);
        let has_leases = shape.limits.lease_drift.is_some();
        let clocks = CLOCK_FAULTS.into_iter().filter(|_| !has_leases);
        let kinds = OTHER_FAULTS.into_iter().chain(clocks).filter(|_| chance(rng, 500) && !calm).collect();
        let scenarios = if calm { Vec::new() } else { FaultScenario::draw(rng) };
        let every = Time::millis(pick(rng, &[300, 1_000, 1_000, 3_000, 8_000]));
        let together = pick(rng, &[0, 0, 200, 500]);
        let election = Time(shape.tick.0.saturating_mul(u64::from(shape.election_ticks)));
        let servers = shape.voters + shape.others;
        let voters = shape.voters;
        Self { servers, voters, kinds, scenarios, election, every, together }
    }

    fn schedule(&self, duration: Time, rng: &mut Rng) -> Vec<ScheduledFault> {
        let mut faults = Vec::new();
        let mut at = Time::ZERO;
        while at < duration && !self.kinds.is_empty() {
            let every = if chance(rng, self.together) { TOGETHER } else { self.every };
            at = exponential(rng, at + Time::millis(1), every);
            if chance(rng, SCENARIO_PERMILLE) && !self.scenarios.is_empty() {
                let scenario = (pick(rng, &self.scenarios).faults)(self.voters, self.election, rng);
                let end = scenario.last().map_or(Time::ZERO, |(after, _)| *after);
                faults.extend(scenario.into_iter().map(|(after, fault)| ScheduledFault { at: at + after, fault }));
                at = at + end;
                continue;
            }
            let fault = self.draw_fault(rng);
            let next = if chance(rng, self.together) { self.aggravating_faults(&fault, rng) } else { Vec::new() };
            faults.push(ScheduledFault { at, fault });
            for fault in next {
                at = exponential(rng, at + Time::micros(200), Time::millis(2));
                faults.push(ScheduledFault { at, fault });
            }
        }
        faults.retain(|timed| timed.at < duration);
        faults
    }

    fn draw_fault(&self, rng: &mut Rng) -> InjectedFault {
        let weighted = self.kinds.iter().flat_map(|(weight, kind)| repeat_n(*kind, *weight));
        pick(rng, &weighted.collect::<Vec<_>>())(self, rng)
    }

    /// Returns faults that make the previous one worse.
    fn aggravating_faults(&self, fault: &InjectedFault, rng: &mut Rng) -> Vec<InjectedFault> {
        let lasts = lasts(rng);
        match fault {
            InjectedFault::Transfer { to } => {
                let target = if chance(rng, 500) { FaultTarget::Leader } else { FaultTarget::Server(*to) };
                vec![InjectedFault::Isolate { target, lasts }]
            }
            // The leader returns while its writes are still in progress.
            InjectedFault::StuckDisk { target: FaultTarget::Leader, lasts }
            | InjectedFault::SlowDisk { target: FaultTarget::Leader, lasts, .. } => {
                vec![InjectedFault::Isolate { target: FaultTarget::Leader, lasts: Time(lasts.0 / 2) }]
            }
            InjectedFault::FailedReads { target, .. } => {
                vec![InjectedFault::Crash { target: *target, down: between(rng, Time::millis(10), Time::millis(30)) }]
            }
            InjectedFault::CrashAtWrite { target: target @ FaultTarget::Leader, down, .. } => {
                vec![InjectedFault::CrashAtWrite { target: *target, writes: 1, durable: chance(rng, 500), down: *down }]
            }
            InjectedFault::Request { .. } if chance(rng, 500) => vec![self.request(rng)],
            InjectedFault::Request { .. } => vec![InjectedFault::Isolate { target: FaultTarget::Leader, lasts }],
            InjectedFault::Membership { voters, .. } => {
                let outsider = (1..=self.servers).find(|id| !voters.contains(id));
                let target = outsider.map_or(FaultTarget::Leader, FaultTarget::Server);
                let mut next = vec![InjectedFault::Isolate { target, lasts }];
                next.extend(outsider.map(|to| InjectedFault::Transfer { to }));
                if chance(rng, 400) {
                    // A second change while the first one is in progress.
                    next.insert(0, self.membership(rng));
                }
                next
            }
            _ => Vec::new(),
        }
    }

    fn server(&self, rng: &mut Rng) -> u32 {
        rng.random_range(1..=self.servers)
    }

    fn target(&self, rng: &mut Rng) -> FaultTarget {
        if chance(rng, 400) { FaultTarget::Leader } else { FaultTarget::Server(self.server(rng)) }
    }

    fn sides(&self, rng: &mut Rng) -> Vec<Vec<u32>> {
        let count = pick(rng, &[2, 2, 2, 3]);
        let mut sides = vec![Vec::new(); count];
        for server in 1..=self.servers {
            if let Some(side) = sides.get_mut(rng.random_range(0..count)) {
                side.push(server);
            }
        }
        if chance(rng, 250) {
            let bridge = self.server(rng);
            for side in sides.iter_mut().filter(|side| !side.contains(&bridge)) {
                side.push(bridge);
            }
        }
        sides
    }

    fn request(&self, rng: &mut Rng) -> InjectedFault {
        let change = cluster_request(self.servers, rng);
        InjectedFault::Request { target: self.target(rng), change }
    }

    fn membership(&self, rng: &mut Rng) -> InjectedFault {
        let keep = pick(rng, &[500, 700, 900]);
        let mut voters: Vec<u32> = (1..=self.servers).filter(|_| chance(rng, keep)).collect();
        if voters.is_empty() {
            voters = (1..=self.voters).collect();
        }
        let learners = (1..=self.servers).filter(|id| !voters.contains(id) && chance(rng, 500)).collect();
        InjectedFault::Membership { voters, learners, catch_up: chance(rng, 500) }
    }
}

const SCENARIO_PERMILLE: u32 = 145;

const TOGETHER: Time = Time::millis(10);

/// Draws a request to change the members or the leader.
pub(super) fn cluster_request(servers: u32, rng: &mut Rng) -> ClusterRequest {
    let id = NodeId::from(rng.random_range(1..=servers));
    match rng.random_range(0..10) {
        0..3 => ClusterRequest::AddVoter { id, address: address(id) },
        3 => {
            let (voters, learners) =
                (1..=servers).map(NodeId::from).partition(|server| *server == id || chance(rng, 700));
            ClusterRequest::SetMembers(MembershipChange { voters, learners, catch_up: true, addresses: Vec::new() })
        }
        4 => ClusterRequest::AddLearner { id, address: address(id) },
        5 => ClusterRequest::Promote { id },
        6..8 => ClusterRequest::Remove { id },
        _ => ClusterRequest::TransferLeadership { target: chance(rng, 700).then_some(id) },
    }
}

pub(super) fn down(rng: &mut Rng) -> Time {
    if chance(rng, 600) {
        between(rng, Time::millis(10), Time::millis(30))
    } else {
        exponential(rng, Time::millis(30), Time::secs(2))
    }
}

fn lasts(rng: &mut Rng) -> Time {
    let mean = Time::millis(pick(rng, &[100, 1_000, 3_000]));
    exponential(rng, Time::millis(10), mean)
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, of: &[T]) -> T {
    let at = rng.random_range(0..of.len());
    #[allow(clippy::indexing_slicing, reason = "drawn below its length")]
    of[at]
}
