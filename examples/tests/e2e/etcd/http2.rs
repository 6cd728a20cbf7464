//! The gateway and the probes over HTTP/2, on a connection that also carries gRPC.

use serde_json::{Value, json};

use super::monitoring::metric;
use super::*;
use crate::support::{PASSWORD, wait_until};

const KEY: &str = r#"{"key": "aw=="}"#;

impl Etcd {
    /// Sends a request such as `GET /health`, and returns the status and the body.
    async fn http(&self, request: &str, body: &str) -> (u16, String) {
        let (method, path) = request.split_once(' ').unwrap();
        let mut response = in_time(self.0.http(method, path, body)).await.unwrap();
        let mut text = String::new();
        while let Some(data) = in_time(response.body_mut().data()).await {
            let data = data.unwrap();
            response.body_mut().flow_control().release_capacity(data.len()).unwrap();
            text += str::from_utf8(&data).unwrap();
        }
        (response.status().as_u16(), text)
    }

    fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut etcd = self.clone();
        etcd.0.metadata.insert(name, value.parse().unwrap());
        etcd
    }
}

#[tokio::test]
async fn the_gateway_and_the_probes_share_a_connection_with_grpc() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let etcd = cluster.connect(1).await;
    // The value is larger than the client's window.
    let value = "dnZ2".repeat(100_000);
    assert_eq!(etcd.http("POST /v3/kv/put", &json!({"key": "aw==", "value": value}).to_string()).await.0, 200);
    assert!(etcd.range(prefix("k")).await.kvs[0].value == "v".repeat(300_000));
    let (status, range) = etcd.http("POST /v3/kv/range", KEY).await;
    assert!(status == 200 && serde_json::from_str::<Value>(&range).unwrap()["kvs"][0]["value"] == value);

    assert_eq!(etcd.http("GET /health", "").await, (200, r#"{"health":"true","reason":""}"#.into()));
    assert_eq!(etcd.http("HEAD /health", "").await, (200, String::new()));
    assert!(etcd.http("GET /version", "").await.1.contains("etcdserver"));
    assert!(etcd.http("GET /metrics", "").await.1.contains("etcd_server_has_leader 1"));
    cluster.servers.kill(2);
    in_time(async { while etcd.http("GET /health", "").await.0 != 503 {} }).await;
    assert_eq!(etcd.with_header("grpc-timeout", "20m").http("POST /v3/kv/put", KEY).await.0, 504);
}

#[tokio::test]
async fn no_request_gets_an_empty_success() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    for (content_type, request, expected) in [
        ("application/json", "POST /etcdserverpb.KV/Put", 404),
        ("application/grpc-web", "POST /etcdserverpb.KV/Put", 404),
        ("application/grpc", "GET /etcdserverpb.KV/Put", 404),
        ("application/grpc", "POST /v3/kv/put", 400),
        ("application/json", "GET /", 404),
        ("application/json", "GET /v3/kv/put", 405),
        ("application/json", "POST /health", 405),
        ("application/json", "POST /v3/watch", 400),
        ("application/json", "POST /v3/lease/keepalive", 400),
    ] {
        let (status, body) = etcd.with_header("content-type", content_type).http(request, "").await;
        assert!(status == expected && body.contains("error"), "{request} as {content_type}: {status} {body}");
    }
}

#[tokio::test]
async fn a_watch_streams_its_events_until_its_request_is_cancelled() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let request = format!(r#"{{"create_request": {KEY}}}"#);
    let mut watch = in_time(etcd.0.http("POST", "/v3/watch", &request)).await.unwrap().into_body();
    let mut next = async || serde_json::from_slice::<Value>(&in_time(watch.data()).await.unwrap().unwrap()).unwrap();
    assert_eq!(next().await["result"]["created"], true);
    etcd.put("k", "v").await;
    assert_eq!(next().await["result"]["events"][0]["kv"]["value"], "dg==");

    let watches = || metric(cluster.port(1), "raft_store_watches");
    assert_eq!(watches(), Some(1.0));
    drop(watch);
    // This call lets the client send the cancellation.
    etcd.put("other", "v").await;
    wait_until("the watch to end", || watches() == Some(0.0));
}

#[tokio::test]
async fn the_gateway_checks_the_size_the_origin_and_the_user_of_each_request() {
    let cluster = EtcdCluster::start(1, &[]);
    let anonymous = cluster.connect(1).await;
    let status = async |etcd: &Etcd| etcd.http("POST /v3/kv/put", KEY).await.0;
    let from_page = |etcd: &Etcd| etcd.with_header("origin", "http://site.example");
    assert_eq!(status(&from_page(&anonymous)).await, 403);
    assert_eq!(anonymous.range(prefix("k")).await.count, 0);
    for (body, error) in [(" ".repeat(3 << 20), "request is too large"), (",".repeat(20_000), "too many operations")] {
        let (status, text) = anonymous.http("POST /v3/kv/put", &body).await;
        assert!(status == 400 && text.contains(error), "{status} {text}");
    }

    cluster.servers.enable_users(&[]);
    let login = json!({"name": "root", "password": PASSWORD}).to_string();
    let login: Value = serde_json::from_str(&anonymous.http("POST /v3/auth/authenticate", &login).await.1).unwrap();
    let root = anonymous.with_header("authorization", login["token"].as_str().unwrap());
    assert_eq!([status(&root).await, status(&from_page(&root)).await], [200, 200]);
    // The token doesn't carry over to other requests on the same connection.
    assert_eq!([status(&anonymous).await, status(&from_page(&anonymous)).await], [400, 403]);
    assert_eq!(status(&anonymous.with_header("authorization", "forged")).await, 401);
}
