//! SQLite on three servers, behind an HTTP API. Every server accepts statements and queries. All servers must use the same
//! release of SQLite. Pass random numbers and dates as parameters.
//!
//! ```sh
//! cargo run --features sqlite --example sqlite 1      # 2 and 3 in other terminals
//! curl localhost:7511/execute --json '{"sql": "CREATE TABLE notes (text)"}'
//! curl localhost:7512/execute --json '{"sql": "INSERT INTO notes VALUES (?) RETURNING rowid", "params": ["hello"]}'
//! curl localhost:7513/query --json '{"sql": "SELECT * FROM notes"}'      # [["hello"]]
//! cargo run --features sqlite --example sqlite 4      # waits for: curl localhost:7511/members/4 -X PUT
//! ```
//!
//! To begin with an existing file instead, import it on server 1. The others then wait until you add them:
//!
//! ```sh
//! mkdir -p data/sqlite-1 && sqlite3 existing.db '.backup data/sqlite-1/data.db'
//! cargo run --features sqlite --example sqlite 1 import
//! cargo run --features sqlite --example sqlite 1
//! cargo run --features sqlite --example sqlite 2 join      # waits for: curl localhost:7511/members/2 -X PUT
//! ```

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read, Seek as _, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::{Path as UrlPath, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::map_request;
use axum::{Json, Router, routing};
use raft_net_tcp::{Cause, Database, Error, MetadataRow, OnDisk, Options, Raft};
use rusqlite::backup::{Backup, StepResult};
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::{Value as Sql, ValueRef};
use rusqlite::{Connection, ErrorCode, OpenFlags, Row};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use twox_hash::XxHash3_128;

#[tokio::main]
async fn main() -> ExitCode {
    let log = tracing_subscriber::fmt().with_writer(io::stderr);
    // Colour codes would clutter a log file.
    if io::stderr().is_terminal() { log } else { log.with_ansi(false) }.init();
    let Err(error) = serve().await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn serve() -> Result<(), Cause> {
    let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3, or 4 to join")?.parse()?;
    let dir = format!("data/sqlite-{id}");
    let mut options = Options::new(id, [1, 2, 3].map(|id| (id, address(id))), format!("{dir}/log"));
    if let Ok(bytes) = std::env::var("COMPACT_EVERY_BYTES") {
        options.raft.limits.snapshot_every_bytes = Some(bytes.parse()?);
    }
    let options = match std::env::args().nth(2).as_deref() {
        None if id <= 3 => options,
        None | Some("join") => options.join(address(id)),
        Some("import") => return import(options, dir).await,
        Some(other) => return Err(format!("expected import or join, found {other}").into()),
    };
    let raft = raft_net_tcp::start(options, OnDisk::new(move || Sqlite::open(dir.as_ref()))).await?;

    let routes = Router::new()
        .route("/execute", routing::post(execute))
        .route("/query", routing::post(query))
        .route("/members/{id}", routing::put(add_member))
        .layer(map_request(refuse_web_pages))
        .with_state(raft);
    let listener = TcpListener::bind(format!("127.0.0.1:751{id}")).await?;
    Ok(axum::serve(listener, routes).await?)
}

/// Refuses the requests that a browser sends for a web page. Any site can send them, even to the loopback address.
async fn refuse_web_pages(request: Request) -> Result<Request, StatusCode> {
    if request.headers().contains_key(header::ORIGIN) { Err(StatusCode::FORBIDDEN) } else { Ok(request) }
}

/// Makes the existing database in `dir` the state of a new cluster.
async fn import(options: Options, dir: String) -> Result<(), Cause> {
    // A read-only connection could not roll back the journal that an interrupted import may have left.
    check_importable(&Connection::open_with_flags(format!("{dir}/data.db"), OpenFlags::SQLITE_OPEN_READ_WRITE)?)?;
    options.import(OnDisk::new(move || Sqlite::open(dir.as_ref())), &[]).await?;
    println!("imported: start this server, and add the others");
    Ok(())
}

/// Refuses a file that this example cannot replicate.
fn check_importable(existing: &Connection) -> Result<(), Cause> {
    // A restore changes neither the page size nor the encoding of the other servers' files.
    let other_format = "SELECT 1 FROM pragma_page_size, pragma_encoding WHERE page_size != 4096 OR encoding != 'UTF-8'";
    if existing.prepare(other_format)?.exists([])? {
        return Err("the file needs pages of 4096 bytes, and UTF-8: sqlite3 old.db .dump | sqlite3 data.db".into());
    }
    let mut schema = existing.prepare("SELECT sql FROM sqlite_schema WHERE sql NOT NULL")?;
    for sql in schema.query_map([], |row| row.get::<_, String>(0))? {
        let sql = sql?;
        if let Some(word) = find_keyword(&sql, &["ROLLBACK", "DEFERRED"]) {
            return Err(format!("{word} could fail a whole batch: remove it from the schema").into());
        }
        // The word may also be the name or the type of a column.
        if let Some(word) = find_keyword(&sql, &Vec::from_iter(NONDETERMINISTIC.split_whitespace())) {
            eprintln!("warning: statements fail if they call {word}, so pass such values as parameters: {sql}");
        }
    }
    for table in existing.prepare(QUOTED_TABLES)?.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        // This fails for a table without rowids.
        if let Ok(mut last) = existing.prepare(&format!("SELECT 1 FROM {table} WHERE rowid = ?"))
            && last.exists([i64::MAX])?
        {
            return Err(format!("{table} has the highest rowid, after which SQLite chooses random ones").into());
        }
    }
    Ok(())
}

/// Runs a statement on all servers.
async fn execute(raft: Server, Json(statement): Json<Statement>) -> Result<Json<Rows>, HttpError> {
    let reply = raft.write(statement).await.map_err(failure)?;
    reply.map(Json).map_err(bad_request)
}

/// Runs a query on this server. It sees all statements that any server has acknowledged.
async fn query(raft: Server, Json(statement): Json<Statement>) -> Result<Json<Rows>, HttpError> {
    /// There is one connection for queries. The others wait here, where they occupy no thread.
    static READER: Semaphore = Semaphore::const_new(1);
    // The server catches up first, so that concurrent queries share that round trip.
    raft.read(|_| ()).await.map_err(failure)?;
    let _permit = READER.acquire().await;
    let read = |sqlite: &Sqlite| block_in_place(|| run(&lock(&sqlite.reader), &statement));
    let result = raft.read_local(read).await.map_err(failure)?;
    let reply = result.map_err(bad_request)?;
    reply.map(Json).map_err(bad_request)
}

async fn add_member(raft: Server, UrlPath(id): UrlPath<u32>) -> Result<(), HttpError> {
    raft.add_member(id, &address(id)).await.map_err(failure)
}

/// The address at which the other servers reach a server.
fn address(id: u32) -> String {
    format!("127.0.0.1:750{id}")
}

fn bad_request(error: impl ToString) -> HttpError {
    (StatusCode::BAD_REQUEST, error.to_string())
}

/// Maps an error of the cluster to a status. After 503 the statement had no effect. After 504 it may have had one.
fn failure(error: Error) -> HttpError {
    let status = match error {
        Error::OutcomeUnknown | Error::ReplyLost => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, error.to_string())
}

pub(crate) type Rows = Vec<Vec<Value>>;
type Server = State<Raft<OnDisk<Sqlite>>>;
type HttpError = (StatusCode, String);

/// The body of a request, and the command in the log.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Statement {
    pub(crate) sql: String,
    #[serde(default)]
    pub(crate) params: Vec<Value>,
}

/// The database of one server.
pub(crate) struct Sqlite {
    /// Queries have their own connection, so they never see a part of a transaction.
    pub(crate) reader: Mutex<Connection>,
    pub(crate) writer: Mutex<Connection>,
    /// After a row with the highest rowid, SQLite would choose random ones.
    has_last_rowid: Arc<AtomicBool>,
    /// The main file, for snapshots. It stays open, because closing it would release the locks of SQLite.
    file: Arc<File>,
    dir: PathBuf,
}

impl Sqlite {
    pub(crate) fn open(dir: &Path) -> Result<Self, Cause> {
        fs::create_dir_all(dir)?;
        let mut writer = Connection::open(dir.join("data.db"))?;
        // A commit does not wait for the disk: the log has the statements until `flush`.
        writer.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA fullfsync=ON")?;
        writer.execute_batch(&format!("PRAGMA journal_size_limit=64000000; {CREATE_METADATA_TABLE}"))?;

        // The authorizer does not see the functions in a DEFAULT clause, so they are replaced.
        for name in NONDETERMINISTIC.split_whitespace() {
            let refuse = move || rusqlite::Error::UserFunctionError(format!("{name} is not deterministic").into());
            writer.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, move |_| Err::<i64, _>(refuse()))?;
        }
        let has_last_rowid = Arc::new(AtomicBool::new(false));
        let flag = has_last_rowid.clone();
        writer.update_hook(Some(move |_, _: &str, _: &str, rowid| {
            if rowid == i64::MAX {
                flag.store(true, Ordering::Relaxed);
            }
        }))?;

        let mut reader = open_reader(dir)?;
        reader.authorizer(Some(authorize))?;
        let file = File::open(dir.join("data.db"))?.into();
        Ok(Self { reader: reader.into(), writer: writer.into(), has_last_rowid, file, dir: dir.into() })
    }
}

impl Database for Sqlite {
    type Command = Statement;
    type Reply = Result<Rows, String>;

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        let writer = lock(&self.writer);
        let mut select = writer.prepare("SELECT key, value FROM raft_records")?;
        Ok(select.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?)
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(lock(&self.writer).prepare("SELECT 1 FROM sqlite_schema WHERE name != 'raft_records'")?.exists([])?)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(lock(&self.writer).execute_batch("BEGIN IMMEDIATE")?)
    }

    fn apply(&mut self, statement: Statement) -> Result<Self::Reply, Cause> {
        if let Some(word) = find_keyword(&statement.sql, &KEYWORDS) {
            return Ok(Err(format!("{word} is not supported: if it is text, pass it as a parameter")));
        }

        // A statement that fails must not undo the others of its batch.
        let mut writer = lock(&self.writer);
        writer.execute_batch("SAVEPOINT command")?;
        writer.authorizer(Some(authorize))?;
        let reply = run(&writer, &statement)?;
        writer.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;

        let has_last_rowid = self.has_last_rowid.swap(false, Ordering::Relaxed);
        let reply = if has_last_rowid { Err("the rowid is too high".into()) } else { reply };
        writer.execute_batch(if reply.is_ok() { "RELEASE command" } else { "ROLLBACK TO command; RELEASE command" })?;
        Ok(reply)
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        commit_with(&lock(&self.writer), metadata_rows)
    }

    /// Syncs the WAL. A checkpoint would skip the sync while a snapshot blocks it.
    /// SQLite syncs the main file before it reuses the WAL.
    fn flush(&mut self) -> Result<(), Cause> {
        // On Windows, a sync needs the right to write.
        Ok(File::options().write(true).open(self.dir.join("data.db-wal"))?.sync_all()?)
    }

    /// After a complete checkpoint, the main file has all data. A read transaction then keeps later changes in the WAL.
    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        let is_blocked: bool = lock(&self.writer).query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))?;
        if is_blocked {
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

    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause> {
        // The copy has a directory of its own, because a crash may leave it there together with its WAL.
        drop(fs::remove_dir_all(self.dir.join("raft-restore")));
        let temporary = tempfile::Builder::new().prefix("raft-restore").rand_bytes(0).tempdir_in(&self.dir)?;
        let path = &temporary.path().join("copy.db");
        io::copy(snapshot, &mut File::create(path)?)?;
        let copy = Connection::open(path)?;
        copy.execute_batch(&format!(
            "PRAGMA synchronous=OFF; BEGIN; {CREATE_METADATA_TABLE}; DELETE FROM raft_records"
        ))?;
        commit_with(&copy, metadata_rows)?;
        // One step replaces the database in one transaction.
        let is_done = Backup::new(&copy, &mut lock(&self.writer))?.step(-1)? == StepResult::Done;
        if is_done { Ok(()) } else { Err("the database is locked".into()) }
    }

    fn clear(&mut self) -> Result<(), Cause> {
        self.restore(&mut io::empty(), std::iter::empty())
    }

    /// Hashes the schema and the rows, because the files of equal databases differ.
    fn checksum(&self) -> Result<u64, Cause> {
        let writer = lock(&self.writer);
        let mut checksum = hash_rows(&writer, "SELECT name, sql FROM sqlite_schema")?;
        let mut tables = writer.prepare(QUOTED_TABLES)?;
        for table in tables.query_map([], |row| row.get::<_, String>(0))? {
            checksum = checksum.wrapping_add(hash_table(&writer, &table?)?);
        }
        Ok(checksum)
    }

    /// With a WAL, a long query delays no statement.
    fn reader(&self) -> Result<Option<Self>, Cause> {
        Self::open(&self.dir).map(Some)
    }
}

/// Runs a statement. The inner error is the same on every server. The outer one, such as a full disk, is not.
pub(crate) fn run(connection: &Connection, statement: &Statement) -> rusqlite::Result<Result<Rows, String>> {
    match collect_rows(connection, statement) {
        Ok(rows) => Ok(Ok(rows)),
        Err(error) if is_deterministic(&error) => Ok(Err(error.to_string())),
        Err(error) => Err(error),
    }
}

fn collect_rows(connection: &Connection, Statement { sql, params }: &Statement) -> rusqlite::Result<Rows> {
    let mut prepared = connection.prepare(sql)?;
    let columns = prepared.column_count();
    let params = rusqlite::params_from_iter(params.iter().map(to_sql));
    let cells = |row: &Row<'_>| (0..columns).map(|column| row.get(column).map(to_json)).collect();
    prepared.query_map(params, cells)?.collect()
}

fn find_keyword<'a>(sql: &'a str, keywords: &[&str]) -> Option<&'a str> {
    let mut words = sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.find(|word| keywords.iter().any(|keyword| keyword.eq_ignore_ascii_case(word)))
}

fn is_deterministic(error: &rusqlite::Error) -> bool {
    // An error without a code is about the request, such as a wrong number of parameters.
    let Some(code) = error.sqlite_error_code() else { return true };
    matches!(
        code,
        ErrorCode::Unknown
            | ErrorCode::AuthorizationForStatementDenied
            | ErrorCode::ConstraintViolation
            | ErrorCode::TooBig
            | ErrorCode::TypeMismatch
    )
}

fn to_sql(param: &Value) -> Sql {
    match param {
        Value::Null => Sql::Null,
        Value::Bool(flag) => Sql::from(*flag),
        Value::Number(number) => number.as_i64().map_or(number.as_f64().into(), Sql::Integer),
        other => Sql::Text(other.as_str().map_or_else(|| other.to_string(), String::from)),
    }
}

fn to_json(cell: Sql) -> Value {
    match cell {
        Sql::Null => Value::Null,
        Sql::Integer(integer) => json!(integer),
        Sql::Real(real) => json!(real),
        Sql::Text(text) => json!(text),
        Sql::Blob(bytes) => json!(bytes),
    }
}

/// Refuses transactions, PRAGMA, ATTACH, temporary and virtual tables, recursion, and data that differs between servers.
fn authorize(context: AuthContext<'_>) -> Authorization {
    let table = match context.action {
        // Page numbers differ between servers, so they read as NULL.
        AuthAction::Read { table_name: "sqlite_master", column_name: "rootpage" } => return Authorization::Ignore,
        AuthAction::Insert { .. } if context.database_name == Some("temp") => return Authorization::Deny,
        AuthAction::Read { table_name, .. }
        | AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name }
        | AuthAction::DropTable { table_name }
        | AuthAction::AlterTable { table_name, .. }
        | AuthAction::CreateIndex { table_name, .. }
        | AuthAction::CreateTrigger { table_name, .. } => table_name,
        AuthAction::Select
        | AuthAction::Function { .. }
        | AuthAction::CreateTable { .. }
        | AuthAction::CreateView { .. }
        | AuthAction::Reindex { .. }
        | AuthAction::DropIndex { .. }
        | AuthAction::DropTrigger { .. }
        | AuthAction::DropView { .. } => return Authorization::Allow,
        _ => return Authorization::Deny,
    };
    let is_private = table.eq_ignore_ascii_case("raft_records") || table.eq_ignore_ascii_case("dbstat");
    if is_private { Authorization::Deny } else { Authorization::Allow }
}

/// Hashes the rows of a table. It may have no rowid, or a generated column that cannot be computed.
/// These errors are the same on every server.
fn hash_table(connection: &Connection, table: &str) -> rusqlite::Result<u64> {
    for columns in ["rowid, *", "*"] {
        match hash_rows(connection, &format!("SELECT {columns} FROM {table}")) {
            Err(error) if matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown | ErrorCode::TooBig)) => {}
            result => return result,
        }
    }
    Ok(0)
}

/// Adds up the hashes of the rows that a query returns. A sum does not depend on the order of the rows.
fn hash_rows(connection: &Connection, sql: &str) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare(sql)?;
    let columns = statement.column_count();
    let seed = hash(0, sql.as_bytes());
    let hash_row =
        |row: &Row<'_>| (0..columns).try_fold(seed, |seed, column| Ok(hash_cell(seed, row.get_ref(column)?)));
    statement.query_map([], hash_row)?.try_fold(0_u64, |sum, row| Ok(sum.wrapping_add(row?)))
}

fn hash_cell(seed: u64, cell: ValueRef<'_>) -> u64 {
    match cell {
        ValueRef::Null => hash(seed, b"null"),
        ValueRef::Integer(integer) => hash(hash(seed, b"integer"), &integer.to_le_bytes()),
        ValueRef::Real(real) => hash(hash(seed, b"real"), &real.to_le_bytes()),
        ValueRef::Text(text) => hash(hash(seed, b"text"), text),
        ValueRef::Blob(bytes) => hash(hash(seed, b"blob"), bytes),
    }
}

fn hash(seed: u64, bytes: &[u8]) -> u64 {
    XxHash3_128::oneshot_with_seed(seed, bytes) as u64
}

/// Stores the metadata rows of the library in the open transaction, and commits it.
fn commit_with(connection: &Connection, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
    for row in metadata_rows {
        connection.execute("REPLACE INTO raft_records VALUES (?, ?)", row)?;
    }
    Ok(connection.execute_batch("COMMIT")?)
}

fn open_reader(dir: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(dir.join("data.db"), OpenFlags::SQLITE_OPEN_READ_ONLY)
}

pub(crate) fn lock(connection: &Mutex<Connection>) -> MutexGuard<'_, Connection> {
    connection.lock().unwrap_or_else(PoisonError::into_inner)
}

const CREATE_METADATA_TABLE: &str = "CREATE TABLE IF NOT EXISTS raft_records (key INTEGER PRIMARY KEY, value BLOB)";

/// Words that no statement may contain. The first four can fail the transaction of the whole batch. EXPLAIN returns
/// page numbers.
const KEYWORDS: [&str; 5] = ["ROLLBACK", "DEFERRED", "AUTOINCREMENT", "sqlite_sequence", "EXPLAIN"];

/// Functions whose results may differ between servers.
const NONDETERMINISTIC: &str = "random randomblob changes total_changes last_insert_rowid current_date current_time
    current_timestamp date time datetime julianday unixepoch strftime timediff sqlite_version sqlite_source_id
    sqlite_compileoption_get sqlite_compileoption_used fts5_source_id fts3_tokenizer";

const QUOTED_TABLES: &str =
    r#"SELECT format('"%w"', name) FROM sqlite_schema WHERE type = 'table' AND name != 'raft_records'"#;
