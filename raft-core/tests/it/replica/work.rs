//! Limits on the work of commands (fault P6).

use raft_core::error::Refusal;
use raft_core::replica::Outcome;

use crate::support::servers::Servers;
use crate::support::sum::{COSTLY, TOO_COSTLY};

#[test]
fn p6_a_command_with_too_much_work_does_not_enter_the_log() {
    let mut servers = Servers::plain(3);
    let last = servers[1].status().last_index;
    let requests = [1, 2].map(|id| servers.submit(id, TOO_COSTLY));
    servers.settle();
    assert!(requests.iter().all(|request| servers.outcomes[request] == Outcome::Refused(Refusal::TooMuchWork)));
    assert_eq!(servers[1].status().last_index, last);
}

#[test]
fn p9_work_that_was_only_estimated_causes_no_snapshot() {
    let mut servers = Servers::plain_with(1, |_, limits| limits.snapshot_every_bytes = Some(50_000));
    servers[1].machine().unwrap().overestimates.set(true);
    for _ in 0..20 {
        servers.submit(1, COSTLY);
        servers.settle();
    }
    servers.run(9);
    assert_eq!((servers[1].machine().unwrap().sum, servers[1].status().snapshot_index.0), (20, 0));
}

#[test]
fn p6_costly_commands_cause_an_early_snapshot_so_that_a_restart_does_not_repeat_them() {
    let mut servers = Servers::plain_with(3, |_, limits| limits.snapshot_every_bytes = Some(50_000));
    for (command, has_snapshot) in [(&[1; COSTLY.len()][..], false), (COSTLY, true)] {
        for _ in 0..2 {
            servers.submit(1, command);
            servers.settle();
        }
        servers.run(9);
        assert!(servers.running.values().all(|server| (server.status().snapshot_index.0 > 0) == has_snapshot));
    }
}

#[test]
fn p6_many_costly_commands_get_several_entries_and_leave_the_event_loop() {
    let mut servers = Servers::plain_with(3, |_, limits| limits.max_batch_bytes = 1000);
    servers.converge();
    servers.run_tasks = |_| ();
    let last = servers[1].status().last_index.0;
    let requests = [(); 7].map(|()| servers.submit(1, COSTLY));
    let excess = servers.submit(1, COSTLY);
    servers.settle();
    servers.run(3);
    assert_eq!(servers[1].status().last_index.0, last + 4);
    assert_eq!(servers.outcomes[&excess], Outcome::Refused(Refusal::Overloaded));
    let sums = servers.running.values_mut().map(|server| {
        let mut sums = vec![server.machine().unwrap().sum];
        while let Some(task) = server.take_task() {
            server.finish_task(task.run(&mut |_| panic!("no snapshot is restored")));
            sums.push(server.machine().unwrap().sum);
        }
        sums
    });
    assert_eq!(sums.collect::<Vec<_>>(), [[0, 7]; 3]);
    servers.settle();
    assert_eq!(requests.map(|request| servers.reply(request)), std::array::from_fn(|at| (at + 1).to_string()));
}
