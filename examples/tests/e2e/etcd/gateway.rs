//! The JSON gateway, as Patroni uses it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use super::EtcdCluster;
use crate::support::{http, http_request};

/// Returns the status, and the messages of the chunked body.
fn request(cluster: &EtcdCluster, request: &str, body: &Value) -> (u16, impl Iterator<Item = Value> + use<>) {
    let stream = http(cluster.port(1), request, "", &body.to_string()).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    (status, lines.filter(|line| line.starts_with('{')).map(|line| serde_json::from_str(&line).unwrap()))
}

#[test]
fn the_gateway_speaks_the_json_of_etcd() {
    let cluster = EtcdCluster::start(1, &[]);
    let post = |path: &str, body: Value| {
        let (status, mut messages) = request(&cluster, &format!("POST /v3/{path}"), &body);
        let mut message = messages.next().unwrap();
        message.as_object_mut().unwrap().remove("header");
        (status, message)
    };
    let version = request(&cluster, "GET /version", &json!({})).1.next().unwrap();
    assert_eq!(version, json!({"etcdserver": "3.6.17", "etcdcluster": "3.6.0", "storage": "3.6.0"}));
    let (_, status) = post("maintenance/status", json!({}));
    assert_eq!((&status["storageVersion"], &status["downgradeInfo"]), (&json!("3.6.0"), &json!({})));
    assert_eq!(post("lease/grant", json!({"TTL": 600, "ID": "7"})), (200, json!({"ID": "7", "TTL": "600"})));
    let (_, mut watch) = request(&cluster, "POST /v3/watch", &json!({"create_request": {"key": "aw=="}}));
    assert_eq!(watch.next().unwrap()["result"]["created"], true);

    let create = json!({
        "compare": [{"key": "aw==", "target": "CREATE", "create_revision": 0}],
        "success": [{"request_put": {"key": "aw==", "value": "dg==", "lease": "7"}}],
    });
    assert_eq!(post("kv/txn", create.clone()).1["succeeded"], true);
    assert_eq!(post("kv/txn", create), (200, json!({})));
    let pair = json!({"key": "aw==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "dg==", "lease": "7"});
    assert_eq!(post("kv/range", json!({"key": "aw=="})), (200, json!({"kvs": [pair], "count": "1"})));
    assert_eq!(post("lease/keepalive", json!({"ID": "7"})).1["result"]["TTL"], "600");
    assert_eq!(post("kv/deleterange", json!({"key": "aw=="})), (200, json!({"deleted": "1"})));
    let events: Vec<Value> =
        watch.flat_map(|line| line["result"]["events"].as_array().unwrap().clone()).take(2).collect();
    assert_eq!(events, [json!({"kv": pair}), json!({"type": "DELETE", "kv": {"key": "aw==", "mod_revision": "3"}})]);

    assert_eq!(post("lease/keepalive", json!({"ID": "8"})).1["result"].get("TTL"), None);
    let text = "etcdserver: requested lease not found";
    assert_eq!(
        post("kv/put", json!({"key": "aw==", "lease": 8})),
        (404, json!({"error": text, "code": 5, "message": text}))
    );
    assert_eq!(post("kv/put", json!({"key": "?"})).1["message"], "key: expected a string in base64");
    assert_eq!(post("kv/put", json!({"key": "aw==\n", "value": "Zm9v\r\nYg==\r\n"})).0, 200);
    assert_eq!(post("kv/range", json!({"key": "aw=="})).1["kvs"][0]["value"], "Zm9vYg==");
    assert_eq!(post("kv/unknown", json!({})).0, 404);
    let (_, failed) = post("watch", json!({"create_request": {"key": "?"}}));
    assert_eq!((&failed["error"]["code"], &failed["error"]["grpc_code"]), (&json!(3), &json!(3)));
}

#[test]
fn a_txn_may_have_as_many_puts_as_the_store_allows() {
    let cluster = EtcdCluster::start(1, &[]);
    for (count, status) in [(4096, 200), (4097, 400)] {
        let put = |number| json!({"request_put": {"key": format!("jobs{number:04}"), "value": "dg=="}});
        let txn = json!({"compare": [], "success": (0..count).map(put).collect::<Vec<_>>(), "failure": []});
        assert_eq!(request(&cluster, "POST /v3/kv/txn", &txn).0, status, "{count}");
    }
}

/// Each Txn deletes all keys, and is then undone. That takes about 0.1 s in a debug build. With many more keys, the
/// requests would time out on a busy machine.
#[test]
fn p8_abandoned_writes_neither_block_the_cluster_nor_delay_a_renewal() {
    let cluster = EtcdCluster::start(1, &["--quota-mib=64"]);
    let post = |path: &str, body: Value| request(&cluster, &format!("POST /v3/{path}"), &body).1.next().unwrap();
    post("lease/grant", json!({"TTL": 600, "ID": "7"}));
    for first in (0..2400).step_by(120) {
        let put = |number| json!({"request_put": {"key": format!("jobs{number:04}")}});
        assert_eq!(
            post("kv/txn", json!({"success": (first..first + 120).map(put).collect::<Vec<_>>()}))["succeeded"],
            true
        );
    }
    let entries = || post("maintenance/status", json!({}))["raftIndex"].as_str().unwrap().parse::<u64>().unwrap();
    let txn = json!({"success": [
        {"request_delete_range": {"key": "jobs", "range_end": "jobt"}},
        {"request_put": {"key": "aw==", "lease": 8}},
    ]});
    // A server that applies such Txns accepts connections slowly, and would work through the flood while it still arrives. So each
    // request lacks its last byte until the server has accepted a later connection.
    let text = http_request(cluster.port(1), "POST /v3/kv/txn", "", &txn.to_string());
    let (beginning, last_byte) = text.as_bytes().split_at(text.len() - 1);
    let begin = |_| {
        let mut stream = TcpStream::connect(("127.0.0.1", cluster.port(1))).unwrap();
        stream.write_all(beginning).unwrap();
        stream
    };
    let mut flood: Vec<_> = (0..400).map(begin).collect();
    let before = entries();
    flood.iter_mut().for_each(|stream| stream.write_all(last_byte).unwrap());
    assert_eq!(post("lease/keepalive", json!({"ID": "7"}))["result"]["TTL"], "600");
    drop(flood);
    assert_eq!(post("kv/txn", txn)["code"], 5);
    let appended = entries() - before;
    assert!(appended < 100, "an entry has at most two of the 400 Txns, and {appended} were appended");
}
