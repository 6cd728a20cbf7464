//! Slow state machines, which work on another thread (fault P4).

use raft_core::{LogIndex, MachineTask, Outcome, RoleName};

use crate::replica_cluster::{ReplicaCluster, Sum, compacting_cluster};

type Tasks = Vec<Option<MachineTask<Sum>>>;

/// Three servers whose state machines work in tasks. The log keeps two entries below a snapshot.
fn cluster() -> ReplicaCluster {
    let mut cluster = compacting_cluster();
    cluster.servers = cluster.servers.into_iter().map(|server| server.with_tasks(Sum::default())).collect();
    cluster
}

fn begin_tasks(cluster: &mut ReplicaCluster) -> Tasks {
    cluster.settle();
    cluster.servers.iter_mut().map(|server| server.take_task(|_| true)).collect()
}

fn finish_tasks(cluster: &mut ReplicaCluster, tasks: Tasks) {
    for (server, task) in cluster.servers.iter_mut().zip(tasks) {
        if let Some(task) = task {
            let task = task.run(&mut |request| server.serve(request));
            server.finish_task(task);
        }
    }
    cluster.settle();
    for server in &mut cluster.servers {
        if let Some(task) = server.take_snapshot_task() {
            let task = task.run(&mut |request| server.serve(request));
            server.finish_snapshot_task(task);
        }
    }
    cluster.settle();
}

fn settle(cluster: &mut ReplicaCluster) {
    loop {
        let tasks = begin_tasks(cluster);
        if tasks.iter().all(Option::is_none) {
            return;
        }
        finish_tasks(cluster, tasks);
    }
}

fn add(cluster: &mut ReplicaCluster, count: u32) {
    for _ in 0..count {
        let request = cluster.submit(1, &[1]);
        settle(cluster);
        assert!(matches!(cluster.outcomes[&request], Outcome::Applied { .. }), "{:?}", cluster.outcomes[&request]);
    }
}

#[test]
fn p4_a_slow_command_costs_no_leadership() {
    let mut cluster = cluster();
    let term = cluster.servers[0].status().term;
    let slow = cluster.submit(1, &[1]);
    let tasks = begin_tasks(&mut cluster);
    assert!(!cluster.servers[0].is_idle());
    let (next, query) = (cluster.submit(1, &[2]), cluster.query(1));
    cluster.ticks(&[1, 2, 3], 200);
    assert!(cluster.servers[0].take_task(|_| true).is_none(), "one task at a time");
    assert!(cluster.outcomes.is_empty());
    assert_eq!(cluster.servers[0].status().commit_index, LogIndex(3), "the leader replicates meanwhile");
    finish_tasks(&mut cluster, tasks);
    settle(&mut cluster);
    assert_eq!([slow, next, query].map(|request| cluster.reply(request)), ["1", "3", "1"]);
    let status = cluster.servers[0].status();
    assert_eq!((status.role, status.term), (RoleName::Leader, term));
    assert!(cluster.servers[0].is_idle());
}

#[test]
fn tasks_create_and_restore_snapshots() {
    let mut cluster = cluster();
    add(&mut cluster, 5);
    cluster.cut = Some(3);
    add(&mut cluster, 40);
    assert!(cluster.servers[0].status().first_index > LogIndex(10), "the log is compacted");
    cluster.cut = None;
    for _ in 0..20 {
        cluster.ticks(&[1, 2, 3], 1);
        settle(&mut cluster);
    }
    assert_eq!(cluster.servers[2].machine().sum, 45);
    assert!(cluster.servers[2].status().snapshot_index > LogIndex(6));
}

#[test]
fn a_snapshot_can_be_requested_during_a_task() {
    let mut cluster = cluster();
    cluster.submit(1, &[1]);
    let tasks = begin_tasks(&mut cluster);
    cluster.servers[0].create_snapshot();
    finish_tasks(&mut cluster, tasks);
    settle(&mut cluster);
    cluster.ticks(&[1], 5);
    assert_eq!(cluster.servers[0].status().snapshot_index, LogIndex(2));
}

#[test]
fn a_command_is_answered_although_its_leader_has_been_replaced() {
    let mut cluster = cluster();
    let request = cluster.submit(1, &[1]);
    let tasks = begin_tasks(&mut cluster);
    cluster.cut = Some(1);
    cluster.ticks(&[2, 3], 100);
    cluster.cut = None;
    cluster.ticks(&[1, 2, 3], 20);
    assert_eq!(cluster.servers[0].status().role, RoleName::Follower);
    finish_tasks(&mut cluster, tasks);
    assert_eq!(cluster.reply(request), "1");
}
