//! Kills the servers of `sqlite.rs` at random moments, while clients insert rows that have no unique key (fault S12).
//!
//! ```text
//! cargo build-examples
//! KILLS=200 cargo test-all --test e2e sqlite -- --ignored --nocapture
//! ```

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde_json::json;

use super::{example, request};
use crate::support::{Process, random_below, run_program, wait_for, wait_until};

#[test]
#[ignore = "needs cargo build-examples"]
fn s12_each_acknowledged_row_exists_once_after_kills() {
    let kills: u64 = std::env::var("KILLS").map_or(15, |kills| kills.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let mut servers = adopt_existing_file(dir.path());
    let load = Arc::new(Load::default());
    let writers = [1, 2, 3, 1, 2, 3].map(|id| {
        let load = load.clone();
        std::thread::spawn(move || load.insert_rows(id))
    });

    let mut compactions = 0;
    let mut transfers = 0;
    let mut count_snapshots = |server: &Process| {
        compactions += server.log_line_count("compacted the log");
        transfers += server.log_line_count("received a snapshot");
    };
    for kill in 1..=kills {
        std::thread::park_timeout(Duration::from_millis(random_below(900)));
        let first = random_below(3) as usize;
        let victims: Vec<_> = (first..).take(if kill % 10 == 0 { 3 } else { 1 }).map(|index| index % 3).collect();
        for index in &victims {
            let server = &mut servers[*index];
            assert_eq!((server.child.try_wait().unwrap(), server.log_line_count("ERROR")), (None, 0), "{server:?}");
            server.child.kill().unwrap();
        }
        if kill % 10 == 5 {
            // The others compact their logs meanwhile, so this server will need a snapshot.
            load.wait_for_rows(4 * COMPACT_EVERY_BYTES / ROW_BYTES);
        }
        for index in victims {
            servers[index].wait();
            count_snapshots(&servers[index]);
            servers[index] = start(dir.path(), index + 1);
        }
    }
    servers.push(start(dir.path(), 4));
    wait_for("server 4 to join", || request(7511, "PUT /members/4", ""));
    load.wait_for_rows(20);
    load.is_stopped.store(true, Relaxed);
    let acknowledged: BTreeSet<_> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();

    // A write whose outcome is unknown cannot follow a later write through the same server.
    (1..=3).for_each(|id| drop(wait_for("a last write", || send(id, "execute", "SELECT 1"))));
    (1..=4).for_each(|id| drop(wait_for("a server to catch up", || send(id, "query", "SELECT 1"))));
    servers.drain(..).for_each(|server| count_snapshots(&server));
    let rows = stored_rows(dir.path(), 1);
    assert!((2..=4).all(|id| stored_rows(dir.path(), id) == rows), "the servers have different rows");
    let distinct = BTreeSet::from_iter(rows.iter().copied());
    assert_eq!(distinct.len(), rows.len(), "rows exist twice");
    assert_eq!(acknowledged.difference(&distinct).next(), None, "an acknowledged row is lost");
    assert!(distinct.contains(&IMPORTED_ROW), "the imported row is lost");
    assert!(kills < 5 || (compactions > 0 && transfers > 3), "{compactions} compactions, {transfers} transfers");
    let rows = rows.len();
    let acknowledged = acknowledged.len();
    println!(
        "{kills} kills, {compactions} compactions, {transfers} snapshot transfers: four servers have the same {rows} rows, \
         each once, with all {acknowledged} acknowledged ones"
    );
}

#[derive(Default)]
struct Load {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    is_stopped: AtomicBool,
}

impl Load {
    /// Sends each number once, and returns the acknowledged ones.
    fn insert_rows(&self, id: u16) -> Vec<i64> {
        let mut acknowledged = Vec::new();
        let filler = "x".repeat(ROW_BYTES as usize);
        while !self.is_stopped.load(Relaxed) {
            let number = self.sent.fetch_add(1, Relaxed) as i64;
            if send(id, "execute", &format!("INSERT INTO rows VALUES ({number}, '{filler}')")).is_some() {
                acknowledged.push(number);
                self.acknowledged.fetch_add(1, Relaxed);
            }
            std::thread::park_timeout(Duration::from_millis(5));
        }
        acknowledged
    }

    fn wait_for_rows(&self, count: u64) {
        let target = self.acknowledged.load(Relaxed) + count;
        wait_until("more rows", || self.acknowledged.load(Relaxed) >= target);
    }
}

/// Makes three servers of a file with one row.
fn adopt_existing_file(dir: &Path) -> Vec<Process> {
    std::fs::create_dir_all(dir.join("data/sqlite-1")).unwrap();
    let existing = format!("CREATE TABLE rows (number, filler); INSERT INTO rows VALUES ({IMPORTED_ROW}, '')");
    rusqlite::Connection::open(dir.join("data/sqlite-1/data.db")).unwrap().execute_batch(&existing).unwrap();
    let run = |words: &[&str]| run_program(Command::new(example("sqlite")).args(words).current_dir(dir), "");
    run(&["1"]).code(1).logs("call `import`");
    run(&["1", "import"]).code(0);

    let servers = Vec::from([1, 2, 3].map(|id| start(dir, id)));
    for id in [2, 3] {
        wait_for("a server to join", || request(7511, &format!("PUT /members/{id}"), ""));
    }
    servers
}

fn start(dir: &Path, id: usize) -> Process {
    let mut command = Command::new(example("sqlite"));
    Process::start(
        command.arg(id.to_string()).env("COMPACT_EVERY_BYTES", COMPACT_EVERY_BYTES.to_string()).current_dir(dir),
    )
}

fn send(id: u16, path: &str, sql: &str) -> Option<String> {
    request(7510 + id, &format!("POST /{path}"), &json!({ "sql": sql }).to_string())
}

/// Reads the file of a killed server.
fn stored_rows(dir: &Path, id: u16) -> Vec<i64> {
    let database = rusqlite::Connection::open(dir.join(format!("data/sqlite-{id}/data.db"))).unwrap();
    assert_eq!(database.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
    let mut select = database.prepare("SELECT number FROM rows ORDER BY rowid").unwrap();
    select.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

const IMPORTED_ROW: i64 = -1;

const ROW_BYTES: u64 = 250;

const COMPACT_EVERY_BYTES: u64 = 16_000;
