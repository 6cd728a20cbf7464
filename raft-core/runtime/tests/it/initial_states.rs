//! The founders of a cluster must have the same initial state, and no other server's state has an effect.

use std::time::Duration;

use raft_core::error::InitRefusal;
use raft_core::message::Body;
use raft_core::{LogIndex, Message, NodeId};
use raft_runtime::{Error, InitError, Raft, RaftOptions, Rejection, TestCluster};
use tokio::time::sleep;

use crate::hosts::{self, Disks};
use crate::network::{Network, lists_only_itself};
use crate::support::{Command, Journal, PATIENCE, journal, status, virtual_options};

const THREE: [(u32, u32); 3] = [(1, 1), (2, 2), (3, 3)];
const THIRD_DIFFERS: InitRefusal = InitRefusal::OtherInitialState(NodeId(3));

#[tokio::test(start_paused = true)]
async fn n10_requests_name_the_server_with_another_initial_state_until_it_is_corrected() {
    let network = Network::default();
    let [one, two, three] = start_with_different_third(&network, |_| ()).await;
    assert_eq!(refusal(two.write(Command::Push(8)).await), THIRD_DIFFERS);
    assert_eq!(refusal(three.read(|_| ()).await), InitRefusal::OtherInitialState(NodeId(1)));
    assert_eq!([&one, &two, &three].map(|raft| status(raft).last_index), [LogIndex(0); 3]);

    three.shutdown().await.unwrap();
    let three = network.start_as(3, Journal(vec![7]), |_| ()).await;
    two.write(Command::Push(9)).await.unwrap();
    assert_eq!(journal(&three).await, [7, 9]);
}

#[tokio::test(start_paused = true)]
async fn n10_an_init_refuses_different_initial_states_until_they_are_corrected() {
    let joins = |options: &mut RaftOptions| options.join = true;
    let network = Network::default();
    let [one, _two, three] = start_with_different_third(&network, joins).await;
    assert!(matches!(one.init().await, Err(InitError::Refused(THIRD_DIFFERS))));

    three.shutdown().await.unwrap();
    let three = network.start_as(3, Journal(vec![7]), joins).await;
    assert!(one.init().await.unwrap());
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn n10_an_init_with_members_refuses_different_initial_states_until_they_are_corrected() {
    let joins_alone = |options: &mut RaftOptions| {
        options.join = true;
        lists_only_itself(options);
    };
    let network = Network::default();
    let [one, _two, three] = start_with_different_third(&network, joins_alone).await;
    assert!(matches!(one.init_with_members(THREE).await, Err(InitError::Refused(THIRD_DIFFERS))));

    three.shutdown().await.unwrap();
    let three = network.start_as(3, Journal(vec![7]), joins_alone).await;
    assert!(one.init_with_members(THREE).await.unwrap());
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn n10_a_group_with_different_initial_states_is_founded_once_it_is_opened_with_the_same_one() {
    let network = hosts::Network::new(virtual_options(1, 2));
    let hosts = [network.start(1, &Disks::default()).await, network.start(2, &Disks::default()).await];
    let members = [(1, 1), (2, 2)];
    let one = hosts[0].create(5, members, Journal(vec![7])).await.unwrap();
    let two = hosts[1].create(5, members, Journal::default()).await.unwrap();
    assert_eq!(refusal(one.write(Command::Push(8)).await), InitRefusal::OtherInitialState(NodeId(2)));

    two.shutdown().await.unwrap();
    let two = hosts[1].open(5, Journal(vec![7])).await.unwrap();
    assert_eq!(journal(&two).await, [7]);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "server 2 was given another initial state")]
async fn n10_a_test_cluster_with_different_initial_states_fails_its_test() {
    TestCluster::start_with(2, |id| Journal(vec![id.0]), |_| ()).await;
}

#[tokio::test(start_paused = true)]
async fn initial_states_may_differ_in_their_order_and_all_servers_get_the_same_one() {
    let initial = |id| Journal(if id == NodeId(1) { vec![7, 8] } else { vec![8, 7] });
    let cluster = TestCluster::start_with(2, initial, |_| ()).await;
    let first = journal(&cluster.server(1)).await;
    assert!(first == [7, 8] || first == [8, 7], "{first:?}");
    assert_eq!(journal(&cluster.server(2)).await, first);
}

#[tokio::test(start_paused = true)]
async fn n10_the_first_request_may_arrive_at_a_server_that_has_restarted_or_joined_with_another_state() {
    for joins in [false, true] {
        let initial = |id| Journal(if id == NodeId(4) { vec![4] } else { vec![7] });
        let mut cluster = TestCluster::start_with(3, initial, |_| ()).await;
        // Waiting for the leader would be a request.
        sleep(Duration::from_secs(2)).await;
        let other = if joins {
            let new = cluster.start_joining().await;
            cluster.server(1).add_member(4, "memory:4").await.unwrap();
            new
        } else {
            cluster.restart_as(2, Journal(vec![2])).await
        };
        assert_eq!(journal(&other).await, [7]);
    }
}

#[tokio::test(start_paused = true)]
async fn n10_a_founder_that_restarts_with_another_state_before_the_first_election_does_not_write_it() {
    for becomes_leader in [false, true] {
        let network = Network::default();
        let [_one, _two, three] = found_without_election(&network).await;
        three.shutdown().await.unwrap();
        let three = network.start_as(3, Journal(vec![3]), |_| ()).await;
        network.drop_if(if becomes_leader { is_campaign_unless_of::<3> } else { is_campaign_unless_of::<1> });
        assert_eq!(journal(&three.with_timeout(PATIENCE)).await, [7]);
        assert_eq!(status(&three).leader == Some(NodeId(3)), becomes_leader);
    }
}

#[tokio::test(start_paused = true)]
async fn n10_founders_that_all_restart_with_different_states_wait_until_a_majority_has_the_same_one() {
    let network = Network::default();
    for raft in found_without_election(&network).await {
        raft.shutdown().await.unwrap();
    }
    let start = async |id: u32| network.start_as(id, Journal(vec![id.into()]), |_| ()).await;
    let [one, _two, three] = [start(1).await, start(2).await, start(3).await];
    network.heal();
    assert_eq!(refusal(one.write(Command::Push(8)).await), InitRefusal::OtherInitialState(NodeId(2)));

    three.shutdown().await.unwrap();
    let three = network.start_as(3, Journal(vec![1]), |_| ()).await;
    assert_eq!(journal(&three.with_timeout(PATIENCE)).await, [1]);
}

/// Lets three servers with the initial state `[7]` found a cluster, but drops their requests for votes.
async fn found_without_election(network: &Network) -> [Raft<Journal>; 3] {
    network.drop_if(is_campaign_unless_of::<0>);
    let start = async |id| network.start_as(id, Journal(vec![7]), |_| ()).await;
    let servers = [start(1).await, start(2).await, start(3).await];
    sleep(Duration::from_secs(2)).await;
    assert_eq!(servers.each_ref().map(|raft| status(raft).last_index), [LogIndex(1); 3]);
    servers
}

fn is_campaign_unless_of<const ID: u64>(message: &Message) -> bool {
    matches!(message.body, Body::PreVote(_) | Body::RequestVote(_)) && message.from != NodeId(ID)
}

/// Starts two servers with the initial state `[7]`, and a third with an empty one.
async fn start_with_different_third(network: &Network, change: fn(&mut RaftOptions)) -> [Raft<Journal>; 3] {
    let start = async |id| network.start_as(id, Journal(vec![7]), change).await;
    [start(1).await, start(2).await, network.start(3, change).await]
}

#[track_caller]
fn refusal<T: std::fmt::Debug>(result: Result<T, Error>) -> InitRefusal {
    match result {
        Err(Error::NotApplied(Rejection::Unfounded(refusal))) => refusal,
        other => panic!("the request was not refused: {other:?}"),
    }
}
