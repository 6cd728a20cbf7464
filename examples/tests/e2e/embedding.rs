//! The small programs that embed the library, as a reader would start them.

use std::path::PathBuf;
use std::process::Command;

use crate::support::{Process, http, run_program, wait_for, wait_until};

mod accounts;
mod sqlite;

/// Cargo builds the examples next to the programs. `cargo test` leaves out those that have tests of their own.
fn example(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_server")).with_file_name("examples").join(name);
    assert!(path.exists(), "{} is missing: run cargo build --features all-tests --examples", path.display());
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
fn request(port: u16, request: &str, body: &str) -> Option<String> {
    let response = http(port, request, "", body).and_then(std::io::read_to_string).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200").then(|| body.into())
}

#[test]
#[ignore = "needs cargo build --features all-tests --examples"]
fn the_job_queue_survives_the_loss_of_a_server() {
    let dir = tempfile::tempdir().unwrap();
    let mut servers = start_three("job_queue", &dir);
    let jobs = |port| wait_for("the job queue", || request(port, "GET /jobs/video", ""));
    let [cut, encode] = [r#"{"id":1,"queue":"video","task":"cut"}"#, r#"{"id":2,"queue":"video","task":"encode"}"#];
    for port in 7301..=7303 {
        assert_eq!(jobs(port), "[]");
    }
    assert_eq!(request(7301, "POST /jobs/video", "cut").unwrap(), cut);
    assert_eq!(request(7302, "POST /jobs/video", "encode").unwrap(), encode);
    servers[0].child.kill().unwrap();
    assert_eq!(jobs(7303), format!("[{cut},{encode}]"));
    assert_eq!(request(7302, "POST /jobs/video/take", "").unwrap(), cut);
    assert_eq!(jobs(7303), format!("[{encode}]"));
    assert_eq!(request(7303, "DELETE /taken/1", "").unwrap(), cut);
    request(7302, "POST /jobs/mail", "the newsletter").unwrap();
    let has_sent = |server: &Process| server.output().iter().any(|line| line.ends_with("sending the newsletter"));
    wait_until("the dispatcher", || servers.iter().any(has_sent));
}

#[test]
#[ignore = "needs cargo build --features all-tests --examples"]
fn the_examples_with_their_own_storage_and_transport_count() {
    let dir = tempfile::tempdir().unwrap();
    for (name, count) in [("http_transport", 3), ("redb_storage", 3), ("redb_storage", 6)] {
        let output = run_program(Command::new(example(name)).current_dir(&dir), "");
        output.code(0).prints(&format!("server 3: the counter is {count}"));
    }
}
