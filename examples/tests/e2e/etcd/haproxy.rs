//! A real HAProxy in front of three servers, with TLS on both sides.

use std::fs;
use std::process::Command;

use super::*;
use crate::support::{Process, run_program, wait_until};

#[test]
#[ignore = "needs haproxy, etcdctl and curl: run .ci/full deployment"]
fn haproxy_carries_grpc_and_json_over_tls() {
    let mut cluster = EtcdCluster::new(3);
    cluster.servers.create_certificates(1);
    cluster.servers.start_all();
    let port = free_ports(1) + 1;
    let _haproxy = start_haproxy(&cluster, port);

    let url = format!("https://127.0.0.1:{port}");
    let command = |program: &str| {
        let mut command = Command::new(program);
        command.current_dir(cluster.servers.certificates());
        command
    };
    let etcdctl = |words: &str| {
        run_program(command("etcdctl").args(["--endpoints", &url, "--cacert=ca.pem"]).args(words.split(' ')), "")
    };
    let curl = |path: &str, options: &[&str]| {
        let common = ["--silent", "--fail", "--max-time", "60", "--noproxy", "*", "--cacert", "ca.pem"];
        run_program(command("curl").args(common).arg(format!("{url}{path}")).args(options), "")
    };
    wait_until("a healthy backend", || curl("/health", &[]).stdout.contains(r#""health":"true""#));

    etcdctl("put k grpc").code(0).prints("OK");
    curl("/v3/kv/range", &["--data", r#"{"key": "aw=="}"#]).code(0).prints(r#""value":"Z3JwYw==""#);
    // The proxy uses HTTP/2 for the servers, whichever version its client speaks.
    for (version, encoded, value) in [("--http1.1", "b25l", "one"), ("--http2", "dHdv", "two")] {
        let body = format!(r#"{{"key": "aw==", "value": "{encoded}"}}"#);
        // The client sends its body only after the interim response.
        let expect = ["--header", "Expect: 100-continue", "--expect100-timeout", "600"];
        curl("/v3/kv/put", &[&[version, "--data", &body][..], &expect].concat()).code(0).prints("revision");
        etcdctl("get k").code(0).prints(&format!("k\n{value}\n"));
    }
    etcdctl("lock job echo locked").code(0).prints("locked");
}

fn start_haproxy(cluster: &EtcdCluster, port: u16) -> Process {
    // HAProxy expects a certificate and its key in the same file.
    let dir = cluster.servers.certificates();
    for (owner, combined) in [("server-1", "frontend.pem"), ("client-1", "backend.pem")] {
        let parts = ["pem", "key"].map(|kind| fs::read_to_string(dir.join(owner).with_extension(kind)).unwrap());
        fs::write(dir.join(combined), parts.concat()).unwrap();
    }
    let servers = [1, 2, 3].map(|id| format!("server server-{id} 127.0.0.1:{}\n", cluster.port(id))).concat();
    let config = format!(
        "listen etcd
        mode http
        timeout connect 60s
        timeout client 60s
        timeout server 60s
        bind 127.0.0.1:{port} ssl crt frontend.pem alpn h2,http/1.1
        option httpchk GET /readyz
        default-server ssl ca-file ca.pem crt backend.pem alpn h2,http/1.1 check check-alpn h2,http/1.1
        {servers}"
    );
    fs::write(dir.join("haproxy.cfg"), config).unwrap();
    Process::start(Command::new("haproxy").current_dir(dir).args(["-db", "-f", "haproxy.cfg"]))
}
