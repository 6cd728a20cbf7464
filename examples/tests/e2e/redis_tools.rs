//! `redis-cli` and `redis-benchmark`, from the Debian package redis-tools.

use std::process::Command;

use crate::redis_clients::cluster;
use crate::support::{ProgramOutput, run_program};

fn run(tool: &str, port: u16, words: &[&str], input: &str) -> ProgramOutput {
    let ran = run_program(Command::new(tool).args(["-p", &port.to_string()]).args(words), input);
    assert!(ran.status.success(), "{tool} {words:?}: {}{}", ran.stdout, ran.stderr);
    ran
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_reads_and_writes_through_any_server() {
    let cluster = cluster();
    for id in 1..=3 {
        let port = cluster.redis_port(id);
        let cli = |words: &[&str]| run("redis-cli", port, words, "").stdout;
        assert_eq!(cli(&["ping"]), "PONG\n");
        let key = format!("cli:{id}");
        assert_eq!(cli(&["set", &key, "some words"]), "OK\n");
        assert_eq!(cli(&["get", &key]), "some words\n");
        assert_eq!(cli(&["incr", "cli-counter"]), format!("{id}\n"));
        assert_eq!(cli(&["cas", &key, "some words", "others"]), "1\n");
        assert!(cli(&["--scan", "--pattern", "cli:*"]).lines().any(|line| line == key));
        assert!(cli(&["info"]).contains("raft_role:"));
        let script = run("redis-cli", port, &[], &format!("del {key}\nexists {key}\nget cli-counter\nnope\n"));
        assert_eq!(script.stdout.lines().take(3).collect::<Vec<_>>(), ["1", "0", &id.to_string()]);
        // Commands in the format of the protocol.
        let piped = run("redis-cli", port, &["--pipe"], "SET piped 1\r\nINCR piped\r\n");
        assert!(piped.stdout.contains("errors: 0, replies: 2"), "{}", piped.stdout);
        assert_eq!(cli(&["get", "piped"]), "2\n");
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_keeps_its_help() {
    let cluster = cluster();
    let port = cluster.redis_port(1);
    // redis-cli also shows its help if it can't connect.
    assert_eq!(run("redis-cli", port, &["ping"], "").stdout, "PONG\n");
    run("redis-cli", port, &["help", "get"], "").prints("summary:");
}

#[test]
#[ignore = "needs redis-benchmark"]
fn redis_benchmark_runs_with_any_server() {
    let cluster = cluster();
    for id in 1..=3 {
        let port = cluster.redis_port(id);
        for pipeline in ["1", "16"] {
            let words =
                ["-t", "ping,set,get,incr,mset", "-n", "600", "-c", "16", "-r", "100", "-d", "256", "-P", pipeline];
            let ran = run("redis-benchmark", port, &[&words[..], &["--csv"]].concat(), "");
            for test in ["PING_INLINE", "PING_MBULK", "SET", "GET", "INCR", "MSET (10 keys)"] {
                assert!(ran.stdout.contains(&format!("\"{test}\",")), "{test}: {}{}", ran.stdout, ran.stderr);
            }
            assert!(!ran.stderr.to_lowercase().contains("err"), "{}", ran.stderr);
        }
    }
    cluster.converged();
}
