//! Disks with torn writes, damaged data, errors, no free space, or lost files.

use std::sync::{Arc, Mutex};

use raft_core::NodeId;
use raft_kv_sim::internals::TraceEvent;
use raft_kv_sim::plan::{FaultTarget, InjectedFault, RunPlan};
use raft_kv_sim::{SimDisk, Time, kv_simulation, open_block_log};

use super::{ObservedRun, halted, number, run, run_in, run_whatever_happens, server, started, world};

fn halts_and_comes_back(observed: &ObservedRun, id: NodeId, why: &str) {
    let halts = |what: &TraceEvent| matches!(what, TraceEvent::Halted { server, why: reason } if *server == id && reason.contains(why));
    let halts = observed.when(halts);
    assert!(
        !halts.is_empty(),
        "server {id} does not stop with \"{why}\": {:?}",
        observed.report.trace.iter().filter(|entry| halted(id)(&entry.event)).collect::<Vec<_>>()
    );
    let restart =
        observed.when(started(id)).into_iter().find(|at| *at > halts[0]).expect("the server does not restart");
    assert!(observed.commits_after(id, restart).is_some(), "the server does not catch up");
}

#[test]
fn d1_only_a_torn_tail_is_removed() {
    let torn = Arc::new(Mutex::new((0, 0)));
    let seen = Arc::clone(&torn);
    let simulation = kv_simulation().storage(move |disk: SimDisk, config| {
        let (kept, lost) = disk.torn();
        let (tails, holes) = &mut *seen.lock().unwrap();
        *tails += u32::from(kept > 0);
        *holes += u32::from(lost > 0);
        open_block_log(disk, config)
    });
    let mut plan = world(3);
    // Long enough that several sectors are unsynced at a crash.
    plan.shape.disk.sync_mean = Time::millis(20);
    plan.shape.clients = 6;
    for round in 0..80_u64 {
        let target = server(u32::try_from(round % 3).unwrap() + 1);
        let crash = InjectedFault::CrashAtWrite { target, writes: 2, durable: false, down: Time::millis(15) };
        plan = plan.with(Time::millis(500 + round * 110), crash);
    }
    run_whatever_happens(&simulation, plan);
    let (tails, holes) = *torn.lock().unwrap();
    assert!(tails > 10 && holes > 0, "{tails} torn tails, {holes} of them with holes");
}

#[test]
fn d2_damage_is_not_mistaken_for_the_end_of_the_log() {
    let rot = InjectedFault::BitRot { target: server(3), down: Time::millis(100) };
    let mut plan = world(3).with(Time::secs(4), rot);
    // The seed may leave the rejoin to the operator, who takes a few seconds for each step.
    plan.shape.duration = Time::secs(20);
    let observed = run(plan);
    let refusals = observed.when(halted(NodeId(3)));
    assert!(!refusals.is_empty(), "the server started with a damaged file");
    let comes_back = observed.when(started(NodeId(3))).into_iter().find(|at| *at > Time::secs(4));
    assert!(comes_back.is_some_and(|at| at > refusals[0]), "the server started before its disk was replaced");
    let is_member =
        |what: &TraceEvent| matches!(what, TraceEvent::Fault { words } if words == "server 3 is a member again");
    assert_eq!(observed.when(is_member).len(), 1);
    assert!(observed.commits_after(NodeId(3), comes_back.unwrap()).is_some(), "the server does not catch up");
}

#[test]
fn d14_lost_entries_are_fetched_and_the_server_keeps_its_disk() {
    let loss = InjectedFault::LostEntries { target: server(3), down: Time::millis(100) };
    let observed = run_whatever_happens(&kv_simulation(), world(3).with(Time::secs(4), loss));
    let is_repair =
        |what: &TraceEvent| matches!(what, TraceEvent::Server { words, .. } if words.contains("blocks from"));
    let [repaired] = observed.when(is_repair)[..] else { panic!("not exactly one repair") };
    assert!(observed.commits_after(NodeId(3), repaired).is_some(), "the server does not catch up");
}

#[test]
fn d3_a_failed_sync_is_never_retried() {
    // The seed decides whether the data of the failed sync can still be read.
    for seed in 0..4 {
        let mut plan =
            world(3).with(Time::secs(3), InjectedFault::FailedWrite { target: server(3), down: Time::millis(50) });
        // After the crash, data that was only in the page cache is gone.
        plan = plan.with(Time::secs(5), InjectedFault::Crash { target: server(3), down: Time::millis(50) });
        plan.seed = seed;
        halts_and_comes_back(&run(plan), NodeId(3), "injected failure");
    }
}

#[test]
fn d3_a_leader_whose_sync_fails_is_replaced() {
    for seed in 0..4 {
        let fails = InjectedFault::FailedWrite { target: FaultTarget::Leader, down: Time::millis(900) };
        let mut plan = world(3).with(Time::secs(3), fails);
        plan.seed = seed;
        let observed = run(plan);
        let old = observed.leader_at(Time::secs(3));
        let halts = observed.when(halted(old));
        assert_eq!(halts.len(), 1, "the leader continued with a failed disk");
        assert!(observed.succeeded(old, halts[0]) < halts[0] + Time::millis(900));
    }
}

/// The disks are full from second 3 to 5.
fn run_with_full_disks(targets: &[FaultTarget]) -> ObservedRun {
    let mut plan = world(3);
    // The reserved space is used up in time, but holds several of the largest entries.
    plan.shape.limits.segment_bytes = 64_000;
    plan.shape.limits.snapshot_every_bytes = None;
    let full = targets.iter().map(|&target| InjectedFault::FullDisk { target, lasts: Time::secs(2) });
    run(full.fold(plan, |plan, fault| plan.with(Time::secs(3), fault)))
}

#[test]
fn d6_a_follower_with_a_full_disk_waits_for_free_space() {
    let observed = run_with_full_disks(&[server(3)]);
    assert!(observed.when(halted(NodeId(3))).is_empty(), "the follower stopped");
    assert_eq!(observed.when(started(NodeId(3))).len(), 1, "the follower restarted");
    let others_went_on = observed.commits_after(NodeId(1), Time::secs(4)).is_some_and(|at| at < Time::secs(5));
    assert!(others_went_on, "the other servers were blocked");
    let full = observed.commits_between(NodeId(3), Time::millis(4_500), Time::secs(5));
    assert_eq!(full, 0, "the disk was not full, or the follower accepted commands");
    assert!(observed.commits_after(NodeId(3), Time::secs(5)).is_some(), "the follower does not continue");
}

#[test]
fn d6_a_leader_with_a_full_disk_is_replaced() {
    let observed = run_with_full_disks(&[FaultTarget::Leader]);
    let old = observed.leader_at(Time::secs(3));
    assert!(observed.when(halted(old)).is_empty(), "the leader stopped");
    assert!(observed.succeeded(old, Time::secs(3)) < Time::secs(5), "there was no leader with free space");
    assert!(observed.commits_after(old, Time::secs(5)).is_some(), "the old leader does not catch up");
}

#[test]
fn d6_a_cluster_with_full_disks_waits_for_free_space() {
    let observed = run_with_full_disks(&[server(1), server(2), server(3)]);
    // Deletes and new sessions still commit (fault D17), but no put does.
    let times = |text| observed.when(|what| matches!(what, TraceEvent::Client { words, .. } if words.contains(text)));
    let is_full = |at: &Time| (Time::millis(3_500)..Time::secs(5)).contains(at);
    let stored = times(": success");
    assert!(!stored.iter().any(is_full) && stored.last() > Some(&Time::secs(5)), "{stored:?}");
    assert!(times("disk is full").iter().any(is_full), "no write was refused");
    for id in [1, 2, 3].map(NodeId) {
        assert!(observed.when(halted(id)).is_empty(), "server {id} stopped");
        assert!(observed.commits_after(id, Time::secs(5)).is_some(), "server {id} does not continue");
    }
}

#[test]
fn d6_a_write_without_free_space_stops_the_server_until_there_is_space() {
    let mut plan = world(3);
    plan.shape.limits.segment_bytes = 100;
    // A follower would drop the commands. The leader resigns, and can't refuse the first entry of its successor.
    let leader = run(plan.clone()).leader_at(Time::secs(3));
    let observed =
        run(plan.with(Time::secs(3), InjectedFault::FullDisk { target: server(number(leader)), lasts: Time::secs(2) }));
    halts_and_comes_back(&observed, leader, "no space left");
}

/// Servers 1 and 2 have writes that server 3 and the copy of server 2 lack. After the restore, server 1 is cut off, so
/// only the wait for its greeting keeps server 2 from electing server 3.
#[test]
fn d10_a_restored_server_waits_for_the_others_before_it_votes() {
    let partition = |sides: [&[u32]; 2], lasts| InjectedFault::Partition { sides: sides.map(Vec::from).into(), lasts };
    let mut restores = 0;
    for seed in 0..16 {
        let mut plan = world(3);
        plan.seed = seed;
        plan.shape.duration = Time::secs(5);
        let plan = plan
            .with(Time::secs(1), InjectedFault::OldCopy { target: server(2), age: Time::secs(2) })
            .with(Time::secs(1), partition([&[1, 2], &[3]], Time::secs(2)))
            .with(Time::secs(3), partition([&[1], &[2, 3]], Time::secs(1)));
        let observed = run_whatever_happens(&kv_simulation(), plan);
        restores += observed.report.faults.get("restored copy").copied().unwrap_or(0);
    }
    assert!(restores >= 8, "only {restores} copies were restored");
}

/// If the empty disk could vote, the lagging follower would become leader without the acknowledged entries.
#[test]
fn d8_a_server_with_lost_files_counts_as_a_new_one() {
    // The seed decides whether the operator takes over the rejoin, and may leave it unfinished.
    let mut plan = world(3);
    plan.seed = 18;
    let leader = run(plan.clone()).leader_at(Time::secs(9));
    let followers: Vec<u32> = (1..=3).filter(|id| NodeId::from(*id) != leader).collect();
    let lags = followers[0];
    let loses = followers[1];
    let dies = Time::millis(4_050);
    let comes_back = Time::millis(5_250);
    let observed = run(plan
        .with(Time::millis(3_900), InjectedFault::Isolate { target: server(lags), lasts: Time::millis(400) })
        .with(Time::secs(4), InjectedFault::LostFiles { target: server(loses), down: Time::millis(100), torn: false })
        .with(dies, InjectedFault::Crash { target: server(number(leader)), down: comes_back - dies }));
    let says =
        |text: String| move |what: &TraceEvent| matches!(what, TraceEvent::Fault { words } if words.starts_with(&text));
    assert_eq!(observed.when(says(format!("server {loses} has an empty disk"))), [Time::secs(4)]);
    let again = observed.when(says(format!("server {loses} is a member again")));
    assert_eq!(again.len(), 1);
    // Fault M10: until then, its votes and acknowledgements must not count.
    let asked = observed.sent_to(loses.into(), "PreVote for");
    assert!(asked.iter().any(|(at, _)| *at > dies && *at < comes_back), "nobody requested the vote of the empty disk");
    let leads =
        |(at, id, _): (Time, NodeId, _)| at > dies && (at < comes_back || (id == loses.into() && at < again[0]));
    assert!(!observed.leaders().into_iter().any(leads), "a leader was elected with the vote of an empty disk");
    assert!(observed.commits_after(loses.into(), again[0]).is_some(), "the new disk does not catch up");
}

#[test]
fn d9_a_failed_read_is_not_an_empty_result() {
    // The seed decides which reads fail. With the second one these are late reads of a log that needs several reads at
    // the start.
    for seed in [0, 7] {
        let mut plan = world(3);
        plan.seed = seed;
        // Without a cache the leader has to read the entries that server 2 lacks.
        plan.shape.limits.cache_bytes = 0;
        plan.shape.think = Time::millis(10);
        let plan = plan.with(Time::secs(2), InjectedFault::Isolate { target: server(2), lasts: Time::secs(2) }).with(
            Time::millis(3_900),
            InjectedFault::FailedReads { target: FaultTarget::Leader, lasts: Time::secs(1) },
        );
        let observed = run(plan);
        let leader = observed.leader_at(Time::millis(3_900));
        let halts = observed.when(halted(leader));
        assert!(!halts.is_empty(), "no read failed");
        assert!(observed.commits_after(NodeId(2), Time::secs(5)).is_some(), "server 2 does not catch up");
        assert!(observed.commits_after(leader, Time::secs(5)).is_some(), "the leader does not return");
    }
}

/// Fault E14: heartbeats need no disk, so a leader with a stuck disk could stay leader forever.
#[test]
fn e14_a_leader_with_a_stuck_disk_is_replaced() {
    let observed =
        run(world(3)
            .with(Time::secs(3), InjectedFault::StuckDisk { target: FaultTarget::Leader, lasts: Time::secs(4) }));
    let old = observed.leader_at(Time::secs(3));
    assert!(observed.succeeded(old, Time::secs(3)) < Time::secs(5), "there is no new leader");
}

#[test]
fn e15_disks_slower_than_the_election_timeout_only_delay_writes() {
    let sync = Time::millis(500);
    for voters in [1, 3] {
        let mut plan = world(voters);
        plan.shape.disk.sync_min = sync;
        let healed = plan.shape.duration;
        let observed = run(plan);
        let leader = observed.leader_at(healed);
        let first = observed.commits_after(leader, Time::ZERO).expect("nothing was committed");
        assert!(first >= sync.times(2), "the vote and the first entry were durable after only {first} s");
        assert!(observed.commits_between(leader, first, healed) > 5, "writes do not continue");
        assert_eq!(observed.leaders().len(), 1, "the leader was replaced");
    }
}

#[test]
fn d5_nothing_is_acknowledged_before_it_is_durable() {
    let stuck = |plan: RunPlan, id| {
        plan.with(Time::secs(3), InjectedFault::StuckDisk { target: server(id), lasts: Time::secs(2) })
    };
    let mut plan = [1, 2, 3].into_iter().fold(world(3), stuck);
    for id in [1, 2, 3] {
        plan = plan.with(Time::millis(4_900), InjectedFault::Crash { target: server(id), down: Time::millis(200) });
    }
    let observed = run_in(&kv_simulation(), plan);
    // Entries that were durable before may still be committed for a moment.
    let from = Time::millis(3_100);
    let until = Time::millis(4_900);
    let commits = observed.happens_between(from, until, |what| matches!(what, TraceEvent::Committed { .. }));
    assert!(!commits, "entries were committed without a disk");
    let asked = observed.happens_between(from, until, |what| matches!(what, TraceEvent::Client { .. }));
    assert!(asked, "there were no requests");
    assert!(observed.commits_after(NodeId(1), Time::secs(6)).is_some());
}
