//! Replicates the content of an embedded database, such as SQLite or redb.
//!
//! A state in memory is rebuilt from a snapshot and the log at each start. A database survives a restart, so the server
//! must know exactly which entries it contains. Otherwise it would apply entries twice after a crash, or lose them
//! (fault S12). The library therefore stores its position in the log in *metadata rows* of the same database, and
//! commits them in the same transaction as the data.
//!
//! The user implements [`Database`]. [`OnDisk`] turns it into a state machine: it begins the transactions, and keeps
//! the sessions of remote clients.
//!
//! Most methods of a state machine cannot return an error. So [`Connection`] stores the first error of the database.
//! The server finds it through [`DurableState::failure`], and halts.

use std::error::Error;
use std::fmt;
use std::io::{Read, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{DatabaseError, DecodeError, RestoreError, SnapshotError};
use raft_core::machine::{
    CommandNeeds, DatabaseContent, DurableState, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions,
};
use raft_core::{Digest, LogIndex, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::command_digest::{self, CommandDigest};
use super::encoding::{NO_REPLY, limit_reply};
use super::{LogPosition, Queries};
use crate::codec;
use crate::session::{SessionLimits, SessionTable, WriteKind};
use crate::value::receive;

mod metadata;

use metadata::{Head, SessionSlots};

/// An error of a [`Database`], a storage or a transport. `downcast_ref` returns the original type.
pub type Cause = Box<dyn Error + Send + Sync>;

/// A key, and the value that a [`Database`] stores under it for the library.
pub type MetadataRow = (u32, Vec<u8>);

/// A replicated type whose state is in its own database, and may be larger than the memory. [`OnDisk`] runs it.
///
/// Each command is applied exactly once, also across crashes, because the database stores the library's
/// [`MetadataRow`]s in the same transaction as the data. They have the position in the log, and the sessions of remote
/// clients. The library calls:
///
/// ```text
///   at the start                  metadata_rows; then has_data, if there are none
///   for each transaction          begin; then migrate, advance, before_apply and apply; then commit
///   before the log is compacted   flush
///   for a new or lagging server   snapshot on the leader, restore on that server
///   for a backup                  checksum and snapshot
///   before an activation          flush, begin and migrate; then it drops the database, and opens it again
/// ```
///
/// # Contract
///
/// 1. `migrate`, `advance` and `apply` are deterministic, as for an [`Application`](super::Application).
/// 2. They change the database only within the transaction. A crash keeps all of a transaction or none of it. Dropping
///    the database, as after a panic, rolls an open transaction back.
/// 3. A failure that is the same on every server, such as a violated constraint, is a reply. Any other one, such as a
///    full disk, is an `Err`. That halts the server, and names the step, which `RAFT_SKIP` can skip if it fails
///    everywhere.
/// 4. A new database has the same content on every server, in the schema of version 1.
///
/// A read may run between `begin` and `commit`, so give reads a connection of their own. Commands wait for a read,
/// unless there is a [`reader`](Self::reader).
///
/// The server calls these methods, and answers remote queries, on threads that may block. So they can wait for an async
/// driver with Tokio's `Handle::block_on`, except on virtual time. The closure of a read runs on its caller's thread,
/// and must not wait for such a driver: return the pool from it, and close the pool when the database is dropped.
///
/// `raft_suite::database` checks this contract.
///
/// # Example
///
/// `examples/sqlite.rs` in the repository is a complete service. `docs/library/databases.md` explains each method, and
/// has the code for an async driver such as sqlx.
pub trait Database: Sized + Send + Sync + 'static {
    /// A change.
    type Command: Serialize + DeserializeOwned;
    /// The result of a change.
    type Reply: Serialize + DeserializeOwned;

    /// See [`Application::VERSION`](super::Application::VERSION).
    const VERSION: u32 = 1;

    /// See [`Application::OLDEST_VERSION`](super::Application::OLDEST_VERSION).
    const OLDEST_VERSION: u32 = 1;

    /// See [`Application::QUERIES`](super::Application::QUERIES).
    const QUERIES: Queries<Self> = Queries::NONE;

    /// Returns all stored metadata rows, in any order. A new database has none.
    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause>;

    /// Whether the database has any data that a new one lacks, such as rows from before it was replicated. A schema or
    /// rows that each new database gets do not count. Called only if there are no metadata rows.
    ///
    /// A server refuses to start on such data, because the other servers lack them. Import them instead.
    fn has_data(&self) -> Result<bool, Cause>;

    /// Begins a transaction.
    fn begin(&mut self) -> Result<(), Cause>;

    /// Applies a committed command, within the transaction.
    fn apply(&mut self, command: Self::Command) -> Result<Self::Reply, Cause>;

    /// Inserts or replaces these metadata rows within the transaction, and commits it. This need not wait for the disk:
    /// the log has the commands. A power failure may undo the last transactions.
    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause>;

    /// Waits until all committed transactions survive a power failure.
    fn flush(&mut self) -> Result<(), Cause>;

    /// Freezes the committed content, for example by a read transaction, and returns a function that writes it. That
    /// function runs on another thread, while commands are applied. The library takes only one snapshot at a time.
    ///
    /// A backup contains all that the function writes, so leave out deleted data. The metadata rows aren't needed
    /// either, and they hold the latest replies to remote clients.
    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause>;

    /// Replaces all data by a snapshot, and inserts or replaces these metadata rows. A crash must keep either the old
    /// data with the old metadata rows, or the new data with the new ones.
    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause>;

    /// Atomically returns to the content of a new database, without metadata rows. A server calls this when it has
    /// discarded its damaged log, and copies the state from the others. A host calls it to delete a group.
    fn clear(&mut self) -> Result<(), Cause>;

    /// Opens a second instance on the same data, after each `open`. It gets all reads and queries, which then run
    /// beside commands, so that a slow read delays no write. The library calls none of this trait's methods on it. Default:
    /// there is none, so commands wait for reads.
    ///
    /// It must see each `commit` and `restore` as a whole, at the latest when that has returned. The data may change
    /// during a read, so a read of several steps needs a read transaction. Give it connections of its own: it may be
    /// dropped while the first instance has a transaction open.
    fn reader(&self) -> Result<Option<Self>, Cause> {
        Ok(None)
    }

    /// Returns a hash of the data, by which the servers compare their databases. Default: 0, so that only the commands
    /// and their replies are compared.
    ///
    /// It includes the changes of the open transaction, but not the metadata rows or the layout of the files. Raise
    /// [`VERSION`](Self::VERSION) when you add or change it. Commands wait for it, so a large database should store a
    /// sum of the hashes of its rows, and update that with each change. An error stops only this server, and does not
    /// count as a difference.
    fn checksum(&self) -> Result<u64, Cause> {
        Ok(0)
    }

    /// See [`Application::before_apply`](super::Application::before_apply). Called within the transaction.
    fn before_apply(&mut self, position: LogPosition) -> Result<(), Cause> {
        let _ = position;
        Ok(())
    }

    /// See [`Application::version_of`](super::Application::version_of).
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        Self::VERSION
    }

    /// See [`Application::migrate`](super::Application::migrate). Change the schema here, not when the database is
    /// opened, and only within the transaction: that of the dry run is rolled back.
    fn migrate(&mut self, version: u32) -> Result<(), Cause> {
        let _ = version;
        Ok(())
    }

    /// See [`Application::advance`](super::Application::advance).
    fn advance(&mut self, time: LogTime) -> Result<(), Cause> {
        let _ = time;
        Ok(())
    }

    /// See [`Application::next_deadline`](super::Application::next_deadline). Called outside of a transaction: at the
    /// start, and after each `commit` and `restore`, unless the timers are suspended. A panic counts as a timer that is
    /// due.
    fn next_deadline(&self) -> Result<Option<Duration>, Cause> {
        Ok(None)
    }

    /// See [`Application::size`](super::Application::size). Called like [`next_deadline`](Self::next_deadline). It must
    /// decrease after deletes, so do not count the free pages of a file.
    fn size(&self) -> Result<Option<u64>, Cause> {
        Ok(None)
    }

    /// See [`Application::may_grow`](super::Application::may_grow).
    fn may_grow(command: &Self::Command) -> bool {
        let _ = command;
        true
    }
}

/// The state machine of a [`Database`], with client sessions. Its commands are
/// encoded as for [`Sessions`](crate::session::Sessions).
pub struct OnDisk<D> {
    /// The user's function that opens or creates the database.
    open: Arc<dyn Fn() -> Result<D, Cause> + Send + Sync>,
    connection: Connection<D>,
    /// A hash of all applied commands and their replies.
    command_digest: CommandDigest,
    /// The current sessions, including the changes of the open transaction.
    sessions: SessionTable,
    /// The sessions as the metadata rows have them, so that a commit writes only those that have changed.
    stored_sessions: SessionSlots,
}

/// The user's database, or the reason why there is none.
enum Connection<D> {
    /// The database has not been opened yet.
    Closed,
    Open {
        database: D,
        /// Whether `begin` has been called since the last commit.
        is_in_transaction: bool,
        /// The first error of a read. A read has only `&self`, so it cannot drop the database. The next `call` does
        /// that.
        read_error: OnceLock<DatabaseError>,
    },
    /// The database has returned this error, and was dropped. That rolls its transaction back.
    Failed(DatabaseError),
}

impl<D: Database> OnDisk<D> {
    /// Creates the state machine without opening the database.
    ///
    /// `open` opens or creates the database. The server calls it several times: to check the database, to start, after
    /// a dry run, and after a repair of its log. It drops the previous instance first.
    pub fn new(open: impl Fn() -> Result<D, Cause> + Send + Sync + 'static) -> Self {
        Self::closed(Arc::new(open))
    }

    /// Returns another state machine for the same database, which has not opened it yet.
    #[must_use]
    #[doc(hidden)]
    pub fn unopened(&self) -> Self {
        Self::closed(self.open.clone())
    }

    /// Returns the database; `None` before it is opened, and after an error.
    #[must_use]
    pub const fn database(&self) -> Option<&D> {
        if let Connection::Open { database, .. } = &self.connection { Some(database) } else { None }
    }

    /// Opens the [reader](Database::reader) of the database, and wraps it in a state machine that serves only reads.
    /// Returns `None` if the database is not open, or has no reader.
    pub(crate) fn open_reader(&self) -> Result<Option<Self>, DatabaseError> {
        let Some(database) = self.database() else { return Ok(None) };
        let reader = D::reader(database).map_err(DatabaseError::new)?;
        Ok(reader.map(|reader| Self { connection: Connection::new(reader), ..self.unopened() }))
    }

    fn closed(open: Arc<dyn Fn() -> Result<D, Cause> + Send + Sync>) -> Self {
        let command_digest = CommandDigest::new();
        let sessions = SessionTable::new(SessionLimits::default());
        let stored_sessions = SessionSlots::default();
        Self { open, connection: Connection::Closed, command_digest, sessions, stored_sessions }
    }

    /// Loads the sessions and the command digest from the metadata rows. Returns the content of the database.
    fn load(&mut self) -> Result<DatabaseContent, DatabaseError> {
        let loaded = self.connection.call(|database| Ok(metadata::decode(database.metadata_rows()?)?))?;
        let (head, sessions, stored_sessions) = loaded;
        self.sessions = sessions;
        self.stored_sessions = stored_sessions;
        if let Some(head) = head {
            self.command_digest.hash = head.command_digest;
            Ok(DatabaseContent::Replicated(head.position))
        } else if self.connection.call(|database| database.has_data())? {
            // Only an import continues with such a database.
            self.command_digest = CommandDigest::of_import();
            Ok(DatabaseContent::Unreplicated)
        } else {
            self.command_digest = CommandDigest::new();
            Ok(DatabaseContent::Empty)
        }
    }

    /// Freezes the content of the database, and returns a snapshot of it with these sessions.
    fn freeze(&self, sessions: &SessionTable) -> FrozenState {
        // This method cannot fail, so an error is returned when the snapshot is written.
        let write = match self.database() {
            Some(database) if self.failure().is_none() => D::snapshot(database),
            _ => Err(Cause::from("the database is not open")),
        };
        let frozen = FrozenState::stream(move |out| {
            write.and_then(|write| write(out)).map_err(|cause| SnapshotError::Failed { what: cause.to_string() })
        });

        // The snapshot has three parts: the sessions, the command digest, and the user's data.
        sessions.prepend_to(crate::state::with_header(frozen, &self.command_digest.hash))
    }

    /// Returns the rows of the changed sessions, and the head row with `position`. They count as stored from now on, so
    /// the caller must write them.
    fn changed_metadata_rows(&mut self, position: &[u8]) -> impl Iterator<Item = MetadataRow> + use<D> {
        let mut changed = self.stored_sessions.changes(&mut self.sessions);
        changed.push(Head::to_row(position, self.command_digest.hash, &self.sessions, &self.stored_sessions));
        changed.into_iter()
    }
}

impl<D: Database> Connection<D> {
    const fn new(database: D) -> Self {
        Self::Open { database, is_in_transaction: false, read_error: OnceLock::new() }
    }

    /// Returns the first error of the database, if there was one.
    fn failure(&self) -> Option<DatabaseError> {
        match self {
            Self::Closed => None,
            Self::Open { read_error, .. } => read_error.get().cloned(),
            Self::Failed(error) => Some(error.clone()),
        }
    }

    /// Runs `read` on the database. Returns `None` if the database is not open, or if `read` fails. That error becomes
    /// the [failure](Self::failure).
    fn read<R>(&self, read: impl FnOnce(&D) -> Result<R, Cause>) -> Option<R> {
        let Self::Open { database, read_error, .. } = self else { return None };
        match read(database) {
            Ok(result) => Some(result),
            Err(cause) => {
                // An earlier error stays.
                _ = read_error.set(DatabaseError::new(cause));
                None
            }
        }
    }

    /// Returns the checksum of the data. If it cannot be read, all bits are set. That means "unknown" in a digest, so
    /// that an I/O error does not count as a diverged state.
    fn checksum(&self) -> u128 {
        self.read(D::checksum).map_or(u128::MAX, u128::from)
    }

    /// Runs `call` on the database, unless that has failed before. Any error drops the database, and all later calls
    /// return the same error.
    fn call<R>(&mut self, call: impl FnOnce(&mut D) -> Result<R, Cause>) -> Result<R, DatabaseError> {
        let error = match (self.failure(), &mut *self) {
            (Some(error), _) => error,
            (None, Self::Open { database, .. }) => match call(database) {
                Ok(result) => return Ok(result),
                Err(cause) => DatabaseError::new(cause),
            },
            // The server opens the database before any change, so this is a mistake of the caller. It counts as a
            // failure, because the change would otherwise be lost unnoticed.
            (None, _) => DatabaseError::new("it is not open"),
        };

        // The transaction may contain a part of a command. Dropping the database rolls it back.
        *self = Self::Failed(error.clone());
        Err(error)
    }

    /// Like [`call`](Self::call), but within a transaction. Begins one if none is open.
    fn change<R>(&mut self, change: impl FnOnce(&mut D) -> Result<R, Cause>) -> Result<R, DatabaseError> {
        let was_in_transaction = self.set_in_transaction(true);
        if !was_in_transaction {
            self.call(D::begin)?;
        }
        self.call(change)
    }

    /// Records whether a transaction is open, and returns the previous value. Returns `false` without an open database.
    const fn set_in_transaction(&mut self, value: bool) -> bool {
        if let Self::Open { is_in_transaction, .. } = self {
            std::mem::replace(is_in_transaction, value)
        } else {
            false
        }
    }
}

/// Most of these methods cannot return an error of the database. The connection stores it, and
/// [`DurableState::failure`] reports it.
impl<D: Database> StateMachine for OnDisk<D> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        let apply = |command| {
            let applied = self.connection.change(|database| {
                database.before_apply((*at).into())?;
                database.apply(command)
            });
            applied.ok()
        };
        // The sessions filter out retries. The command digest decodes the operation, and encodes the reply.
        self.sessions.apply(at, command, |operation, kind| {
            let reply = self.command_digest.apply(operation, apply);
            match kind {
                WriteKind::InSession => limit_reply(reply),
                WriteKind::Direct => reply,
            }
        })
    }

    fn skip(&mut self, at: &Position, command: &[u8]) {
        // Only the session records the skip. The database is not told of it.
        self.sessions.skip(at, command, |_| ());
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.database().map_or(Bytes::from_static(NO_REPLY), |database| D::QUERIES.answer(database, query))
    }

    fn snapshot(&self) -> FrozenState {
        self.freeze(&self.sessions)
    }

    /// Takes a snapshot, which has none of the deleted data that is still in the log. It omits the stored replies,
    /// which may repeat such data too, and which the digest doesn't cover.
    fn backup(&self) -> Option<(Digest, FrozenState)> {
        Some((self.digest(), self.freeze(&self.sessions.without_replies())))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let sessions = SessionTable::read(snapshot)?;
        self.command_digest.hash = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        self.sessions = sessions;

        // The stored rows describe the old state. Every restored session counts as changed, and gets a new slot.
        self.stored_sessions = SessionSlots::default();
        let metadata_rows = self.changed_metadata_rows(snapshot.position());
        let restored = self.connection.call(|database| database.restore(snapshot, metadata_rows));
        restored.map_err(|error| RestoreError::new(error.what))
    }

    fn digest(&self) -> Digest {
        // Before its first command, a database may not be migrated yet, so it may lack the schema that `checksum`
        // reads.
        let checksum = if self.command_digest.is_empty() { 0 } else { self.connection.checksum() };
        // Opening a session is no command of the database, so the command digest misses it. The XOR adds the number of
        // opened sessions, so that servers which disagree about it have different digests.
        command_digest::digest(self.command_digest.hash ^ u128::from(self.sessions.opened()), checksum)
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        SessionTable::check_command(command, |operation| Ok(receive::needs_of(operation, D::version_of, D::may_grow)?))
    }

    fn claim_command(command: &mut [u8], client: u64, fingerprint: u32) -> bool {
        crate::session::command::claim_session(command, client, fingerprint)
    }

    fn usage(&self) -> MachineUsage {
        let mut usage = MachineUsage::default();
        usage.size = self.connection.read(D::size).flatten();
        usage
    }

    fn versions(&self) -> Versions {
        Versions { oldest: D::OLDEST_VERSION, newest: D::VERSION }
    }

    fn migrate(&mut self, version: u32) {
        drop(self.connection.change(|database| database.migrate(version)));
    }

    fn adopt_new_rules(&mut self) {
        self.sessions.raise_limit();
    }

    fn dry_run(&mut self, migrate: &mut dyn FnMut(&mut dyn StateMachine)) {
        // Closing a database may lose the commits that are not durable. After an error, the server halts.
        if self.flush().is_err() {
            return;
        }
        migrate(self);

        // Dropping the database rolls the transaction back. This also forgets an error of the migration.
        self.connection = Connection::Closed;
        if let Err(error) = DurableState::open(self) {
            self.connection = Connection::Failed(error);
        }
    }

    fn advance(&mut self, _index: LogIndex, time: LogTime) {
        drop(self.connection.change(|database| database.advance(time)));
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.connection.read(D::next_deadline)?
    }

    fn durable(&mut self) -> Option<&mut dyn DurableState> {
        Some(self)
    }
}

impl<D: Database> DurableState for OnDisk<D> {
    /// Opens the database. If it is already open, this only reads its metadata rows again.
    fn open(&mut self) -> Result<DatabaseContent, DatabaseError> {
        if matches!(self.connection, Connection::Closed) {
            let database = (self.open)().map_err(DatabaseError::new)?;
            self.connection = Connection::new(database);
        }
        self.load()
    }

    fn commit(&mut self, position: &[u8]) -> Result<(), DatabaseError> {
        let metadata_rows = self.changed_metadata_rows(position);
        self.connection.change(|database| database.commit(metadata_rows))?;
        self.connection.set_in_transaction(false);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DatabaseError> {
        self.connection.call(D::flush)
    }

    fn clear(&mut self) -> Result<(), DatabaseError> {
        self.connection.call(D::clear)?;
        // The database now has no metadata rows, so this resets the sessions and the command digest.
        self.load().map(drop)
    }

    fn failure(&self) -> Option<DatabaseError> {
        self.connection.failure()
    }
}

impl<D> fmt::Debug for OnDisk<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDisk").finish_non_exhaustive()
    }
}
