//! A `KvClient` whose caller drops its futures, as `timeout` and `select!` do.

use std::time::Duration;

use raft_kv::store::{EventDetail, Key, KeyRange, Value};
use raft_net_kv::{KvClient, KvError};
use raft_net_tcp::{Client, ClientOptions};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::support::Cluster;

const PATIENCE: Duration = Duration::from_secs(60);

fn client(cluster: &Cluster, servers: u16) -> KvClient {
    let addresses = (1..=servers).map(|id| (u32::from(id), format!("127.0.0.1:{}", cluster.base_port + id)));
    let mut options = ClientOptions::default();
    options.cluster = "example".into();
    options.deadline = PATIENCE;
    KvClient::new(Client::new(addresses, options))
}

/// Returns the server that has responded.
async fn put(client: &mut KvClient) -> u16 {
    client.put(Key::of_bytes(b"key"), Value::of_bytes(b"")).await.unwrap().server.0 as u16
}

/// Repeats a call until it completes within `limit`.
async fn hastily<R>(limit: Duration, mut call: impl AsyncFnMut() -> R) -> R {
    let repeated = async {
        loop {
            if let Ok(result) = timeout(limit, call()).await {
                return result;
            }
        }
    };
    timeout(PATIENCE, repeated).await.expect("each call begins in the same way")
}

#[tokio::test]
async fn clients_and_watches_leave_a_silent_server_although_each_call_is_dropped() {
    let cluster = Cluster::start(3);
    let [mut connected, mut template, mut new, mut watching] = [(); 4].map(|()| client(&cluster, 3));
    cluster.client(1, &["--timeout=60s", "transfer", "1"]).ok();
    put(&mut template).await;
    let silent = put(&mut connected).await;
    let mut watch = watching.watch(KeyRange::ALL, None, EventDetail::Keys).await.unwrap();
    cluster.server(silent).signal(Signal::STOP);

    // This is less than the time after which a single request gives up a connection or a handshake.
    let limit = Duration::from_millis(300);
    let (connected_result, cloned_result, new_result, events, _) = tokio::join!(
        hastily(limit, async || connected.store_status().await),
        hastily(limit, async || template.clone().store_status().await),
        hastily(limit, async || new.store_status().await),
        hastily(limit, async || watch.next().await),
        put(&mut watching),
    );
    assert_eq!([connected_result, cloned_result, new_result].map(Result::err), [None, None, None]);
    assert_eq!(events.unwrap().len(), 1);
}

#[tokio::test]
async fn a_holder_notices_its_deleted_key_although_each_wait_is_dropped() {
    let cluster = Cluster::start(1);
    let mut client = client(&cluster, 1);
    let lease = client.keep_lease(10 * PATIENCE).await.unwrap();
    let lock = client.lock(b"job", lease).await.unwrap();
    client.delete(lock.key().clone()).await.unwrap();
    let noticed = async {
        loop {
            tokio::select! {
                error = lock.lost() => return error,
                () = tokio::task::yield_now() => {}
            }
        }
    };
    assert_eq!(timeout(PATIENCE, noticed).await, Ok(KvError::LockLost));
}
