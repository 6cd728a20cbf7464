//! A cluster's only voter campaigns as soon as it starts. None of these restarts is followed by a tick.

use raft_core::config::LeaderLease;
use raft_core::replica::ClusterRequest;
use raft_core::status::RoleName;
use raft_core::storage::Incarnation;
use raft_core::{Config, Configuration, LogIndex, MemStorage, NodeId, Storage as _};

use crate::support::cluster::storage;
use crate::support::servers::{Servers, address};
use crate::support::sum::Sum;

#[test]
fn the_only_voter_accepts_writes_right_after_a_restart() {
    for lease in [None, Some(LEASE)] {
        let mut servers = Servers::plain_with(1, move |config, _| config.lease = lease);
        servers.increment(1, 1);
        assert_eq!(role_after_restart(&mut servers, 1), RoleName::Leader, "{lease:?}");
        assert_eq!(servers.increment(1, 1), 2);
    }
}

#[test]
fn the_only_voter_leads_right_after_an_init() {
    let mut servers = Servers::stopped(|_| Sum::default());
    let disk = MemStorage::new(Configuration::new([]), Incarnation(1));
    servers.start(1, Some(disk), |config| config.addresses.retain(|id, _| *id == NodeId(1)));
    servers[1].init(None).unwrap();
    servers.settle();
    assert_eq!(servers[1].node().role(), RoleName::Leader);
}

/// Without a stored commit index, the empty configuration from before the `init` still counts as restorable.
#[test]
fn a_lease_does_not_delay_the_only_voter_of_an_initialized_cluster() {
    let mut servers = Servers::stopped(|_| Sum::default());
    let options = |config: &mut Config| {
        config.addresses.retain(|id, _| *id == NodeId(1));
        config.lease = Some(LEASE);
    };
    servers.start(1, Some(MemStorage::new(Configuration::new([]), Incarnation(1))), options);
    servers[1].init(None).unwrap();
    servers.converge();

    let disk = servers.stop(1);
    assert_eq!(disk.commit_index(), LogIndex(0));
    servers.start(1, Some(disk), options);
    servers.settle();
    assert_eq!(servers[1].node().role(), RoleName::Leader);
}

#[test]
fn an_empty_server_waits_for_its_election_timeout() {
    let mut servers = Servers::stopped(|_| Sum::default());
    servers.start(1, Some(storage(1, &[], 0)), |_| ());
    servers.settle();
    assert_eq!(servers[1].node().role(), RoleName::Follower);
    servers.converge();
}

#[test]
fn a_voter_with_peers_waits_for_its_election_timeout() {
    let mut servers = Servers::plain(2);
    assert_eq!(role_after_restart(&mut servers, 1), RoleName::Follower);
}

#[test]
fn learners_do_not_delay_the_only_voter() {
    let mut servers = Servers::new();
    for id in [2, 3] {
        servers.call(1, ClusterRequest::Remove { id: NodeId(id) });
        servers.stop(id);
    }
    servers.join(4);
    servers.call(1, ClusterRequest::AddLearner { id: NodeId(4), address: address(4) });
    servers.converge();
    assert_eq!(role_after_restart(&mut servers, 4), RoleName::Follower);
    // It would wait for the stopped servers if it still listed them, because it may be an old copy (fault D10).
    let storage = servers.stop(1);
    servers.start(1, Some(storage), |config| config.addresses.retain(|id, _| *id == NodeId(1)));
    servers.settle();
    assert_eq!(servers[1].node().role(), RoleName::Leader);
}

/// A leader that removes itself keeps serving lease reads until the removal is committed.
#[test]
fn the_only_voter_respects_the_lease_of_a_leader_that_is_leaving() {
    let mut servers = Servers::plain_with(2, |config, _| config.lease = Some(LEASE));
    servers.request(1, ClusterRequest::Remove { id: NodeId(1) });
    // Deliver one message at a time, until server 2 has the new configuration. Its acknowledgement never arrives.
    while servers[2].node().configuration().is_voter(NodeId(1)) {
        let mut messages = servers.withhold(|_| true).into_iter();
        servers.deliver(messages.next().unwrap());
        servers.in_flight.extend(messages);
    }
    servers.cut = Some(1);
    servers.settle();
    assert_eq!(role_after_restart(&mut servers, 2), RoleName::Follower);
    assert_eq!(servers[1].node().role(), RoleName::Leader);
}

fn role_after_restart(servers: &mut Servers, id: u64) -> RoleName {
    servers.restart(id);
    servers.settle();
    servers[id].node().role()
}

const LEASE: LeaderLease = LeaderLease::new(1);
