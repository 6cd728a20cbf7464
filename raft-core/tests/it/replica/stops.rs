//! The steps of a stop.

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::replica::StopStep::{Connections, Digest, Disk, Done, Requests, Transfer};
use raft_core::replica::{Clients, Input, Outcome, StopKind};

use crate::support::servers::{Servers, add};

fn run_until_stopped(servers: &mut Servers, id: u64) {
    servers.run_until(|servers| servers[id].stop_steps.last() == Some(&Done));
}

#[test]
fn each_kind_of_stop_takes_its_steps_and_hands_the_leadership_over() {
    for (kind, steps) in [
        (StopKind::Planned, &[Connections, Requests, Digest, Transfer, Disk, Done][..]),
        (StopKind::WithoutDigest, &[Connections, Requests, Transfer, Disk, Done]),
        (StopKind::Abort, &[Transfer, Disk, Done]),
    ] {
        let mut servers = Servers::plain(3);
        servers.increment(1, 1);
        servers[1].accept(Input::Stop(kind));
        run_until_stopped(&mut servers, 1);
        assert_eq!(servers[1].stop_steps, steps);
        assert_ne!(servers.leader(), 1);
    }
}

#[test]
fn a_stop_waits_for_connections_and_queued_writes_but_not_forever() {
    let mut servers = Servers::plain(3);
    servers[2].accept(Input::Clients(Clients { are_connected: true, have_queued_writes: true, ..Clients::default() }));
    servers[2].accept(Input::Stop(StopKind::Planned));
    let steps = [490, 490, 50].map(|ticks| {
        servers.run(ticks);
        *servers[2].stop_steps.last().unwrap()
    });
    assert_eq!(steps, [Connections, Requests, Done]);
}

#[test]
fn a_stop_completes_the_accepted_writes() {
    let mut servers = Servers::plain(3);
    let request = servers.submit(2, &[1]);
    servers[2].accept(Input::Stop(StopKind::Planned));
    run_until_stopped(&mut servers, 2);
    assert_eq!(servers.reply(request), "1");
}

#[test]
fn a_stop_without_a_leader_answers_every_request() {
    let mut servers = Servers::plain(3);
    servers.cut = Some(2);
    servers.run(40);
    let (write, check) = (servers.submit(2, &[1]), servers.next_request());
    servers[2].check_stoppable(check, NodeId(2));
    servers[2].accept(Input::Stop(StopKind::Abort));
    run_until_stopped(&mut servers, 2);
    assert_eq!(
        [write, check].map(|it| &servers.outcomes[&it]),
        [&Outcome::Refused(Refusal::Cancelled), &Outcome::Unknown]
    );
}

#[test]
fn a_stop_leaves_the_outcome_of_a_blocked_change_open() {
    let mut servers = Servers::plain(3);
    let request = servers.request(1, add(4));
    servers.run(40);
    servers[1].accept(Input::Stop(StopKind::Planned));
    run_until_stopped(&mut servers, 1);
    assert_eq!(servers.outcomes[&request], Outcome::Unknown);
}

#[test]
fn a_stop_refuses_a_change_that_no_leader_has_begun() {
    let mut servers = Servers::plain(3);
    servers.cut = Some(2);
    servers.run(40);
    let request = servers.request(2, add(4));
    servers[2].accept(Input::Stop(StopKind::Abort));
    run_until_stopped(&mut servers, 2);
    assert!(matches!(servers.outcomes[&request], Outcome::Refused(_)));
}
