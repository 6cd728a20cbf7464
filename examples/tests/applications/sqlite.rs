//! The tests of `sqlite.rs` within one process. `tests/e2e/embedding/sqlite.rs` kills real ones.

use raft_net_tcp::{Cause, Database as _};
use raft_suite::DatabaseHarness;
use raft_suite::internals::FileTrace;
use serde_json::{Value, json};

use crate::sqlite::{Rows, Sqlite, Statement, lock, run};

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
    lock(&second.reader).query_row("SELECT a FROM t", [], write).unwrap().unwrap();
    assert_eq!(query(&second, "SELECT count(*) FROM t").unwrap(), [[3]]);
}

#[test]
fn a2_the_checksum_covers_the_schema_and_all_rows() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a, b)", "INSERT INTO t VALUES (1, 2), (2, 1)"]);
    let mut checksums = std::collections::BTreeSet::from([sqlite.checksum().unwrap()]);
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

#[test]
fn s12_a_full_database_is_not_a_reply() {
    let (_dir, mut sqlite) = in_transaction(&["CREATE TABLE t (a)"]);
    lock(&sqlite.writer).execute_batch("PRAGMA max_page_count=10").unwrap();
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
    run(&lock(&sqlite.reader), &statement(sql)).map_err(|error| error.to_string())?
}

fn statement(sql: &str) -> Statement {
    Statement { sql: sql.into(), params: Vec::new() }
}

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
