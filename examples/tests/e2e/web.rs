//! The live page of the demo and of a server, and the monitoring of a server.

use std::io::read_to_string;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Cluster, Process, free_ports, http, run_program, wait_for, wait_until};

struct Demo {
    process: Process,
    _cluster: Cluster,
    port: u16,
}

impl Demo {
    fn start(servers: u16) -> Self {
        let cluster = Cluster::new(servers);
        let port = free_ports(1) + 1;
        let process =
            Process::start(cluster.demo_command().args([format!("--servers={servers}"), format!("--http={port}")]));
        wait_until("the page", || process.output().contains(&format!("watch it at http://127.0.0.1:{port}")));
        Self { process, _cluster: cluster, port }
    }

    /// Returns the status line, and the body if it is JSON.
    fn act(&self, origin: &str, action: &Value) -> (String, Value) {
        let response = http(self.port, "POST /actions", origin, &action.to_string()).and_then(read_to_string).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.lines().next().unwrap().into(), serde_json::from_str(body).unwrap_or_default())
    }

    /// Sends an action as the page does, and returns the answer.
    fn click(&self, action: Value) -> Value {
        self.act(&url(self.port), &action).1
    }

    fn wait_for(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(what, || state(self.port).is_some_and(|state| condition(&state)));
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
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

/// Runs a test of `web/browser.js` with the page at this address.
fn in_browser(test: &str, url: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/web/browser.js");
    let output = run_program(Command::new("node").args([script, test, url]), "");
    assert!(output.status.success(), "{}{}", output.stdout, output.stderr);
}

#[test]
fn the_page_shows_the_cluster_and_makes_servers_fail() {
    let demo = Demo::start(3);
    let act = |action| demo.click(action);
    assert_eq!(act(json!({"do": "put", "key": "'a'", "value": "[1]"}))["error"], Value::Null);
    assert_eq!(act(json!({"do": "get", "key": "'a'"}))["value"], "[1]");
    assert!(act(json!({"do": "put", "key": "a", "value": "1"}))["error"].as_str().unwrap().contains("quotes"));
    demo.wait_for("the block of the write", |state| state["blocks"].to_string().contains("put 'a' [1]"));

    let is_up = |state: &Value, up: bool| state["servers"][0]["id"] == 1 && state["servers"][0]["up"] == up;
    assert_eq!(act(json!({"do": "stop", "server": 1})), json!({}));
    demo.wait_for("server 1 to stop", |state| is_up(state, false));
    assert_eq!(act(json!({"do": "start", "server": 1})), json!({}));
    demo.wait_for("server 1 to start", |state| is_up(state, true));
    assert_eq!(act(json!({"do": "cut", "links": [[2, 1]]})), json!({}));
    demo.wait_for("the link to be cut", |state| state["cut"] == json!([[1, 2]]));
}

#[test]
fn an_action_of_the_page_can_be_repeated() {
    let demo = Demo::start(3);
    for action in ["stop", "stop", "resume", "start", "start", "resume"] {
        assert_eq!(demo.click(json!({"do": action, "server": 1})), json!({}), "{action}");
    }
    demo.wait_for("server 1 to run", |state| state["servers"][0]["up"] == true);
}

#[test]
fn the_page_names_the_limits_of_a_put_and_receives_only_excerpts_of_large_values() {
    let demo = Demo::start(3);
    let text = |length| format!("'{}'", "x".repeat(length));
    let put = |key, value| demo.click(json!({"do": "put", "key": text(key), "value": text(value)}));
    for (key, value, limit) in [(70_000, 1, "the limit is 64 KiB"), (1, 1_600_000, "the limit is 1.5 MiB")] {
        let answer = put(key, value);
        assert!(answer["error"].as_str().unwrap().ends_with(limit), "{answer}");
    }

    let block = put(1, 1_000_000)["block"].as_u64().unwrap();
    let excerpt = format!("'{}[… 999702 characters omitted …]{}'", "x".repeat(239), "x".repeat(59));
    assert_eq!(demo.click(json!({"do": "get", "key": "'x'"}))["value"], excerpt);
    let has_block = |state: &Value| state["blocks"][0]["height"].as_u64() >= Some(block);
    let state = wait_for("the block", || state(demo.port).filter(has_block)).to_string();
    assert!(state.contains("characters omitted") && state.len() < 10_000, "{} bytes", state.len());
}

#[test]
fn the_page_shows_the_servers_and_their_logs_at_the_longest_delay() {
    let demo = Demo::start(3);
    assert_eq!(demo.click(json!({"do": "delay", "ms": 500})), json!({}));
    let block = wait_for("a write", || demo.click(json!({"do": "put", "key": "'a'", "value": "1"}))["block"].as_u64());
    let has_block = |server: &Value| {
        let last_term = server["terms"].as_array().and_then(|terms| terms.last());
        server["up"] == true && server["commit"].as_u64() >= Some(block) && last_term == Some(&server["term"])
    };
    demo.wait_for("the block in each log", |state| (0..3).all(|at| has_block(&state["servers"][at])));
}

#[test]
fn the_page_shows_refused_pre_votes_and_paused_servers_as_such() {
    let demo = Demo::start(3);
    wait_until("a refused pre-vote", || {
        let Some(state) = state(demo.port) else { return false };
        // Cuts one link of the present leader, also if another server has been elected meanwhile.
        if let Some(leader) = (1..=3).find(|id| state["servers"][id - 1]["role"] == "leader") {
            let link = if leader == 3 { json!([[2, 3]]) } else { json!([[1, 2]]) };
            if state["cut"] != link {
                demo.click(json!({"do": "restore", "links": state["cut"]}));
                demo.click(json!({"do": "cut", "links": link}));
            }
        }
        state["messages"].as_array().unwrap().iter().any(|message| message["kind"] == "pre_vote_refusal")
    });
    demo.process.send("pause 1");
    demo.wait_for("the pause", |state| state["servers"][0]["trouble"] == "paused");
    assert_eq!(demo.click(json!({"do": "resume", "server": 1})), json!({}));
    demo.wait_for("server 1 to respond", |state| state["servers"][0]["up"] == true);
}

#[test]
fn a_leader_that_the_page_cuts_off_keeps_a_diverged_log_until_its_links_are_restored() {
    let demo = Demo::start(3);
    // The delay lengthens the election timeout, so that the leader gets the write on a busy machine too.
    assert_eq!(demo.click(json!({"do": "delay", "ms": 200})), json!({}));
    assert_eq!(demo.click(json!({"do": "cut_and_write"}))["error"], Value::Null);
    assert_eq!(demo.click(json!({"do": "get", "key": "'cut'"}))["value"], "'after'");

    // The logs are so short that the state has the term of each entry.
    let log = |state: &Value, at: usize| state["servers"][at]["terms"].as_array().cloned().unwrap_or_default();
    let conflicts = |state: &Value, at| log(state, 0).into_iter().zip(log(state, at)).any(|(a, b)| a != b);
    demo.wait_for("the logs to diverge", |state| (1..3).any(|at| conflicts(state, at)));
    demo.click(json!({"do": "restore", "links": [[1, 2], [1, 3], [2, 3]]}));
    demo.wait_for("equal logs", |state| (1..3).all(|at| log(state, 0) == log(state, at)));
}

#[test]
fn the_page_receives_the_answer_to_a_write_that_waits_until_its_deadline() {
    let demo = Demo::start(3);
    // At this delay, the deadline is later than that for a response of the monitoring port.
    assert_eq!(demo.click(json!({"do": "delay", "ms": 200})), json!({}));
    assert_eq!(demo.click(json!({"do": "cut", "links": [[1, 2], [1, 3], [2, 3]]})), json!({}));
    assert!(demo.click(json!({"do": "cut_and_write"}))["error"].is_string());
}

#[test]
fn other_web_sites_cannot_use_the_page() {
    let demo = Demo::start(3);
    let (status, _) = demo.act("http://example.com", &json!({"do": "stop", "server": 1}));
    assert_eq!(status, "HTTP/1.1 403 Forbidden");
    let page = http(demo.port, "GET /", "", "").and_then(read_to_string).unwrap();
    assert!(page.contains("x-frame-options: DENY\r\n"), "no other site may show the page in a frame");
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
    let metrics = wait_for("a ping", || Some(get("/metrics")).filter(|it| it.contains("clock_offset_seconds")));
    assert!(metrics.contains("\nraft_server_has_leader 1\n"), "{metrics}");
    let documents =
        [include_str!("../../../docs/deploy/grafana.json"), include_str!("../../../docs/deploy/alerts.yml")].concat();
    let expressions = documents.lines().filter(|line| line.contains("expr"));
    let words = expressions.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    for name in words
        .filter(|word| word.starts_with("raft_") || word.starts_with("process_"))
        // One alert recognizes a host of many groups by such a metric.
        .filter(|name| !name.starts_with("raft_host_"))
        .map(|name| name.trim_end_matches("_bucket"))
    {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name} is documented but does not exist");
    }
    assert!(get("/status").contains("\"server\":1"));

    let shows = |line: &str| wait_until(line, || get("/metrics").lines().any(|it| it == line));
    shows(concat!("raft_server_info{release=\"", env!("CARGO_PKG_VERSION"), "\"} 1"));
    shows("raft_store_keys 1");
    shows("raft_store_leases 0");
    cluster.client(1, &["lease", "grant", "10min"]).ok();
    shows("raft_store_leases 1");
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
    let rows = &wait_for_servers([true, true, false])["overview"]["rows"];
    assert!(rows[1][3] == env!("CARGO_PKG_VERSION") && rows[3][2] == "no status", "{rows}");
    wait_until("the verdict", || self::state(port).is_some_and(|it| it["overview"].to_string().contains("degraded: ")));
}

#[test]
#[ignore = "needs Chromium and Playwright: .ci/full browser"]
fn a_browser_uses_each_control_of_the_live_page_at_each_delay() {
    let demo = Demo::start(5);
    in_browser("controls", &url(demo.port));
}

#[test]
#[ignore = "needs Chromium and Playwright: .ci/full browser"]
fn a_browser_shows_exact_values_and_only_current_errors() {
    let demo = Demo::start(5);
    in_browser("form", &url(demo.port));
}

#[test]
#[ignore = "needs Chromium and Playwright: .ci/full browser"]
fn a_browser_tells_a_diverged_log_from_one_that_is_behind() {
    let demo = Demo::start(5);
    in_browser("oldConflict", &url(demo.port));
}

#[test]
#[ignore = "needs Chromium and Playwright: .ci/full browser"]
fn a_browser_shows_the_page_of_a_server() {
    let (_cluster, port) = cluster_with_page();
    in_browser("readOnly", &url(port));
}

#[test]
#[cfg(target_os = "linux")]
fn n11_another_user_cannot_use_the_page_of_the_demo() {
    // Only root can give a socket away.
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let demo = Demo::start(1);
    let put = json!({"do": "put", "key": "1", "value": "2"}).to_string();
    for (request, body) in [("GET /state", ""), ("POST /actions", put.as_str())] {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", demo.port)).unwrap();
        std::os::unix::fs::fchown(&stream, Some(65534), None).unwrap();
        let text = crate::support::http_request(demo.port, request, &url(demo.port), body);
        std::io::Write::write_all(&mut stream, text.as_bytes()).unwrap();
        let response = read_to_string(stream).unwrap();
        assert!(response.starts_with("HTTP/1.1 403") && response.contains("only the user who runs"), "{response}");
    }
}
