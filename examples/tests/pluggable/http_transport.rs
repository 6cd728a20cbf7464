//! The tests of `http_transport.rs`.

use std::net::TcpListener;

mod scenario;

#[tokio::test]
async fn a_cluster_over_http_survives_its_leader_and_grows() {
    // Below the ports that the system assigns to outgoing connections, and above those of the end-to-end tests.
    let candidates = (rand::random_range(30_100..32_000)..).map(|port: u16| format!("127.0.0.1:{port}"));
    let mut free = candidates.filter(|address| TcpListener::bind(address).is_ok());
    let addresses = std::array::from_fn(|_| free.next().unwrap());
    scenario::run(addresses, async |options| crate::start(options).await.unwrap()).await;
}
