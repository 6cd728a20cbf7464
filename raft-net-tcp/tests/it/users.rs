//! Users on our own port and on the Redis port. The tests of `raft-kv/src/machine/access.rs` go through the operations
//! and queries of the store.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::replica::ClusterRequest;
use raft_core::{LogIndex, NodeId};
use raft_kv::internals::{Caller, KvCommand};
use raft_kv::log::LogOptions;
use raft_kv::store::{EventDetail, KeyRange, KvQuery, Operation};
use raft_kv::users::{Access, PasswordHash, Permission, ROOT, UserChange, UserError};
use raft_net_kv::internals::{PollRequest, StoreRequest, serve_redis};
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::codec;
use raft_net_tcp::internals::Identity;
use raft_net_tcp::internals::handshake::Role;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::cluster::{Cluster, PATIENCE, identity, key, send, value};

/// Returns a client of root. `ada` may use the key `own`.
async fn start(dir: &TempDir) -> (Cluster, KvClient) {
    let cluster = Cluster::with_files(dir.path(), LogOptions::default(), |_| {});
    let mut root = cluster.client(1);
    root.put(key("k"), value("secret")).await.unwrap();
    enable_users(&mut root).await;
    (cluster, root)
}

async fn enable_users(root: &mut KvClient) {
    let permission = Permission { keys: KeyRange::key(b"own"), access: Access::ReadWrite };
    let mut changes = vec![
        UserChange::AddRole { role: "ada".into() },
        UserChange::GrantPermission { role: "ada".into(), permission },
    ];
    for name in [ROOT, "ada"] {
        changes
            .push(UserChange::AddUser { user: name.into(), password: PasswordHash::new(name.as_bytes(), 4, [1; 16]) });
        changes.push(UserChange::GrantRole { user: name.into(), role: name.into() });
    }
    for change in changes.into_iter().chain([UserChange::Enable]) {
        root.change_users(change).await.unwrap();
    }
    root.log_in(ROOT, b"root").await.unwrap();
}

fn has_secret(response: &ResponseBody) -> bool {
    let bytes = codec::encode(response);
    bytes.windows(b"secret".len()).any(|part| part == b"secret")
}

/// Asks for the whole history of all keys.
fn poll_request() -> Vec<u8> {
    let poll = PollRequest { keys: KeyRange::ALL, detail: EventDetail::Values, from: 1, skip: 0, waits: false };
    codec::encode(&StoreRequest::Poll(poll))
}

fn failure(error: UserError) -> Option<KvError> {
    Some(KvError::Store(error.into()))
}

#[tokio::test]
async fn no_request_of_an_unauthenticated_client_or_of_another_user_reads_or_changes_a_key() {
    let dir = TempDir::new().unwrap();
    let (cluster, mut root) = start(&dir).await;
    let token = cluster.client(2).log_in("ada", b"ada").await.unwrap();
    let height = root.last_write("k").await.unwrap().value.unwrap();
    cluster.wait_until_equal().await;

    let get = KvQuery::Get { key: "k".into() };
    let take =
        KvCommand::Direct { operation: vec![Operation::read(get.clone()), Operation::Delete { key: key("k") }].into() };
    let commands = [take.encode(), Caller::Operator.stamp_command(take.encode())];
    let queries = [get.encode(), Caller::Operator.stamp_query(&get.encode())];
    let poll = poll_request();
    let of_operators = [
        RequestBody::Blocks { first: LogIndex(1), last: height },
        RequestBody::SnapshotChunk { offset: 0 },
        RequestBody::CreateSnapshot,
        RequestBody::Scrub,
        RequestBody::Init,
        RequestBody::Reserved14,
        RequestBody::Change { request: ClusterRequest::Remove { id: NodeId(3) }.into(), timeout: PATIENCE },
        RequestBody::CheckStoppable { id: NodeId(3) },
        RequestBody::CheckAddress { id: NodeId(3), address: "127.0.0.1:1" },
    ];
    let mut requests = of_operators.to_vec();
    requests.extend(commands.iter().flat_map(|it| [RequestBody::Submit(it), RequestBody::Forward(it)]));
    requests.extend(queries.iter().map(|it| RequestBody::Query(it)));
    requests.extend([RequestBody::Extension(&poll), RequestBody::Status, RequestBody::Token(b"wrong")]);
    let kinds: BTreeSet<u8> = requests.iter().map(|it| codec::encode(it)[0]).collect();
    let next_kind = codec::decode::<RequestBody<'_>>(&[u8::try_from(kinds.len()).unwrap(), 0, 0, 0]).unwrap_err();
    assert!(next_kind.to_string().contains("variant"), "a kind of request is missing in this test");

    for server in cluster.ids() {
        for token in ["", "wrong", &token] {
            let identity = Identity { role: Role::Admin, ..identity(2) };
            let mut connection = cluster.connect_as(server, None, identity).await.unwrap();
            let login = (!token.is_empty()).then_some(RequestBody::Token(token.as_bytes()));
            for request in login.iter().chain(&requests) {
                send(&mut connection, std::slice::from_ref(request)).await;
                let response = connection.receive().await.unwrap().body;
                assert!(!has_secret(&response), "{request:?}: {response:?}");
                let is_refused = matches!(response, ResponseBody::Denied(_) | ResponseBody::Refused(_));
                assert!(is_refused || !of_operators.contains(request), "{request:?}: {response:?}");
            }
        }
    }
    assert_eq!(root.get("k").await.unwrap().value, Some(value("secret")));
}

#[tokio::test]
async fn a_server_that_has_missed_the_users_does_not_serve_unauthenticated_clients_before_it_catches_up() {
    let dir = TempDir::new().unwrap();
    let mut cluster = Cluster::with_files(dir.path(), LogOptions::default(), |_| {});
    let mut root = cluster.client(1);
    root.put(key("k"), value("secret")).await.unwrap();
    cluster.wait_until_equal().await;
    cluster.stop(NodeId(1));
    enable_users(&mut root).await;
    cluster.ids().into_iter().for_each(|id| cluster.stop(id));
    cluster.restart(NodeId(1));

    let mut unauthenticated = cluster.connect(NodeId(1), 2).await;
    send(&mut unauthenticated, &[RequestBody::Extension(&poll_request())]).await;
    cluster.restart(NodeId(2));
    let response = unauthenticated.receive().await.unwrap().body;
    assert!(!has_secret(&response), "{response:?}");
}

#[tokio::test]
async fn a_revocation_ends_a_watch_and_a_new_password_ends_a_login() {
    let dir = TempDir::new().unwrap();
    let (cluster, mut root) = start(&dir).await;
    let mut ada = cluster.client(2);
    assert_eq!(ada.get("own").await.err(), failure(UserError::NoUser));
    assert_eq!(ada.log_in("ada", b"root").await.err(), failure(UserError::WrongPassword));
    ada.log_in("ada", b"ada").await.unwrap();
    let mut all = ada.watch(KeyRange::ALL, Some(1), EventDetail::PreviousValues).await.unwrap();
    assert_eq!(all.next().await.err(), failure(UserError::PermissionDenied));

    let mut own = ada.watch(KeyRange::key(b"own"), None, EventDetail::PreviousValues).await.unwrap();
    KvClient::new(ada.cluster().share()).put(key("own"), value("1")).await.unwrap();
    assert_eq!(own.next().await.unwrap().len(), 1);
    let revoke = async {
        root.change_users(UserChange::DeleteRole { role: "ada".into() }).await.unwrap();
        root.put(key("own"), value("2")).await.unwrap();
    };
    assert_eq!(tokio::join!(own.next(), revoke).0.err(), failure(UserError::PermissionDenied));
    assert_eq!(ada.delete(key("own")).await.err(), failure(UserError::PermissionDenied));

    root.change_users(UserChange::SetPassword { user: "ada".into(), password: None }).await.unwrap();
    assert_eq!(ada.store_status().await.err(), failure(UserError::InvalidToken));
}

#[tokio::test]
async fn an_idle_redis_connection_stays_open_only_if_it_is_authorized_and_between_commands() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::with_files(dir.path(), LogOptions::default(), |options| {
        options.tcp.connections.client_idle_max = Duration::from_secs(1);
    });
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    reserved.set_reuseaddr(true).unwrap();
    let address = reserved.local_addr().unwrap();
    let server = &cluster.running[&cluster.leader().await];
    serve_redis(&server.tcp, server.raft.inbox(), address).unwrap();
    let connect = async |input: &str| {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(input.as_bytes()).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), b'+');
        socket
    };
    let read_until_closed = async |mut socket: TcpStream| {
        let mut rest = String::new();
        timeout(PATIENCE, socket.read_to_string(&mut rest)).await.unwrap().unwrap();
        rest
    };

    let anonymous = connect("PING\r\n").await;
    enable_users(&mut cluster.client(1)).await;
    let mut idle = connect("AUTH root root\r\n").await;
    let incomplete = connect("AUTH root root\r\n*2\r\n$3\r\nGET\r\n").await;
    read_until_closed(anonymous).await;
    read_until_closed(incomplete).await;

    // This connection has been silent for longer than the last one.
    idle.write_all(b"PING\r\nQUIT\r\n").await.unwrap();
    assert_eq!(read_until_closed(idle).await, "OK\r\n+PONG\r\n+OK\r\n");
}
