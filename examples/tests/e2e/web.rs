//! The live page of the demo, and the monitoring of a server.

use std::io::{BufRead as _, BufReader, read_to_string};
use std::process::Command;

use serde_json::{Value, json};

use crate::demo::demo_command;
use crate::support::{Cluster, Process, free_ports, http, run_program, wait_for, wait_until};

/// The demo with three servers.
struct Demo {
    _process: Process,
    _cluster: Cluster,
    port: u16,
}

impl Demo {
    fn start() -> Self {
        let (cluster, port) = (Cluster::new(3), free_ports(1) + 1);
        let process = Process::start(demo_command(&cluster).arg(format!("--http={port}")));
        wait_until("the page", || process.output().contains(&format!("watch it at http://127.0.0.1:{port}")));
        Self { _process: process, _cluster: cluster, port }
    }

    /// Returns the status line, and the body if it is JSON.
    fn act(&self, origin: &str, action: &Value) -> (String, Value) {
        let response = http(self.port, "POST /actions", origin, &action.to_string()).and_then(read_to_string).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.lines().next().unwrap().into(), serde_json::from_str(body).unwrap_or_default())
    }

    fn wait_for(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        let mut lines = BufReader::new(http(self.port, "GET /events", "", "").unwrap()).lines();
        wait_for(what, || {
            let line = lines.next().unwrap().unwrap();
            let state: Value = serde_json::from_str(line.strip_prefix("data: ")?).unwrap();
            condition(&state).then_some(())
        });
    }
}

#[test]
fn the_page_shows_the_cluster_and_makes_servers_fail() {
    let demo = Demo::start();
    let own = format!("http://127.0.0.1:{}", demo.port);
    let act = |action: Value| demo.act(&own, &action).1;
    assert_eq!(act(json!({"do": "put", "key": "'a'", "value": "[1]"}))["error"], Value::Null);
    assert_eq!(act(json!({"do": "get", "key": "'a'"}))["value"], "[1]");
    assert!(act(json!({"do": "put", "key": "a", "value": "1"}))["error"].as_str().unwrap().contains("quotes"));
    demo.wait_for("the block of the write", |state| state["blocks"].to_string().contains("put 'a' [1]"));

    let is_up = |state: &Value, up: bool| state["servers"][0]["id"] == 1 && state["servers"][0]["up"] == up;
    assert_eq!(act(json!({"do": "stop", "server": 1})), json!({}));
    demo.wait_for("server 1 to stop", |state| is_up(state, false));
    assert_eq!(act(json!({"do": "start", "server": 1})), json!({}));
    demo.wait_for("server 1 to start", |state| is_up(state, true));
    assert_eq!(act(json!({"do": "cut", "links": [[1, 2], [2, 1]]})), json!({}));
    demo.wait_for("the link to be cut", |state| state["cut"] == json!([[1, 2], [2, 1]]));
}

#[test]
fn other_web_sites_cannot_use_the_page() {
    let demo = Demo::start();
    let (status, _) = demo.act("http://example.com", &json!({"do": "stop", "server": 1}));
    assert_eq!(status, "HTTP/1.1 403 Forbidden");
}

#[test]
fn a_server_reports_its_health_and_metrics() {
    let mut cluster = Cluster::new(3);
    let port = free_ports(1) + 1;
    let get = |path: &str| http(port, &format!("GET {path}"), "", "").and_then(read_to_string).unwrap();
    cluster.options = vec![format!("--http=127.0.0.1:{port}").leak()];
    cluster.start_server(1);
    wait_for("the port", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    assert!(get("/livez").starts_with("HTTP/1.1 200"));
    let response = get("/readyz");
    assert!(response.starts_with("HTTP/1.1 503") && response.ends_with("there is no leader\n"), "{response}");
    cluster.options.clear();
    cluster.start_server(2);
    cluster.leader();
    wait_until("server 1 to be ready", || get("/readyz").starts_with("HTTP/1.1 200"));
    // Some metrics exist only on a leader.
    cluster.client(9, &["--timeout=30s", "transfer", "1"]).ok();
    cluster.client(1, &["put", "'a'", "1"]).ok();
    let metrics = get("/metrics");
    assert!(metrics.contains("\nraft_server_has_leader 1\n"), "{metrics}");
    let documents = [include_str!("../../../docs/grafana.json"), include_str!("../../../docs/alerts.yml")].concat();
    let expressions = documents.lines().filter(|line| line.contains("expr"));
    let words = expressions.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    for name in words.filter(|word| word.starts_with("raft_")).map(|name| name.trim_end_matches("_bucket")) {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name} is documented but does not exist");
    }
    assert!(get("/status").contains("\"server\":1"));
}

#[test]
#[ignore = "needs chromium"]
fn a_browser_shows_the_leader() {
    let demo = Demo::start();
    let mut command = Command::new("chromium");
    command.args(["--headless", "--no-sandbox", "--timeout=3000", "--dump-dom"]);
    let page = run_program(command.arg(format!("http://127.0.0.1:{}", demo.port)), "").stdout;
    assert!(page.contains("leads in term 1") && page.contains("first block of a new leader"), "{page}");
}
