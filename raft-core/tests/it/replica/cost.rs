//! The work and the growth that the log holds unapplied (fault P8).

use raft_core::error::Refusal;
use raft_core::machine::CommandNeeds;
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::{Config, Message, NodeId};

use crate::support::server::Server;
use crate::support::servers::{Servers, TICK};
use crate::support::sum::COSTLY;

/// Submits a command 100 times, and cancels it each time after it was sent.
fn hang_up(servers: &mut Servers, id: u64, command: &[u8]) {
    for _ in 0..100 {
        servers.submit(id, command);
        servers.settle();
        servers[id].cancel(|_| true);
    }
}

/// Each server has applied a write of its own. Their state machines then stand still.
fn paused_cluster(quota: Option<u64>) -> Servers {
    let mut servers = Servers::plain_with(3, move |_, limits| limits.max_state_bytes = quota);
    servers.running.values().for_each(|server| server.machine().unwrap().has_size.set(true));
    for id in 1..=3 {
        servers.submit(id, &[0]);
        servers.run(3);
    }
    servers.run_tasks = |_| ();
    servers
}

/// Returns the sum after all accepted commands.
fn resume(servers: &mut Servers) -> u64 {
    servers.run_tasks = Server::run_tasks;
    servers.run(20);
    servers[1].machine().unwrap().sum
}

#[test]
fn p8_abandoned_work_counts_until_it_is_applied_and_leaves_room_for_cheap_commands() {
    for origin in [1, 2] {
        let mut servers = paused_cluster(None);
        hang_up(&mut servers, origin, COSTLY);
        let cheap = servers.submit(origin, &[0]);
        let sum = resume(&mut servers);
        assert!((1..8).contains(&sum), "{sum}");
        assert_eq!(servers.reply(cheap), sum.to_string());
        let requests = [(); 7].map(|()| servers.submit(origin, COSTLY));
        servers.run(9);
        assert_eq!(servers.reply(requests[6]), (sum + 7).to_string(), "the whole capacity is free again");
    }
}

#[test]
fn p8_a_new_term_makes_no_room() {
    let mut servers = paused_cluster(None);
    hang_up(&mut servers, 1, COSTLY);
    for target in [2, 1] {
        servers.request(3 - target, ClusterRequest::TransferLeadership { target: Some(NodeId(target)) });
        servers.run(6);
        assert_eq!(servers[3].status().leader, Some(NodeId(target)));
        hang_up(&mut servers, 1, COSTLY);
    }
    assert!(resume(&mut servers) < 8);
}

#[test]
fn p8_the_unapplied_growth_of_a_server_is_a_small_part_of_the_quota() {
    let mut servers = paused_cluster(Some(64 * 2000));
    (1..=3).for_each(|id| hang_up(&mut servers, id, &[200]));
    assert!((200..=3 * 2000).contains(&resume(&mut servers)));
}

#[test]
fn p8_a_leader_that_is_behind_appends_no_forwarded_writes() {
    let mut servers = paused_cluster(None);
    servers.submit(1, &[1]);
    servers.settle();
    let task = servers[1].take_task().unwrap();
    servers.run_tasks = Server::run_tasks;
    servers.run(Config::new(NodeId(1)).election_timeout_ticks);
    let request = servers.submit(2, &[1]);
    servers.run(3);
    assert_eq!(servers.outcomes.get(&request), None);
    servers[1].finish_task(task.run(&mut |_| panic!("no snapshot is restored")));
    servers.run(3);
    assert_eq!(servers.reply(request), "2");
}

#[test]
fn p8_large_commands_are_refused_while_any_snapshot_holds_too_much_memory() {
    let mut servers = paused_cluster(Some(10_000));
    servers.run_tasks = |server| {
        while let Some(task) = server.take_task() {
            server.finish_task(task.run(&mut |_| panic!("no snapshot is restored")));
        }
    };
    servers[3].create_snapshot();
    servers[3].machine().unwrap().retained.set(13_000);
    servers.submit(1, &[1]);
    servers.run(9);
    let [large, small] = [COSTLY, &[1]].map(|command| servers.submit(2, command));
    resume(&mut servers);
    assert_eq!((&servers.outcomes[&large], servers.reply(small)), (&Outcome::Refused(Refusal::Overloaded), "2".into()));
    let large = servers.submit(2, COSTLY);
    servers.run(3);
    assert_eq!(servers.reply(large), "3");
}

#[test]
fn p8_a_bulk_load_waits_outside_the_log_and_an_urgent_write_overtakes_it() {
    let bulk = CommandNeeds::of_version(1);
    let mut urgent = bulk;
    urgent.is_urgent = true;
    // Returns how many commands of 50 bytes the leader takes at once. Their commit then takes this number of ticks.
    let burst = |servers: &mut Servers, ticks: u32| {
        let mut commands = 0;
        while servers[1].has_room(50, &bulk) {
            servers.submit(1, &[0; 50]);
            commands += 1;
        }
        assert!(servers[1].has_room(50, &urgent));
        let appends = servers.withhold(Message::carries_data);
        servers.now += ticks * TICK;
        servers.in_flight.extend(appends);
        servers.settle();
        commands
    };
    let mut servers = Servers::plain_with(3, |config, limits| {
        config.max_inflight_bytes = 540;
        limits.max_queued_bytes = 10_000;
    });
    // The window begins with what may be in flight. A slow commit lowers it to one command, and it then doubles again.
    let admitted = [1, 1, 2000, 1, 1, 1, 1, 1, 1].map(|ticks| burst(&mut servers, ticks));
    assert_eq!(admitted, [10, 20, 20, 1, 2, 4, 8, 16, 20]);
}
