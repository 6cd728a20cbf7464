//! Scenarios: sequences of faults whose order and timing matter. Independent random faults hardly ever produce them.

use rand::RngExt;

use super::{FaultTarget, InjectedFault, RunPlan, ScheduledFault, ServerLimits};
use crate::time::{Rng, Time, between, chance};

#[derive(Clone, Copy)]
pub(super) struct FaultScenario {
    /// Returns each fault with its time since the beginning of the scenario, in ascending order. The arguments are the
    /// number of voters and the election timeout.
    pub(super) faults: fn(u32, Time, &mut Rng) -> Vec<(Time, InjectedFault)>,
    needs: Option<SnapshotTransfer>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotTransfer {
    ManyChunks,
    OneChunk,
}

const SCENARIOS: [FaultScenario; 8] = [
    FaultScenario { faults: leader_returns, needs: None },
    FaultScenario { faults: leader_writes_on, needs: None },
    FaultScenario { faults: target_is_removed, needs: None },
    FaultScenario {
        faults: |voters, election, rng| repeat(3, election, || snapshot_is_interrupted(voters, election, rng)),
        needs: Some(SnapshotTransfer::ManyChunks),
    },
    FaultScenario {
        faults: |voters, election, rng| repeat(3, election, || snapshot_is_interrupted(voters, election, rng)),
        needs: Some(SnapshotTransfer::ManyChunks),
    },
    FaultScenario {
        faults: |voters, election, rng| repeat(2, election, || snapshot_is_overtaken(voters, election, rng)),
        needs: Some(SnapshotTransfer::OneChunk),
    },
    FaultScenario {
        faults: |voters, election, rng| repeat(2, election, || snapshot_is_overtaken(voters, election, rng)),
        needs: Some(SnapshotTransfer::OneChunk),
    },
    FaultScenario {
        faults: |voters, election, rng| repeat(4, election, || snapshot_meets_its_entry(voters, election, rng)),
        needs: Some(SnapshotTransfer::OneChunk),
    },
];

impl FaultScenario {
    pub(super) fn draw(rng: &mut Rng) -> Vec<Self> {
        let snapshots = if chance(rng, 430) { SnapshotTransfer::ManyChunks } else { SnapshotTransfer::OneChunk };
        let is_possible = |scenario: &Self| scenario.needs.is_none_or(|needs| needs == snapshots);
        SCENARIOS.into_iter().filter(|_| chance(rng, 550)).filter(is_possible).collect()
    }

    pub(super) fn prepare(self, limits: &mut ServerLimits) {
        match self.needs {
            None => {}
            Some(SnapshotTransfer::ManyChunks) => {
                limits.tail_entries = limits.tail_entries.min(3);
                limits.max_chunk_bytes = 100;
            }
            Some(SnapshotTransfer::OneChunk) => {
                limits.tail_entries = 0;
                limits.max_chunk_bytes = 256 << 10;
                limits.max_inflight = limits.max_inflight.max(8);
            }
        }
    }
}

impl RunPlan {
    /// A few plans repeat one further scenario, for a branch that the other faults rarely reach.
    pub(super) fn add_rare_scenarios(&mut self, rng: &mut Rng) {
        if self.shape.voters < 3 || self.faults.is_empty() || self.has_strict_deadlines() {
            return;
        }
        let shape = &mut self.shape;
        let election = shape.tick.times(u64::from(shape.election_ticks));
        let scenario = if chance(rng, 50) {
            lost_disk_responds_late
        } else if shape.limits.tail_entries <= 3 && chance(rng, 150) {
            shape.snapshot_task = election;
            snapshots_collide
        } else {
            return;
        };
        let start = between(rng, Time::ZERO, Time(shape.duration.0 / 2));
        let faults = repeat(8, election, || scenario(shape.voters, election, rng));
        let scheduled = faults.into_iter().map(|(after, fault)| ScheduledFault { at: start + after, fault });
        self.faults.extend(scheduled.filter(|timed| timed.at < shape.duration));
    }
}

/// A follower loses its disk. Its last responses take so long that they arrive after the new disk has joined.
fn lost_disk_responds_late(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let leader = rng.random_range(1..=voters);
    let follower = leader % voters + 1;
    let lasts = Time(election.0 / 2);
    let longer = between(rng, election.times(8), election.times(20));
    let target = FaultTarget::Server(follower);
    vec![
        (Time::ZERO, InjectedFault::Transfer { to: leader }),
        (election, InjectedFault::Detour { from: follower, to: leader, lasts, longer }),
        (election + lasts, InjectedFault::LostFiles { target, down: Time::millis(20), torn: false }),
        // The next attempt must not replace the leader before the responses have arrived.
        (election + lasts + longer, InjectedFault::Transfer { to: leader }),
    ]
}

/// A follower that was isolated receives a snapshot while it is creating its own. Each task of a snapshot must take an
/// election timeout, so that the follower has only written its first chunks when the isolation ends.
fn snapshots_collide(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let target = FaultTarget::Server(rng.random_range(1..=voters));
    let lasts = between(rng, election.times(8), election.times(12));
    vec![
        (Time::ZERO, InjectedFault::Isolate { target, lasts }),
        (election.times(3), InjectedFault::Snapshot { target: FaultTarget::Leader }),
        (lasts - election, InjectedFault::Snapshot { target }),
    ]
}

/// A leader is isolated with a minority and appends entries that will be removed. The majority elects another leader,
/// the partition ends, and the first server becomes leader again. Responses from its first term may arrive only now,
/// from a follower that has received nothing since.
fn leader_returns(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let leader = rng.random_range(1..=voters);
    let follower = leader % voters + 1;
    let minority = (voters.saturating_sub(1) / 2).max(1);
    let is_in_minority = |id: &u32| (id + voters - leader) % voters < minority;
    let (minority_side, majority_side): (Vec<u32>, Vec<u32>) = (1..=voters).partition(is_in_minority);
    let cut = election;
    let healed = cut + between(rng, election.times(2), election.times(4));
    let returns = healed + between(rng, Time::ZERO, election);
    let mut faults = vec![
        (Time::ZERO, InjectedFault::Transfer { to: leader }),
        (cut, InjectedFault::Partition { sides: vec![minority_side, majority_side], lasts: healed - cut }),
        (returns, InjectedFault::Transfer { to: leader }),
    ];
    if chance(rng, 500) {
        let voters: Vec<u32> = (1..=voters).filter(|id| *id == leader || chance(rng, 700)).collect();
        let change = InjectedFault::Membership { voters, learners: Vec::new(), catch_up: false };
        faults.push((cut + between(rng, Time::ZERO, Time(election.0 / 2)), change));
    }
    if chance(rng, 500) {
        faults.push((cut, InjectedFault::Clog { from: follower, to: leader, lasts: long_outage(election, rng) }));
    }
    if chance(rng, 500) {
        let target = FaultTarget::Server(follower);
        faults.push((healed, InjectedFault::OneWay { target, outgoing: false, lasts: long_outage(election, rng) }));
    }
    faults.sort_by_key(|(after, _)| *after);
    faults
}

/// A new leader removes entries that are still on their way to the disk.
fn leader_writes_on(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let leader = rng.random_range(1..=voters);
    let target = FaultTarget::Server(leader);
    let lasts = long_outage(election, rng);
    vec![
        (Time::ZERO, InjectedFault::Transfer { to: leader }),
        (election, InjectedFault::OneWay { target, outgoing: true, lasts }),
        (election + Time::micros(1), InjectedFault::StuckDisk { target, lasts }),
    ]
}

/// An unreachable server is removed and at the same time asked to become the leader. Then it is added again.
fn target_is_removed(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let target = rng.random_range(1..=voters);
    let members = |without: Option<u32>| {
        let voters = (1..=voters).filter(|id| Some(*id) != without).collect();
        InjectedFault::Membership { voters, learners: Vec::new(), catch_up: false }
    };
    let lasts = long_outage(election, rng);
    vec![
        (Time::ZERO, InjectedFault::Isolate { target: FaultTarget::Server(target), lasts }),
        (Time::millis(1), members((voters > 1).then_some(target))),
        (Time::millis(1) + Time::micros(rng.random_range(1..=500)), InjectedFault::Transfer { to: target }),
        (lasts, members(None)),
    ]
}

/// Entries from the leader take so long that a snapshot with the same entries arrives earlier.
fn snapshot_is_overtaken(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let lasts = between(rng, Time(election.0 / 4), Time(election.0 / 4 * 3));
    let longer = between(rng, Time(election.0 / 2), election.times(2));
    let DelayedFollower { leader, ends, mut faults, .. } = delayed_follower(voters, election, (lasts, longer), rng);
    let before_end = between(rng, Time::ZERO, Time(lasts.0 / 2));
    faults.push((ends - before_end, InjectedFault::Snapshot { target: FaultTarget::Server(leader) }));
    faults.sort_by_key(|(after, _)| *after);
    faults
}

/// Like [`snapshot_is_overtaken`], but the entry that the snapshot ends with arrives later and is not known to be
/// committed.
fn snapshot_meets_its_entry(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let lasts = between(rng, Time(election.0 / 2), election.times(2));
    let longer = lasts + between(rng, Time(election.0 / 2), election);
    let DelayedFollower { leader, follower, ends, disk_stuck, mut faults } =
        delayed_follower(voters, election, (lasts, longer), rng);
    let disks = (1..=voters).filter(|id| *id != leader && *id != follower);
    faults.extend(disks.map(|id| (election, InjectedFault::StuckDisk { target: FaultTarget::Server(id), lasts })));
    faults.push((ends, InjectedFault::NextSnapshot { target: FaultTarget::Server(leader) }));
    let snapshot_arrives = Time(election.0 / 4);
    let unreachable = InjectedFault::OneWay {
        target: FaultTarget::Server(follower),
        outgoing: false,
        lasts: disk_stuck - snapshot_arrives,
    };
    faults.push((ends + snapshot_arrives, unreachable));
    faults.sort_by_key(|(after, _)| *after);
    faults
}

/// Messages from a leader to a follower take longer for a while. When that ends, the disk of the follower is stuck
/// until all of them have arrived.
struct DelayedFollower {
    leader: u32,
    follower: u32,
    ends: Time,
    disk_stuck: Time,
    faults: Vec<(Time, InjectedFault)>,
}

fn delayed_follower(voters: u32, election: Time, (lasts, longer): (Time, Time), rng: &mut Rng) -> DelayedFollower {
    let leader = rng.random_range(1..=voters);
    let follower = leader % voters + 1;
    let disk_stuck = longer + between(rng, Time::ZERO, Time(election.0 / 4));
    let ends = election + lasts;
    let faults = vec![
        (Time::ZERO, InjectedFault::Transfer { to: leader }),
        (election, InjectedFault::Detour { from: leader, to: follower, lasts, longer }),
        (ends, InjectedFault::StuckDisk { target: FaultTarget::Server(follower), lasts: disk_stuck }),
    ];
    DelayedFollower { leader, follower, ends, disk_stuck, faults }
}

/// A follower that was isolated needs a snapshot, and crashes during the transfer.
fn snapshot_is_interrupted(voters: u32, election: Time, rng: &mut Rng) -> Vec<(Time, InjectedFault)> {
    let target = FaultTarget::Server(rng.random_range(1..=voters));
    let lasts = between(rng, election.times(2), election.times(6));
    let mut faults = vec![
        (Time::ZERO, InjectedFault::Isolate { target, lasts }),
        (Time(lasts.0 / 8), InjectedFault::Snapshot { target: FaultTarget::Leader }),
    ];
    if chance(rng, 800) {
        faults.push((lasts - Time::millis(5), InjectedFault::Snapshot { target }));
    }
    let down = between(rng, Time::millis(10), Time::millis(30));
    faults.push(if chance(rng, 800) {
        (
            lasts,
            InjectedFault::CrashAtWrite { target, writes: rng.random_range(2..=8), durable: chance(rng, 500), down },
        )
    } else {
        (lasts + between(rng, Time(election.0 / 8), Time(election.0 / 2)), InjectedFault::Crash { target, down })
    });
    faults
}

/// Repeats a scenario whose timing rarely fits. Each attempt begins after the faults of the previous one have ended.
fn repeat(
    attempts: u32,
    pause: Time,
    mut attempt: impl FnMut() -> Vec<(Time, InjectedFault)>,
) -> Vec<(Time, InjectedFault)> {
    let mut faults = Vec::new();
    let mut start = Time::ZERO;
    for _ in 0..attempts {
        let next = attempt();
        let ends = next.iter().map(|(after, fault)| *after + fault.duration().unwrap_or(Time::ZERO)).max();
        faults.extend(next.into_iter().map(|(after, fault)| (start + after, fault)));
        start = start + ends.unwrap_or(Time::ZERO) + pause;
    }
    faults
}

fn long_outage(election: Time, rng: &mut Rng) -> Time {
    between(rng, election.times(4), election.times(12))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::rng;

    #[test]
    fn scenarios_are_sorted_and_refer_to_existing_servers() {
        for (voters, seed) in (1..=7).flat_map(|voters| (0..50).map(move |seed| (voters, seed))) {
            for scenario in SCENARIOS {
                let faults = (scenario.faults)(voters, Time::millis(200), &mut rng(seed, "story"));
                assert!(faults.is_sorted_by_key(|(after, _)| *after), "{faults:?}");
                for (_, fault) in faults {
                    match fault {
                        InjectedFault::Transfer { to } => assert!((1..=voters).contains(&to)),
                        InjectedFault::Membership { voters: new, .. } => assert!(!new.is_empty()),
                        InjectedFault::Partition { sides, .. } => {
                            assert!(voters < 3 || sides[0].len() < sides[1].len(), "{sides:?}");
                        }
                        _ => {}
                    }
                }
            }
        }
    }
}
