//! Network faults N1 to N7.

use std::net::TcpListener as StdListener;
use std::time::{Duration, Instant};

use raft_core::message::{Body, Heartbeat};
use raft_core::{GroupId, LogIndex, Message, NodeId, Term};
use raft_kv::KvMachine;
use raft_kv::store::KvQuery;
use raft_net_kv::KvError;
use raft_net_tcp::internals::frame::{self, FrameKind, FrameReader};
use raft_net_tcp::internals::handshake::{HandshakeError, HandshakeRefusal, Role};
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_net_tcp::internals::{ConnectionError, Identity};
use raft_net_tcp::{ClientError, Options, Raw, ServerError, TcpError};
use raft_typed::session::Sessions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::cluster::{Cluster, Log, PATIENCE, Running, expect_at_deadline, identity, key, send, value, wait_for};
use crate::disk::Disk;
use crate::fake_server::{framed, hello};

/// Opens a connection to server 1, and sends these bytes.
async fn send_raw(cluster: &Cluster, parts: &[&[u8]]) -> TcpStream {
    let mut socket = TcpStream::connect(cluster.addresses[&NodeId(1)]).await.unwrap();
    socket.write_all(&parts.concat()).await.unwrap();
    socket
}

async fn kinds_until_closed(mut socket: TcpStream) -> Vec<FrameKind> {
    let mut frames = FrameReader::new(frame::PEER_FRAME_BYTES_MAX);
    let mut kinds = Vec::new();
    let reading = async {
        while socket.read_buf(frames.read_buffer()).await.is_ok_and(|count| count > 0) {
            while let Some(frame) = frames.next_frame().unwrap() {
                kinds.push(frame.kind);
            }
        }
    };
    tokio::time::timeout(PATIENCE, reading).await.expect("closed");
    kinds
}

async fn refusal(cluster: &Cluster, identity: Identity, server: NodeId) -> HandshakeRefusal {
    match cluster.connect_as(NodeId(1), Some(server), identity).await {
        Err(HandshakeError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn n1_an_oversized_frame_is_refused_with_a_reason() {
    let cluster = Cluster::new(1);
    let socket = send_raw(&cluster, &[&hello(7001, 1, Role::Client), &[0xff; 64]]).await;
    assert_eq!(kinds_until_closed(socket).await, [FrameKind::Hello, FrameKind::Goodbye]);

    // Before the handshake the server closes the connection without a reason.
    let socket = send_raw(&cluster, &[&[0xff; 64]]).await;
    assert_eq!(kinds_until_closed(socket).await, []);
    cluster.client(7001).put(key("k"), value("v")).await.unwrap();
}

#[tokio::test]
async fn a_control_connection_without_a_main_one_is_closed_without_a_refusal() {
    let cluster = Cluster::new(1);
    let socket = send_raw(&cluster, &[&hello(2, 1, Role::Control)]).await;
    assert_eq!(kinds_until_closed(socket).await, []);
}

#[tokio::test]
async fn n2_invalid_frames_are_refused_with_a_reason() {
    let cluster = Cluster::new(1);
    for invalid in [
        framed(FrameKind::Request, &"not a request"),
        framed(FrameKind::Message, &"clients must not send messages"),
        hello(7001, 1, Role::Client),
    ] {
        let socket = send_raw(&cluster, &[&hello(7001, 1, Role::Client), &invalid]).await;
        assert_eq!(kinds_until_closed(socket).await, [FrameKind::Hello, FrameKind::Goodbye]);
    }
    let socket = send_raw(&cluster, &[&framed(FrameKind::Request, &"before the handshake")]).await;
    assert_eq!(kinds_until_closed(socket).await, [FrameKind::Refusal]);
}

#[tokio::test]
async fn n3_connections_from_another_cluster_are_refused() {
    let cluster = Cluster::new(1);
    let other_cluster = Identity { cluster: *b"another cluster!", ..identity(7001) };
    assert_eq!(refusal(&cluster, other_cluster, NodeId(1)).await, HandshakeRefusal::WrongCluster);
    assert_eq!(refusal(&cluster, identity(7001), NodeId(2)).await, HandshakeRefusal::NotForMe { this: 1 });
    let server = Identity { role: Role::Server, ..identity(1) };
    assert_eq!(refusal(&cluster, server, NodeId(1)).await, HandshakeRefusal::UnknownServer { id: 1 });
    cluster.log.wait_for("another cluster").await;
}

#[tokio::test]
async fn n4_a_half_open_connection_is_closed_and_dialed_again() {
    // This test acts as server 1, which sends nothing after the handshake. Server 2 dials it because of its higher id.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = [(1, listener.local_addr().unwrap().to_string()), (2, "127.0.0.1:0".into())];
    let mut options = Options::new(2, members, "unused");
    let log = Log::default();
    options.tcp.connections.peer_idle_max = Duration::from_millis(200);
    let _server = Running::start(options, Disk::default(), &log);

    for _ in 0..2 {
        let (mut socket, _) = tokio::time::timeout(PATIENCE, listener.accept()).await.unwrap().unwrap();
        socket.write_all(&hello(1, 2, Role::Server)).await.unwrap();
        let kinds = kinds_until_closed(socket).await;
        assert_eq!(kinds.first(), Some(&FrameKind::Hello));
        log.wait_for("server 1 is disconnected: no data received for too long").await;
    }
}

#[tokio::test]
async fn a_server_that_has_just_started_gets_time_to_dial_first() {
    // This test acts as server 2, which starts late and does not dial.
    let port = TcpSocket::new_v4().unwrap();
    port.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let members = [(1, "127.0.0.1:0".into()), (2, port.local_addr().unwrap().to_string())];
    let log = Log::default();
    let _server = Running::start(Options::new(1, members, "unused"), Disk::default(), &log);
    log.wait_for("cannot connect to server 2").await;

    let listener = port.listen(1).unwrap();
    let accept = async || {
        let (mut socket, _) = tokio::time::timeout(PATIENCE, listener.accept()).await.unwrap().unwrap();
        socket.write_all(&hello(2, 1, Role::Server)).await.unwrap();
        socket
    };
    assert_eq!(kinds_until_closed(accept().await).await, [FrameKind::Hello], "a probe ends with its handshake");
    let _connection = accept().await;
    log.wait_for("server 2 is connected").await;
}

#[tokio::test]
async fn n5_a_client_that_does_not_read_uses_its_budget_and_is_disconnected() {
    let cluster = Cluster::tuned(1, |options| {
        options.tcp.connections.client_queue_bytes_max = 3 << 20;
        options.tcp.connections.client_stall_max = Duration::from_millis(300);
    });
    cluster.client(7001).put(key("k"), value(&"v".repeat(1 << 19))).await.unwrap();
    let mut connection = cluster.connect(NodeId(1), 7002).await;
    let get = KvQuery::Get { key: key("k").canonical }.encode();
    send(&mut connection, &vec![RequestBody::Query(&get); 100]).await;
    cluster.log.wait_for("client 7002: messages were not read fast enough").await;
    let error = loop {
        if let Err(error) = connection.receive().await {
            break error;
        }
    };
    assert!(matches!(error, ConnectionError::Io(_)), "{error}");
    cluster.client(7001).put(key("k"), value("v")).await.unwrap();
}

#[tokio::test]
async fn n5_incomplete_requests_and_unread_responses_share_a_budget() {
    let cluster = Cluster::tuned(1, |options| {
        options.tcp.connections.client_buffers_bytes_max = 1 << 20;
        options.tcp.connections.client_stall_max = Duration::MAX;
        options.tcp.connections.client_queue_bytes_max = usize::MAX;
    });
    cluster.client(7001).put(key("k"), value(&"v".repeat(1 << 19))).await.unwrap();

    // Each incomplete request fits into the budget, but not both.
    let request = framed(FrameKind::Request, &"x".repeat(1 << 20));
    let parts = [&hello(7002, 1, Role::Client), &request[..700_000]];
    let _sockets = [send_raw(&cluster, &parts).await, send_raw(&cluster, &parts).await];
    cluster.log.wait_for("client 7002: connection closed: the server has no memory").await;

    let mut connection = cluster.connect(NodeId(1), 7003).await;
    let get = KvQuery::Get { key: key("k").canonical }.encode();
    send(&mut connection, &vec![RequestBody::Query(&get); 100]).await;
    cluster.log.wait_for("client 7003: messages were not read fast enough").await;
    cluster.client(7001).put(key("k"), value("v")).await.unwrap();
}

#[tokio::test]
async fn p8_small_requests_count_with_their_memory_while_they_are_pending() {
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.client_buffers_bytes_max = 20_000);
    cluster.leader().await;
    let mut connection = cluster.connect(NodeId(1), 7002).await;
    send(&mut connection, &vec![RequestBody::Query(b""); 100]).await;
    cluster.log.wait_for("client 7002: connection closed: the server has no memory").await;
    cluster.client(7001).put(key("k"), value("v")).await.unwrap();
}

#[tokio::test]
async fn n5_requests_beyond_the_limit_of_a_connection_are_refused() {
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.requests_max = 0);
    cluster.leader().await;
    let mut connection = cluster.connect(NodeId(1), 7001).await;
    send(&mut connection, &[RequestBody::Query(b"")]).await;
    let response = connection.receive().await.unwrap();
    assert_eq!(response.body, ResponseBody::Refused(raft_core::error::Refusal::Overloaded));
}

#[tokio::test]
async fn n6_n7_each_role_has_its_own_budget_of_connections() {
    let cluster = Cluster::tuned(1, |options| {
        options.tcp.connections.clients_max = 2;
        options.tcp.connections.handshakes_max = 4;
        options.tcp.connections.handshake_deadline = PATIENCE;
    });
    let _one = cluster.connect(NodeId(1), 7001).await;
    let _two = cluster.connect(NodeId(1), 7002).await;
    assert_eq!(refusal(&cluster, identity(7003), NodeId(1)).await, HandshakeRefusal::TooManyConnections);
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(cluster.addresses[&NodeId(1)]).await.unwrap());
    }
    let admin = Identity { role: Role::Admin, ..identity(1) };
    cluster.connect_as(NodeId(1), None, admin).await.unwrap();
}

#[tokio::test]
async fn n9_an_impossibly_high_term_is_refused() {
    let cluster = Cluster::new(3);
    cluster.leader().await;
    // The last term would leave none for later elections.
    let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 1 });
    let message = Message::new(NodeId(2), NodeId(1), Term(u64::MAX), body);
    let mut forged = hello(2, 1, Role::Server);
    assert!(frame::encode_message_into(GroupId(0), &message, frame::PEER_FRAME_BYTES_MAX, &mut forged));
    // The server closes the connection after the message, because a hello must not follow it.
    let socket = send_raw(&cluster, &[&forged, &hello(2, 1, Role::Server)]).await;
    assert_eq!(kinds_until_closed(socket).await.last(), Some(&FrameKind::Goodbye));
    assert!(cluster.status(NodeId(1)).await.term < Term(1000));
}

#[tokio::test]
async fn n7_idle_connections_of_one_client_do_not_lock_out_others() {
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.clients_max = 3);
    let mut other = cluster.connect(NodeId(1), 7001).await;
    let mut first = cluster.connect(NodeId(1), 7002).await;
    // The server starts a connection's idle time after its handshake, and maybe on another thread than the next one's.
    // A response shows that it has done so.
    send(&mut first, &[RequestBody::Status]).await;
    first.receive().await.unwrap();
    let _second = cluster.connect(NodeId(1), 7002).await;
    let connect = || cluster.connect_as(NodeId(1), None, identity(7003));
    wait_for("a free connection", connect, Result::is_ok).await.unwrap();
    let closed = tokio::time::timeout(PATIENCE, first.receive()).await.unwrap();
    assert!(matches!(closed, Err(ConnectionError::Io(_))));
    assert!(other.is_open().await);
}

#[tokio::test]
async fn n7_a_client_beyond_the_limit_learns_the_reason() {
    let cluster = Cluster::tuned(3, |options| options.tcp.connections.clients_max = 1);
    let leader = cluster.leader().await;
    let _one = cluster.connect(leader, 7001).await;
    let put = async |options| cluster.client_with(7002, options).put(key("k"), value("v")).await;
    let rejected =
        KvError::Client(ClientError::Rejected { server: leader, refusal: HandshakeRefusal::TooManyConnections });
    expect_at_deadline(put, |error| *error == rejected).await;
}

#[tokio::test]
async fn n14_a_tunnel_leads_only_to_a_member_and_counts_as_two_connections() {
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.clients_max = 1);
    let tunnel_to = |id| Identity { role: Role::Tunnel(NodeId(id)), ..identity(7001) };
    assert_eq!(refusal(&cluster, tunnel_to(2), NodeId(1)).await, HandshakeRefusal::NoTunnel { id: NodeId(2) });
    assert_eq!(refusal(&cluster, tunnel_to(1), NodeId(1)).await, HandshakeRefusal::TooManyConnections);
}

#[tokio::test]
async fn n7_a_handshake_without_a_hello_times_out() {
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.handshake_deadline = Duration::from_millis(50));
    let started = Instant::now();
    let socket = send_raw(&cluster, &[]).await;
    assert_eq!(kinds_until_closed(socket).await, []);
    assert!(started.elapsed() >= Duration::from_millis(50));
}

#[tokio::test]
async fn the_error_for_a_port_in_use_contains_the_port() {
    let taken = StdListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let error = raft_net_tcp::start(Options::new(1, [(1, address)], "unused"), Raw(Sessions::<KvMachine>::default()))
        .await
        .unwrap_err();
    let ServerError::Transport(cause) = &error else { panic!("{error}") };
    assert!(matches!(cause.downcast_ref(), Some(TcpError::AddressInUse { address: named }) if *named == address));
    assert!(error.to_string().contains(&format!("port {}", address.port())), "{error}");
}

#[tokio::test]
async fn n5_pipelined_writes_do_not_starve_a_query() {
    const IN_FLIGHT: usize = 8192;
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.requests_max = 2 * IN_FLIGHT);
    let mut connection = cluster.connect(cluster.leader().await, 7001).await;
    for _ in 0..IN_FLIGHT {
        connection.enqueue(RequestBody::Submit(b"write")).unwrap();
    }
    let query = connection.enqueue(RequestBody::Query(b"")).unwrap();
    let mut writes = 0;
    while writes < 4 * IN_FLIGHT {
        connection.flush().await.unwrap();
        let mut next = Some(connection.receive().await.unwrap());
        while let Some(response) = next {
            if response.number == query {
                return assert!(matches!(response.body, ResponseBody::Answered { .. }), "{response:?}");
            }
            writes += 1;
            connection.enqueue(RequestBody::Submit(b"write")).unwrap();
            next = connection.received().unwrap();
        }
    }
    panic!("the query still waits after {writes} writes");
}
