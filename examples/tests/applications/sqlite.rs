//! The tests of `sqlite.rs` within one process. `tests/e2e/embedding/sqlite.rs` kills real ones.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use raft_net_tcp::{Cause, Database as _};
use raft_suite::DatabaseHarness;
use raft_suite::internals::FileTrace;
use rusqlite::functions::{Context, FunctionFlags};
use serde_json::{Value, json};

use crate::sqlite::{Rows, Sqlite, Statement, lock};

#[test]
fn the_database_conforms() {
    raft_suite::database(Harness(tempfile::tempdir().unwrap()));
}

struct Harness(tempfile::TempDir);

impl DatabaseHarness for Harness {
    type Database = Sqlite;

    fn open(&mut self, number: u32) -> Result<Sqlite, Cause> {
        Sqlite::open(&self.0.path().join(number.to_string()))
    }

    fn command(&self, number: u32) -> Statement {
        match number {
            0 => statement("CREATE TABLE t (a NOT NULL)"),
            5 => statement("INSERT INTO t VALUES (5), (NULL)"),
            _ => statement(&format!("INSERT INTO t VALUES ({number}) RETURNING rowid")),
        }
    }

    fn content(&self, sqlite: &Sqlite) -> Result<String, Cause> {
        Ok(format!("{:?}", query(sqlite, "SELECT rowid, a FROM t")))
    }
}

#[test]
fn values_and_changes_of_the_schema_work() {
    let (_dir, mut sqlite) = in_transaction(&[
        "CREATE TABLE old (a UNIQUE, b REFERENCES old (a))",
        "CREATE INDEX by_b ON old (b)",
        "CREATE VIEW every AS SELECT * FROM old",
        "CREATE TRIGGER noop AFTER INSERT ON old BEGIN SELECT 1; END",
        "ALTER TABLE old RENAME TO new",
        "ALTER TABLE new ADD COLUMN c",
        "DROP TRIGGER noop",
        "DROP VIEW every",
        "DROP INDEX by_b",
        "DROP TABLE new",
    ]);
    let params = vec![Value::Null, json!(-1), json!(0.5), json!("rollback"), json!(true)];
    let rows = sqlite.apply(Statement { sql: "SELECT ?, ?, ?, ?, ?, x'07'".into(), params }).unwrap().unwrap();
    assert_eq!(json!(rows), json!([[null, -1, 0.5, "rollback", 1, [7]]]));
    assert_eq!(json!(execute(&mut sqlite, "SELECT rootpage FROM sqlite_schema").unwrap()), json!([[null]]));
}

#[test]
fn a_snapshot_has_no_deleted_row() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)", "INSERT INTO t VALUES ('gone'), ('kept')"]);
    execute(&mut sqlite, "DELETE FROM t WHERE rowid = 1").unwrap();
    sqlite.commit(std::iter::empty()).unwrap();
    let mut snapshot = Vec::new();
    sqlite.snapshot().unwrap()(&mut snapshot).unwrap();
    assert_eq!(["gone", "kept"].map(|text| String::from_utf8_lossy(&snapshot).contains(text)), [false, true]);
}

#[test]
fn a_bad_statement_is_a_reply_and_leaves_the_transaction_unchanged() {
    let (_dir, mut sqlite) = in_transaction(&[
        "CREATE TABLE t (a UNIQUE)",
        "CREATE TABLE defaults (a DEFAULT (random()), b DEFAULT CURRENT_TIMESTAMP)",
        "INSERT INTO t VALUES (1)",
    ]);
    for sql in REFUSED.lines() {
        assert!(execute(&mut sqlite, sql).is_err(), "{sql}");
    }
    assert!(query(&sqlite, "SELECT * FROM t").is_err(), "a query sees only committed transactions");
    sqlite.commit([(0, vec![7])].into_iter()).unwrap();
    assert_eq!(query(&sqlite, "SELECT * FROM t").unwrap(), [[1]]);
    assert_eq!(sqlite.metadata_rows().unwrap(), [(0, vec![7])]);
}

#[test]
fn a_query_changes_nothing() {
    let (dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)"]);
    sqlite.commit(std::iter::empty()).unwrap();
    let vacuum = format!("VACUUM INTO '{}'", dir.path().join("stolen").display());
    for sql in ["INSERT INTO t VALUES (1)", "BEGIN", "CREATE TEMP TABLE t (a)", "SELECT * FROM raft_records", &vacuum] {
        assert!(query(&sqlite, sql).is_err(), "{sql}");
    }
}

#[test]
fn a6_a_statement_commits_during_a_query() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)", "INSERT INTO t VALUES (1), (2)"]);
    sqlite.commit(std::iter::empty()).unwrap();
    let second = sqlite.reader().unwrap().unwrap();
    let write = |_: &rusqlite::Row<'_>| {
        sqlite.begin().unwrap();
        execute(&mut sqlite, "INSERT INTO t VALUES (3)").unwrap();
        Ok(sqlite.commit(std::iter::empty()))
    };
    lock(&second.reader).as_ref().unwrap().query_row("SELECT a FROM t", [], write).unwrap().unwrap();
    assert_eq!(query(&second, "SELECT count(*) FROM t").unwrap(), [[3]]);
}

#[test]
fn a2_the_checksum_covers_the_schema_and_all_rows() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a, b)", "INSERT INTO t VALUES (1, 2), (2, 1)"]);
    let mut checksums = BTreeSet::from([sqlite.checksum().unwrap()]);
    for sql in [
        "UPDATE t SET a = b, b = a",
        "UPDATE t SET a = x'ff'",
        "UPDATE t SET a = CAST(a AS TEXT)",
        "CREATE TABLE 'a \"name' (a PRIMARY KEY) WITHOUT ROWID",
        "INSERT INTO 'a \"name' VALUES (1)",
        "ALTER TABLE t ADD COLUMN fails AS (json(a))",
    ] {
        execute(&mut sqlite, sql).unwrap();
        assert!(checksums.insert(sqlite.checksum().unwrap()), "{sql}");
    }
}

/// A new instance has no partial sums, so it hashes every row.
#[test]
fn a2_the_running_checksum_equals_that_of_a_new_instance() {
    let dir = tempfile::tempdir().unwrap();
    rusqlite::Connection::open(dir.path().join("data.db")).unwrap().execute_batch(IMPORTED_TABLES).unwrap();
    let mut sqlite = Sqlite::open(dir.path()).unwrap();
    assert_eq!(sqlite.checksum().unwrap(), IMPORTED_CHECKSUM);

    for sql in CHANGES.lines() {
        sqlite.begin().unwrap();
        let reply = execute(&mut sqlite, sql);
        assert_eq!(reply.is_err(), sql.contains("OR FAIL"), "{sql}: {reply:?}");
        let running = sqlite.checksum().unwrap();
        sqlite.commit(std::iter::empty()).unwrap();
        assert_eq!(running, Sqlite::open(dir.path()).unwrap().checksum().unwrap(), "{sql}");
    }
}

#[test]
fn a2_the_checksum_covers_a_change_by_another_program() {
    let (dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)", "INSERT INTO t VALUES (1)"]);
    sqlite.commit(std::iter::empty()).unwrap();
    let before = sqlite.checksum().unwrap();
    rusqlite::Connection::open(dir.path().join("data.db")).unwrap().execute_batch("UPDATE t SET a = 2").unwrap();
    assert_ne!(sqlite.checksum().unwrap(), before);
}

#[test]
fn a2_the_checksum_hashes_the_rows_near_a_change_and_checks_the_others_in_turn() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a, b AS (abs(a)))", "INSERT INTO t VALUES (1)"]);
    for _ in 0..12 {
        execute(&mut sqlite, "INSERT INTO t SELECT a FROM t").unwrap();
    }
    // Hashing a row computes its generated column, so this function counts the hashed rows.
    let hashed = Arc::new(AtomicU32::new(0));
    let counter = hashed.clone();
    let damage = Arc::new(AtomicU32::new(0));
    let computed = damage.clone();
    let count = move |_: &mut Context<'_>| {
        counter.fetch_add(1, Relaxed);
        Ok(computed.load(Relaxed))
    };
    sqlite.connection().unwrap().create_scalar_function("abs", 1, FunctionFlags::SQLITE_DETERMINISTIC, count).unwrap();
    sqlite.checksum().unwrap();
    assert_eq!(hashed.load(Relaxed), 4096);

    execute(&mut sqlite, "DELETE FROM t WHERE rowid = 2000").unwrap();
    sqlite.commit(std::iter::empty()).unwrap();
    drop(sqlite.snapshot().unwrap());
    hashed.store(0, Relaxed);
    let intact = sqlite.checksum().unwrap();
    assert_eq!(hashed.load(Relaxed), 255 + 256);

    // Every row changes without a statement. Each checksum finds one more of the 16 ranges.
    damage.store(1, Relaxed);
    let checksums: Vec<_> = (0..17).map(|_| sqlite.checksum().unwrap()).collect();
    assert_eq!(BTreeSet::from_iter(checksums.iter().chain([&intact])).len(), 17);
    assert_eq!(checksums[15], checksums[16]);
}

#[test]
fn a_snapshot_that_began_before_a_restore_has_the_old_data_and_spares_the_new() {
    let dir = tempfile::tempdir().unwrap();
    let mut sqlite = Sqlite::open(dir.path()).unwrap();
    commit_value(&mut sqlite, 1);
    let write_old = sqlite.snapshot().unwrap();
    commit_value(&mut sqlite, 2);
    restore_value(&mut sqlite, &snapshot_with_value(7), 7);
    commit_value(&mut sqlite, 8);

    // This closes the last connection to the old file, which must not remove the WAL of the new one.
    let mut old = Vec::new();
    write_old(&mut old).unwrap();
    sqlite.flush().unwrap();
    assert_eq!(stored_value(dir.path()), 8);

    restore_value(&mut sqlite, &old, 1);
    assert_eq!(stored_value(dir.path()), 1);
}

#[test]
fn a_restore_adopts_the_page_size_and_the_encoding_of_the_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("other.db");
    let other = "PRAGMA page_size=1024; PRAGMA encoding='UTF-16le'; CREATE TABLE t (a); INSERT INTO t VALUES (7)";
    rusqlite::Connection::open(&path).unwrap().execute_batch(other).unwrap();
    let mut sqlite = Sqlite::open(dir.path()).unwrap();
    restore_value(&mut sqlite, &std::fs::read(path).unwrap(), 7);
    assert_eq!(stored_value(dir.path()), 7);
    assert_eq!(query(&sqlite, "SELECT hex(CAST('a' AS BLOB)) FROM t").unwrap(), [["6100"]]);
}

/// Runs itself under `strace`, which kills it at one system call after another.
#[test]
#[ignore = "needs strace"]
fn s12_a_kill_at_each_step_of_a_restore_leaves_the_old_or_the_new_database() {
    const CHILD_DIR: &str = "RAFT_TEST_RESTORE_DIR";
    const OLD: u8 = 2;
    const NEW: u8 = 7;
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        let dir = Path::new(&dir);
        let mut sqlite = Sqlite::open(dir).unwrap();
        // The snapshot keeps the next commit in the WAL, even when the restore closes the database.
        let _snapshot = sqlite.snapshot().unwrap();
        commit_value(&mut sqlite, OLD);
        sqlite.flush().unwrap();
        std::fs::create_dir(dir.join("flushed")).unwrap();
        return restore_value(&mut sqlite, &std::fs::read(dir.join("snapshot")).unwrap(), NEW);
    }

    let snapshot = snapshot_with_value(NEW);
    let mut values_after_kills = BTreeSet::new();
    // `strace` counts each system call separately. The question mark skips one that this architecture doesn't have.
    for call in "?rename ?renameat ?renameat2 ?unlink unlinkat fsync fdatasync ftruncate pwrite64".split(' ') {
        for number in 1.. {
            let dir = tempfile::tempdir().unwrap();
            commit_value(&mut Sqlite::open(dir.path()).unwrap(), 1);
            std::fs::write(dir.path().join("snapshot"), &snapshot).unwrap();
            let mut strace = Command::new("strace");
            strace.args(["--follow-forks", &format!("--trace={call}")]);
            strace.arg(format!("--inject={call}:signal=KILL:when={number}")).arg(std::env::current_exe().unwrap());
            strace.args([std::thread::current().name().unwrap(), "--exact", "--include-ignored"]);
            let output = strace.env(CHILD_DIR, dir.path()).output().unwrap();

            let value = stored_value(dir.path());
            let is_killed = output.status.code().is_none();
            if !is_killed {
                assert!(output.status.success() && value == NEW, "{output:?}");
                break;
            }
            if dir.path().join("flushed").exists() {
                assert!([OLD, NEW].contains(&value), "a kill at {call} number {number} has left the value {value}");
                values_after_kills.insert(value);
            }
            // The files of the killed restore must not disturb the next one.
            restore_value(&mut Sqlite::open(dir.path()).unwrap(), &snapshot, NEW);
            assert_eq!(stored_value(dir.path()), NEW);
        }
    }
    assert_eq!(values_after_kills, [OLD, NEW].into());
}

#[test]
#[ignore = "needs strace"]
fn d4_each_step_of_a_restore_is_synced_before_the_next() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut sqlite = Sqlite::open("db".as_ref()).unwrap();
    let _keeps_the_wal = sqlite.snapshot().unwrap();
    let snapshot = snapshot_with_value(7);
    trace.take();

    restore_value(&mut sqlite, &snapshot, 7);
    let operations = trace.take();
    let last_write = operations.iter().rposition(|operation| operation == "write db/raft-restore/copy.db").unwrap();
    let expected = [
        "sync db/raft-restore/copy.db",
        "rename db/raft-restore/copy.db db/restored.db",
        "sync db",
        "remove db/data.db",
        "remove db/data.db-wal",
        "remove db/data.db-shm",
        "sync db",
        "rename db/restored.db db/data.db",
        "sync db",
    ];
    assert_eq!(operations[last_write + 1..][..expected.len()], expected, "{operations:?}");
}

#[test]
#[cfg(unix)]
fn n11_only_the_owner_can_read_the_database_before_and_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let mode = |name| std::os::unix::fs::MetadataExt::mode(&dir.path().join(name).metadata().unwrap()) & 0o777;
    let modes = || ["db", "db/data.db", "db/data.db-wal", "db/data.db-shm"].map(mode);
    let mut sqlite = Sqlite::open(&dir.path().join("db")).unwrap();
    commit_value(&mut sqlite, 1);
    assert_eq!(modes(), [0o700, 0o600, 0o600, 0o600]);
    restore_value(&mut sqlite, &snapshot_with_value(7), 7);
    assert_eq!(modes(), [0o700, 0o600, 0o600, 0o600]);
}

#[test]
fn s12_a_full_database_is_not_a_reply() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)"]);
    sqlite.connection().unwrap().execute_batch("PRAGMA max_page_count=10").unwrap();
    let error = sqlite.apply(statement("INSERT INTO t VALUES (zeroblob(100000))")).unwrap_err();
    assert_eq!(error.to_string(), "database or disk is full");
}

#[test]
#[ignore = "needs strace"]
fn d4_the_wal_with_its_name_and_each_checkpoint_are_synced() {
    let Some(mut trace) = FileTrace::start() else { return };
    let mut sqlite = Sqlite::open("db".as_ref()).unwrap();
    // `flush` relies on SQLite to make the name of the WAL durable.
    let opening = trace.take();
    let mut since_wal = opening.iter().skip_while(|operation| *operation != "create db/data.db-wal");
    assert!(since_wal.any(|operation| operation == "sync db"), "{opening:?}");

    sqlite.begin().unwrap();
    execute(&mut sqlite, "CREATE TABLE t (a)").unwrap();
    sqlite.commit(std::iter::empty()).unwrap();
    sqlite.flush().unwrap();
    assert_eq!(trace.take(), ["write db/data.db-wal", "sync db/data.db-wal"]);

    // A snapshot begins with a checkpoint, which may only empty the WAL once the main file is durable.
    drop(sqlite.snapshot().unwrap());
    let checkpoint = trace.take();
    let mut since_sync = checkpoint.iter().skip_while(|operation| *operation != "sync db/data.db");
    assert!(since_sync.any(|operation| operation == "truncate db/data.db-wal"), "{checkpoint:?}");
}

/// Stores `value` both as the data and as the metadata row.
fn commit_value(sqlite: &mut Sqlite, value: u8) {
    sqlite.begin().unwrap();
    execute(sqlite, "CREATE TABLE IF NOT EXISTS t (a)").unwrap();
    execute(sqlite, &format!("REPLACE INTO t (rowid, a) VALUES (1, {value})")).unwrap();
    sqlite.commit([(0, vec![value])].into_iter()).unwrap();
}

/// Its metadata row differs from `value`, so that a restore has to replace the row.
fn snapshot_with_value(value: u8) -> Vec<u8> {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)", &format!("INSERT INTO t VALUES ({value})")]);
    sqlite.commit([(0, vec![!value])].into_iter()).unwrap();
    let mut bytes = Vec::new();
    sqlite.snapshot().unwrap()(&mut bytes).unwrap();
    bytes
}

fn restore_value(sqlite: &mut Sqlite, mut snapshot: &[u8], value: u8) {
    sqlite.restore(&mut snapshot, [(0, vec![value])].into_iter()).unwrap();
}

/// Opens the database as a restarted server would, and checks that it is intact and matches its metadata row.
fn stored_value(dir: &Path) -> u8 {
    let sqlite = Sqlite::open(dir).unwrap();
    let check: String = sqlite.connection().unwrap().query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
    assert_eq!(check, "ok");
    let value = sqlite.metadata_rows().unwrap()[0].1[0];
    assert_eq!(query(&sqlite, "SELECT a FROM t").unwrap(), [[value]], "the data and the metadata row differ");
    value
}

fn in_transaction(statements: &[&str]) -> (tempfile::TempDir, Sqlite) {
    let dir = tempfile::tempdir().unwrap();
    let mut sqlite = Sqlite::open(dir.path()).unwrap();
    sqlite.begin().unwrap();
    for sql in statements {
        assert_eq!(execute(&mut sqlite, sql), Ok(Vec::new()), "{sql}");
    }
    (dir, sqlite)
}

fn execute(sqlite: &mut Sqlite, sql: &str) -> Result<Rows, String> {
    sqlite.apply(statement(sql)).unwrap_or_else(|error| panic!("{sql} stops the server: {error}"))
}

fn query(sqlite: &Sqlite, sql: &str) -> Result<Rows, String> {
    sqlite.query(&statement(sql)).map_err(|error| error.to_string())?
}

fn statement(sql: &str) -> Statement {
    Statement { sql: sql.into(), params: Vec::new() }
}

/// Every kind of table that the checksum treats differently, including those that only an import can bring.
const IMPORTED_TABLES: &str = r#"
    CREATE TABLE t (id INTEGER PRIMARY KEY, name UNIQUE, number REAL);
    WITH RECURSIVE n(i) AS (SELECT -500 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
        INSERT INTO t SELECT 2 * i, 'name ' || i, i FROM n;
    CREATE TABLE 'a "copy' (id INTEGER PRIMARY KEY, name UNIQUE, number REAL);
    CREATE TABLE child (parent REFERENCES t ON DELETE CASCADE);
    CREATE TRIGGER adopt AFTER INSERT ON t BEGIN INSERT INTO child VALUES (new.id); END;
    CREATE TABLE keyed (a PRIMARY KEY, b) WITHOUT ROWID;
    CREATE TABLE hidden (RowId, b);
    CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE VIRTUAL TABLE words USING fts5 (word);
    INSERT INTO keyed VALUES (1, x'01');
    INSERT INTO hidden VALUES ('text', NULL), (900, 1);
    INSERT INTO counted VALUES (NULL);"#;

/// The checksum that earlier releases have stored for these tables. The servers of a cluster must agree on it.
const IMPORTED_CHECKSUM: u64 = 0xcccc_c521_1dc0_f432;

const CHANGES: &str = r#"INSERT INTO t VALUES (1, 'between', 0), (-9223372036854775808, 'first', 0), (9000, 'last', 0)
    UPDATE t SET number = 0.5 WHERE id % 700 = 0
    UPDATE t SET id = 5001 WHERE id = 2
    REPLACE INTO t VALUES (7001, 'name 3', 0)
    UPDATE OR REPLACE t SET name = 'name 900' WHERE id = -1000
    INSERT INTO t VALUES (8001, 'name 5', 0) ON CONFLICT (name) DO UPDATE SET number = 99
    INSERT OR FAIL INTO t VALUES (3, 'undone', 0), (5, 'last', 0)
    INSERT INTO 'a "copy' SELECT * FROM t
    DELETE FROM t WHERE id BETWEEN -600 AND 1200
    INSERT INTO t VALUES (500, 'in a removed range', 0)
    DELETE FROM 'a "copy'
    INSERT INTO 'a "copy' SELECT * FROM t
    UPDATE keyed SET b = 2
    UPDATE hidden SET b = 2
    INSERT INTO counted VALUES (NULL)
    ALTER TABLE t ADD COLUMN text DEFAULT '1'
    ALTER TABLE t ADD COLUMN parsed AS (json(text))
    ALTER TABLE 'a "copy' ADD COLUMN fails AS (json(name))
    DELETE FROM 'a "copy'"#;

const REFUSED: &str = "nonsense

    SELECT ?
    SELECT zeroblob(2000000000)
    SELECT CAST(x'ff' AS TEXT)
    INSERT INTO t VALUES (2); INSERT INTO t VALUES (3)
    INSERT INTO t (rowid) VALUES ('text')
    INSERT OR FAIL INTO t VALUES (2), (1)
    INSERT OR/**/rollback INTO t VALUES (1)
    CREATE TABLE u (a UNIQUE ON CONFLICT ROLLBACK)
    CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT RAISE(ROLLBACK, 'no'); END
    CREATE TABLE u (a REFERENCES t (a) DEFERRABLE INITIALLY DEFERRED)
    CREATE TABLE u (a INTEGER PRIMARY KEY AUTOINCREMENT)
    COMMIT
    RELEASE command
    VACUUM
    ANALYZE
    PRAGMA foreign_keys=OFF
    ATTACH ':memory:' AS other
    CREATE TEMP TABLE u (a)
    CREATE TABLE temp.u (a)
    CREATE TRIGGER temp.r AFTER INSERT ON t BEGIN SELECT 1; END
    CREATE VIRTUAL TABLE u USING dbstat
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n
    INSERT INTO t VALUES (random())
    INSERT INTO t VALUES (datetime('now'))
    INSERT INTO t VALUES (last_insert_rowid())
    INSERT INTO defaults (a) VALUES (1)
    INSERT INTO defaults (b) VALUES (1)
    INSERT INTO t (rowid, a) VALUES (9223372036854775807, 2), (NULL, 3)
    UPDATE t SET rowid = 9223372036854775807
    EXPLAIN SELECT * FROM t
    SELECT count(*) FROM DBSTAT
    SELECT * FROM pragma_page_count
    SELECT count(*) FROM Raft_Records
    DELETE FROM raft_records
    DROP TABLE raft_records
    ALTER TABLE raft_records RENAME TO mine
    CREATE TRIGGER r AFTER INSERT ON raft_records BEGIN SELECT 1; END";
