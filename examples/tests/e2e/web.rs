//! The live page of the demo and of a server, and the monitoring of a server.

use std::io::read_to_string;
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
        let cluster = Cluster::new(3);
        let port = free_ports(1) + 1;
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
        wait_until(what, || state(self.port).is_some_and(|state| condition(&state)));
    }
}

fn state(port: u16) -> Option<Value> {
    let response = http(port, "GET /state", "", "").and_then(read_to_string).ok()?;
    serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
}

/// Three servers with TLS and one value. Server 1 has the page on the returned port.
fn cluster_with_page() -> (Cluster, u16) {
    let mut cluster = Cluster::new(3);
    let port = free_ports(1) + 1;
    cluster.own_options.insert(1, vec![format!("--http=127.0.0.1:{port}")]);
    cluster.create_certificates(1);
    cluster.start_all();
    cluster.client(1, &["put", "'secret key'", "'secret value'"]).ok();
    (cluster, port)
}

/// The page after its scripts have run for a while.
fn page_in_browser(port: u16) -> String {
    let mut command = Command::new("timeout");
    let profile = tempfile::tempdir().unwrap();
    command.args([
        "30",
        "chromium",
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        "--disable-background-networking",
    ]);
    command.args(["--disable-component-update", "--virtual-time-budget=100", "--dump-dom"]);
    command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    command.arg(format!("--user-data-dir={}", profile.path().display())).arg(format!("http://127.0.0.1:{port}"));
    let page = run_program(&mut command, "").stdout;
    page.split("<script>").next().unwrap().into()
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
    cluster.create_certificates(0);
    let port = free_ports(1) + 1;
    let get = |path: &str| http(port, &format!("GET {path}"), "", "").and_then(read_to_string).unwrap();
    cluster.options = vec![format!("--http=127.0.0.1:{port}").leak()];
    cluster.start_server(1);
    wait_for("the port", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
    assert!(get("/livez").starts_with("HTTP/1.1 200"));
    let response = wait_for("the files to open", || Some(get("/readyz")).filter(|it| !it.contains("restoring")));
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
fn the_page_of_a_server_shows_all_servers_but_no_data_and_changes_nothing() {
    let (mut cluster, port) = cluster_with_page();
    let height = cluster.converged()["last"].as_u64();
    let wait_for_servers = |up: [bool; 3]| {
        let is_shown = |state: &Value| (0..3).all(|at| state["servers"][at]["up"] == up[at]);
        wait_for("the page to show the servers", || state(port).filter(is_shown))
    };
    let state = wait_for_servers([true; 3]);
    assert!(state["read_only"] == true && state["blocks"][0]["height"].as_u64() >= height, "{state}");
    assert!(!state.to_string().contains("secret"), "{state}");
    for action in [json!({"do": "stop", "server": 1}), json!({"do": "get", "key": "'secret key'"})] {
        let response = http(port, "POST /actions", &format!("http://127.0.0.1:{port}"), &action.to_string());
        assert!(response.and_then(read_to_string).unwrap().starts_with("HTTP/1.1 403"));
    }
    cluster.kill(3);
    wait_for_servers([true, true, false]);
}

#[test]
#[ignore = "needs chromium"]
fn a_browser_shows_the_page_of_the_demo_and_of_a_server() {
    let wait_for_page = |port, text: &str| {
        wait_until(&format!("the page to show: {text}"), || {
            let page = page_in_browser(port);
            // One line is in the legend, and one in the timeline.
            page.contains("leads in term") && page.matches("\"lane leader\"").count() >= 2 && page.contains(text)
        });
    };
    let demo = Demo::start();
    wait_for_page(demo.port, "first block of a new leader");
    let (_cluster, port) = cluster_with_page();
    wait_for_page(port, "read-only view from server 1");
}
