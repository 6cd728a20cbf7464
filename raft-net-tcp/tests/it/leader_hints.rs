//! The retries of a client, with servers that name the wrong leader or refuse requests.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::Refusal;
use raft_core::{LogIndex, NodeId, Term};
use raft_net_tcp::Client;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_typed::internals::SessionReply;
use tokio::net::{TcpListener, TcpSocket};

use crate::cluster::{PATIENCE, within};
use crate::fake_server::FakeServer;

const REPLY: ResponseBody =
    ResponseBody::Answered { index: LogIndex(1), hash: None, reply: Bytes::from_static(b"reply") };

fn not_leader(leader: Option<u64>) -> ResponseBody {
    ResponseBody::Refused(Refusal::NotLeader { leader: leader.map(NodeId) })
}

async fn server(id: u32, response: ResponseBody) -> SocketAddr {
    FakeServer::spawn(id, 7001, move |_| response.clone()).await
}

/// An address where no server listens.
async fn stopped() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap()
}

async fn replying_server(servers: [SocketAddr; 4]) -> NodeId {
    let mut client = Client::new((1..).map(NodeId).zip(servers), within(PATIENCE));
    let query = client.query(b"?");
    tokio::time::timeout(Duration::from_secs(5), query).await.expect("the client finds the leader").unwrap().server
}

/// The hinting server was removed from the cluster before the old leader crashed, so its hint never changes.
#[tokio::test]
async fn a_hint_to_a_server_that_has_failed_is_ignored() {
    for hinting in [2, 3] {
        let hint = server(hinting, not_leader(Some(1))).await;
        let other = server(if hinting == 2 { 3 } else { 2 }, not_leader(None)).await;
        let leader = server(4, REPLY).await;
        let servers =
            if hinting == 2 { [stopped().await, hint, other, leader] } else { [stopped().await, other, hint, leader] };
        assert_eq!(replying_server(servers).await, NodeId(4));
    }
}

/// The old leader runs as a follower: it names no leader, or the server that names it.
#[tokio::test]
async fn servers_that_name_each_other_do_not_trap_the_client() {
    for old_leader in [None, Some(2)] {
        let servers = [
            server(1, not_leader(old_leader)).await,
            server(2, not_leader(Some(1))).await,
            server(3, not_leader(Some(2))).await,
            server(4, REPLY).await,
        ];
        assert_eq!(replying_server(servers).await, NodeId(4));
    }
}

#[tokio::test]
async fn a_hint_leads_to_the_leader_past_stopped_servers() {
    let servers = [server(1, not_leader(Some(4))).await, stopped().await, stopped().await, server(4, REPLY).await];
    assert_eq!(replying_server(servers).await, NodeId(4));
}

#[tokio::test]
async fn c8_a_server_that_has_just_started_is_dialed_directly_although_a_tunnel_works() {
    let starting = TcpSocket::new_v4().unwrap();
    starting.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client =
        Client::new([(1, starting.local_addr().unwrap()), (2, other.local_addr().unwrap())], within(PATIENCE));
    client.set_timeouts(PATIENCE, PATIENCE);
    tokio::spawn(async move { client.status(NodeId(1)).await });

    let mut tunnel = FakeServer::accept(&other, 2, 7001).await;
    let started = starting.listen(1).unwrap();
    tunnel.accept_in_tunnel(1, 7001).await;
    tokio::time::timeout(PATIENCE, started.accept()).await.expect("the client dials again").unwrap();
}

/// The first server may have committed the command, so the client must not report that nothing was done.
#[tokio::test]
async fn a_refused_retry_leaves_the_outcome_unknown() {
    let too_large = ResponseBody::Refused(Refusal::TooLarge { limit: 1 });
    let reply = SessionReply::<()>::SessionOpened { session: 1 }.encode();
    let mut opened = Some(ResponseBody::Applied { index: LogIndex(1), term: Term(1), hash: None, reply: reply.into() });
    let first = FakeServer::spawn(1, 7001, move |_| opened.take().unwrap_or(ResponseBody::Unknown)).await;
    let mut client = Client::new([(1, first), (2, server(2, too_large).await)], within(PATIENCE));
    let error = client.write(&[]).await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
}

#[tokio::test]
async fn a_request_without_a_time_limit_is_sent() {
    let mut client = Client::new([(NodeId(1), server(1, REPLY).await)], within(Duration::MAX));
    assert_eq!(client.query(b"?").await.unwrap().value, "reply");
}

#[tokio::test]
async fn an_activation_waits_for_the_new_report_of_an_upgraded_server() {
    let respond = |body: RequestBody<'_>| match body {
        RequestBody::Change { timeout, .. } if timeout >= Duration::from_secs(1) => ResponseBody::Changed(Vec::new()),
        _ => ResponseBody::Refused(Refusal::UnsupportedVersion { id: NodeId(2), version: 2 }),
    };
    let leader = FakeServer::spawn(1, 7001, respond).await;
    assert_eq!(Client::new([(1, leader)], within(PATIENCE)).operator().activate(2).await, Ok(()));
}
