//! When the servers compare their states, and what follows from a changed replay (fault A1) and from a dispute (fault A2).

use raft_core::error::{Fault, Refusal};
use raft_core::internals::force_new_cluster;
use raft_core::message::Body;
use raft_core::replica::Outcome;
use raft_core::status::Readiness;
use raft_core::{LogIndex, NodeId, Payload};

use crate::support::cluster::all_entries;
use crate::support::servers::{Server, Servers, add};

/// Enough ticks for an election and a comparison.
const SOON: u32 = 150;

fn digest_entries(server: &Server) -> usize {
    all_entries(server.node()).iter().filter(|entry| matches!(entry.payload, Payload::StateDigest(_))).count()
}

fn change_apply(servers: &Servers, id: u64) {
    servers[id].machine().unwrap().miscounts.set(true);
}

fn restart_changed(servers: &mut Servers, id: u64) {
    servers.restart(id);
    change_apply(servers, id);
}

fn replay_differs(server: &Server) -> bool {
    matches!(server.status().fault, Some(Fault::ReplayDiffers { .. }))
}

#[track_caller]
fn assert_all_serve(servers: &mut Servers, sum: &str) {
    servers.run(SOON);
    for id in Vec::from_iter(servers.running.keys().copied()) {
        let read = servers.query(id);
        servers.outcome(read);
        assert_eq!(servers.reply(read), sum);
    }
}

#[track_caller]
fn assert_none_serves(servers: &mut Servers) {
    servers.run(SOON);
    for id in Vec::from_iter(servers.running.keys().copied()) {
        assert_eq!(servers[id].status().readiness, Readiness::StatesDiffer);
        for request in [servers.query(id), servers.submit(id, &[1])] {
            assert!(matches!(servers.outcome(request), Outcome::Refused(Refusal::StatesDiffer { .. })));
        }
    }
}

#[test]
fn a1_one_digest_follows_the_last_write_even_if_the_leader_fails() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 3);
    let storage = servers.stop(1);
    servers.run(SOON);
    assert_eq!(digest_entries(&servers[2]), 1);
    servers.start(1, Some(storage), |_| ());
    (2..=3).for_each(|id| servers.restart(id));
    servers.run(5 * SOON);
    assert_eq!(digest_entries(&servers[2]), 1);
}

#[test]
fn a1_a_changed_replay_halts_all_servers_before_a_snapshot_and_the_previous_release_starts_again() {
    for size in [1, 3] {
        let mut servers = Servers::plain_with(size, |config, _| config.max_apply_bytes = 1);
        servers.increment(1, 3);
        servers.run(SOON);
        for id in 1..=size {
            restart_changed(&mut servers, id);
            servers[id].create_snapshot();
        }
        servers.run(1);
        for id in 1..=size {
            assert_eq!(servers[id].status().fault, Some(Fault::ReplayDiffers { index: LogIndex(4) }));
            assert!(servers[id].status().fault.unwrap().to_string().contains("`preserve_order`"));
            assert_eq!(servers[id].status().snapshot_index, LogIndex(0));
            servers.restart(id);
        }
        assert_all_serve(&mut servers, "3");
    }
}

#[test]
fn a1_a_server_that_stops_has_its_state_recorded_while_writes_continue() {
    for id in [1, 2] {
        let mut servers = Servers::plain(5);
        servers.increment(1, 1);
        servers[id].stop_for_digest();
        while servers[id].awaits_digest_entry() {
            servers.submit(3, &[1]);
            servers.run(1);
        }
        servers.cut = Some(id);
        restart_changed(&mut servers, id);
        servers.run(1);
        assert!(replay_differs(&servers[id]));
    }
}

#[test]
fn a1_a_server_without_a_quorum_gives_up_the_digest_entry() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 1);
    servers.cut = Some(1);
    servers[1].stop_for_digest();
    assert!(servers[1].awaits_digest_entry());
    servers.run_until(|servers| !servers[1].awaits_digest_entry());
}

#[test]
fn a1_a_new_member_with_a_changed_release_halts() {
    let mut servers = Servers::new();
    servers.increment(1, 1);
    servers.run(SOON);
    servers.join(4);
    change_apply(&servers, 4);
    servers.request(1, add(4));
    servers.run_until(|servers| replay_differs(&servers[4]));
}

#[test]
fn a1_a_changed_replay_of_unrecorded_writes_never_becomes_ready() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 1);
    restart_changed(&mut servers, 3);
    servers.run_until(|servers| servers[3].is_halted() || servers[3].status().readiness == Readiness::Ready);
    assert!(replay_differs(&servers[3]));
}

#[test]
fn a1_a_changed_replay_of_unrecorded_writes_replaces_no_log() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 3);
    servers.run(10);
    servers.configure = Box::new(|_, limits| limits.snapshot_every_bytes = Some(1));
    restart_changed(&mut servers, 3);
    servers.run_until(|servers| replay_differs(&servers[3]));
    assert_eq!(servers[3].status().snapshot_index, LogIndex(0));
}

#[test]
fn a1_two_replayed_servers_do_not_outvote_the_one_that_has_the_past() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 1);
    (2..=3).for_each(|id| restart_changed(&mut servers, id));
    assert_none_serves(&mut servers);
    let storage = servers.stop(1);
    assert_none_serves(&mut servers);
    servers.start(1, Some(storage), |_| ());
    (2..=3).for_each(|id| servers.restart(id));
    assert_all_serve(&mut servers, "1");
}

#[test]
fn a2_a_dispute_lasts_until_the_third_voter_returns() {
    let mut servers = Servers::plain(3);
    let storage = servers.stop(3);
    change_apply(&servers, 2);
    servers.increment(1, 1);
    assert_none_serves(&mut servers);
    let last = servers[1].status().last_index;
    servers.run(SOON);
    assert_eq!(servers[1].status().last_index, last);
    servers.start(3, Some(storage), |_| ());
    servers.run_until(|servers| servers[2].is_halted());
    servers.restart(2);
    assert_all_serve(&mut servers, "1");
}

#[test]
fn a2_a_dispute_refuses_waiting_reads_and_new_ones_without_a_confirmation() {
    let mut servers = Servers::plain(2);
    change_apply(&servers, 2);
    servers.increment(1, 1);
    servers.is_lost = |message| matches!(message.body, Body::ReadIndex(_));
    let mut waiting = Vec::new();
    for _ in 0..SOON {
        waiting.push(servers.query(2));
        servers.run(1);
        if servers[2].dispute().is_some() {
            break;
        }
    }
    let refused = Outcome::Refused(servers[2].dispute().unwrap());

    let new = servers.query(2);
    servers.settle();
    assert_eq!(servers.outcomes[&new], refused);
    assert_eq!(servers.outcome(waiting.pop().unwrap()), refused);

    // A halt takes precedence.
    servers[2].storage_mut().poisoned = true;
    servers.settle();
    let last = servers.query(2);
    servers.settle();
    assert_eq!(servers.outcome(last), Outcome::Refused(Refusal::Halted));
}

#[test]
fn a2_a_dispute_does_not_wait_for_a_voter_that_has_lost_its_disk() {
    let mut servers = Servers::new();
    servers.run(SOON);
    servers.stop(3);
    change_apply(&servers, 2);
    servers.increment(1, 1);
    assert_none_serves(&mut servers);
    (1..=2).for_each(|id| servers.restart(id));
    assert_none_serves(&mut servers);
    servers.start(3, None, |_| ());
    servers.run_until(|servers| servers[1].dispute().is_none());
    assert_eq!(servers.increment(1, 1), 2);
}

#[test]
fn a2_a_dispute_survives_snapshots_and_restarts_and_ends_with_a_forced_recovery() {
    let mut servers = Servers::plain(2);
    change_apply(&servers, 2);
    servers.increment(1, 1);
    assert_none_serves(&mut servers);
    for id in 1..=2 {
        servers[id].create_snapshot();
        servers.settle();
        servers.restart(id);
        assert!(servers[id].dispute().is_some());
    }
    assert_none_serves(&mut servers);
    servers.stop(2);
    let mut storage = servers.stop(1);
    force_new_cluster(&mut storage, NodeId(1), "", 7, std::time::Duration::ZERO).unwrap();
    servers.start(1, Some(storage.reopen()), |_| ());
    assert_all_serve(&mut servers, "1");
}

#[test]
fn a2_slow_digests_take_at_most_a_twentieth_of_the_time() {
    const TASK_TICKS: usize = 10;
    const WRITES: usize = 200;
    let mut servers = Servers::plain_with(1, |_, limits| limits.state_digest_every = Some(1));
    servers.run_tasks = |server| {
        while let Some(task) = server.take_task() {
            (0..TASK_TICKS).for_each(|_| server.tick());
            let task = task.run(&mut |request| server.serve(request));
            server.finish_task(task);
            server.poll();
        }
    };
    servers.increment(1, WRITES as u64);
    assert!((2..=WRITES / 20).contains(&digest_entries(&servers[1])), "{}", digest_entries(&servers[1]));
}
