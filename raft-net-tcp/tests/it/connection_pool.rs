//! Clients that share connections.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{LogIndex, Term};
use raft_kv::store::OperationOutcome;
use raft_net_kv::KvClient;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_net_tcp::{Client, ClientError, ClientOptions};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, PATIENCE, key, value, within};
use crate::fake_server::FakeServer;

async fn accept(listener: &TcpListener) -> FakeServer {
    FakeServer::accept(listener, 1, 7001).await
}

async fn reply(server: &mut FakeServer, number: u64, reply: Bytes) {
    server.respond(number, ResponseBody::Answered { index: LogIndex(1), hash: None, reply }).await;
}

/// The port of a server, and clients that share their connection to it.
async fn clients<const N: usize>(options: [ClientOptions; N]) -> (TcpListener, [Client; N]) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut first = Client::new([(1, listener.local_addr().unwrap())], within(PATIENCE));
    let clients = options.map(|ClientOptions { deadline, attempt_max, .. }| {
        let mut client = first.share();
        client.set_timeouts(deadline, attempt_max);
        client
    });
    (listener, clients)
}

fn encoded(query: &[u8]) -> Bytes {
    raft_typed::codec::encode(&RequestBody::Query(query)).into()
}

#[tokio::test]
async fn each_client_gets_the_response_to_its_own_request() {
    const COUNT: usize = 40;
    let mut options = ClientOptions::default();
    options.attempt_max = PATIENCE;
    let (listener, clients) = clients([&options; COUNT].map(Clone::clone)).await;
    let queries = clients.map(|mut client| {
        tokio::spawn(async move {
            let query = rand::random::<u64>().to_le_bytes();
            (encoded(&query), client.query(&query).await.unwrap().value)
        })
    });
    let mut server = accept(&listener).await;
    let mut requests = Vec::new();
    for _ in 0..COUNT {
        requests.push(server.next_request().await.unwrap());
    }
    for (number, query) in requests.into_iter().rev() {
        reply(&mut server, number, query).await;
    }
    for query in queries {
        let (sent, received) = query.await.unwrap();
        assert_eq!(sent, received);
    }
}

async fn clients_with_short_and_long_timeout() -> (TcpListener, [Client; 2]) {
    let mut options = within(PATIENCE);
    options.attempt_max = PATIENCE;
    clients([within(Duration::from_millis(100)), options]).await
}

#[tokio::test]
async fn a_timeout_on_a_working_connection_affects_only_one_client() {
    let (listener, [mut short, mut long]) = clients_with_short_and_long_timeout().await;
    let times_out = tokio::spawn(async move { short.query(b"first").await });
    let mut server = accept(&listener).await;
    let (unanswered, query) = server.next_request().await.unwrap();
    assert_eq!(query, encoded(b"first"));
    // The second client gets a response first, so the connection is known to work when the first client gives up.
    let waits = tokio::spawn(async move {
        long.query(b"second").await.unwrap();
        long.query(b"third").await
    });
    let (number, query) = server.next_request().await.unwrap();
    reply(&mut server, number, query).await;
    let (number, query) = server.next_request().await.unwrap();
    assert_eq!(times_out.await.unwrap(), Err(ClientError::Timeout { unknown: false }));
    reply(&mut server, unanswered, Bytes::new()).await;
    reply(&mut server, number, query.clone()).await;
    assert_eq!(waits.await.unwrap().unwrap().value, query);
}

#[tokio::test]
async fn a_connection_without_responses_is_replaced() {
    let mut options = within(PATIENCE);
    options.attempt_max = Duration::from_millis(100);
    let (listener, clients) = clients([&options; 3].map(Clone::clone)).await;
    let queries = clients.map(|mut client| tokio::spawn(async move { client.query(b"?").await }));
    let mut silent = accept(&listener).await;
    for _ in 0..3 {
        silent.next_request().await.unwrap();
    }
    let mut responding = accept(&listener).await;
    for _ in 0..3 {
        let (number, query) = responding.next_request().await.unwrap();
        reply(&mut responding, number, query).await;
    }
    for query in queries {
        assert_eq!(query.await.unwrap().unwrap().value, encoded(b"?"));
    }
}

#[tokio::test]
async fn c1_clients_of_a_pool_lose_and_repeat_no_write_when_the_leader_stops() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let mut first = cluster.client(7001);
    let (sender, mut halfway) = tokio::sync::mpsc::unbounded_channel();
    let mut counters = JoinSet::new();
    for id in 7001..7011 {
        let mut client = KvClient::new(first.cluster().share());
        let halfway = sender.clone();
        counters.spawn(async move {
            let name = id.to_string();
            client.put(key(&name), value("0")).await.unwrap();
            for step in 0..20 {
                let [before, after] = [step, step + 1].map(|count: u32| value(&count.to_string()));
                let swapped = client.compare_and_swap(key(&name), before, after).await.unwrap();
                assert_eq!(swapped.value, OperationOutcome::Swapped, "{name}: a write was lost or applied twice");
                if step == 5 {
                    halfway.send(()).unwrap();
                }
            }
        });
    }
    halfway.recv().await.unwrap();
    cluster.stop(leader);
    counters.join_all().await;
    let mut reader = first;
    for id in 7001..7011 {
        let found = reader.get(key(&id.to_string()).canonical).await.unwrap().value;
        assert_eq!(found, Some(value("20")));
    }
}

#[tokio::test]
async fn pending_requests_can_complete_on_a_replaced_connection() {
    let (listener, [mut short, mut long]) = clients_with_short_and_long_timeout().await;
    let waits = tokio::spawn(async move { (long.submit(b"second").await, long) });
    let mut slow = accept(&listener).await;
    let (number, _) = slow.next_request().await.unwrap();
    assert_eq!(short.query(b"first").await, Err(ClientError::Timeout { unknown: false }));
    slow.next_request().await.unwrap();
    let reply_bytes = Bytes::from_static(b"done");
    let applied = ResponseBody::Applied { index: LogIndex(1), term: Term(1), hash: None, reply: reply_bytes.clone() };
    slow.respond(number, applied).await;
    let (response, mut long) = waits.await.unwrap();
    assert_eq!(response.unwrap().value, reply_bytes);
    let third = tokio::spawn(async move { long.query(b"third").await });
    let mut new = accept(&listener).await;
    let (number, query) = new.next_request().await.unwrap();
    reply(&mut new, number, query.clone()).await;
    assert_eq!(third.await.unwrap().unwrap().value, query);
    assert_eq!(slow.next_request().await, None);
}

#[tokio::test]
async fn n4_waiting_for_another_clients_handshake_counts_towards_the_deadline() {
    // The operating system accepts connections to the listener, but no handshake follows.
    let options = |millis| {
        let time = Duration::from_millis(millis);
        let mut options = ClientOptions::default();
        options.deadline = time;
        options.attempt_max = 2 * time;
        options
    };
    let (listener, [mut first, mut second]) = clients([800, 1000].map(options)).await;
    // This client has its own connection, and only measures time.
    let mut clock = Client::new([(1, listener.local_addr().unwrap())], options(1600));
    tokio::select! {
        responses = async { tokio::join!(first.query(b"first"), second.query(b"second")) } => {
            assert!(responses.0.is_err() && responses.1.is_err());
        }
        _ = clock.query(b"clock") => panic!("the second client waited for the first handshake, and then for its own"),
    }
}

#[tokio::test]
async fn large_responses_reach_all_clients_of_a_connection() {
    // The send queue holds only eight of the 64 responses.
    let cluster = Cluster::tuned(1, |options| options.tcp.connections.client_queue_bytes_max = 128 << 10);
    let large = value(&"v".repeat(16_000));
    cluster.client(7100).put(key("k"), large.clone()).await.unwrap();
    let mut first = cluster.client(7001);
    let mut reads = JoinSet::new();
    for mut client in (7001..7065).map(|_| KvClient::new(first.cluster().share())) {
        reads.spawn(async move { client.get(key("k").canonical).await.unwrap().value });
    }
    assert_eq!(reads.join_all().await, vec![Some(large); 64]);
    assert!(!cluster.log.contains("closed the connection"), "the server closed a connection");
}

/// The caller cancels each request before the client's own timeout, so the client cannot report one.
#[tokio::test]
async fn n4_a_silent_connection_is_replaced_even_if_all_requests_are_cancelled() {
    let (listener, [mut client]) = clients([ClientOptions::default()]).await;
    let query = tokio::spawn(async move {
        loop {
            if let Ok(Ok(response)) = tokio::time::timeout(Duration::from_millis(100), client.query(b"?")).await {
                return response.value;
            }
        }
    });
    let _silent = accept(&listener).await;
    let mut responding = accept(&listener).await;
    let (number, request) = responding.next_request().await.unwrap();
    reply(&mut responding, number, request.clone()).await;
    assert_eq!(query.await.unwrap(), request);
}
