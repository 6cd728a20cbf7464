//! Watches, locks and elections of a `KvClient`.

use std::time::Duration;

use raft_core::NodeId;
use raft_kv::internals::HistoryLimits;
use raft_kv::literal::Literal;
use raft_kv::log::LogOptions;
use raft_kv::store::{Comparison, Condition, EventDetail, Field, Key, KeyRange, Operation, OperationOutcome, Value};
use raft_net_kv::KvError;
use raft_net_tcp::Link;
use tempfile::TempDir;
use tokio::time::timeout;

use crate::cluster::{Cluster, PATIENCE, key, value, wait_for};

fn start() -> (Cluster, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    (Cluster::with_files(dir.path(), LogOptions::default(), |_| {}), dir)
}

#[tokio::test]
async fn a_revision_that_is_larger_than_a_response_arrives_as_a_whole() {
    let (cluster, _dir) = start();
    let mut client = cluster.client(1);
    // By default, the history keeps a revision of this size for only a second.
    let limits = Some(HistoryLimits { bytes: 64 << 20, ..HistoryLimits::DEFAULT });
    client.write(Operation::LimitHistory { server: NodeId(1), limits }).await.unwrap();
    let large = Value::of_bytes(&vec![7; 1 << 20]);
    let keys = ["a", "b", "c", "d", "e"].map(key);
    for key in &keys {
        client.put(key.clone(), large.clone()).await.unwrap();
    }
    let mut watch = client.watch(KeyRange::ALL, None, EventDetail::PreviousValues).await.unwrap();
    assert_eq!(client.delete_range(KeyRange::ALL).await.unwrap().value, 5);
    let events = watch.next().await.unwrap();
    assert!(events.iter().map(|event| &event.key).eq(&keys));
    assert!(events.iter().all(|event| event.revision == 7 && event.previous.as_ref().unwrap().value == large));
    assert_eq!(watch.next_revision(), 8);
}

#[tokio::test]
async fn a_watch_leaves_a_server_that_is_cut_off_from_the_others() {
    let (cluster, _dir) = start();
    let mut client = cluster.client(1);
    let leader = client.put(key("a"), value("1")).await.unwrap().server;
    let mut watch = client.watch(KeyRange::key(b"a"), None, EventDetail::Values).await.unwrap();
    cluster.others(leader).into_iter().for_each(|other| cluster.cut(leader, Link::Server(other)));
    client.put(key("a"), value("2")).await.unwrap();
    let events = timeout(PATIENCE, watch.next()).await.unwrap().unwrap();
    assert_eq!((events.len(), &events[0].new.as_ref().unwrap().value), (1, &value("2")));
}

#[tokio::test]
async fn an_election_passes_to_the_next_candidate_and_fences_the_previous_one() {
    let (cluster, _dir) = start();
    let mut client = cluster.client(1);
    let ttl = Duration::from_secs(600);
    let name = b"scheduler";
    let lease = client.keep_lease(ttl).await.unwrap();
    let etcd_key = Key::of_bytes(format!("scheduler/{:x}", lease.id().0).as_bytes());
    let first = client.campaign(name, value("first"), lease).await.unwrap();
    let mut other = client.clone();
    let lease = client.keep_lease(ttl).await.unwrap();
    let second = tokio::spawn(async move { other.campaign(name, value("second"), lease).await });

    let known = client.next_leader(name, None).await.unwrap().unwrap();
    assert_eq!((&known.key, &known.value), (&etcd_key, &value("first")));
    client.proclaim(&first, value("changed")).await.unwrap();
    let known = client.next_leader(name, Some(&known)).await.unwrap().unwrap();
    assert_eq!((known.value, known.meta.create_revision), (value("changed"), first.token()));
    assert!(!second.is_finished());

    client.delete(etcd_key).await.unwrap();
    assert_eq!(first.lost().await, KvError::LockLost);
    let second = second.await.unwrap().unwrap();
    assert!(second.token() > first.token());
    assert_eq!(client.proclaim(&first, value("late")).await, Err(KvError::LockLost));
    let write = vec![Operation::put(key("a"), value("1"))];
    assert!(client.transaction(vec![second.condition()], write, Vec::new()).await.unwrap().value.holds);

    drop((first, second));
    wait_for("the leases to be revoked", async || client.leases().await.unwrap(), Vec::is_empty).await;
    assert_eq!(client.leader(name).await, Ok(None));
}

#[tokio::test]
async fn equal_literals_match_while_another_client_changes_their_bytes() {
    let (cluster, _dir) = start();
    let literal = |text| Value::from(&Literal::parse(text).unwrap());
    let is = |comparison, text| vec![Condition::new(&key("k").canonical, comparison, Field::Value(literal(text)))];
    let mut client = cluster.client(1);
    client.put(key("k"), literal("1")).await.unwrap();
    let mut other = client.clone();
    let writer = tokio::spawn(async move {
        for text in ["1.0", "1"].repeat(20) {
            let swapped = other.compare_and_swap(key("k"), literal("True"), literal(text)).await.unwrap();
            assert_eq!(swapped.value, OperationOutcome::Swapped);
        }
    });
    let cases =
        [(Comparison::Equal, "True", true), (Comparison::NotEqual, "1", false), (Comparison::Equal, "2", false)];
    for (comparison, text, holds) in cases.repeat(5) {
        let outcome = client
            .transaction(is(comparison, text), vec![Operation::Delete { key: key("a") }], Vec::new())
            .await
            .unwrap()
            .value;
        assert_eq!((outcome.holds, outcome.outcomes.len()), (holds, usize::from(holds)), "{comparison:?} {text}");
    }
    writer.await.unwrap();
}
