//! Slow state machines, which work on another thread (faults P4, A6).

use raft_core::LogIndex;
use raft_core::replica::{Outcome, Task};
use raft_core::status::{Notice, RoleName};

use crate::support::server::Server;
use crate::support::servers::{Servers, transfer};
use crate::support::sum::Sum;

type Tasks = Vec<Option<Task<Sum>>>;

/// Three servers whose tasks the test runs. The log keeps two entries below a snapshot.
fn cluster() -> Servers {
    let mut servers = Servers::compacting();
    servers.run_tasks = |_| ();
    servers
}

fn begin_tasks(servers: &mut Servers) -> Tasks {
    servers.settle();
    servers.running.values_mut().map(|server| server.take_task()).collect()
}

/// Later tasks run at once.
fn finish_tasks(servers: &mut Servers, tasks: Tasks) {
    for (server, task) in servers.running.values_mut().zip(tasks) {
        if let Some(task) = task {
            let task = task.run(&mut |request| server.serve(request));
            server.finish_task(task);
        }
    }
    servers.collect();
    servers.run_tasks = Server::run_tasks;
    servers.settle();
}

#[test]
fn p4_a_slow_command_costs_no_leadership() {
    let mut servers = cluster();
    let term = servers[1].status().term;
    let slow = servers.submit(1, &[1]);
    let tasks = begin_tasks(&mut servers);
    assert!(!servers[1].is_idle());
    let next = servers.submit(1, &[2]);
    let query = servers.query(1);
    servers.run(200);
    assert!(servers[1].take_task().is_none(), "one task at a time");
    assert!(servers.outcomes.is_empty());
    assert_eq!(servers[1].status().commit_index, LogIndex(3), "the leader replicates meanwhile");
    finish_tasks(&mut servers, tasks);
    assert_eq!([slow, next, query].map(|request| servers.reply(request)), ["1", "3", "1"]);
    let status = servers[1].status();
    assert_eq!((status.role, status.term), (RoleName::Leader, term));
    assert!(servers[1].is_idle());
}

/// The state machine of server 1 never finishes its task. Returns the next leader.
fn hang_leader(servers: &mut Servers) -> u64 {
    servers.submit(1, &[1]);
    let mut tasks = begin_tasks(servers);
    tasks[0].take().unwrap();
    finish_tasks(servers, tasks);
    servers.run_until(|servers| servers[1].status().role == RoleName::Follower);
    servers.leader()
}

#[test]
fn a6_a_leader_whose_state_machine_hangs_hands_over_and_is_not_elected_again() {
    let mut servers = cluster();
    let next = hang_leader(&mut servers);
    assert_eq!(servers.increment(next, 1), 2);
    assert_eq!(servers.call(next, transfer(Some(1))), Outcome::Unknown);
    let term = servers[1].status().term;
    // Without a leader, the other two would grant their votes at once.
    [2, 3].into_iter().for_each(|id| servers.restart(id));
    servers[1].campaign();
    servers.run_until(|servers| servers[1].status().term > term);
    assert_ne!(servers.leader(), 1);
}

#[test]
fn a6_a_stalled_server_is_elected_if_no_other_one_is() {
    let mut servers = cluster();
    hang_leader(&mut servers);
    let term = servers[1].status().term;
    [2, 3].into_iter().for_each(|id| servers.restart(id));
    servers.run_only(&[1], 200);
    assert!(servers[1].status().term > term);
}

#[test]
fn a6_a_leader_stays_if_a_command_is_nearly_as_slow_on_its_followers() {
    let mut servers = cluster();
    servers.submit(1, &[1]);
    servers.run(10);
    let mut tasks = begin_tasks(&mut servers);
    tasks[0].take().unwrap();
    servers.run(400);
    finish_tasks(&mut servers, tasks);
    servers.run(300);
    assert_eq!(servers.leader(), 1);
    servers.run_until(|servers| servers.leader() != 1);
}

#[test]
fn a6_servers_take_their_snapshots_at_different_entries() {
    let mut servers = Servers::plain_with(3, |_, limits| limits.snapshot_every_bytes = Some(5000));
    for _ in 0..200 {
        servers.increment(1, 1);
        servers.run(1);
    }
    let mut indices = Vec::from_iter(servers.notices.iter().filter_map(|(_, notice)| match notice {
        Notice::SnapshotInstalled { index, .. } => Some(index.0),
        _ => None,
    }));
    indices.sort_unstable();
    assert!(indices.len() >= 9 && indices.is_sorted_by(|one, next| one + 3 <= *next), "{indices:?}");
}

#[test]
fn tasks_create_and_restore_snapshots() {
    let mut servers = Servers::compacting();
    servers.increment(1, 5);
    servers.cut = Some(3);
    servers.increment(1, 40);
    assert!(servers[1].status().first_index > LogIndex(10), "the log is compacted");
    servers.cut = None;
    servers.run(20);
    assert_eq!(servers[3].machine().unwrap().sum, 45);
    assert!(servers[3].status().snapshot_index > LogIndex(6));
}

#[test]
fn a_snapshot_can_be_requested_during_a_task() {
    let mut servers = cluster();
    servers.submit(1, &[1]);
    let tasks = begin_tasks(&mut servers);
    servers[1].create_snapshot();
    finish_tasks(&mut servers, tasks);
    servers.run_only(&[1], 5);
    assert_eq!(servers[1].status().snapshot_index, LogIndex(2));
}

#[test]
fn a_command_is_answered_although_its_leader_has_been_replaced() {
    let mut servers = cluster();
    let request = servers.submit(1, &[1]);
    let tasks = begin_tasks(&mut servers);
    servers.cut = Some(1);
    servers.run_only(&[2, 3], 100);
    servers.cut = None;
    servers.run(20);
    assert_eq!(servers[1].status().role, RoleName::Follower);
    finish_tasks(&mut servers, tasks);
    assert_eq!(servers.reply(request), "1");
}
