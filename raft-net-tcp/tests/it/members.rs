//! Adding and removing servers while the cluster runs.

use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::replica::ClusterRequest;
use raft_core::status::{MemberRole, Readiness};
use raft_core::{LogIndex, NodeId};
use raft_net_tcp::internals::handshake::Role;
use raft_net_tcp::internals::protocol::{CloseReason, RequestBody, ResponseBody};
use raft_net_tcp::internals::{ConnectionError, Identity};
use raft_net_tcp::{Client, ClientError, Link, ServerError, ServerStatus};

use crate::cluster::{Cluster, PATIENCE, expect_at_deadline, identity, key, send, value, wait_for, within};
use crate::fake_server::FakeServer;

const UNREACHABLE: &str = "127.0.0.1:1";

fn voters(status: &ServerStatus) -> Vec<u64> {
    let voters = status.members.iter().filter(|member| member.role == MemberRole::Voter);
    voters.map(|member| member.id.0).collect()
}

fn change(request: ClusterRequest) -> RequestBody<'static> {
    RequestBody::Change { request: request.into(), timeout: PATIENCE }
}

/// Begins to add a server that cannot be reached, and checks that the error at the deadline names it.
async fn add_unreachable(cluster: &Cluster, id: NodeId) {
    let add = async |options| cluster.client_with(7001, options).cluster().operator().add_member(id, UNREACHABLE).await;
    let name = format!("server {id} at {UNREACHABLE}");
    expect_at_deadline(add, |error| error.is_unknown() && error.to_string().contains(&name)).await;
}

async fn wait_until_catching_up(cluster: &Cluster, leader: NodeId, id: NodeId) {
    let is_catching_up = |status: &ServerStatus| status.member_role(id) == Some(MemberRole::CatchingUp);
    wait_for("the change to begin", || cluster.status(leader), is_catching_up).await;
}

/// A new server is contacted by members that are not in its own initial configuration.
#[tokio::test]
async fn all_initial_members_can_be_replaced_one_after_the_other() {
    let mut cluster = Cluster::in_memory(2..=3, |_| {});
    let mut client = cluster.client(7001);
    client.put(key("k"), value("1")).await.unwrap();
    let mut operator = client.cluster().operator();
    for (new, old) in [(9, 2), (1, 3)] {
        let address = cluster.join(NodeId(new));
        let members = operator.add_member(NodeId(new), &address).await.unwrap();
        let added = members.iter().find(|member| member.id == NodeId(new)).unwrap();
        assert_eq!((added.role, added.address.as_ref()), (MemberRole::Voter, Some(&address)));
        let members = operator.remove_member(NodeId(old)).await.unwrap();
        assert!(members.iter().all(|member| member.id != NodeId(old)));
        cluster.stop(NodeId(old));
    }
    let leader = cluster.leader().await;
    assert_eq!(voters(&cluster.status(leader).await), [1, 9]);
    cluster.client(7002).put(key("k"), value("2")).await.unwrap();
    cluster.wait_until_equal().await;
    for id in [1, 9] {
        assert_eq!(cluster.stored(NodeId(id), b"k").await, Some(value("2")), "server {id}");
    }
}

#[tokio::test]
async fn a_restarted_member_accepts_a_leader_that_it_does_not_know() {
    let mut cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    client.put(key("k"), value("1")).await.unwrap();
    cluster.wait_until_equal().await;
    cluster.stop(NodeId(1));
    let mut operator = client.cluster().operator();
    for new in [4, 5] {
        operator.add_member(NodeId(new), &cluster.join(NodeId(new))).await.unwrap();
    }
    for old in [2, 3] {
        operator.remove_member(NodeId(old)).await.unwrap();
        cluster.stop(NodeId(old));
    }
    cluster.client(7002).put(key("k"), value("2")).await.unwrap();
    cluster.restart(NodeId(1));
    cluster.wait_until_equal().await;
    let status = cluster.status(NodeId(1)).await;
    assert_eq!((voters(&status), status.is_changing), (vec![1, 4, 5], false));
}

#[tokio::test]
async fn a_removed_server_stops_and_does_not_disturb_the_others() {
    let mut cluster = Cluster::tuned(3, |options| options.raft.election_timeout = Duration::from_millis(150));
    let leader = cluster.leader().await;
    cluster.wait_until_equal().await;
    let removed = cluster.others(leader)[0];
    cluster.client(7001).cluster().operator().remove_member(removed).await.unwrap();
    // The server stops after about 630 ticks. It skips the ticks that it misses, so a busy machine stretches this time.
    let stopped = tokio::time::timeout(3 * PATIENCE, cluster.running[&removed].raft.stopped()).await.unwrap();
    assert!(matches!(stopped, ServerError::Removed), "{stopped}");
    cluster.stop(removed);
    assert_eq!(voters(&cluster.status(cluster.leader().await).await).len(), 2);
}

#[tokio::test]
async fn an_impossible_change_is_refused_with_a_reason() {
    let (cluster, _) = Cluster::settled(3).await;
    let mut operator = cluster.client(7001).cluster().operator();
    let not_a_member = ClientError::Refused(Refusal::NoMember { id: NodeId(9) });
    assert_eq!(operator.remove_member(NodeId(9)).await, Err(not_a_member));
    for (address, holder) in &cluster.addresses.iter().map(|(id, at)| (at.to_string(), *id)).collect::<Vec<_>>() {
        let taken = Refusal::AddressTaken { holder: *holder };
        assert_eq!(operator.add_member(NodeId(9), address).await, Err(ClientError::Refused(taken)));
    }
    assert_eq!(operator.members().await.unwrap().members.len(), 3);
}

#[tokio::test]
async fn a_client_refuses_the_requests_of_an_operator_without_asking_a_server() {
    let id = NodeId(1);
    let mut client = Client::new([(id, UNREACHABLE)], within(Duration::from_millis(100)));
    for error in [
        client.add_member(id, UNREACHABLE).await.unwrap_err(),
        client.add_learner(id, UNREACHABLE).await.unwrap_err(),
        client.remove_member(id).await.unwrap_err(),
        client.scrub(id).await.unwrap_err(),
        client.init().await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("Client::operator"), "{error}");
        assert!(!error.is_unknown() && !error.is_retryable());
    }
    assert!(client.operator().remove_member(id).await.unwrap_err().is_retryable());

    // A connection without an id has reached the server.
    let cluster = Cluster::new(1);
    let mut client = Client::new([(Client::ANY_SERVER, cluster.addresses[&id])], within(PATIENCE));
    client.members().await.unwrap();
    assert!(matches!(client.scrub(id).await, Err(ClientError::Denied { .. })));
}

#[tokio::test]
async fn n6_a_client_cannot_change_the_members() {
    let cluster = Cluster::new(1);
    cluster.leader().await;
    for request in [
        change(ClusterRequest::Remove { id: NodeId(1) }),
        change(ClusterRequest::AddVoter { id: NodeId(2), address: UNREACHABLE.into() }),
        change(ClusterRequest::AddLearner { id: NodeId(2), address: UNREACHABLE.into() }),
        change(ClusterRequest::TransferLeadership { target: Some(NodeId(1)) }),
        RequestBody::CheckAddress { id: NodeId(2), address: UNREACHABLE },
        RequestBody::CreateSnapshot,
        RequestBody::Scrub,
        RequestBody::Init,
        RequestBody::Reserved14,
        RequestBody::SnapshotChunk { offset: 0 },
        RequestBody::Blocks { first: LogIndex(1), last: LogIndex(1) },
    ] {
        let mut connection = cluster.connect(NodeId(1), 7001).await;
        send(&mut connection, std::slice::from_ref(&request)).await;
        let closed = connection.receive().await.unwrap_err();
        assert!(matches!(closed, ConnectionError::Closed(CloseReason::NotAllowed)), "{request:?}: {closed}");
    }
    assert_eq!(voters(&cluster.status(NodeId(1)).await), [1]);
}

#[tokio::test]
async fn an_unreachable_new_server_does_not_vote_and_can_be_removed_again() {
    let (cluster, leader) = Cluster::settled(2).await;
    add_unreachable(&cluster, NodeId(3)).await;
    let status = cluster.status(leader).await;
    let new = status.members.iter().find(|member| member.id == NodeId(3)).unwrap();
    assert_eq!((new.role, status.is_changing), (MemberRole::CatchingUp, true));
    cluster.log.wait_for("cannot connect to server 3").await;
    let members = cluster.client(7001).cluster().operator().remove_member(NodeId(3)).await.unwrap();
    assert_eq!(members.len(), 2);
}

#[tokio::test]
async fn other_changes_do_not_cancel_the_addition_of_a_server() {
    let (mut cluster, leader) = Cluster::settled(3).await;
    add_unreachable(&cluster, NodeId(4)).await;
    let is_catching_up = |status: &ServerStatus, id| status.member_role(NodeId(id)) == Some(MemberRole::CatchingUp);

    let removed = cluster.others(leader)[0];
    cluster.client(7002).cluster().operator().remove_member(removed).await.unwrap();
    cluster.stop(removed);
    assert!(is_catching_up(&cluster.status(leader).await, 4));

    let address = cluster.join(NodeId(5));
    cluster.client(7003).cluster().operator().add_member(NodeId(5), &address).await.unwrap();
    let status = cluster.status(leader).await;
    assert!(is_catching_up(&status, 4) && voters(&status).contains(&5), "{status:?}");
    let address = cluster.join(NodeId(4));
    cluster.client(7003).cluster().operator().add_member(NodeId(4), &address).await.unwrap();
    let expected: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != removed.0).chain([4, 5]).collect();
    assert_eq!(voters(&cluster.status(leader).await), expected);
}

/// The next leader would not know that another server is to become a voter.
#[tokio::test]
async fn the_leader_is_not_removed_while_a_new_server_catches_up() {
    let (cluster, leader) = Cluster::settled(3).await;
    add_unreachable(&cluster, NodeId(4)).await;
    let mut operator = cluster.client(7001).cluster().operator();
    let pending = ClientError::Refused(Refusal::PendingVoter { id: NodeId(4) });
    assert_eq!(operator.remove_member(leader).await, Err(pending));
    operator.remove_member(NodeId(4)).await.unwrap();
    assert_eq!(operator.remove_member(leader).await.unwrap().len(), 2);
}

#[tokio::test]
async fn an_operator_learns_why_a_change_was_not_completed() {
    let (mut cluster, leader) = Cluster::settled(3).await;
    let mut first = cluster.client(7001).cluster().operator();
    let mut second = cluster.client(7002).cluster().operator();
    let cancel = async {
        wait_until_catching_up(&cluster, leader, NodeId(4)).await;
        second.remove_member(NodeId(4)).await
    };
    let (added, removed) = tokio::join!(first.add_member(NodeId(4), UNREACHABLE), cancel);
    assert_eq!((added, removed.unwrap().len()), (Err(ClientError::ChangeInterrupted), 3));

    let id = cluster.others(leader)[0];
    cluster.stop(id);
    assert_eq!(first.transfer_leadership(id).await, Err(ClientError::NotTakenOver { id }));
}

#[tokio::test]
async fn an_addition_leaves_a_leader_that_is_cut_off_from_its_peers() {
    let (mut cluster, leader) = Cluster::settled(3).await;
    let mut operator = cluster.client(7001).cluster().operator();
    let address = cluster.join(NodeId(4));
    cluster.stop(NodeId(4));
    let isolate_leader = async {
        wait_until_catching_up(&cluster, leader, NodeId(4)).await;
        cluster.wait_until_equal().await;
        (1..=4).for_each(|peer| cluster.cut(leader, Link::Server(NodeId(peer))));
        cluster.restart(NodeId(4));
    };
    let (added, ()) = tokio::join!(operator.add_member(NodeId(4), &address), isolate_leader);
    assert_eq!(added.unwrap().iter().filter(|member| member.role == MemberRole::Voter).count(), 4);
}

/// An operator of a fake leader, which gives these responses to changes. Each change advances its configuration, but not its members.
async fn operator_with(responses: impl FnOnce(&ServerStatus) -> [ResponseBody; 2]) -> Client {
    let (cluster, leader) = Cluster::settled(1).await;
    let mut status = cluster.status(leader).await;
    let mut responses = responses(&status).into_iter();
    let respond = move |body: RequestBody<'_>| {
        if !matches!(body, RequestBody::Change { .. }) {
            return ResponseBody::Status(status.clone().into());
        }
        status.configuration_index = status.configuration_index.next();
        responses.next().unwrap()
    };
    Client::new([(1, FakeServer::spawn(1, 7001, respond).await)], within(PATIENCE)).operator()
}

#[tokio::test]
async fn a_client_that_lists_only_a_removed_server_finds_the_members() {
    let (cluster, leader) = Cluster::settled(1).await;
    for refusal in [Refusal::NotLeader { leader: None }, Refusal::Unavailable(Readiness::NoMember)] {
        let status = cluster.status(leader).await;
        let respond = move |body: RequestBody<'_>| match body {
            RequestBody::Status => ResponseBody::Status(status.clone().into()),
            _ => ResponseBody::Refused(refusal),
        };
        let mut options = within(PATIENCE);
        options.id = Some(7001);
        let mut client = Client::new([(9, FakeServer::spawn(9, 7001, respond).await)], options);
        assert_eq!(client.query(&[]).await.unwrap().server, leader);
    }
}

#[tokio::test]
async fn an_addition_is_not_sent_again_after_a_removal() {
    let mut operator = operator_with(|_| [ResponseBody::Unknown, ResponseBody::Changed(Vec::new())]).await;
    assert_eq!(operator.add_member(NodeId(4), UNREACHABLE).await, Err(ClientError::ChangeInterrupted));
}

#[tokio::test]
async fn the_absence_of_another_server_confirms_no_removal() {
    let refused = ResponseBody::Refused(Refusal::NoMember { id: NodeId(1) });
    let mut operator = operator_with(|_| [ResponseBody::Unknown, refused]).await;
    assert!(operator.remove_member(NodeId(3)).await.unwrap_err().is_unknown());
}

#[tokio::test]
async fn an_activation_waits_for_a_slow_commit() {
    let mut operator = operator_with(|status| {
        [ResponseBody::ChangeTimedOut(status.clone().into()), ResponseBody::Changed(Vec::new())]
    })
    .await;
    assert_eq!(operator.activate(2).await, Ok(()));
}

#[tokio::test]
async fn an_addition_continues_with_the_next_leader() {
    let (mut cluster, leader) = Cluster::settled(3).await;
    let mut operator = cluster.client(7001).cluster().operator();
    let address = cluster.join(NodeId(4));
    cluster.stop(NodeId(4));
    let stop_leader = async {
        wait_until_catching_up(&cluster, leader, NodeId(4)).await;
        cluster.wait_until_equal().await;
        cluster.stop(leader);
        cluster.restart(NodeId(4));
    };
    let (added, ()) = tokio::join!(operator.add_member(NodeId(4), &address), stop_leader);
    assert_eq!(added.unwrap().iter().filter(|member| member.role == MemberRole::Voter).count(), 4);
}

#[tokio::test]
async fn a_follower_redirects_an_operator_without_a_notice() {
    let (cluster, leader) = Cluster::settled(3).await;
    let follower = cluster.others(leader)[0];
    let operator = Identity { role: Role::Admin, ..identity(7001) };
    let mut connection = cluster.connect_as(follower, Some(follower), operator).await.unwrap();
    send(&mut connection, &[change(ClusterRequest::Remove { id: NodeId(3) })]).await;
    let refused = ResponseBody::Refused(Refusal::NotLeader { leader: Some(leader) });
    assert_eq!(connection.receive().await.unwrap().body, refused);
    assert!(!cluster.log.contains("the members were not changed"));
}

#[tokio::test]
async fn m11_a_member_moves_only_to_an_address_where_it_responds() {
    let cluster = Cluster::new(3);
    cluster.leader().await;
    let mut operator = cluster.client(7001).cluster().operator();
    let before = operator.members().await.unwrap().members;
    let other = cluster.addresses[&NodeId(3)].to_string();
    for address in [UNREACHABLE, &other] {
        let moved = operator.add_member(NodeId(2), address).await;
        assert!(matches!(moved, Err(ClientError::WrongAddress { id: NodeId(2), .. })), "{moved:?}");
    }
    assert_eq!(operator.members().await.unwrap().members, before);
}

#[tokio::test]
async fn c8_a_server_checks_an_address_for_an_operator() {
    let (cluster, leader) = Cluster::settled(2).await;
    let mut connection = cluster.connect_as(leader, None, Identity { role: Role::Admin, ..identity(1) }).await.unwrap();
    let address = cluster.addresses[&NodeId(2)].to_string();
    for (id, expected) in [(2, ResponseBody::Done), (1, ResponseBody::Unknown)] {
        send(&mut connection, &[RequestBody::CheckAddress { id: NodeId(id), address: &address }]).await;
        assert_eq!(connection.receive().await.unwrap().body, expected);
    }
}

#[tokio::test]
async fn an_operators_deadline_holds_if_servers_accept_connections_but_never_respond() {
    const DEADLINE: Duration = Duration::from_millis(700);
    const SILENT_SERVERS: u32 = 30;
    let mut cluster = Cluster::new(3);
    cluster.leader().await;
    let mut silent = Vec::new();
    for id in 4..4 + SILENT_SERVERS {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        cluster.addresses.insert(id.into(), listener.local_addr().unwrap());
        silent.push(listener);
    }
    // No attempt times out, so only the deadline can end a request.
    let mut options = within(DEADLINE);
    options.attempt_max = 10 * PATIENCE;
    let mut operator = cluster.client_with(7001, options).cluster().operator();
    let requests = async {
        assert!(operator.add_member(NodeId(4), UNREACHABLE).await.is_err());
        operator.statuses().await
    };
    let statuses =
        tokio::time::timeout(SILENT_SERVERS * DEADLINE / 2, requests).await.expect("all servers share one deadline");
    assert_eq!(statuses.iter().filter(|(id, status)| id.0 >= 4 && status.is_err()).count(), silent.len());
}
