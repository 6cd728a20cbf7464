//! A cluster can't grow while its only voter would found a second one after losing its disk (fault M12).

use raft_core::config::MembershipChange;
use raft_core::error::{Refusal, StartError};
use raft_core::replica::{ClusterRequest, Outcome};
use raft_core::status::Notice;
use raft_core::{Config, MemStorage, NodeId};

use crate::support::cluster::ELECTION_TIMEOUT;
use crate::support::founders::disk;
use crate::support::servers::{Servers, add, address};
use crate::support::sum::Sum;

const REFUSED: Outcome = Outcome::Refused(Refusal::FoundsAlone { id: NodeId(1) });

fn list_only_itself(config: &mut Config) {
    let own = config.id;
    config.addresses.retain(|id, _| *id == own);
}

/// Server 1 has founded a cluster alone, and server 2 waits to join it.
fn alone() -> Servers {
    let mut servers = Servers::stopped(|_| Sum::default());
    servers.start(1, Some(disk(1, 1)), list_only_itself);
    servers.converge();
    servers.start(2, Some(disk(0, 2)), list_only_itself);
    servers
}

/// Like [`alone`], but server 2 is a learner.
fn with_learner() -> Servers {
    let mut servers = alone();
    assert_eq!(servers.call(1, ClusterRequest::AddLearner { id: NodeId(2), address: address(2) }), Outcome::Done);
    servers.converge();
    servers
}

fn set_voters(ids: &[u64]) -> ClusterRequest {
    let voters = ids.iter().copied().map(NodeId).collect();
    let addresses = vec![(NodeId(2), address(2))];
    ClusterRequest::SetMembers(MembershipChange { voters, learners: Vec::new(), catch_up: true, addresses })
}

#[test]
fn m12_a_sole_founder_adds_no_voter() {
    for change in [add(2), set_voters(&[1, 2]), set_voters(&[2])] {
        let mut servers = alone();
        assert_eq!(servers.call(1, change), REFUSED);
        assert_eq!(servers.members(1), "1");
    }
}

#[test]
fn m12_a_sole_founder_adds_a_learner_but_does_not_promote_it() {
    let mut servers = with_learner();
    for on in [1, 2] {
        for change in [ClusterRequest::Promote { id: NodeId(2) }, add(2), set_voters(&[1, 2])] {
            assert_eq!(servers.call(on, change), REFUSED);
        }
    }
    assert_eq!(servers.members(1), "1, learners 2");
}

#[test]
fn m12_a_sole_founder_grows_after_a_restart_with_join_or_a_longer_list() {
    let options: [fn(&mut Config); 3] = [
        |config| config.is_initial_member = false,
        |config| drop(config.addresses.insert(NodeId(2), address(2))),
        |config| config.joins_after_loss = true,
    ];
    for option in options {
        let mut servers = alone();
        let storage = servers.stop(1);
        servers.start(1, Some(storage), |config| {
            list_only_itself(config);
            option(config);
        });
        assert_eq!(servers.call(1, add(2)), Outcome::Done);
        assert_eq!(servers.members(1), "1,2");
    }
}

fn join_without_list(config: &mut Config) {
    list_only_itself(config);
    config.is_initial_member = false;
}

/// Server 1 has grown to three voters, which have counted to 2. Returns a copy of its disk from when it was alone.
fn grown() -> (Servers, MemStorage) {
    let mut servers = alone();
    assert_eq!(servers.increment(1, 1), 1);
    let copy = servers.stop(1);
    servers.start(1, Some(copy.clone()), join_without_list);
    servers.start(3, Some(disk(0, 3)), list_only_itself);
    for id in [2, 3] {
        assert_eq!(servers.call(1, add(id)), Outcome::Done);
    }
    assert_eq!(servers.increment(1, 1), 2);
    servers.converge();
    (servers, copy)
}

#[test]
fn d10_a_copy_from_before_the_cluster_grew_asks_the_servers_on_its_list() {
    let (mut servers, copy) = grown();
    servers.start(1, Some(copy), |_| ());
    servers.run(10 * ELECTION_TIMEOUT);
    assert_eq!(servers.increment(1, 1), 3);
    assert_eq!(servers.members(1), "1,2,3");
}

#[test]
fn d10_a_copy_from_before_the_cluster_grew_follows_the_leader_that_addresses_it() {
    let (mut servers, copy) = grown();
    servers.start(1, Some(copy), join_without_list);
    servers.run(10 * ELECTION_TIMEOUT);
    assert_eq!(servers.increment(1, 1), 3);
}

#[test]
fn d10_a_copy_from_before_the_cluster_grew_does_not_lead_after_its_server_was_removed() {
    let (mut servers, copy) = grown();
    assert_eq!(servers.call(2, ClusterRequest::Remove { id: NodeId(1) }), Outcome::Done);
    servers.stop(1);
    servers.run(10 * ELECTION_TIMEOUT);
    servers.start(1, Some(copy), |_| ());
    servers.run(10 * ELECTION_TIMEOUT);
    assert_eq!(servers[1].status().leader, None);
}

#[test]
fn m12_a_sole_founder_that_has_met_its_former_cluster_does_not_start_again() {
    let mut servers = Servers::new();
    servers.cut = Some(1);
    servers.start(1, Some(disk(1, 10)), list_only_itself);
    servers.run_until(|servers| servers[1].status().leader.is_some());
    servers.cut = None;
    servers.run_until(|servers| servers[1].is_halted());

    let former = servers[1].former_membership();
    let storage = servers.stop(1);
    let started = servers.try_start(1, Some(storage), Sum::default(), |config| config.rejoin = former);
    assert_eq!(started, Err(StartError::OtherCluster));
}

#[test]
fn m12_a_voter_that_lists_only_itself_again_gets_a_warning() {
    let (mut servers, _) = grown();
    assert_eq!(servers.count(1, &Notice::WouldFoundAlone), 0);
    let storage = servers.stop(1);
    servers.start(1, Some(storage), list_only_itself);
    servers.run(ELECTION_TIMEOUT);
    assert_eq!(servers.count(1, &Notice::WouldFoundAlone), 1);
}

#[test]
fn a_sole_member_that_has_moved_logs_its_new_address_when_it_adds_a_server() {
    let mut servers = Servers::stopped(|_| Sum::default());
    let start_at = |servers: &mut Servers, storage, own: &str| {
        servers.start(1, Some(storage), |config| {
            config.is_initial_member = false;
            config.addresses = [(NodeId(1), own.into())].into();
        });
    };
    start_at(&mut servers, disk(0, 77), "old");
    while servers[1].init(None).is_err() {
        servers.run(1);
    }
    servers.converge();
    assert_eq!(servers[1].node().configuration().address(NodeId(1)), Some("old"));

    let storage = servers.stop(1);
    start_at(&mut servers, storage, "new");
    servers.converge();
    servers.join(2);
    assert_eq!(servers.call(1, add(2)), Outcome::Done);
    assert_eq!(servers[1].node().configuration().address(NodeId(1)), Some("new"));
}
