//! Compares the gateway and the probes with those of etcd, for a client that offers both HTTP/2 and HTTP/1.1 over TLS.

use std::process::Command;

use serde_json::Value;

use super::*;
use crate::support::{Process, run_program, wait_until};

#[test]
#[ignore = "needs etcd and curl"]
fn requests_over_http2_have_the_same_responses_as_in_etcd() {
    let mut cluster = EtcdCluster::new(1);
    cluster.servers.create_certificates(1);
    cluster.servers.start_all();
    let port = free_ports(2) + 1;
    let url = format!("https://127.0.0.1:{port}");
    let mut command = Command::new("etcd");
    command.current_dir(cluster.servers.certificates()).arg("--data-dir").arg(cluster.servers.dir.path().join("etcd"));
    command.args(["--cert-file=server-1.pem", "--key-file=server-1.key", "--trusted-ca-file=ca.pem"]);
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    let _etcd = Process::start(command.arg(format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1)));

    let ports = [cluster.port(1), port];
    wait_until("both servers", || ports.iter().all(|port| curl(&cluster, *port, "/health", "").0.ends_with(" 200")));
    for (path, body, status) in [
        ("/v3/kv/put", r#"{"key": "aw==", "value": "Zm9v\r\nYmFy\n"}"#, 200),
        ("/v3/kv/range", r#"{"key": "aw=="}"#, 200),
        ("/v3/kv/put", r#"{"key": "aw==", "lease": "8"}"#, 404),
        ("/v3/kv/put", r#"{"key": "?"}"#, 400),
        ("/v3/kv/deleterange", r#"{"key": "aw==", "prev_kv": true}"#, 200),
        ("/v3/kv/unknown", "{}", 404),
        ("/etcdserverpb.KV/Put", "{}", 404),
        ("/health", "", 200),
        ("/metrics", "", 200),
        ("/version", "", 200),
    ] {
        let [ours, theirs] = ports.map(|port| curl(&cluster, port, path, body));
        assert_eq!([&ours.0, &theirs.0], [&format!("HTTP/2 {status}"); 2], "{path} {body}");
        assert_ne!(ours.1, "", "{path} {body}");
        if status == 200 && path.starts_with("/v3/") {
            assert_eq!(without_ids(&ours.1), without_ids(&theirs.1), "{path} {body}");
        }
    }
}

/// Sends a POST request, or a GET request if the body is empty. Returns the version with the status, and the body.
fn curl(cluster: &EtcdCluster, port: u16, path: &str, body: &str) -> (String, String) {
    let mut command = Command::new("curl");
    command.current_dir(cluster.servers.certificates()).arg(format!("https://127.0.0.1:{port}{path}"));
    command.args(["--cacert", "ca.pem", "--cert", "client-1.pem", "--key", "client-1.key", "--noproxy", "*"]);
    command.args([
        "--silent",
        "--http2",
        "--max-time",
        "60",
        "--write-out",
        "%{stderr}HTTP/%{http_version} %{http_code}",
    ]);
    if !body.is_empty() {
        command.args(["--data", body]);
    }
    let ran = run_program(&mut command, "");
    (ran.stderr, ran.stdout)
}

/// Keeps only the revision of a response's header.
fn without_ids(response: &str) -> Value {
    let mut response: Value = serde_json::from_str(response).unwrap();
    response["header"] = response["header"]["revision"].take();
    response
}
