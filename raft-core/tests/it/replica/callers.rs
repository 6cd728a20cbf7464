//! Deadlines, shared and repeated reads, the ticks of leases, and the pace of tasks.

use std::time::Duration;

use raft_core::config::LeaderLease;
use raft_core::error::Refusal;
use raft_core::message::Body;
use raft_core::replica::{Clients, Deadline, Input, Operation, Outcome, RequestId, StateAccess};
use raft_core::status::ReadKind;

use crate::support::server::Server;
use crate::support::servers::{Servers, TICK, transfer};

const WRITE: Operation<'static> = Operation::Write { command: &[1], term: None };
const CANCELLED: Outcome = Outcome::Refused(Refusal::Cancelled);

fn begin(servers: &mut Servers, on: u64, deadline: fn(Duration) -> Deadline, operation: Operation<'_>) -> RequestId {
    let request = servers.next_request();
    let deadline = deadline(servers[on].now.uptime);
    servers[on].accept(Input::Request(request, deadline, operation));
    request
}

fn after_five_ticks(now: Duration) -> Deadline {
    Deadline::at(now + 5 * TICK)
}

#[test]
fn reads_that_share_a_confirmation_end_at_their_own_deadlines() {
    let mut servers = Servers::plain(3);
    servers.is_lost = |message| matches!(message.body, Body::ReadIndexResponse(_));
    let impatient = begin(&mut servers, 2, after_five_ticks, Operation::Read);
    let patient = begin(&mut servers, 2, |_| Deadline::NEVER, Operation::Read);
    servers.settle();
    assert_eq!(servers.undelivered.len(), 1);
    servers.run(7);
    assert_eq!((servers.outcomes.get(&impatient), servers.outcomes.get(&patient)), (Some(&CANCELLED), None));
    servers.is_lost = |_| false;
    assert!(matches!(servers.outcome(patient), Outcome::Readable { .. }));
}

#[test]
fn a8_a_read_outlasts_a_failover_unless_it_needs_a_leader() {
    let mut servers = Servers::plain(3);
    servers.stop(1);
    let remote = servers.query(2);
    let local = begin(&mut servers, 2, Deadline::after_stall, Operation::Read);
    assert!(matches!(servers.outcome(remote), Outcome::Refused(_)));
    assert!(matches!(servers.outcome(local), Outcome::Readable { .. }));
}

#[test]
fn c9_a_write_that_times_out_while_it_is_applied_has_an_unknown_outcome() {
    let mut servers = Servers::plain(3);
    servers.run_tasks = |_| ();
    let request = begin(&mut servers, 1, after_five_ticks, WRITE);
    servers.settle();
    let task = servers[1].take_task().unwrap();
    assert_eq!(servers.outcome(request), Outcome::Unknown);
    // `collect` fails at a second reply.
    servers[1].run_task(task);
    servers.run(1);
    assert_eq!(servers[1].machine().unwrap().sum, 1);
}

#[test]
fn a_write_without_a_timeout_waits_as_long_as_a_slow_task_applies_commands() {
    let mut servers = Servers::plain(1);
    servers.run_tasks = |_| ();
    let request = begin(&mut servers, 1, Deadline::after_stall, WRITE);
    servers.settle();
    let _task = servers[1].take_task().unwrap();
    for _ in 0..1000 {
        servers[1].accept(Input::Applying);
        servers.run(1);
    }
    servers.run(490);
    assert_eq!(servers.outcomes.get(&request), None);
    servers.run(20);
    assert_eq!(servers.outcomes.get(&request), Some(&Outcome::Unknown));
}

#[test]
fn r4_a_leader_counts_a_pause_before_it_handles_a_read() {
    for (pause, is_answered) in [(TICK, true), (100 * TICK, false)] {
        let mut servers = Servers::plain_with(3, |config, _| {
            config.tick = TICK;
            config.lease = Some(LeaderLease::new(1));
        });
        servers.run(10);
        servers.cut = Some(1);
        servers.now += pause;
        let request = servers.query(1);
        servers.settle();
        let outcome = servers.outcomes.get(&request);
        assert_eq!(matches!(outcome, Some(Outcome::Readable { kind: ReadKind::Lease, .. })), is_answered);
    }
}

#[test]
fn entries_that_nobody_waits_for_share_a_task() {
    let mut servers = Servers::plain(3);
    servers[2].accept(Input::Clients(Clients::default()));
    servers.run(20);
    servers.increment(1, 4);
    assert_eq!([2, 3].map(|id| servers[id].machine().unwrap().sum), [1, 4]);
    servers.run(6);
    assert_eq!(servers[2].machine().unwrap().sum, 4);
}

#[test]
fn a_state_is_not_readable_before_it_has_what_an_earlier_run_had_applied() {
    let mut servers = Servers::plain(3);
    servers.increment(1, 3);
    servers.supervision.applied = servers[2].node().last_applied();
    servers.run_tasks = |_| ();
    servers.restart(2);
    servers.run(10);
    assert_eq!(servers[2].access(), StateAccess::Starting);
    servers.run_tasks = Server::run_tasks;
    servers.run(1);
    assert_eq!((servers[2].access(), servers[2].machine().unwrap().sum), (StateAccess::Readable, 3));
}

#[test]
fn a_snapshot_request_ends_once_a_snapshot_covers_the_state() {
    let mut servers = Servers::plain(3);
    assert_eq!(servers.call(1, transfer(Some(2))), Outcome::Done);
    servers.increment(1, 1);
    for _ in 0..2 {
        let applied = servers[1].node().last_applied();
        let request = begin(&mut servers, 1, |_| Deadline::NEVER, Operation::Snapshot);
        assert_eq!((servers.outcome(request), servers[1].status().snapshot_index), (Outcome::Done, applied));
    }
}
