//! `KvClient` with a default `raftkv server`, beginning with the example in its documentation.

use std::time::Duration;

use raft_core::NodeId;
use raft_kv::literal::Literal;
use raft_kv::store::{Comparison, Condition, Expiry, Field, Key, KeyRange, Operation, RangeQuery, Value};
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::{Client, ClientError, ClientOptions};

use crate::support::Cluster;

#[tokio::test]
async fn the_example_of_the_client_reaches_a_default_server() -> Result<(), KvError> {
    let cluster = Cluster::start(1);
    let address = format!("127.0.0.1:{}", cluster.base_port + 1);
    let mut client = KvClient::connect(address);
    client.put_with("session", "ada", Expiry::After(Duration::from_secs(30))).await?;

    let exists = Condition::exists("session", true);
    let close = Operation::Delete { key: "session".into() };
    let was_open = client.transaction(vec![exists], vec![close], vec![]).await?.value.holds;
    assert!(was_open);
    Ok(())
}

#[test]
fn that_test_has_the_code_of_the_documentation() {
    let documentation = include_str!("../../../raft-net-tcp/kv/src/native/client.rs");
    let after_address = documentation.lines().skip_while(|line| !line.contains("KvClient::connect(\"")).skip(1);
    let example: Vec<_> =
        after_address.take_while(|line| !line.starts_with("/// #")).map(|line| line[3..].trim()).collect();
    let test: Vec<_> = include_str!("kv_client.rs").lines().map(str::trim).collect();
    assert!(test.windows(example.len()).any(|lines| lines == example), "{example:#?}");
}

fn connect(cluster: &Cluster) -> KvClient {
    let mut options = ClientOptions::default();
    options.cluster = "example".into();
    options.deadline = Duration::from_secs(30);
    KvClient::new(Client::new([(Client::ANY_SERVER, cluster.address(1))], options))
}

#[tokio::test]
async fn a_transaction_compares_more_values_than_one_request_can_read() {
    let cluster = Cluster::start(1);
    let mut client = connect(&cluster);
    let key = |number: usize| Key::of_bytes(number.to_string().as_bytes());
    let value = |text: String| Value::from(&Literal::parse(&text).unwrap());
    // There are more keys than a request may have, and the first response ends early because of the large value.
    let padding = |number| "x".repeat(if number == 3 { 500_000 } else { 0 });
    let puts = (0..1500).map(|n| Operation::put(key(n), value(format!("[{n}, '{}']", padding(n)))));
    client.transaction(vec![], puts.collect(), vec![]).await.unwrap();

    let equals_float = |n| {
        let constant = Field::Value(value(format!("[{n}.0, '{}']", padding(n))));
        Condition::new(&key(n).canonical, Comparison::Equal, constant)
    };
    let conditions: Vec<_> = (0..1500).map(equals_float).collect();
    let change_last = vec![Operation::put(key(1499), value("0".into()))];
    for (otherwise, holds) in [(vec![], true), (vec![], false), (change_last.clone(), false)] {
        let outcome = client.transaction(conditions.clone(), change_last.clone(), otherwise).await.unwrap();
        assert_eq!(outcome.value.holds, holds);
    }
}

#[tokio::test]
async fn the_keys_of_a_large_lease_are_those_of_one_revision() {
    let cluster = Cluster::start(1);
    let mut client = connect(&cluster);
    let id = client.grant_lease(Duration::from_hours(1)).await.unwrap().value.id;
    let attach =
        |key: &Key| Operation::Write { key: key.clone(), value: Some(Value::of_bytes(b"")), expiry: Expiry::Lease(id) };
    let [first, last] = [b"a", b"z"].map(|name| Key::of_bytes(name));
    // Several pages of other keys lie between those two.
    for batch in 0..8 {
        let keys = (0..500).map(|number| Key::of_bytes(format!("m{batch}{number:0999}").as_bytes()));
        client.transaction(vec![], keys.map(|key| attach(&key)).collect(), vec![]).await.unwrap();
    }
    client.put(Key::of_bytes(b"without a lease"), Value::of_bytes(b"")).await.unwrap();
    client.write(attach(&last)).await.unwrap();
    assert_eq!(client.lease(id).await.unwrap().1.len(), 4001);

    let mut writer = client.clone();
    let swap_for_ever = async {
        for (old, new) in [(&last, &first), (&first, &last)].into_iter().cycle() {
            writer
                .transaction(vec![], vec![Operation::Delete { key: old.clone() }, attach(new)], vec![])
                .await
                .unwrap();
        }
    };
    let read = async {
        for _ in 0..20 {
            assert_eq!(client.lease(id).await.unwrap().1.len(), 4001);
        }
    };
    tokio::select! {
        () = swap_for_ever => {}
        () = read => {}
    }
}

/// A tick lasts two seconds here, so the leader's own timer is too late for these reads.
#[tokio::test]
async fn k4_no_read_finds_a_key_after_its_date() {
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--election-timeout-ms=30000"];
    cluster.start_all();
    let mut client = connect(&cluster);
    let key = Key::of_bytes(b"k");
    let ttl = Duration::from_millis(20);
    for round in 0..6 {
        client.put_with(key.clone(), Value::of_bytes(b"v"), Expiry::After(ttl)).await.unwrap();
        tokio::time::sleep(ttl).await;
        if round % 2 == 0 {
            assert_eq!(client.get(key.canonical.clone()).await.unwrap().value, None);
        } else {
            assert_eq!(client.range(RangeQuery::new(KeyRange::ALL)).await.unwrap().value.records, []);
        }
    }
}

#[tokio::test]
async fn the_time_that_a_lease_has_left_needs_no_clock_of_the_client() {
    let cluster = Cluster::start(1);
    let mut client = connect(&cluster);
    let lease = client.grant_lease(Duration::from_hours(1)).await.unwrap().value;
    let pause = Duration::from_millis(200);
    tokio::time::sleep(pause).await;
    let status = client.store_status().await.unwrap().value;
    let remaining = status.remaining(lease.deadline, status.unix);
    assert!(remaining + pause <= lease.ttl && remaining > lease.ttl / 2, "{remaining:?}");
}

#[tokio::test]
async fn an_address_that_is_not_a_host_and_a_port_is_refused() {
    let cluster = Cluster::storing(1, "1", "1");
    let mut client = connect(&cluster).cluster().operator();
    for address in ["a\nserver 3: b:1", "http://127.0.0.1:8004", "db4", "127.0.0.1:8004/"] {
        let added = client.add_member(NodeId(2), address).await;
        assert!(matches!(&added, Err(ClientError::Denied { reason }) if reason.contains("HOST:PORT")), "{added:?}");
    }
    assert_eq!(client.members().await.unwrap().members.len(), 1);
}
