//! The small programs that embed the library, as a reader would start them.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Process, http, random_below, run_program, wait_until};

mod accounts;
mod http_transport;
mod job_queue;
mod sqlite;

/// Cargo builds the examples next to the programs. `cargo test --test e2e` doesn't build them.
pub fn example(name: &str) -> PathBuf {
    let path = PathBuf::from(env!("CARGO_BIN_EXE_server")).with_file_name("examples").join(name);
    assert!(path.exists(), "{} is missing: run cargo build-examples", path.display());
    path
}

fn start_three(program: &Path, dir: &tempfile::TempDir) -> [Process; 3] {
    ["1", "2", "3"].map(|id| Process::start(Command::new(program).arg(id).current_dir(dir)))
}

/// Returns a copy of the counter with free ports in place of 7101 to 7103. The README's program has no option for them, and
/// a reader may be running it.
fn counter_with_free_ports(dir: &Path) -> PathBuf {
    // An address without its last digit, which is the id. The replacement must have the same length.
    const PREFIX: &[u8] = b"127.0.0.1:710";
    let free = std::iter::repeat_with(|| format!("127.0.0.1:{}", 300 + random_below(300)))
        .find(|prefix| (1..=3).all(|id| TcpListener::bind(format!("{prefix}{id}")).is_ok()))
        .unwrap();
    let mut bytes = std::fs::read(example("counter")).unwrap();
    let mut at = 0;
    for _ in 1..=3 {
        at += bytes[at..].windows(PREFIX.len()).position(|window| window == PREFIX).expect("three addresses");
        bytes[at..at + PREFIX.len()].copy_from_slice(free.as_bytes());
    }
    // A file cannot be executed while it is open for writing, and the children of other tests could inherit it from us.
    run_program(Command::new("sh").args(["-c", "cat > counter && chmod +x counter"]).current_dir(dir), bytes).code(0);
    dir.join("counter")
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "changes a program, which invalidates its signature")]
fn the_counter_is_the_same_on_three_servers() {
    let dir = tempfile::tempdir().unwrap();
    let servers = start_three(&counter_with_free_ports(dir.path()), &dir);
    // On a busy machine, a write may time out before the first election.
    wait_until("a leader", || servers[0].console("0", |_| true) == ["the counter is 0"]);
    for (server, (amount, sum)) in servers.iter().zip([("5", 5), ("-2", 3), ("10", 13)]) {
        assert_eq!(server.console(amount, |_| true), [format!("the counter is {sum}")]);
    }
}

/// Returns the body of the response to a successful request.
pub fn request(port: u16, request: &str, body: &str) -> Option<String> {
    let response = http(port, request, "", body).and_then(std::io::read_to_string).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    head.starts_with("HTTP/1.1 200").then(|| body.into())
}

#[test]
#[ignore = "needs cargo build-examples"]
fn the_example_with_its_own_storage_counts() {
    let dir = tempfile::tempdir().unwrap();
    for count in [3, 6] {
        let output = run_program(Command::new(example("redb_storage")).current_dir(&dir), "");
        output.code(0).prints(&format!("server 3: the counter is {count}"));
    }
}
