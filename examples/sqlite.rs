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
//! (umask 077 && mkdir -p data/sqlite-1 && sqlite3 existing.db '.backup data/sqlite-1/data.db')
//! cargo run --features sqlite --example sqlite 1 import
//! cargo run --features sqlite --example sqlite 1
//! cargo run --features sqlite --example sqlite 2 join      # waits for: curl localhost:7511/members/2 -X PUT
//! ```

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read, Seek as _, Write};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::{Path as UrlPath, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::map_request;
use axum::{Json, Router, routing};
use raft_net_tcp::{Cause, Database, Error, MetadataRow, OnDisk, Options, Raft};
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
    for table in table_names(existing)? {
        let table = quote(&table);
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
    let read = |sqlite: &Sqlite| block_in_place(|| sqlite.query(&statement));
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
    /// Queries have their own connection, so they never see a part of a transaction. The second instance shares it, so
    /// that a restore can reopen it on the new file. It is `None` after a restore has failed to do that.
    pub(crate) reader: Arc<Mutex<Option<Connection>>>,
    /// `None` in the second instance, which only runs queries.
    writer: Option<Writer>,
    dir: PathBuf,
}

/// The connection that changes the database, and the state that is only valid for its file.
struct Writer {
    connection: Mutex<Connection>,
    /// After a row with the highest rowid, SQLite would choose random ones.
    has_last_rowid: Arc<AtomicBool>,
    checksum: Arc<Mutex<RunningChecksum>>,
    /// The main file, for snapshots. It stays open, because closing it would release the locks of SQLite.
    file: Arc<File>,
}

impl Sqlite {
    pub(crate) fn open(dir: &Path) -> Result<Self, Cause> {
        let writer = Writer::open(dir)?;
        let reader = open_for_queries(dir)?;
        Ok(Self { reader: Arc::new(Some(reader).into()), writer: Some(writer), dir: dir.into() })
    }

    /// Runs a query on the committed data.
    pub(crate) fn query(&self, statement: &Statement) -> Result<Result<Rows, String>, Cause> {
        Ok(run(lock(&self.reader).as_ref().ok_or("the database is closed")?, statement)?)
    }

    /// Locks the writer's connection.
    pub(crate) fn connection(&self) -> Result<MutexGuard<'_, Connection>, Cause> {
        Ok(lock(&self.writer()?.connection))
    }

    fn writer(&self) -> Result<&Writer, Cause> {
        Ok(self.writer.as_ref().ok_or("the database is not open for writing")?)
    }
}

impl Writer {
    fn open(dir: &Path) -> Result<Self, Cause> {
        create_private_dir(dir)?;
        finish_restore(dir)?;
        // SQLite would let everybody read a new database, and it gives the WAL the same permissions.
        if !dir.join("data.db").try_exists()? {
            create_private_file(&dir.join("data.db"))?;
        }
        let mut writer = Connection::open(dir.join("data.db"))?;
        // A commit does not wait for the disk: the log has the statements until `flush`.
        writer.execute_batch("PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA fullfsync=ON")?;
        // A snapshot is a copy of the file, so deleted rows would otherwise end up in backups.
        writer.execute_batch("PRAGMA secure_delete=ON")?;
        writer.execute_batch(&format!("PRAGMA journal_size_limit=64000000; {CREATE_METADATA_TABLE}"))?;

        // The authorizer does not see the functions in a DEFAULT clause, so they are replaced.
        for name in NONDETERMINISTIC.split_whitespace() {
            let refuse = move || rusqlite::Error::UserFunctionError(format!("{name} is not deterministic").into());
            writer.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, move |_| Err::<i64, _>(refuse()))?;
        }
        let has_last_rowid = Arc::new(AtomicBool::new(false));
        let checksum = Arc::new(Mutex::new(RunningChecksum::default()));
        let flag = has_last_rowid.clone();
        let hashes = checksum.clone();
        writer.update_hook(Some(move |_, _: &str, table: &str, rowid| {
            lock(&hashes).row_changed(table, rowid);
            if rowid == i64::MAX {
                flag.store(true, Ordering::Relaxed);
            }
        }))?;

        let file = File::open(dir.join("data.db"))?.into();
        Ok(Self { connection: writer.into(), has_last_rowid, checksum, file })
    }
}

impl Database for Sqlite {
    type Command = Statement;
    type Reply = Result<Rows, String>;

    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause> {
        let writer = self.connection()?;
        let mut select = writer.prepare("SELECT key, value FROM raft_records")?;
        Ok(select.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?)
    }

    fn has_data(&self) -> Result<bool, Cause> {
        Ok(self.connection()?.prepare("SELECT 1 FROM sqlite_schema WHERE name != 'raft_records'")?.exists([])?)
    }

    fn begin(&mut self) -> Result<(), Cause> {
        Ok(self.connection()?.execute_batch("BEGIN IMMEDIATE")?)
    }

    fn apply(&mut self, statement: Statement) -> Result<Self::Reply, Cause> {
        if let Some(word) = find_keyword(&statement.sql, &KEYWORDS) {
            return Ok(Err(format!("{word} is not supported: if it is text, pass it as a parameter")));
        }

        // A statement that fails must not undo the others of its batch.
        let mut writer = self.connection()?;
        writer.execute_batch("SAVEPOINT command")?;
        writer.authorizer(Some(authorize))?;
        let reply = run(&writer, &statement)?;
        writer.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;

        let has_last_rowid = self.writer()?.has_last_rowid.swap(false, Ordering::Relaxed);
        let reply = if has_last_rowid { Err("the rowid is too high".into()) } else { reply };
        writer.execute_batch(if reply.is_ok() { "RELEASE command" } else { "ROLLBACK TO command; RELEASE command" })?;
        Ok(reply)
    }

    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause> {
        commit_with(&*self.connection()?, metadata_rows)
    }

    /// Syncs the WAL. A checkpoint would skip the sync while a snapshot blocks it.
    /// SQLite syncs the main file before it reuses the WAL.
    fn flush(&mut self) -> Result<(), Cause> {
        // On Windows, a sync needs the right to write.
        Ok(File::options().write(true).open(self.dir.join("data.db-wal"))?.sync_all()?)
    }

    /// After a complete checkpoint, the main file has all data. A read transaction then keeps later changes in the WAL.
    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause> {
        let is_blocked: bool = self.connection()?.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get(0))?;
        if is_blocked {
            return Err("a query blocks the checkpoint".into());
        }
        let frozen = open_reader(&self.dir)?;
        let mut file = self.writer()?.file.clone();
        frozen.execute_batch("BEGIN; SELECT count(*) FROM raft_records")?;
        Ok(move |out: &mut dyn Write| {
            file.rewind()?;
            io::copy(&mut file, out)?;
            Ok(frozen.execute_batch("COMMIT")?)
        })
    }

    /// Builds the new database in a file of its own, and renames it into place. Copying it into the open database
    /// would write it twice more, to the WAL and then to the main file.
    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause> {
        // The copy has a directory of its own, because a crash may leave it there together with its WAL.
        drop(fs::remove_dir_all(self.dir.join("raft-restore")));
        let temporary = tempfile::Builder::new().prefix("raft-restore").rand_bytes(0).tempdir_in(&self.dir)?;
        let path = temporary.path().join("copy.db");
        write_copy(&path, snapshot, metadata_rows)?;

        // Queries wait from here on. A snapshot that is still being written keeps the old file open and finishes with it.
        let mut reader = lock(&self.reader);
        *reader = None;
        self.writer = None;
        // This rename commits the restore. `Writer::open` does the rest, either now or after a crash.
        fs::rename(&path, self.dir.join("restored.db"))?;
        self.writer = Some(Writer::open(&self.dir)?);
        *reader = Some(open_for_queries(&self.dir)?);
        Ok(())
    }

    fn clear(&mut self) -> Result<(), Cause> {
        self.restore(&mut io::empty(), std::iter::empty())
    }

    /// Hashes the schema and the rows, because the files of equal databases differ.
    fn checksum(&self) -> Result<u64, Cause> {
        let connection = self.connection()?;
        Ok(lock(&self.writer()?.checksum).update(&connection)?)
    }

    /// With a WAL, a long query delays no statement.
    fn reader(&self) -> Result<Option<Self>, Cause> {
        Ok(Some(Self { reader: self.reader.clone(), writer: None, dir: self.dir.clone() }))
    }
}

/// Writes a snapshot and its metadata rows to a new file, which is durable and needs no WAL when this returns.
fn write_copy(
    path: &Path,
    snapshot: &mut dyn Read,
    metadata_rows: impl Iterator<Item = MetadataRow>,
) -> Result<(), Cause> {
    let mut file = create_private_file(path)?;
    let mut chunk = Vec::new();
    while snapshot.take(SYNC_EVERY_BYTES).read_to_end(&mut chunk)? > 0 {
        file.write_all(&chunk)?;
        file.sync_data()?;
        chunk.clear();
    }

    // Without a journal, the rows go straight to the file. A crash discards the whole copy anyway.
    let copy = Connection::open(path)?;
    copy.execute_batch("PRAGMA synchronous=OFF; PRAGMA journal_mode=OFF")?;
    copy.execute_batch(&format!("BEGIN; {CREATE_METADATA_TABLE}; DELETE FROM raft_records"))?;
    commit_with(&copy, metadata_rows)?;
    Ok(file.sync_all()?)
}

/// Creates a file that only its owner can use. On Windows, it inherits the permissions of its directory.
fn create_private_file(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(path)
}

/// Like [`create_private_file`], for a directory and its parents, unless they exist.
fn create_private_dir(path: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(path)
}

/// Replaces the database by `restored.db`, if a restore has left that file. It is safe to repeat after a crash.
///
/// A rename alone is not enough, because SQLite would apply the old database's WAL to the new file. The WAL has
/// committed transactions, however, so it may only be removed once `restored.db` is durable.
fn finish_restore(dir: &Path) -> io::Result<()> {
    let restored = dir.join("restored.db");
    if !restored.try_exists()? {
        return Ok(());
    }
    sync_directory(dir)?;
    for name in ["data.db", "data.db-wal", "data.db-shm"] {
        match fs::remove_file(dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    sync_directory(dir)?;
    fs::rename(restored, dir.join("data.db"))?;
    // If `restored.db` came back after a power failure, the next start would remove the new WAL.
    sync_directory(dir)
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    // Windows cannot open a directory in this way.
    if cfg!(windows) { Ok(()) } else { File::open(dir)?.sync_all() }
}

/// Runs a statement. The inner error is the same on every server. The outer one, such as a full disk, is not.
fn run(connection: &Connection, statement: &Statement) -> rusqlite::Result<Result<Rows, String>> {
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

/// The sum of the hashes of all rows. It keeps partial sums, so that it only has to hash the rows near a change again.
///
/// The partial sums are in memory, so a server hashes all its data after each start and each restore. In between, each
/// checksum also hashes one unchanged range per table again, which eventually reveals damage anywhere in the file.
#[derive(Default)]
struct RunningChecksum {
    /// SQLite's counters for schema changes and for commits of other connections. The update hook reports neither.
    versions: [i64; 2],
    tables: HashMap<String, RowRanges>,
}

impl RunningChecksum {
    fn row_changed(&mut self, table: &str, rowid: i64) {
        if let Some(ranges) = self.tables.get_mut(table) {
            ranges.row_changed(rowid);
        }
    }

    /// Brings the partial sums up to date, and returns the checksum.
    fn update(&mut self, connection: &Connection) -> rusqlite::Result<u64> {
        let version = |name| connection.pragma_query_value(None, name, |row| row.get(0));
        let versions = [version("schema_version")?, version("data_version")?];
        if versions != self.versions {
            *self = Self { versions, tables: HashMap::new() };
        }

        let mut checksum = hash_rows(connection, "SELECT name, sql FROM sqlite_schema")?;
        for table in table_names(connection)? {
            let hash = match self.sum_of_ranges(connection, &table) {
                Ok(Some(hash)) => hash,
                // A full scan gives the same sum, and can tell a row that cannot be computed from an I/O error.
                Ok(None) | Err(_) => hash_table(connection, &quote(&table))?,
            };
            checksum = checksum.wrapping_add(hash);
        }
        Ok(checksum)
    }

    /// Returns `None` if the update hook does not report the changes of this table.
    fn sum_of_ranges(&mut self, connection: &Connection, table: &str) -> rusqlite::Result<Option<u64>> {
        if !connection.prepare(HAS_REPORTED_ROWIDS)?.exists([table])? {
            return Ok(None);
        }
        let ranges = self.tables.entry(table.into()).or_insert_with(RowRanges::new);
        let table = quote(table);
        let mut sum = ranges.update(connection, &table)?;

        // The hook reports every new or changed row, but not every row that disappears: it misses the rows that REPLACE
        // deletes, a DELETE without WHERE, and the old rowid after an UPDATE. Each of these leaves too many rows in the
        // sum. Counting is much faster than hashing, because it decodes no row.
        if sum.rows != connection.query_row(&format!("SELECT count(*) FROM {table}"), [], |row| row.get::<_, i64>(0))? {
            *ranges = RowRanges::new();
            sum = ranges.update(connection, &table)?;
        }
        Ok(Some(sum.hash))
    }
}

/// Divides a table into ranges of rowids. Each range extends from its key to the next one, and the first key is
/// `i64::MIN`. A range has no sum if one of its rows has changed since it was hashed.
struct RowRanges {
    sums: BTreeMap<i64, Option<RowSum>>,
    /// The key of the range that was last hashed again as a check.
    checked: i64,
}

#[derive(Default)]
struct RowSum {
    rows: i64,
    hash: u64,
}

impl RowRanges {
    fn new() -> Self {
        Self { sums: [(i64::MIN, None)].into(), checked: i64::MIN }
    }

    fn row_changed(&mut self, rowid: i64) {
        if let Some((_, sum)) = self.sums.range_mut(..=rowid).next_back() {
            *sum = None;
        }
    }

    /// Returns the key of the range after this one.
    fn next_key(&self, key: i64) -> Option<i64> {
        self.sums.range((Bound::Excluded(key), Bound::Unbounded)).next().map(|(next, _)| *next)
    }

    /// Hashes the changed ranges and the next one to check, splits the long ones, and returns the table's sum.
    fn update(&mut self, connection: &Connection, table: &str) -> rusqlite::Result<RowSum> {
        self.checked = self.next_key(self.checked).unwrap_or(i64::MIN);
        self.row_changed(self.checked);

        let all_rows = format!("SELECT rowid, * FROM {table}");
        let seed = hash(0, all_rows.as_bytes());
        let mut select = connection.prepare(&format!("{all_rows} WHERE rowid BETWEEN ? AND ? ORDER BY rowid"))?;
        let changed = Vec::from_iter(self.sums.iter().filter(|(_, sum)| sum.is_none()).map(|(first, _)| *first));
        for first in changed {
            let last = self.next_key(first).map_or(i64::MAX, |next| next - 1);
            let mut parts = Vec::new();
            let mut start = first;
            let mut sum = RowSum::default();
            let mut rows = select.query([first, last])?;
            while let Some(row) = rows.next()? {
                if sum.rows == RANGE_ROWS_MAX {
                    parts.push((start, Some(std::mem::take(&mut sum))));
                    start = row.get(0)?;
                }
                sum.add(&RowSum { rows: 1, hash: hash_row(seed, row)? });
            }
            // The range only counts as hashed once all its rows have been read without an error.
            self.sums.extend(parts);
            self.sums.insert(start, Some(sum));
        }

        // An empty range becomes a part of the previous one.
        self.sums.retain(|first, sum| *first == i64::MIN || sum.as_ref().is_some_and(|sum| sum.rows > 0));
        let mut total = RowSum::default();
        self.sums.values().flatten().for_each(|sum| total.add(sum));
        Ok(total)
    }
}

impl RowSum {
    const fn add(&mut self, other: &Self) {
        self.rows += other.rows;
        self.hash = self.hash.wrapping_add(other.hash);
    }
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
    let seed = hash(0, sql.as_bytes());
    statement.query_map([], |row| hash_row(seed, row))?.try_fold(0_u64, |sum, row| Ok(sum.wrapping_add(row?)))
}

fn hash_row(seed: u64, row: &Row<'_>) -> rusqlite::Result<u64> {
    (0..row.as_ref().column_count()).try_fold(seed, |seed, column| Ok(hash_cell(seed, row.get_ref(column)?)))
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

fn open_for_queries(dir: &Path) -> rusqlite::Result<Connection> {
    let mut reader = open_reader(dir)?;
    reader.authorizer(Some(authorize))?;
    Ok(reader)
}

fn table_names(connection: &Connection) -> rusqlite::Result<Vec<String>> {
    let mut select =
        connection.prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name != 'raft_records'")?;
    select.query_map([], |row| row.get(0))?.collect()
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const CREATE_METADATA_TABLE: &str = "CREATE TABLE IF NOT EXISTS raft_records (key INTEGER PRIMARY KEY, value BLOB)";

/// Words that no statement may contain. The first four can fail the transaction of the whole batch. EXPLAIN returns
/// page numbers.
const KEYWORDS: [&str; 5] = ["ROLLBACK", "DEFERRED", "AUTOINCREMENT", "sqlite_sequence", "EXPLAIN"];

/// Functions whose results may differ between servers.
const NONDETERMINISTIC: &str = "random randomblob changes total_changes last_insert_rowid current_date current_time
    current_timestamp date time datetime julianday unixepoch strftime timediff sqlite_version sqlite_source_id
    sqlite_compileoption_get sqlite_compileoption_used fts5_source_id fts3_tokenizer";

/// Returns a row if the update hook reports the changes of the table `?1`, and no column hides its rowids.
const HAS_REPORTED_ROWIDS: &str = "SELECT 1 FROM pragma_table_list(?1)
    WHERE type = 'table' AND NOT wr AND name NOT GLOB 'sqlite_*'
    AND NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1) WHERE name = 'rowid' COLLATE NOCASE)";

/// A change makes the checksum hash up to this many rows again. Each range takes about 64 bytes of memory.
const RANGE_ROWS_MAX: i64 = 256;

/// A restore syncs its copy in small steps, because one long sync would stall every log on the same disk.
const SYNC_EVERY_BYTES: u64 = 4 << 20;
