//! The small programs that embed the library, as a reader would start them.

use std::path::PathBuf;
use std::process::Command;

use crate::support::{Process, http, run_program, wait_for};

/// `cargo test` builds the examples next to the programs.
fn example(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_server")).with_file_name("examples").join(name);
    assert!(path.exists(), "{} is missing: run cargo build --examples", path.display());
    path
}

fn start_three(name: &str, dir: &tempfile::TempDir) -> [Process; 3] {
    ["1", "2", "3"].map(|id| Process::start(Command::new(example(name)).arg(id).current_dir(dir)))
}

#[test]
fn the_counter_is_the_same_on_three_servers() {
    let dir = tempfile::tempdir().unwrap();
    for (server, (amount, sum)) in start_three("counter", &dir).iter().zip([("5", 5), ("-2", 3), ("10", 13)]) {
        assert_eq!(server.console(amount, |_| true), [format!("the counter is {sum}")]);
    }
}

/// Returns the body of the response to a successful request.
fn request(server: u16, request: &str, body: &str) -> Option<String> {
    let response = http(7300 + server, request, "", body).and_then(std::io::read_to_string).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200").then(|| body.into())
}

#[test]
fn the_job_queue_survives_the_loss_of_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_three("job_queue", &dir);
    let jobs = |server| wait_for("the job queue", || request(server, "GET /jobs", ""));
    for server in 1..=3 {
        assert_eq!(jobs(server), "[]");
    }
    assert_eq!(request(1, "POST /jobs", "mail").unwrap(), r#"{"id":1,"task":"mail"}"#);
    assert_eq!(request(2, "POST /jobs", "backup").unwrap(), r#"{"id":2,"task":"backup"}"#);
    servers[0].child.kill().unwrap();
    assert_eq!(jobs(3), r#"[{"id":1,"task":"mail"},{"id":2,"task":"backup"}]"#);
    assert_eq!(request(2, "POST /jobs/take", "").unwrap(), r#"{"id":1,"task":"mail"}"#);
    assert_eq!(jobs(3), r#"[{"id":2,"task":"backup"}]"#);
}

#[test]
#[ignore = "needs cargo build --examples: cargo test builds these two only with their tests"]
fn the_examples_with_their_own_storage_and_transport_count() {
    let dir = tempfile::tempdir().unwrap();
    for (name, count) in [("http_transport", 3), ("redb_storage", 3), ("redb_storage", 6)] {
        let output = run_program(Command::new(example(name)).current_dir(&dir), "");
        output.code(0).prints(&format!("server 3: the counter is {count}"));
    }
}
