//! Clones of a client, which inherit the session and the idle connections of dropped ones.

use bytes::Bytes;
use raft_core::LogIndex;
use raft_kv::store::Operation;
use raft_net_kv::KvClient;
use raft_net_tcp::Client;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_typed::codec;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, PATIENCE, within};
use crate::fake_server::FakeServer;

async fn client_of_fake_server() -> (TcpListener, Client) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = within(PATIENCE);
    options.attempt_max = PATIENCE;
    let client = Client::new([(1, listener.local_addr().unwrap())], options);
    (listener, client)
}

fn new_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Answers a query, and returns the token that has preceded it.
async fn answer(server: &mut FakeServer) -> Option<Vec<u8>> {
    let mut token = None;
    loop {
        let (number, request) = server.next_request().await.expect("the connection is open");
        if let RequestBody::Token(sent) = codec::decode(&request).unwrap() {
            token = Some(sent.to_vec());
            server.respond(number, ResponseBody::Done).await;
        } else {
            server
                .respond(number, ResponseBody::Answered { index: LogIndex(1), hash: None, reply: Bytes::new() })
                .await;
            return token;
        }
    }
}

/// Sends a query with `client`, which must open a new connection for it, and drops the client.
async fn query_on_new_connection(listener: &TcpListener, mut client: Client) -> (FakeServer, Option<Vec<u8>>) {
    let serve = async {
        let mut server = FakeServer::accept(listener, 1, 7001).await;
        let token = answer(&mut server).await;
        (server, token)
    };
    let (result, served) = tokio::join!(client.query(b"?"), serve);
    result.unwrap();
    served
}

#[tokio::test]
async fn a_clone_for_each_write_costs_one_entry_for_each() {
    let (cluster, _) = Cluster::settled(1).await;
    let client = cluster.client(7001);
    let first = client.clone().put("k", "0").await.unwrap().index;
    let mut last = first;
    for _ in 0..50 {
        last = client.clone().put("k", "1").await.unwrap().index;
    }
    // A slow response causes a retry, and the server writes entries of its own.
    assert!(last.0 - first.0 < 75, "{first} to {last}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_concurrent_clones_apply_each_write_once() {
    let (cluster, _) = Cluster::settled(3).await;
    let mut client = cluster.client(7001);
    let add_often = |client: KvClient| async move {
        for _ in 0..20 {
            client.clone().write(Operation::Add { key: "sum".into(), amount: 1 }).await.unwrap();
        }
    };
    (0..8).map(|_| add_often(client.clone())).collect::<JoinSet<_>>().join_all().await;
    assert_eq!(client.get("sum").await.unwrap().value, Some("160".into()));
}

#[tokio::test]
async fn a_connection_only_passes_to_a_clone_with_the_same_login() {
    let (listener, anonymous) = client_of_fake_server().await;
    let ada = anonymous.with_token(b"ada");
    let (mut adas, token) = query_on_new_connection(&listener, ada.clone()).await;
    assert_eq!(token.as_deref(), Some(&b"ada"[..]));
    assert_eq!(query_on_new_connection(&listener, anonymous.clone()).await.1, None);
    assert_eq!(query_on_new_connection(&listener, ada.with_token(b"bob")).await.1.as_deref(), Some(&b"bob"[..]));
    query_on_new_connection(&listener, ada.operator()).await;

    let mut clone = ada.clone();
    let (result, token) = tokio::join!(clone.query(b"?"), answer(&mut adas));
    assert_eq!((result.is_ok(), token), (true, None));
}

#[tokio::test]
async fn a_connection_with_an_unanswered_request_is_closed() {
    let (listener, client) = client_of_fake_server().await;
    let (mut server, _) = query_on_new_connection(&listener, client.clone()).await;
    let mut clone = client.clone();
    tokio::select! {
        result = clone.query(b"never answered") => panic!("{result:?}"),
        request = server.next_request() => assert!(request.is_some()),
    }
    drop(clone);
    assert_eq!(server.next_request().await, None);
}

#[tokio::test]
async fn the_connection_of_a_runtime_that_is_gone_is_closed_by_the_next_clone() {
    let (listener, client) = client_of_fake_server().await;
    let mut clone = client.clone();
    let blocking = tokio::task::spawn_blocking(move || new_runtime().block_on(clone.query(b"?")));
    let mut first = FakeServer::accept(&listener, 1, 7001).await;
    answer(&mut first).await;
    blocking.await.unwrap().unwrap();

    query_on_new_connection(&listener, client.clone()).await;
    assert_eq!(first.next_request().await, None);
}

#[tokio::test]
async fn clones_work_while_the_runtime_of_an_earlier_one_is_idle_or_gone() {
    let (cluster, _) = Cluster::settled(1).await;
    let client = cluster.client(7001);
    let writes = move || {
        let write_on_new_runtime = || {
            let runtime = new_runtime();
            runtime.block_on(client.clone().put("k", "v")).unwrap();
            runtime
        };
        let _idle = write_on_new_runtime();
        drop(write_on_new_runtime());
        write_on_new_runtime();
    };
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        writes();
        done.send(())
    });
    tokio::time::timeout(PATIENCE, result).await.unwrap().unwrap();
}
