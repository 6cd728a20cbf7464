//! The example in the documentation of `KvClient` works with a default `raftkv server`.

use std::time::Duration;

use raft_kv::store::{Condition, Expiry, Key, Operation, Value};
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::{Client, ClientOptions};

use crate::support::Cluster;

#[tokio::test]
async fn the_example_of_the_client_reaches_a_default_server() -> Result<(), KvError> {
    let cluster = Cluster::start(1);
    let address = format!("127.0.0.1:{}", cluster.base_port + 1);
    let mut options = ClientOptions::default();
    // "example" is the default of `raftkv server --cluster`.
    options.cluster = "example".into();
    let mut client = KvClient::new(Client::new([(Client::ANY_SERVER, address)], options));
    let key = Key::of_bytes(b"session");
    let value = Value::of_bytes(b"ada");
    client.put_with(key.clone(), value, Expiry::After(Duration::from_secs(30))).await?;

    let exists = Condition::exists(&key.canonical, true);
    let was_open = client.transaction(vec![exists], vec![Operation::Delete { key }], vec![]).await?.value.holds;
    assert!(was_open);
    Ok(())
}

#[test]
fn that_test_has_the_code_of_the_documentation() {
    let documentation = include_str!("../../../raft-net-tcp/kv/src/native/client.rs");
    let after_address = documentation.lines().skip_while(|line| !line.contains("let address")).skip(1);
    let example: Vec<_> =
        after_address.take_while(|line| !line.starts_with("/// #")).map(|line| line[3..].trim()).collect();
    let test: Vec<_> = include_str!("kv_client.rs").lines().map(str::trim).collect();
    assert!(test.windows(example.len()).any(|lines| lines == example), "{example:#?}");
}
