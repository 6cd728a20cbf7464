//! `Raft::init` and `Raft::init_with_members`, over a custom transport.

use std::time::Duration;

use raft_core::error::InitRefusal;
use raft_core::message::Body;
use raft_core::status::Readiness;
use raft_core::{LogIndex, NodeId};
use raft_runtime::{Error, InitError, Raft, RaftOptions, Rejection};
use tokio::time::sleep;

use crate::network::{Network, involves, lists_only_itself};
use crate::support::{Command, DEFAULT_TIMEOUT, Journal, journal, status};

const THREE: [(u32, u32); 3] = [(1, 1), (2, 2), (3, 3)];

#[tokio::test(start_paused = true)]
async fn an_init_returns_once_all_servers_have_entries_and_can_be_repeated() {
    let network = Network::default();
    let [one, two, three] = start_three(&network, |_| ()).await;
    assert!(two.init().await.unwrap());
    for raft in [&one, &two, &three] {
        assert_eq!(raft.inbox().inspect(|server| server.status().configuration.voters().len()).await.unwrap(), 3);
    }
    one.write(Command::Push(7)).await.unwrap();
    assert_eq!(journal(&three).await, [7]);

    // A member needs no other server for that answer.
    network.drop_if(involves::<3>);
    assert!(!three.init().await.unwrap());
    network.heal();
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn m12_concurrent_inits_create_one_cluster() {
    let network = Network::default();
    let [one, two, three] = start_three(&network, |_| ()).await;
    let (first, second, third) = tokio::join!(one.init(), two.init(), three.init());
    assert!(first.unwrap() | second.unwrap() | third.unwrap());
    one.write(Command::Push(7)).await.unwrap();
    assert_eq!(journal(&two).await, [7]);
    assert_eq!(journal(&three).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn m12_two_wiped_servers_create_no_cluster_beside_the_third() {
    let network = Network::default();
    let [one, two, _three] = start_three(&network, |_| ()).await;
    one.init().await.unwrap();
    network.drop_if(involves::<3>);
    // Otherwise server 2 could still report its data to the new disk of server 1.
    two.shutdown().await.unwrap();
    let one = network.wipe(&one, joins).await;
    let two = network.wipe(&two, joins).await;

    assert_eq!(refusal(one.init().await), InitRefusal::Silent(NodeId(3)));
    network.heal();
    assert!(!one.init().await.unwrap());
    assert_stay_empty(&[&one, &two]).await;
}

#[tokio::test(start_paused = true)]
async fn an_init_that_misses_a_server_names_it_and_creates_no_cluster_later() {
    let network = Network::default();
    let [one, two, three] = start_three(&network, |_| ()).await;
    network.drop_if(involves::<3>);
    assert_eq!(refusal(one.init().await), InitRefusal::Silent(NodeId(3)));
    network.heal();
    assert_stay_empty(&[&one, &two, &three]).await;
    assert!(one.init().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_repeated_init_waits_for_the_unfinished_one() {
    let network = Network::default();
    let [one, _two, _three] = start_three(&network, |_| ()).await;
    network.drop_if(|message| matches!(message.body, Body::PreVote(_) | Body::RequestVote(_)));
    let impatient = one.with_timeout(DEFAULT_TIMEOUT);
    for _ in 0..2 {
        assert!(matches!(impatient.init().await, Err(InitError::Request(Error::OutcomeUnknown))));
    }
    network.heal();
    assert!(one.init().await.unwrap());
    assert!(status(&one).commit_index.0 > 0);
}

#[tokio::test(start_paused = true)]
async fn m12_an_init_refuses_another_server_or_cluster() {
    let has_other_id: fn(&mut RaftOptions) = |options| options.id = NodeId(2);
    for (change, expected) in [
        (has_other_id, InitRefusal::Silent(NodeId(3))),
        (|options| options.cluster = "other".into(), InitRefusal::OtherSettings(NodeId(3))),
    ] {
        let network = Network::default();
        let [one, two, _three] = start_three(&network, change).await;
        assert_eq!(refusal(one.init().await), expected);
        assert_stay_empty(&[&one, &two]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn m12_one_server_that_joins_makes_the_others_wait_for_an_init() {
    let network = Network::default();
    let one = network.start(1, |_| ()).await;
    let two = network.start(2, |_| ()).await;
    let three = network.start(3, joins).await;
    assert_stay_empty(&[&one, &two, &three]).await;
    assert!(two.init().await.unwrap());
    assert_eq!(three.write(Command::Push(7)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn m12_an_init_needs_a_server_that_lists_itself() {
    let waits_for_an_add = |options: &mut RaftOptions| {
        options.join = true;
        options.members.clear();
        options.address = Some("4".into());
    };
    let four = Network::default().start(4, waits_for_an_add).await;
    assert!(matches!(four.init().await, Err(InitError::NotListed { id: NodeId(4) })));
}

#[tokio::test(start_paused = true)]
async fn one_init_with_members_brings_together_servers_that_list_only_themselves() {
    for caller in 0..3 {
        let network = Network::default();
        let servers = start_three_alone(&network).await;
        assert!(servers[caller].init_with_members(THREE).await.unwrap());
        assert!(!servers[caller].init_with_members(THREE).await.unwrap());
        servers[caller].write(Command::Push(7)).await.unwrap();

        // The other two have each other's addresses.
        servers[caller].shutdown().await.unwrap();
        for other in [1, 2].map(|step| &servers[(caller + step) % 3]) {
            assert_eq!(journal(other).await, [7]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn m10_a_sole_founder_rejoins_servers_that_do_not_list_it() {
    let network = Network::default();
    let [one, two, _three] = start_three_alone(&network).await;
    assert!(one.init().await.unwrap());
    for id in [2, 3] {
        one.add_member(id, &id.to_string()).await.unwrap();
    }
    one.shutdown().await.unwrap();
    sleep(DEFAULT_TIMEOUT).await;
    two.write(Command::Push(7)).await.unwrap();

    let one = network.wipe(&one, joins_alone).await;
    sleep(DEFAULT_TIMEOUT).await;
    assert_eq!(status(&one).readiness, Readiness::Ready);
    assert_eq!(journal(&one).await, [7]);
}

#[tokio::test(start_paused = true)]
async fn m12_an_init_with_members_creates_nothing_on_a_wiped_server() {
    let network = Network::default();
    let [one, two, _three] = start_three_alone(&network).await;
    one.init_with_members(THREE).await.unwrap();
    one.write(Command::Push(7)).await.unwrap();

    network.drop_if(involves::<1>);
    let one = network.wipe(&one, joins_alone).await;
    assert_eq!(refusal(one.init_with_members(THREE).await), InitRefusal::Silent(NodeId(2)));
    assert_stay_empty(&[&one]).await;
    two.write(Command::Push(8)).await.unwrap();

    network.heal();
    assert!(!one.init_with_members(THREE).await.unwrap());
    assert_eq!(journal(&one).await, [7, 8]);
}

#[tokio::test(start_paused = true)]
async fn m12_a_server_that_lists_others_refuses_a_different_list() {
    let network = Network::default();
    let one = network.start(1, joins_alone).await;
    let two = network.start(2, joins).await;
    let three = network.start(3, joins_alone).await;
    for caller in [&one, &two] {
        assert_eq!(refusal(caller.init_with_members([(1, 1), (2, 2)]).await), InitRefusal::OtherList(NodeId(2)));
    }
    assert_stay_empty(&[&one, &two, &three]).await;

    // The refused calls have used up no promise.
    assert!(one.init_with_members(THREE).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_init_with_an_invalid_list_changes_nothing() {
    let network = Network::default();
    let [one, two, three] = start_three_alone(&network).await;
    for (list, expected) in [([(1, 1), (0, 2)], "invalid id 0"), ([(1, 1), (1, 2)], "server 1 twice")] {
        let error = one.init_with_members(list).await.unwrap_err();
        assert!(matches!(error, InitError::Request(Error::NotApplied(Rejection::Invalid { .. }))), "{error:?}");
        assert!(error.to_string().contains(expected), "{error}");
    }
    for list in [&[], &THREE[1..]] {
        let result = one.init_with_members(list.iter().copied()).await;
        assert!(matches!(result, Err(InitError::NotListed { id: NodeId(1) })), "{result:?}");
    }
    assert_stay_empty(&[&one, &two, &three]).await;
    assert!(one.init_with_members(THREE).await.unwrap());
}

/// Starts three servers that wait to join, and list each other.
async fn start_three(network: &Network, change_third: fn(&mut RaftOptions)) -> [Raft<Journal>; 3] {
    let third = |options: &mut RaftOptions| {
        joins(options);
        change_third(options);
    };
    [network.start(1, joins).await, network.start(2, joins).await, network.start(3, third).await]
}

/// Starts three servers that wait to join, and list only themselves.
async fn start_three_alone(network: &Network) -> [Raft<Journal>; 3] {
    [network.start(1, joins_alone).await, network.start(2, joins_alone).await, network.start(3, joins_alone).await]
}

fn joins(options: &mut RaftOptions) {
    options.join = true;
}

fn joins_alone(options: &mut RaftOptions) {
    joins(options);
    lists_only_itself(options);
}

#[track_caller]
fn refusal(result: Result<bool, InitError>) -> InitRefusal {
    match result {
        Err(InitError::Refused(refusal)) => refusal,
        other => panic!("the init was not refused: {other:?}"),
    }
}

async fn assert_stay_empty(servers: &[&Raft<Journal>]) {
    sleep(Duration::from_secs(10)).await;
    for raft in servers {
        assert_eq!(status(raft).last_index, LogIndex(0), "server {}", raft.id());
    }
}
