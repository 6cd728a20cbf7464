//! Limits on the work of commands (fault P6).

use raft_core::{Outcome, Refusal};

use crate::replica_cluster::{COSTLY, ReplicaCluster, Sum, TOO_COSTLY};

#[test]
fn p6_a_command_with_too_much_work_does_not_enter_the_log() {
    let mut cluster = ReplicaCluster::new(3);
    let last = cluster.servers[0].status().last_index;
    let requests = [1, 2].map(|id| cluster.submit(id, TOO_COSTLY));
    cluster.settle();
    assert!(requests.iter().all(|request| cluster.outcomes[request] == Outcome::Refused(Refusal::TooMuchWork)));
    assert_eq!(cluster.servers[0].status().last_index, last);
}

#[test]
fn p6_costly_commands_cause_an_early_snapshot_so_that_a_restart_does_not_repeat_them() {
    let mut cluster = ReplicaCluster::with(3, |_, limits| limits.snapshot_every_bytes = Some(50_000));
    for (command, has_snapshot) in [(&[1; COSTLY.len()][..], false), (COSTLY, true)] {
        for _ in 0..2 {
            cluster.submit(1, command);
            cluster.settle();
        }
        cluster.ticks(&[1, 2, 3], 9);
        assert!(cluster.servers.iter().all(|server| (server.status().snapshot_index.0 > 0) == has_snapshot));
    }
}

#[test]
fn p6_many_costly_commands_get_several_entries_and_leave_the_event_loop() {
    let mut cluster = ReplicaCluster::with(3, |_, limits| limits.max_batch_bytes = 1000);
    cluster.servers = cluster.servers.drain(..).map(|it| it.with_tasks(Sum::default()).applying_itself()).collect();
    let last = cluster.servers[0].status().last_index.0;
    let requests = [(); 20].map(|()| cluster.submit(1, COSTLY));
    cluster.settle();
    cluster.ticks(&[1, 2, 3], 3);
    assert_eq!(cluster.servers[0].status().last_index.0, last + 10);
    let sums = cluster.servers.iter_mut().map(|server| {
        let mut sums = vec![server.machine().sum];
        while let Some(task) = server.take_task(|_| true) {
            server.finish_task(task.run(&mut |_| panic!("no snapshot is restored")));
            sums.push(server.machine().sum);
        }
        sums
    });
    // Only the origin keeps the replies, so only its tasks are limited.
    assert_eq!(sums.collect::<Vec<_>>(), [vec![4, 12, 20], vec![4, 20], vec![4, 20]]);
    cluster.settle();
    assert_eq!(requests.map(|request| cluster.reply(request)), std::array::from_fn(|at| (at + 1).to_string()));
}
