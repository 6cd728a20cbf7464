//! SQLite on three servers, behind an HTTP API. Every server accepts statements and queries. All servers must use the same
//! release of SQLite. Pass random numbers and dates as parameters.
//!
//! ```sh
//! cargo run --example sqlite 1      # 2 and 3 in other terminals
//! curl localhost:7511/execute --json '{"sql": "CREATE TABLE notes (text)"}'
//! curl localhost:7512/execute --json '{"sql": "INSERT INTO notes VALUES (?) RETURNING rowid", "params": ["hello"]}'
//! curl localhost:7513/query --json '{"sql": "SELECT * FROM notes"}'      # [["hello"]]
//! cargo run --example sqlite 4      # waits for: curl localhost:7511/members/4 -X PUT
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool, atomic::Ordering::Relaxed};

use axum::{Json, Router, extract::Path as UrlPath, extract::State, http::StatusCode, routing};
use raft_net_tcp::{Cause, Database, Error, OnDisk, Options, Raft, Record};
use rusqlite::{Connection, ErrorCode, OpenFlags, functions::FunctionFlags, types::Value as Sql};
use rusqlite::{backup::Backup, backup::StepResult, hooks::AuthAction, hooks::AuthContext, hooks::Authorization};
use serde_json::{Value, json};
use tokio::task::block_in_place;

struct Sqlite {
    /// Queries have their own connection, so they never see a part of a transaction.
    reader: Mutex<Connection>,
    writer: Mutex<Connection>,
    /// After a row with the highest rowid, SQLite would choose random ones.
    has_last_rowid: Arc<AtomicBool>,
    /// The main file, for snapshots. It stays open, because closing it would release the locks of SQLite.
    file: Arc<File>,
    dir: PathBuf,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Statement {
    sql: String,
    #[serde(default)]
    params: Vec<Value>,
}

impl Sqlite {
    fn open(dir: &Path) -> Result<Self, Cause> {
        fs::create_dir_all(dir)?;
        let mut writer = Connection::open(dir.join("data.db"))?;
        // A commit does not wait for the disk: the log has the statements until `flush`.
        writer.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA fullfsync=ON")?;
        writer.execute_batch(&format!("PRAGMA journal_size_limit=64000000; {CREATE_RECORDS}"))?;
        // The authorizer does not see the functions in a DEFAULT clause, so they are replaced.
        for name in NONDETERMINISTIC.split_whitespace() {
            let refuse = move || rusqlite::Error::UserFunctionError(format!("{name} is not deterministic").into());
            writer.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, move |_| Err::<i64, _>(refuse()))?;
        }
        let has_last_rowid = Arc::new(AtomicBool::new(false));
        let flag = has_last_rowid.clone();
        writer.update_hook(Some(move |_, _: &str, _: &str, rowid| _ = flag.fetch_or(rowid == i64::MAX, Relaxed)))?;
        let mut reader = open_reader(dir)?;
        reader.authorizer(Some(authorize))?;
        let file = File::open(dir.join("data.db"))?.into();
        Ok(Self { reader: reader.into(), writer: writer.into(), has_last_rowid, file, dir: dir.into() })
    }
}

impl Database for Sqlite {
    type Command = Statement;
    type Reply = Result<Rows, String>;

    fn records(&self) -> Result<Vec<Record>, Cause> {
        let writer = lock(&self.writer);
        let mut select = writer.prepare("SELECT key, value FROM raft_records")?;
        Ok(select.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(lock(&self.writer).execute_batch("BEGIN IMMEDIATE")?)
    }

    fn apply(&mut self, statement: Statement) -> Result<Self::Reply, Cause> {
        let mut words = statement.sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        if let Some(word) = words.find(|word| KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(word))) {
            return Ok(Err(format!("{word} is not supported: if it is text, pass it as a parameter")));
        }
        let mut writer = lock(&self.writer);
        writer.execute_batch("SAVEPOINT command")?;
        writer.authorizer(Some(authorize))?;
        let reply = run(&writer, &statement)?;
        writer.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
        let reply = if self.has_last_rowid.swap(false, Relaxed) { Err("the rowid is too high".into()) } else { reply };
        writer.execute_batch(if reply.is_ok() { "RELEASE command" } else { "ROLLBACK TO command; RELEASE command" })?;
        Ok(reply)
    }

    fn commit(&mut self, records: impl Iterator<Item = Record>) -> Result<(), Cause> {
        commit_with(&lock(&self.writer), records)
    }

    /// A checkpoint would skip the sync while a snapshot blocks it. SQLite syncs the main file before it reuses the WAL.
    fn flush(&mut self) -> Result<(), Cause> {
        Ok(File::open(self.dir.join("data.db-wal"))?.sync_all()?)
    }

    /// After a complete checkpoint, the main file has all data. A read transaction then keeps later changes in the WAL.
    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        if lock(&self.writer).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))? {
            return Err("a query blocks the checkpoint".into());
        }
        let frozen = open_reader(&self.dir)?;
        let mut file = self.file.clone();
        frozen.execute_batch("BEGIN; SELECT count(*) FROM raft_records")?;
        Ok(move |out: &mut dyn Write| {
            file.rewind()?;
            io::copy(&mut file, out)?;
            Ok(frozen.execute_batch("COMMIT")?)
        })
    }

    fn restore(&mut self, snapshot: &mut dyn Read, records: impl Iterator<Item = Record>) -> Result<(), Cause> {
        // The copy has a directory of its own, because a crash may leave it there together with its WAL.
        drop(fs::remove_dir_all(self.dir.join("restore")));
        let temporary = tempfile::Builder::new().prefix("restore").rand_bytes(0).tempdir_in(&self.dir)?;
        let path = &temporary.path().join("copy.db");
        io::copy(snapshot, &mut File::create(path)?)?;
        let copy = Connection::open(path)?;
        copy.execute_batch(&format!("PRAGMA synchronous=OFF; BEGIN; {CREATE_RECORDS}; DELETE FROM raft_records"))?;
        commit_with(&copy, records)?;
        // One step replaces the database in one transaction.
        let is_done = Backup::new(&copy, &mut lock(&self.writer))?.step(-1)? == StepResult::Done;
        if is_done { Ok(()) } else { Err("the database is locked".into()) }
    }

    fn clear(&mut self) -> Result<(), Cause> {
        self.restore(&mut io::empty(), std::iter::empty())
    }

    fn checksum(&self) -> Result<u64, Cause> {
        Ok(sqlite_checksum::of_database(&lock(&self.writer))?)
    }

    /// With a WAL, a long query delays no statement.
    fn reader(&self) -> Result<Option<Self>, Cause> {
        Self::open(&self.dir).map(Some)
    }
}

/// The inner error is the same on every server. The outer one, such as a full disk, is not.
fn run(connection: &Connection, Statement { sql, params }: &Statement) -> rusqlite::Result<Result<Rows, String>> {
    use ErrorCode::{AuthorizationForStatementDenied as Denied, ConstraintViolation, TooBig, TypeMismatch, Unknown};
    let params = rusqlite::params_from_iter(params.iter().map(|param| match param {
        Value::Null => Sql::Null,
        Value::Bool(flag) => Sql::from(*flag),
        Value::Number(number) => number.as_i64().map_or(number.as_f64().into(), Sql::Integer),
        other => Sql::Text(other.as_str().map_or_else(|| other.to_string(), String::from)),
    }));
    let to_json = |cell| match cell {
        Sql::Null => Value::Null,
        Sql::Integer(integer) => json!(integer),
        Sql::Real(real) => json!(real),
        Sql::Text(text) => json!(text),
        Sql::Blob(bytes) => json!(bytes),
    };
    let rows = connection.prepare(sql).and_then(|mut statement| {
        let columns = statement.column_count();
        statement.query_map(params, |row| (0..columns).map(|column| row.get(column).map(to_json)).collect())?.collect()
    });
    match rows.as_ref().err().and_then(rusqlite::Error::sqlite_error_code) {
        None | Some(Unknown | Denied | ConstraintViolation | TooBig | TypeMismatch) => {
            Ok(rows.map_err(|error| error.to_string()))
        }
        Some(_) => rows.map(Ok),
    }
}

/// Refuses transactions, PRAGMA, ATTACH, temporary and virtual tables, recursion, and data that differs between servers.
fn authorize(context: AuthContext<'_>) -> Authorization {
    use AuthAction as A;
    let table = match context.action {
        A::Read { table_name: "sqlite_master", column_name: "rootpage" } => return Authorization::Ignore,
        A::Insert { .. } if context.database_name == Some("temp") => return Authorization::Deny,
        A::Read { table_name, .. } | A::Insert { table_name } | A::Update { table_name, .. } => table_name,
        A::Delete { table_name } | A::DropTable { table_name } | A::AlterTable { table_name, .. } => table_name,
        A::CreateIndex { table_name, .. } | A::CreateTrigger { table_name, .. } => table_name,
        A::Select | A::Function { .. } | A::CreateTable { .. } | A::CreateView { .. } | A::Reindex { .. } => "",
        A::DropIndex { .. } | A::DropTrigger { .. } | A::DropView { .. } => "",
        _ => return Authorization::Deny,
    };
    let is_private = table.eq_ignore_ascii_case("raft_records") || table.eq_ignore_ascii_case("dbstat");
    if is_private { Authorization::Deny } else { Authorization::Allow }
}

fn commit_with(connection: &Connection, mut records: impl Iterator<Item = Record>) -> Result<(), Cause> {
    records.try_for_each(|record| connection.execute("REPLACE INTO raft_records VALUES (?, ?)", record).map(drop))?;
    Ok(connection.execute_batch("COMMIT")?)
}

fn open_reader(dir: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(dir.join("data.db"), OpenFlags::SQLITE_OPEN_READ_ONLY)
}

fn lock(connection: &Mutex<Connection>) -> MutexGuard<'_, Connection> {
    connection.lock().unwrap_or_else(PoisonError::into_inner)
}

const CREATE_RECORDS: &str = "CREATE TABLE IF NOT EXISTS raft_records (key INTEGER PRIMARY KEY, value BLOB)";
/// The first three can fail the transaction of the whole batch. EXPLAIN returns page numbers.
const KEYWORDS: [&str; 4] = ["ROLLBACK", "DEFERRED", "AUTOINCREMENT", "EXPLAIN"];
const NONDETERMINISTIC: &str = "random randomblob changes total_changes last_insert_rowid current_date current_time
    current_timestamp date time datetime julianday unixepoch strftime timediff sqlite_version sqlite_source_id
    sqlite_compileoption_get sqlite_compileoption_used fts5_source_id fts3_tokenizer";

type Rows = Vec<Vec<Value>>;
type Server = State<Raft<OnDisk<Sqlite>>>;
type HttpError = (StatusCode, String);

#[tokio::main]
async fn main() -> Result<(), Cause> {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3, or 4 to join")?.parse()?;
    let address = |id| format!("127.0.0.1:750{id}");
    let dir = format!("data/sqlite-{id}");
    let mut options = Options::new(id, [1, 2, 3].map(|id| (id, address(id))), format!("{dir}/log"));
    if let Ok(bytes) = std::env::var("COMPACT_EVERY_BYTES") {
        options.raft.limits.snapshot_every_bytes = Some(bytes.parse()?);
    }
    let options = if id > 3 { options.join(address(id)) } else { options };
    let raft = raft_net_tcp::start(options, OnDisk::new(move || Sqlite::open(dir.as_ref()))).await?;
    let add = async move |raft: Server, UrlPath(id)| raft.add_member(id, &address(id)).await.map_err(failure);
    let routes = Router::new().route("/execute", routing::post(execute)).route("/query", routing::post(query));
    let routes = routes.route("/members/{id}", routing::put(add)).with_state(raft);
    Ok(axum::serve(tokio::net::TcpListener::bind(format!("127.0.0.1:751{id}")).await?, routes).await?)
}

async fn execute(raft: Server, Json(statement): Json<Statement>) -> Result<Json<Rows>, HttpError> {
    raft.write(statement).await.map_err(failure)?.map(Json).map_err(|error| (StatusCode::BAD_REQUEST, error))
}

async fn query(raft: Server, Json(statement): Json<Statement>) -> Result<Json<Rows>, HttpError> {
    let rows = raft.read(|sqlite| block_in_place(|| run(&lock(&sqlite.reader), &statement))).await.map_err(failure)?;
    rows.unwrap_or_else(|error| Err(error.to_string())).map(Json).map_err(|error| (StatusCode::BAD_REQUEST, error))
}

/// After 503 the statement had no effect. After 504 it may have had one.
fn failure(error: Error) -> HttpError {
    let is_unknown = matches!(error, Error::OutcomeUnknown | Error::ReplyLost);
    (if is_unknown { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::SERVICE_UNAVAILABLE }, error.to_string())
}

mod sqlite_checksum;
#[cfg(test)]
#[path = "tests/applications/sqlite.rs"]
mod tests;
