//! The tests of `http_transport.rs`.

mod scenario;

#[tokio::test]
async fn a_cluster_over_http_survives_its_leader_and_grows() {
    // Below the ports that the system assigns to outgoing connections.
    let addresses = [1, 2, 3, 4].map(|id| format!("127.0.0.1:741{id}"));
    scenario::run(addresses, async |options| crate::start(options).await.unwrap()).await;
}
