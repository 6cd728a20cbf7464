//! Leadership transfer (dissertation §3.10). See also the script of fault E13.

use raft_core::message::Body;
use raft_core::status::RoleName;
use raft_core::{Event, NodeId};

use crate::support::cluster::elected;
use crate::support::messages::sent_to;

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
