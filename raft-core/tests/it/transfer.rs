//! Leadership transfer (dissertation §3.10).

use raft_core::{Action, Body, Event, NodeId, Refusal, RoleName};

use crate::cluster::{Cluster, elected};
use crate::messages::sent_to;

#[test]
fn a_transfer_elects_its_target_immediately() {
    let mut cluster = elected(3);
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.term(3)), (vec![3], 2), "no timeout passed, and no pre-vote was refused");
    cluster.propose(3, "x");
    cluster.settle();
    assert_eq!(cluster.commit(3), 3);
}

#[test]
fn a_lost_timeout_now_is_sent_again() {
    let mut cluster = elected(3);
    cluster.step(1, Event::TransferLeadership(NodeId(2)));
    cluster.network.clear();
    cluster.run(3);
    assert_eq!(cluster.leaders(), [2]);
}

#[test]
fn a_leader_that_shuts_down_transfers_leadership_to_the_most_up_to_date_voter() {
    let mut cluster = elected(3);
    cluster.isolate(2);
    cluster.propose(1, "x");
    cluster.settle();
    cluster.reconnect();
    cluster.step(1, Event::ResignLeadership);
    cluster.settle();
    assert_eq!(cluster.leaders(), [3]);
    assert_eq!(cluster.node(1).role(), RoleName::Follower);
    let mut alone = elected(1);
    assert_eq!(alone.step(1, Event::ResignLeadership), [], "there is no other voter");
}

#[test]
fn repeating_a_transfer_request_does_not_extend_its_timeout() {
    let mut cluster = elected(3);
    cluster.isolate(3);
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.run(10);
    cluster.step(1, Event::TransferLeadership(NodeId(3)));
    cluster.run(5);
    assert!(cluster.notices.contains(&(1, Action::TransferAborted { target: NodeId(3) })));
}

#[test]
fn of_equally_up_to_date_voters_the_last_to_respond_becomes_leader() {
    for silent in [2, 3] {
        let mut cluster = elected(3);
        cluster.run(3);
        cluster.isolate(silent);
        cluster.run(6);
        let actions = cluster.step(1, Event::ResignLeadership);
        assert_eq!(sent_to(&actions, 5 - silent), [Body::TimeoutNow], "node {silent} may be down");
    }
}

#[test]
fn repeating_a_transfer_request_is_not_an_error() {
    let mut cluster = elected(3);
    let ask = |cluster: &mut Cluster, id: u32| cluster.step(1, Event::TransferLeadership(NodeId(id)));
    for _ in 0..2 {
        let actions = ask(&mut cluster, 3);
        assert_eq!((actions.len(), sent_to(&actions, 3)), (1, vec![Body::TimeoutNow]));
    }
    let (target, reason) = (NodeId(2), Refusal::TransferInProgress { target: NodeId(3) });
    assert_eq!(ask(&mut cluster, 2), [Action::TransferRefused { target, reason }]);
}
