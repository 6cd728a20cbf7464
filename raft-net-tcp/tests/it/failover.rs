//! Reads and writes while servers stop and links fail.

use std::time::{Duration, Instant};

use raft_kv::internals::{KvCommand, KvReply};
use raft_kv::store::{KeyRange, Operation, OperationOutcome, RangeQuery};
use raft_net_kv::KvError;
use raft_net_tcp::internals::protocol::{RequestBody, ResponseBody};
use raft_net_tcp::{Client, ClientError, ClientOptions, Link};
use raft_typed::internals::OperationId;

use crate::cluster::{Cluster, PATIENCE, key, send, value, within};

#[tokio::test]
async fn a_cluster_elects_a_leader_and_serves_all_operations() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    let put = client.put(key("k"), value("v")).await.unwrap();
    assert!(matches!(put.value, OperationOutcome::Applied { .. }));
    assert_eq!(put.server, cluster.leader().await);
    let read = client.get("k").await.unwrap();
    assert_eq!(read.value, Some(value("v")));
    assert!(read.index.0 >= put.index.0);

    let swapped = client.compare_and_swap(key("k"), value("v"), value("w")).await.unwrap();
    assert_eq!(swapped.value, OperationOutcome::Swapped);
    let not_swapped = client.compare_and_swap(key("k"), value("v"), value("x")).await.unwrap();
    assert_eq!(not_swapped.value, OperationOutcome::NotSwapped { actual: Some(value("w")) });
    client.put(key("l"), value("1")).await.unwrap();
    let page = client.range(RangeQuery::new(KeyRange::ALL)).await.unwrap().value;
    let names: Vec<_> = page.records.iter().map(|pair| pair.key.canonical.clone()).collect();
    assert_eq!((names, page.more), (vec!["k".into(), "l".into()], false));
    assert_eq!(client.delete(key("k")).await.unwrap().value, OperationOutcome::Deleted { existed: true });
    assert_eq!(client.get("k").await.unwrap().value, None);

    cluster.wait_until_equal().await;
    for (server, status) in client.cluster().statuses().await {
        let status = status.unwrap();
        assert_eq!((status.id, status.connected.len(), status.members.len()), (server, 2, 3));
        assert!(status.last_applied.0 >= put.index.0);
    }
}

#[tokio::test]
async fn an_isolated_leader_is_replaced_and_follows_after_its_links_are_restored() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    client.put(key("k"), value("1")).await.unwrap();
    let old = cluster.leader().await;
    let others = cluster.others(old);
    for other in &others {
        cluster.cut(old, Link::Server(*other));
    }
    let link = Link::Server(others[0]);
    assert!(!cluster.running[&old].tcp.cut(link) && !cluster.running[&others[0]].tcp.restore(Link::Server(old)));

    let new = cluster.leader_among(&others).await;
    let put = client.put(key("k"), value("2")).await.unwrap();
    assert_eq!(put.server, new);
    assert_eq!(client.get("k").await.unwrap().value, Some(value("2")));

    for other in &others {
        cluster.restore(old, Link::Server(*other));
    }
    cluster.wait_until_equal().await;
    assert_eq!(cluster.stored(old, b"k").await, Some(value("2")));
}

#[tokio::test]
async fn an_isolated_follower_catches_up_after_its_link_is_restored() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    client.put(key("k"), value("0")).await.unwrap();
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    cluster.cut(leader, Link::Server(follower));
    for number in 1..200 {
        client.put(key("k"), value(&number.to_string())).await.unwrap();
    }
    assert!(cluster.status(follower).await.last_applied < cluster.status(leader).await.commit_index);
    cluster.restore(leader, Link::Server(follower));
    cluster.wait_until_equal().await;
    assert_eq!(cluster.stored(follower, b"k").await, Some(value("199")));
}

#[tokio::test]
async fn c8_a_client_with_a_cut_link_to_the_leader_writes_until_its_tunnel_is_cut_too() {
    let cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let mut client = cluster.client(7001);
    client.put(key("k"), value("direct")).await.unwrap();

    cluster.cut(leader, Link::Client(7001));
    client.cluster().set_timeouts(PATIENCE, ClientOptions::default().attempt_max);
    client.put(key("k"), value("through a tunnel")).await.unwrap();

    cluster.others(leader).into_iter().for_each(|other| cluster.cut(other, Link::Client(7001)));
    client.cluster().set_timeouts(Duration::from_millis(400), Duration::from_millis(100));
    client.put(key("k"), value("lost")).await.unwrap_err();
    assert_eq!(cluster.client(7002).get("k").await.unwrap().value, Some(value("through a tunnel")));
}

#[tokio::test]
async fn a_write_without_a_response_has_an_unknown_outcome() {
    let cluster = Cluster::new(3);
    cluster.leader().await;
    let mut client = cluster.client(7001);
    client.put(key("k"), value("1")).await.unwrap();
    client.cluster().set_timeouts(Duration::from_millis(400), Duration::from_millis(100));
    let mut reader = cluster.client(7001);
    reader.get("k").await.unwrap();
    reader.cluster().set_timeouts(Duration::from_millis(400), Duration::from_millis(100));
    for id in cluster.ids() {
        cluster.cut(id, Link::Client(7001));
    }
    let lost = client.put(key("k"), value("2")).await.unwrap_err();
    assert_eq!(lost, KvError::Client(ClientError::Timeout { unknown: true }));
    let unanswered = reader.get("k").await.unwrap_err();
    assert_eq!(unanswered, KvError::Client(ClientError::Timeout { unknown: false }));
    let other = cluster.client(7002).get("k").await.unwrap();
    assert_eq!(other.value, Some(value("1")), "the links of other clients work");
    for id in cluster.ids() {
        cluster.restore(id, Link::Client(7001));
    }
    client.cluster().set_timeouts(PATIENCE, ClientOptions::default().attempt_max);
    assert!(matches!(client.put(key("k"), value("3")).await.unwrap().value, OperationOutcome::Applied { .. }));
}

#[tokio::test]
async fn c1_a_retry_after_the_leader_crashed_is_applied_once() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let mut client = Client::new(cluster.addresses.clone(), within(PATIENCE));
    let opened = client.submit(&KvCommand::OpenSession { client: 7001, nonce: 0 }.encode()).await.unwrap();
    let Ok(KvReply::SessionOpened { session }) = KvReply::decode(&opened.value) else { panic!("{opened:?}") };
    let write = |number, operation: Operation| {
        let request = OperationId { client: 7001, session, number };
        KvCommand::Write { request, acknowledged: number - 1, operation: operation.into() }.encode()
    };
    client.submit(&write(1, Operation::put(key("k"), value("a")))).await.unwrap();
    let swap = write(2, Operation::CompareAndSwap { key: key("k"), expected: value("a"), new: value("b") });

    // The test treats the response to this write as lost.
    let mut connection = cluster.connect(leader, 7001).await;
    send(&mut connection, &[RequestBody::Submit(&swap)]).await;
    let response = connection.receive().await.unwrap();
    let ResponseBody::Applied { index, .. } = response.body else { panic!("{response:?}") };
    cluster.stop(leader);
    cluster.leader().await;

    let retried = Client::new(cluster.addresses.clone(), within(PATIENCE)).submit(&swap).await.unwrap();
    assert_ne!(retried.server, leader);
    let reply = KvReply::decode(&retried.value).unwrap();
    assert_eq!(
        reply,
        KvReply::Done { outcome: OperationOutcome::Swapped.into(), height: index.0, hash: None },
        "a second copy would not find the expected value"
    );
}

#[tokio::test]
async fn each_increment_is_applied_once_while_leaders_stop() {
    let mut cluster = Cluster::new(3);
    let mut client = cluster.client(7001);
    client.put(key("n"), value("0")).await.unwrap();
    let mut count = 0;
    for _ in 0..3 {
        let leader = cluster.leader().await;
        for _ in 0..10 {
            let old = value(&count.to_string());
            let new = value(&(count + 1).to_string());
            let swapped = client.compare_and_swap(key("n"), old, new).await.unwrap();
            assert_eq!(swapped.value, OperationOutcome::Swapped, "{count}");
            count += 1;
        }
        cluster.stop(leader);
        let old = value(&count.to_string());
        let new = value(&(count + 1).to_string());
        let swapped = client.compare_and_swap(key("n"), old, new).await.unwrap();
        assert_eq!((swapped.value, swapped.server != leader), (OperationOutcome::Swapped, true));
        count += 1;
        cluster.restart(leader);
    }
    cluster.wait_until_equal().await;
    for id in cluster.ids() {
        assert_eq!(cluster.stored(id, b"n").await, Some(value("33")));
    }
}

#[tokio::test]
async fn a_follower_forwards_a_command_only_on_request() {
    let (cluster, leader) = Cluster::settled(3).await;
    let mut connection = cluster.connect(cluster.others(leader)[0], 7001).await;
    let open = KvCommand::OpenSession { client: 7001, nonce: 0 }.encode();
    send(&mut connection, &[RequestBody::Submit(&open)]).await;
    let redirection = ResponseBody::Refused(raft_core::error::Refusal::NotLeader { leader: Some(leader) });
    assert_eq!(connection.receive().await.unwrap().body, redirection);
    send(&mut connection, &[RequestBody::Forward(&open)]).await;
    assert!(matches!(connection.receive().await.unwrap().body, ResponseBody::Applied { .. }));
}

#[tokio::test]
async fn many_requests_are_in_flight_on_one_connection() {
    let cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let mut connection = cluster.connect(leader, 7001).await;
    let open = KvCommand::OpenSession { client: 7001, nonce: 0 }.encode();
    let mut waiting = send(&mut connection, &vec![RequestBody::Submit(&open); 500]).await;
    while !waiting.is_empty() {
        let response = connection.receive().await.unwrap();
        assert!(matches!(response.body, ResponseBody::Applied { .. }), "{response:?}");
        waiting.retain(|number| *number != response.number);
    }
    // Requests that arrive together share a log entry.
    assert!(cluster.status(leader).await.last_index.0 < 250);
}

#[tokio::test]
async fn without_a_majority_a_write_fails_and_the_client_reports_that_nothing_was_done() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let followers = cluster.others(leader);
    cluster.stop(leader);
    cluster.stop(followers[0]);
    let short = within(Duration::from_millis(300));
    let mut client = cluster.client_with(7001, short.clone());
    let error = client.put(key("k"), value("v")).await.unwrap_err();
    assert!(!error.is_unknown(), "{error}");
    cluster.stop(followers[1]);
    let error = client.put(key("k"), value("v")).await.unwrap_err();
    assert!(!error.is_unknown(), "{error}");
    let mut client = cluster.client_with(7002, short);
    let error = client.put(key("k"), value("v")).await.unwrap_err();
    assert!(matches!(error, KvError::Client(ClientError::Unreachable { .. })), "{error}");
}

#[tokio::test]
async fn a_delay_applies_to_messages_between_servers_and_keeps_their_order() {
    const DELAY: Duration = Duration::from_millis(20);
    let cluster = Cluster::tuned(3, |options| options.tcp.delay = DELAY);
    let mut client = cluster.client(7001);
    client.put(key("k"), value("0")).await.unwrap();
    let start = Instant::now();
    client.put(key("k"), value("1")).await.unwrap();
    // One delay each for the message to a follower and for its response.
    assert!(start.elapsed() >= 2 * DELAY, "{:?}", start.elapsed());
    for number in 2..10 {
        client.put(key("k"), value(&number.to_string())).await.unwrap();
    }
    assert_eq!(client.get("k").await.unwrap().value, Some(value("9")));
}
