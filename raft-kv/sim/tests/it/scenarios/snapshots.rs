//! Snapshots that arrive late, twice or in chunks, and on servers with other data.

use std::collections::BTreeSet;

use raft_core::NodeId;
use raft_kv_sim::Time;
use raft_kv_sim::internals::TraceEvent;
use raft_kv_sim::plan::{FaultTarget, InjectedFault, RunPlan};

use super::{ObservedRun, compacting, run, server, world};

const AWAY: NodeId = NodeId(3);

/// Server 3 is isolated from second 2 to 5. It then needs a snapshot.
fn away() -> RunPlan {
    compacting(world(3)).with(Time::secs(2), InjectedFault::Isolate { target: server(3), lasts: Time::secs(3) })
}

fn chunks_with<'a>(observed: &'a ObservedRun, to: NodeId, text: &str) -> Vec<(Time, &'a str)> {
    observed.sent_to(to, "InstallSnapshot ").into_iter().filter(|(_, words)| words.contains(text)).collect()
}

fn installed(observed: &ObservedRun, after: Time) -> Time {
    let chunks = chunks_with(observed, AWAY, "last chunk");
    let last = chunks.into_iter().find(|(at, _)| *at > after).expect("no complete snapshot was sent to server 3").0;
    let mut installed = observed.notices(AWAY, "SnapshotInstalled").into_iter();
    installed.find(|(at, _)| *at >= last).expect("server 3 does not install the snapshot").0
}

fn sent(observed: &ObservedRun, from: Time, until: Time) -> BTreeSet<&str> {
    let chunks = observed.sent_to(AWAY, "InstallSnapshot ");
    let in_time = chunks.into_iter().filter(|(at, _)| (from..=until).contains(at));
    in_time.filter_map(|(_, words)| Some(words.split_once(',')?.0)).collect()
}

#[test]
fn s1_a_late_or_duplicated_snapshot_does_not_revert_the_state() {
    assert!((1..=16).any(receives_late_chunk), "no chunk arrived after the snapshot was installed");
}

fn receives_late_chunk(seed: u64) -> bool {
    let mut plan = away();
    plan.seed = seed;
    let network = &mut plan.shape.network;
    network.duplication = 500;
    network.late = 50;
    network.late_max = Time::secs(2);
    network.in_order = false;
    let observed = run(plan);
    let done = installed(&observed, Time::secs(5));
    let chunk = |what: &TraceEvent| match what {
        TraceEvent::Sent { message, to: AWAY, words, .. } if words.starts_with("InstallSnapshot ") => Some(*message),
        _ => None,
    };
    let chunks: BTreeSet<u64> = observed.report.trace.iter().filter_map(|entry| chunk(&entry.event)).collect();
    let late = observed
        .between(done + Time::millis(1), Time(u64::MAX))
        .filter(|entry| matches!(&entry.event, TraceEvent::Delivered { message } if chunks.contains(message)));
    late.count() > 0
}

/// The leader of a minority appends entries that are never committed. It then receives a snapshot that ends among them.
#[test]
fn s2_entries_that_conflict_with_a_snapshot_are_discarded() {
    assert!((0..10).any(installs_snapshot_over_conflict), "each snapshot ended after the entries of the old leader");
}

/// Returns `false` if this seed has no conflicting entries, or its snapshot ends after them.
fn installs_snapshot_over_conflict(seed: u64) -> bool {
    let cut = Time::secs(2);
    let world = |lasts| {
        let mut plan = compacting(world(3));
        plan.seed = seed;
        plan.shape.clients = 10;
        plan.shape.think = Time::millis(15);
        plan.shape.duration = Time::secs(4);
        // Snapshots have a single chunk, so that the new leader has one soon.
        let limits = &mut plan.shape.limits;
        limits.snapshot_every_bytes = Some(300);
        limits.max_chunk_bytes = 256 << 10;
        plan.with(cut, InjectedFault::Isolate { target: FaultTarget::Leader, lasts })
    };
    let taken = |observed: &ObservedRun| {
        let old = observed.leader_at(cut);
        let succeeded = observed.succeeded(old, cut);
        let taken = observed.notices(observed.leader_at(succeeded), "SnapshotInstalled");
        (old, taken.into_iter().find(|(at, _)| *at > succeeded).expect("the new leader creates no snapshots").0)
    };
    // The partition ends when the new leader has created a snapshot.
    let (_, comes_back) = taken(&run(world(Time::secs(1))));
    let observed = run(world(comes_back - cut));
    let (old, _) = taken(&observed);
    let last_index = |words: &str| {
        let entries = words.split_once(": entr")?.1.split_once(", commit")?.0;
        entries.rsplit(|c: char| !c.is_ascii_digit()).next()?.parse::<u64>().ok()
    };
    let alone = observed.between(cut + Time::millis(10), comes_back).filter_map(|entry| match &entry.event {
        TraceEvent::Sent { from, words, .. } if *from == old => last_index(words),
        _ => None,
    });
    let Some(last) = alone.max() else { return false };
    let chunks = chunks_with(&observed, old, "last chunk");
    let (at, words) = chunks.into_iter().find(|(at, _)| *at >= comes_back).expect("the old leader needs no snapshot");
    let index = words.trim_start_matches("InstallSnapshot ").split('/').next().unwrap();
    let installed = observed.notices(old, "SnapshotInstalled").into_iter().find(|(installed, _)| *installed >= at);
    assert!(
        installed.is_some_and(|(_, words)| words.contains(&format!("LogIndex({index})"))),
        "another one was installed"
    );
    index.parse::<u64>().unwrap() <= last
}

#[test]
fn s3_a_transfer_starts_again_after_a_restart_of_the_receiver() {
    let mut plan = away();
    plan.shape.network.latency_min = Time::millis(10);
    let calm = run(plan.clone());
    let began = calm.sent_to(AWAY, "InstallSnapshot ");
    let began = began.iter().find(|(at, _)| *at > Time::secs(5)).expect("no snapshot is sent").0;
    let middle = Time((began.0 + installed(&calm, Time::secs(5)).0) / 2);

    let observed = run(plan.with(middle, InjectedFault::Crash { target: server(3), down: Time::millis(20) }));
    assert!(!sent(&observed, began, middle).is_empty(), "the transfer had not begun");
    let done = installed(&observed, Time::secs(5));
    assert!(done > middle, "the transfer was already complete");
    let again = chunks_with(&observed, AWAY, " bytes at 0");
    assert!(again.iter().any(|(at, _)| *at > middle && *at < done), "the transfer does not start again");
}

#[test]
fn s4_a_snapshot_from_the_leader_aborts_one_that_is_being_created() {
    let mut plan = away();
    plan.shape.limits.snapshot_every_bytes = None;
    for id in 1..=2 {
        plan = plan.with(Time::secs(3), InjectedFault::Snapshot { target: server(id) });
    }
    let calm = run(plan.clone());
    let began = calm.sent_to(AWAY, "InstallSnapshot ");
    let began = began.first().expect("no snapshot is sent").0;
    // The server's own snapshot must not be complete when the first chunk arrives.
    let is_aborted = |lead| {
        let observed =
            run(plan.clone().with(began - Time::millis(lead), InjectedFault::Snapshot { target: server(3) }));
        let given_up = observed.notices(AWAY, "SnapshotRefused").into_iter().find(|(at, _)| *at > began);
        let Some((at, words)) = given_up else { return false };
        assert!(words.contains("SnapshotInProgress"), "{words}");
        assert!(installed(&observed, began) > at);
        true
    };
    assert!([0, 2, 20, 60, 5].into_iter().any(is_aborted), "the server's own snapshot is not aborted");
}

#[test]
fn s3_a_crash_while_creating_a_snapshot_leaves_nothing() {
    let mut plan = away();
    plan.shape.limits.snapshot_every_bytes = None;
    // The chunks are written between two tasks of this length.
    plan.shape.snapshot_task = Time::millis(100);
    let begun = Time::secs(4);
    let plan = plan.with(begun, InjectedFault::Snapshot { target: server(1) });
    let calm = run(plan.clone());
    let done = |observed: &ObservedRun| observed.notices(NodeId(1), "SnapshotInstalled").first().map(|(at, _)| *at);
    let lasts = done(&calm).expect("no snapshot is created") - begun;
    assert!(lasts > plan.shape.tick.times(3), "the snapshot is created too fast");
    let middle = Time((begun.0 + lasts.0 / 2).max(begun.0 + 1));
    let observed = run(plan.with(middle, InjectedFault::Crash { target: server(1), down: Time::millis(50) }));
    assert_eq!(done(&observed), None, "the snapshot was not aborted");
}

#[test]
fn s4_chunks_of_two_snapshots_are_not_mixed() {
    let mut plan = away();
    // The transfer must outlast a leader.
    plan.shape.limits.max_inflight = 2;
    plan.shape.limits.max_chunk_bytes = 32;
    plan.shape.network.latency_min = Time::millis(10);
    for (number, to) in [1, 2, 1, 2].into_iter().enumerate() {
        plan = plan.with(Time::millis(5_150 + 150 * number as u64), InjectedFault::Transfer { to });
    }
    let observed = run(plan);
    let done = installed(&observed, Time::secs(5));
    let snapshots = sent(&observed, Time::secs(5), done);
    assert!(snapshots.len() > 1, "there was only one snapshot: {snapshots:?}");
}

/// The leader's disk is stuck while it creates a snapshot. Server 3 returns at this time and needs exactly this
/// snapshot.
#[test]
fn s5_a_snapshot_is_not_sent_before_the_disk_has_it() {
    let begins = Time::millis(4_900);
    let lasts = Time::millis(180);
    let mut plan = away();
    let limits = &mut plan.shape.limits;
    limits.snapshot_every_bytes = None;
    limits.max_chunk_bytes = 256 << 10;
    let plan = plan.with(begins, InjectedFault::Snapshot { target: FaultTarget::Leader });
    // The write that installs the snapshot has just begun.
    let calm = run(plan.clone());
    let hangs = calm.notices(calm.leader_at(begins), "SnapshotInstalled")[0].0 + Time(1);
    let observed = run(plan.with(hangs, InjectedFault::StuckDisk { target: FaultTarget::Leader, lasts }));
    let leader = observed.leader_at(hangs);
    assert_eq!(observed.leader_at(hangs + lasts), leader, "the leader was replaced");
    let answer = |what: &TraceEvent| matches!(what, TraceEvent::Sent { from: AWAY, to, .. } if *to == leader);
    let back = Time::secs(5);
    let whole = hangs + lasts;
    assert!(observed.when(answer).into_iter().any(|at| at > back && at < whole), "server 3 did not return in time");
    let chunks = observed.sent_to(AWAY, "InstallSnapshot ");
    assert!(chunks.first().expect("no snapshot is sent").0 >= whole, "the snapshot was sent before it was durable");
    installed(&observed, back);
}

/// Each snapshot must have the index of the last applied entry; the oracle compares the digests.
#[test]
fn s5_a_snapshot_contains_exactly_the_applied_entries() {
    let mut plan = away();
    // With this seed, a snapshot is created while many entries wait.
    plan.seed = 18;
    plan.shape.limits.max_apply_bytes = 1;
    plan.shape.think = Time::millis(5);
    for number in 0..60 {
        let target = if number % 2 == 0 { FaultTarget::Leader } else { server(3) };
        plan = plan.with(Time::millis(1_500 + number * 130), InjectedFault::Snapshot { target });
    }
    let observed = run(plan);
    installed(&observed, Time::secs(5));
    assert!(observed.notices(AWAY, "SnapshotInstalled").len() > 5, "there were too few snapshots");
}

#[test]
fn s6_deleted_keys_do_not_return_with_a_snapshot() {
    assert!((5..20).any(installs_snapshot_without_key), "no key was deleted during the isolation");
}

/// Returns `false` if the clients of this seed delete no key while server 3 is isolated.
fn installs_snapshot_without_key(seed: u64) -> bool {
    let mut plan = away();
    plan.seed = seed;
    plan.shape.limits.max_chunk_bytes = 256 << 10;
    let observed = run(plan);
    let last = |key: &str, from, until| {
        let done = |what: &TraceEvent| match what {
            TraceEvent::Client { words, .. } if words.contains(" (block ") => Some(words.clone()),
            _ => None,
        };
        let changes = |words: &String| words.contains(&format!("put {key} ")) || words.contains(&format!("del {key}"));
        observed.between(from, until).filter_map(|entry| done(&entry.event)).filter(changes).last()
    };
    let is_deleted = |key: &str| {
        let before = last(key, Time::ZERO, Time::millis(1_900));
        let after = last(key, Time::millis(2_100), Time::millis(4_900));
        before.is_some_and(|words| words.starts_with("put "))
            && after.is_some_and(|words| words.starts_with("del ") && words.contains("deleted"))
    };
    installed(&observed, Time::secs(5));
    (0..8).any(|key| is_deleted(&format!("k{key}")))
}

/// The old leader forwards the commands that wait. The run fails if one of them gets no response.
#[test]
fn s7_clients_that_wait_when_a_snapshot_is_installed_get_a_response() {
    let mut plan = compacting(world(3));
    plan.shape.limits.max_chunk_bytes = 256 << 10;
    plan.shape.clients = 16;
    plan.shape.think = Time::millis(5);
    plan.shape.duration = Time::secs(6);
    let observed =
        run(plan.with(Time::secs(2), InjectedFault::Pause { target: FaultTarget::Leader, lasts: Time::secs(3) }));
    let old = observed.leader_at(Time::secs(2));
    assert!(observed.succeeded(old, Time::secs(2)) < Time::secs(4));
    assert!(
        observed.notices(old, "SnapshotInstalled").iter().any(|(at, _)| *at > Time::secs(5)),
        "no snapshot was installed"
    );
    let forwards = |what: &TraceEvent| matches!(what, TraceEvent::Sent { from, words, .. } if *from == old && words.starts_with("Forward batch"));
    assert!(observed.happens_between(Time::secs(5), Time(u64::MAX), forwards), "no command waited");
}

#[test]
fn s3_a_snapshot_gets_through_a_slow_and_lossy_link() {
    let lossy = |seed| {
        let mut plan = away();
        plan.seed = seed;
        plan.shape.network.capacity = Some(20);
        plan.shape.network.loss = 200;
        run(plan)
    };
    // With some seeds, the clients write too little while server 3 is isolated.
    let needs_snapshot = |observed: &ObservedRun| !sent(observed, Time::secs(5), Time::secs(7)).is_empty();
    let observed = (1..=16).map(lossy).find(needs_snapshot).expect("server 3 needs no snapshot");
    installed(&observed, Time::secs(5));
    assert!(observed.when(|what| matches!(what, TraceEvent::Lost { .. })).len() > 100);
}
