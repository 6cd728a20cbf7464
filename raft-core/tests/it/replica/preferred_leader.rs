//! The preferred leader.

use raft_core::NodeId;
use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Input, Outcome};

use crate::support::servers::{Server, Servers, TICK, transfer};
use crate::support::sum::Sum;

const WAIT: u32 = 50;

/// Server 1 leads, and server 3 is preferred.
fn servers() -> Servers {
    let mut servers = Servers::stopped(|_| Sum { has_size: true.into(), ..Sum::default() }).started();
    servers[3].accept(Input::Prefer(Some(WAIT)));
    servers
}

/// The time until the condition holds, rounded to multiples of the first wait.
fn waits_until(servers: &mut Servers, is_reached: impl Fn(&Servers) -> bool) -> f64 {
    let start = servers.now;
    servers.run_until(is_reached);
    (servers.now - start).div_duration_f64(TICK * WAIT).round()
}

#[test]
fn the_wait_doubles_after_a_short_leadership_and_a_long_one_resets_it() {
    let mut servers = servers();
    let waits = [1, 1, 13 * WAIT, 1].map(|leading_ticks| {
        let waits = waits_until(&mut servers, |servers| servers.leader() == 3);
        servers.run(leading_ticks);
        assert_eq!(servers.call(3, transfer(Some(1))), Outcome::Done);
        waits
    });
    assert_eq!(waits, [1.0, 2.0, 4.0, 1.0]);
}

#[test]
fn the_wait_doubles_after_a_failed_transfer() {
    let mut servers = servers();
    servers.is_lost = |message| message.body == Body::TimeoutNow;
    let waits = [(); 3].map(|()| {
        let waits = waits_until(&mut servers, |servers| servers[1].status().transfer.is_some());
        servers.run_until(|servers| servers[1].status().transfer.is_none());
        waits
    });
    assert_eq!(waits, [1.0, 2.0, 4.0]);
}

#[test]
fn a_server_that_is_stopping_or_lacks_space_does_not_ask() {
    let obstacles: [fn(&mut Server); 3] = [
        |server| server.accept(Input::Prefer(None)),
        |server| server.storage_mut().is_full = true,
        |server| server.storage_mut().growth_bytes = 0,
    ];
    for obstacle in obstacles {
        let mut servers = servers();
        let term = servers[1].node().current_term();
        servers.increment(1, 1);
        obstacle(&mut servers[3]);
        servers.run(3 * WAIT);
        assert_eq!(servers[1].node().current_term(), term);
    }
}

#[test]
fn the_wait_of_a_learner_begins_with_its_promotion() {
    let mut servers = servers();
    let id = NodeId(3);
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id, address: String::new() }), Outcome::Done);
    servers.run(4 * WAIT);
    assert_eq!(servers.call(1, ClusterRequest::Promote { id }), Outcome::Done);
    assert_eq!(waits_until(&mut servers, |servers| servers.leader() == 3), 1.0);
}
