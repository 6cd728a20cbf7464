//! Output and exit codes of `client` and `server`.

use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::support::{Cluster, free_ports, program, run_program, wait_for, wait_until};

#[test]
fn put_and_get_over_three_processes() {
    let cluster = Cluster::start(3);
    let put = cluster.client(1, &["put", "{'key1': 'val1'}", "[1, (2, 3), None]"]).ok();
    assert_eq!((&put["command"], &put["result"]), (&json!("put"), &json!("success")));
    assert!(put["height"].as_u64().unwrap() >= 2, "{put}");
    assert_eq!(put["hash"].as_str().unwrap().len(), 64);
    let get = cluster.client(2, &["get", "{'key1': 'val1'}"]).ok();
    assert_eq!(get, json!({"command": "get", "ok": true, "found": true, "result": "[1, (2, 3), None]"}));
    let none = cluster.client(2, &["get", "\"a string\""]).ok();
    assert_eq!(none, json!({"command": "get", "ok": true, "found": false, "result": "KEY_DOES_NOT_EXIST"}));
    let again = cluster.client(1, &["put", "True", "'one'"]).ok();
    assert!(again["height"].as_u64() > put["height"].as_u64(), "each start of a client opens a new session");
    assert_eq!(cluster.client(3, &["get", "1.0"]).ok()["result"], "'one'");
}

#[test]
fn a_script_of_a_thousand_commands_runs_in_order() {
    let cluster = Cluster::start(3);
    let script: String =
        (0..500).map(|n| format!("put 'k{}' {n}\nget 'k{}'\n", n % 7, n % 7)).collect::<String>() + "scan 'k' 3\n";
    let ran = cluster.script(1, &[], &script);
    let lines = ran.lines();
    assert_eq!((lines.len(), ran.status.code()), (1001, Some(0)), "{}", ran.stderr);
    for (pair, n) in lines[..1000].chunks(2).zip(0..) {
        assert_eq!((&pair[0]["command"], &pair[0]["ok"]), (&json!("put"), &json!(true)));
        assert_eq!(pair[1]["result"], n.to_string());
    }
    assert_eq!(lines[1000]["result"], json!([["'k0'", "497"], ["'k1'", "498"], ["'k2'", "499"]]));
    assert_eq!(lines[1000]["more"], true);
}

#[test]
fn del_and_cas_report_whether_the_key_matched() {
    let cluster = Cluster::start(1);
    let script = "put 'a' 1\ncas 'a' 1.0 2\ncas 'a' 1 3\ncas 'b' 1 3\nget 'a'\ndel 'a'\ndel 'a'\nget 'a'\n";
    let ran = cluster.script(1, &["--keep-going"], script);
    let lines = ran.lines();
    let ok: Vec<bool> = lines.iter().map(|line| line["ok"].as_bool().unwrap()).collect();
    assert_eq!(ok, [true, true, false, false, true, true, true, true]);
    assert_eq!(lines[2]["unknown"], false);
    assert!(lines[2]["error"].as_str().unwrap().contains("it is 2"), "{}", lines[2]);
    assert!(lines[3]["error"].as_str().unwrap().contains("KEY_DOES_NOT_EXIST"), "{}", lines[3]);
    assert_eq!(lines[4]["result"], "2");
    assert_eq!((&lines[5]["result"], &lines[6]["result"]), (&json!("success"), &json!("KEY_DOES_NOT_EXIST")));
    assert_eq!(ran.status.code(), Some(1));
}

#[test]
fn a_script_stops_at_the_first_failure() {
    let cluster = Cluster::start(1);
    let ran = cluster.script(1, &[], "put 'a' 1\nput abc 1\nput 'b' 1\n");
    let lines = ran.lines();
    assert_eq!((lines.len(), ran.status.code()), (2, Some(2)), "{}", ran.stdout);
    assert_eq!((&lines[1]["ok"], &lines[1]["unknown"]), (&json!(false), &json!(false)));
    assert!(lines[1]["error"].as_str().unwrap().contains("'abc'"), "{}", lines[1]);
    assert_eq!(cluster.client(1, &["get", "'b'"]).ok()["found"], false);
}

#[test]
fn a_line_that_is_not_utf8_fails_and_the_script_continues() {
    let cluster = Cluster::start(1);
    let ran = run_program(cluster.client_command(1).arg("--keep-going"), b"put 1 1\nput '\xff' 1\nget 1\n");
    let lines = ran.lines();
    assert_eq!((lines.len(), ran.status.code()), (3, Some(2)), "{lines:?}");
    assert_eq!((&lines[1]["command"], &lines[1]["ok"]), (&json!("put"), &json!(false)));
    assert!(lines[1]["error"].as_str().unwrap().contains("not UTF-8"), "{}", lines[1]);
    assert_eq!(lines[2]["result"], "1");
    assert!(cluster.server(1).console(b"\xff", |_| true)[0].starts_with("line 1: this line is not UTF-8"));
    assert_eq!(
        cluster.server(1).console("print bl", |_| true),
        ["this server has cut no link"],
        "the console continues"
    );
}

#[test]
fn repr_is_the_default_output() {
    let cluster = Cluster::start(1);
    let mut command = program("client");
    command.args(["1", "--servers=1", &format!("--base-port={}", cluster.base_port)]);
    let ran = run_program(&mut command, "put 'a' \"it's\"\nget 'a'\nget 'b'\nscan\n");
    assert_eq!(ran.stdout, "success\n\"it's\"\nKEY_DOES_NOT_EXIST\n'a': \"it's\"\n");
    assert_eq!(ran.status.code(), Some(0));
}

#[test]
fn without_a_reachable_server_the_exit_code_is_3() {
    let cluster = Cluster::new(3);
    let ran = cluster.client(1, &["--timeout=300ms", "get", "1"]).code(3);
    assert_eq!((&ran.lines()[0]["ok"], &ran.lines()[0]["unknown"]), (&json!(false), &json!(false)));
}

#[test]
fn invalid_usage_has_exit_code_2() {
    let cluster = Cluster::new(3);
    for words in [&["frobnicate"][..], &["put", "1"], &["--timeout=never", "get", "1"]] {
        assert_eq!(cluster.client(1, words).status.code(), Some(2), "{words:?}");
    }
    assert_eq!(cluster.client(0, &["get", "1"]).status.code(), Some(2));
    assert_eq!(cluster.client(1000, &["get", "1"]).status.code(), Some(2));
}

#[test]
fn a_server_that_cannot_start_prints_the_cause_in_one_line() {
    let mut cluster = Cluster::new(3);
    let error = |mut command: Command| {
        let ran = run_program(&mut command, "").code(1);
        let besides_release = ran.stderr.lines().filter(|line| !line.contains("starting raftkv"));
        assert_eq!(besides_release.count(), 1, "{}", ran.stderr);
        ran.stderr
    };
    assert!(error(cluster.server_command(4)).contains("ids are 1 to 3"));
    assert!(error(cluster.server_command(0)).contains("ids are 1 to 3"));
    cluster.start_server(1);
    let mut other_port = cluster.server_command(1);
    other_port.arg("--listen=127.0.0.1:0");
    let held = error(other_port);
    assert!(held.contains("server-1"), "the directory is named: {held}");
    let mut elsewhere = cluster.server_command(1);
    elsewhere.arg("--data-dir").arg(cluster.dir.path().join("other"));
    let taken = error(elsewhere);
    assert!(taken.contains(&format!("port {}", cluster.base_port + 1)), "the port is named: {taken}");
    let mut other_size = cluster.server_command(2);
    other_size.arg("--cluster=another");
    cluster.start_server(2);
    cluster.kill(2);
    assert!(error(other_size).contains("cluster"), "a directory of another cluster");
}

#[test]
fn a_server_runs_without_standard_input_until_sigterm() {
    let mut cluster = Cluster::start(1);
    drop(cluster.server_mut(1).child.stdin.take());
    cluster.client(1, &["put", "1", "2"]).ok();
    cluster.server(1).signal(Signal::TERM);
    assert_eq!(cluster.wait_for_exit(1).code(), Some(0));
    cluster.start_all();
    assert_eq!(cluster.client(1, &["get", "1"]).ok()["result"], "2");
}

#[test]
fn exit_stops_a_server_without_an_error() {
    let mut cluster = Cluster::start(1);
    cluster.server(1).send("exit");
    assert!(cluster.wait_for_exit(1).success());
}

#[test]
fn a_server_prints_its_chain_its_store_and_its_links() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let put = cluster.client(7, &["put", "'a'", "[1]"]).ok();
    cluster.converged();
    for command in ["print blockchain", "print bc"] {
        let chain = cluster.server(leader).chain(command, &put["hash"]);
        let rows: Vec<Vec<&str>> = chain[1..].iter().map(|line| line.split_whitespace().collect()).collect();
        assert!(rows.windows(2).all(|pair| pair[1][2] == pair[0][3]), "each prev is the hash before it: {chain:?}");
        assert_eq!(put["height"], rows.len() - 1, "one line per block: {chain:?}");
        let requests: Vec<&str> = chain.iter().filter_map(|line| line.split(" * ").nth(1)).collect();
        assert_eq!(requests, ["(7, 1) put 'a' [1]"]);
    }
    let run = |command: &str| cluster.server(leader).console(command, |_| true).join("\n");
    assert_eq!(["print kvstore", "print kv"].map(run), ["'a': [1]"; 2]);
    let depth = run("\n print  depth ").parse().expect("empty lines and extra spaces are ignored");
    assert!((put["height"].as_u64()..=cluster.converged()["last"].as_u64()).contains(&Some(depth)), "{depth}");
    assert_eq!(["print requestQueue", "print rq"].map(run), ["no requests are pending"; 2]);
    assert_eq!(run("print bl"), "this server has cut no link");
    for command in ["print serverList", "print sl"] {
        assert_eq!(cluster.server(leader).console(command, |line| line.starts_with("server 3")).len(), 3);
    }
    // The commands come from a pipe, so each error has the number of its line.
    for (command, error) in [
        ("failLink", "line 14: usage: failLink <port>; print serverList shows the ports"),
        ("get 'a'", "line 15: get is a client's command: type it in the terminal of a client"),
        ("faillink 1", "line 16: unknown command: faillink; did you mean failLink?"),
        ("failLink here", "line 17: here is not a port"),
        ("fixLink 70000  # a comment", "line 18: 70000 is not a port"),
        ("frobnicate", "line 19: unknown command; type help for a list of commands"),
    ] {
        assert_eq!(run(command), error);
    }
    assert!(run("print everything").starts_with("line 20: usage: print blockchain|bc"));
    let other = leader % 3 + 1;
    let port = cluster.base_port + other;
    assert_eq!(run(&format!("failLink {port}")), format!("the link to server {other} is cut"));
    assert!(run(&format!("failLink {port}")).contains("already"));
    assert_eq!(run("print brokenLinks"), format!("server {other}"));
    assert_eq!(run(&format!("fixLink {port}")), format!("the link to server {other} is restored"));
    assert!(run(&format!("fixLink {port}")).ends_with("type fixLink in its terminal"));
    for port in [1, cluster.base_port + leader] {
        let output = run(&format!("failLink {port}"));
        assert!(output.contains(&format!(": no link for port {port}: this is server {leader};")), "{output}");
    }
    let status = cluster.server(leader).console("status", |line| line.starts_with("  "));
    assert!(status[0].contains(": leader in term "), "{status:?}");
}

#[test]
fn bench_reports_throughput_for_each_number_of_clients() {
    let cluster = Cluster::start(3);
    let bench =
        |options: &str| run_program(program("client").args(["bench", "--seconds=1"]).args(options.split(' ')), "");
    let load = "--clients 1,3 --keys 5 --size 9 --read-ratio 0.5 --warm-up 0";
    let ran =
        bench(&format!("{load} --json --base-port {} --pids {}", cluster.base_port, cluster.server(1).child.id()));
    let rounds = ran.lines();
    assert_eq!((rounds.len(), ran.status.code()), (2, Some(0)), "{}", ran.stderr);
    for (round, clients) in rounds.iter().zip([1, 3]) {
        assert_eq!((&round["clients"], &round["failed"]), (&json!(clients), &json!(0)));
        for kind in ["puts", "gets"] {
            assert!(round["answered"][kind]["per_second"].as_f64().unwrap() > 0.0, "{round}");
        }
        assert_eq!(round["cpu_us_an_answer"].as_array().unwrap().len(), 1);
    }
    assert_eq!(cluster.client(1, &["get", "b'bench-0000000004'"]).ok()["result"], "b'xxxxxxxxx'");
    let nobody = bench("--base-port 1");
    assert_eq!((nobody.status.code(), nobody.stdout.lines().count()), (Some(3), 3), "{}", nobody.stderr);
    assert!(nobody.stderr.starts_with("client bench: "), "{}", nobody.stderr);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
fn c5_output_that_cannot_be_written_is_an_error() {
    let mut cluster = Cluster::storing(1, "1", "2");
    let into_full_disk = |command: &mut Command| {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let output = command.stdout(full).stderr(std::process::Stdio::piped()).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && error.contains("the output is incomplete"), "{}: {error}", output.status);
    };
    into_full_disk(cluster.client_command(1).arg("scan"));
    into_full_disk(cluster.client_command(1).arg("status"));
    into_full_disk(cluster.server_command(1).arg("--print-config"));
    let dir = cluster.server_dir(1);
    cluster.kill(1);
    for command in ["export", "show", "verify"] {
        into_full_disk(program("chain").arg(command).arg(&dir));
    }
}

/// A reply to a scan has at most about 1 MiB.
#[test]
fn a_scan_lists_all_keys_unless_a_limit_is_given() {
    let cluster = Cluster::start(1);
    let script: String = (10..40).map(|key| format!("put {key} '{}'\n", "x".repeat(100_000))).collect();
    cluster.script(1, &[], &script).code(0);
    let scan = |words: &[&str]| {
        let answer = cluster.client(1, words).ok();
        (answer["result"].as_array().unwrap().len(), answer["more"].as_bool().unwrap())
    };
    assert_eq!(scan(&["scan"]), (30, false));
    assert_eq!(scan(&["scan", "25"]), (25, true));
}

#[test]
fn the_status_without_a_leader_is_a_failure() {
    let mut cluster = Cluster::start(3);
    cluster.kill(1);
    cluster.kill(2);
    let failure = || Some(cluster.client(1, &["--timeout=5s", "status"])).filter(|ran| ran.status.code() == Some(3));
    wait_for("the leader to step down", failure).prints("\"ok\":false").prints("\"server\":3");
}

/// `script` runs the client in a terminal.
#[test]
#[ignore = "needs script, from util-linux"]
fn all_lines_of_a_pasted_text_are_executed() {
    let cluster = Cluster::start(1);
    let lines = |name: &str| (1..=3).map(|line| format!("put '{name}{line}' {line}\n")).collect::<String>();
    let input = format!("{}\x1b[200~{}\x1b[201~\nexit\n", lines("plain"), lines("bracketed").trim_end());
    let client = format!("{} 1 --servers=1 --base-port={}", env!("CARGO_BIN_EXE_client"), cluster.base_port);
    let mut command = Command::new("script");
    let ran = run_program(command.args(["-qec", &client, "/dev/null"]), &input);
    let stored = cluster.client(1, &["scan"]).stdout;
    assert_eq!((stored.matches("plain").count(), stored.matches("bracketed").count()), (3, 3), "{}", ran.stdout);
}

#[test]
fn the_client_reads_the_file_of_a_server() {
    let cluster = Cluster::storing(1, "1", "42");
    let file = cluster.dir.path().join("server.toml");
    let settings = format!("id = 1\njoin = true\npeers = '1=127.0.0.1:{}'\n", cluster.base_port + 1);
    std::fs::write(&file, settings).unwrap();
    let get = || run_program(program("client").args(["--timeout=30s", "get", "1", "--config"]).arg(&file), "");
    get().code(0).prints("42");
    std::fs::write(&file, "peer = 1").unwrap();
    get().code(2).logs("there is no option peer");
}

#[test]
fn options_come_from_the_command_line_the_environment_and_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("raft.toml");
    std::fs::write(&file, "id = 2\nservers = 5\nbase-port = 7100\nsnapshot-mib = 8\narchive = true\n").unwrap();
    let mut command = program("server");
    command.arg("--config").arg(&file).args(["--print-config", "--base-port=7300"]);
    command.env("RAFT_SNAPSHOT_MIB", "16").env("RAFT_BASE_PORT", "7200");
    let printed = run_program(&mut command, "");
    let lines: Vec<&str> = printed.stdout.lines().collect();
    for line in [
        "id = \"2\"  # file",
        "servers = \"5\"  # file",
        "base-port = \"7300\"  # command line",
        "snapshot-mib = \"16\"  # environment",
        "archive = \"true\"  # file",
        "data-dir = \"./data\"  # default",
    ] {
        assert!(lines.contains(&line), "{line}: {}{}", printed.stdout, printed.stderr);
    }
    std::fs::write(&file, "port = 1").unwrap();
    run_program(program("server").arg("--config").arg(&file), "").logs("there is no option port");
}

#[test]
fn the_unit_for_systemd_runs_a_server_without_a_terminal() {
    let unit = include_str!("../../../docs/deploy/raft@.service");
    let command = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/raftkv server ")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let settings = dir.path().join("server.toml");
    std::fs::write(&settings, format!("servers = 1\nbase-port = {}\n", free_ports(1))).unwrap();
    let command = command.replace("%i", "1").replace("/etc/raft/server.toml", settings.to_str().unwrap());
    let mut server = program("server");
    server.args(command.split(' ')).env_clear().current_dir(dir.path()).stdin(Stdio::null()).stderr(Stdio::null());
    let mut server = server.spawn().unwrap();
    wait_until("the server to create its files", || dir.path().join("data/server-1").exists());
    kill_process(Pid::from_child(&server), Signal::TERM).unwrap();
    assert!(server.wait().unwrap().success());
}

#[test]
fn a_client_takes_the_peers_from_the_environment_unless_its_options_name_others() {
    let cluster = Cluster::start(1);
    let mut command = program("client");
    command.env("RAFT_PEERS", format!("1=127.0.0.1:{}", cluster.base_port + 1));
    run_program(command.args(["1", "put", "1", "4711"]), "");
    run_program(cluster.client_command(1).env("RAFT_PEERS", "1=127.0.0.1:1").args(["get", "1"]), "").prints("4711");
}

#[test]
fn a_server_logs_its_votes() {
    let cluster = Cluster::start(2);
    let leader = cluster.leader();
    cluster.server(leader).wait_for_log("voting for itself in term ");
    cluster.server(3 - leader).wait_for_log(&format!("voting for server {leader} in term "));
}
