//! Replicates the content of an embedded database, such as SQLite or redb (fault S12).

use std::error::Error;
use std::fmt;
use std::io::{Read, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{DatabaseError, DecodeError, RestoreError, SnapshotError};
use raft_core::machine::{
    CommandNeeds, DurableState, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions,
};
use raft_core::{Digest, LogIndex, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::command_digest::{self, CommandDigest};
use super::{NO_REPLY, Queries};
use crate::codec;
use crate::session::{SessionLimits, SessionTable};
use crate::value::receive;

mod metadata;

use metadata::{Head, SessionSlots};

/// An error of a [`Database`], a storage or a transport. `downcast_ref` returns the original type.
pub type Cause = Box<dyn Error + Send + Sync>;

/// A key, and the value that a [`Database`] stores under it for the library.
pub type MetadataRow = (u32, Vec<u8>);

/// A replicated type whose state is in its own database, and may be larger than the memory. [`OnDisk`] runs it.
///
/// Each command is applied exactly once, also across crashes, because the database stores the library's [`MetadataRow`]s in the same
/// transaction as the data. They have the position in the log, and the sessions of remote clients. The library calls:
///
/// ```text
///   at the start                  metadata_rows
///   for each batch of entries     begin; then migrate, advance and apply; then commit
///   before the log is compacted   flush
///   for a new or lagging server   snapshot on the leader, restore on that server
/// ```
///
/// # Contract
///
/// 1. `migrate`, `advance` and `apply` are deterministic, as for an [`Application`](super::Application).
/// 2. They change the database only within the transaction. A crash keeps all of a transaction or none of it. Dropping the
///    database, as after a panic, rolls an open transaction back.
/// 3. A failure that is the same on every server, such as a violated constraint, is a reply. Any other one, such as a full
///    disk, is an `Err`. That halts the server, and names the step, which `RAFT_SKIP` can skip if it fails everywhere.
/// 4. A new database has the same content on every server, in the schema of version 1.
///
/// A read may run between `begin` and `commit`, so give reads a connection of their own. Commands wait for a read, unless
/// there is a [`reader`](Self::reader).
///
/// `raft_suite::database` checks this contract.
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

    /// All stored metadata rows, in any order. A new database has none.
    fn metadata_rows(&self) -> Result<Vec<MetadataRow>, Cause>;

    /// Begins a transaction.
    fn begin(&mut self) -> Result<(), Cause>;

    /// Applies a committed command, within the transaction.
    fn apply(&mut self, command: Self::Command) -> Result<Self::Reply, Cause>;

    /// Inserts or replaces these metadata rows within the transaction, and commits it. This need not wait for the disk: the log has
    /// the commands. A power failure may undo the last transactions.
    fn commit(&mut self, metadata_rows: impl Iterator<Item = MetadataRow>) -> Result<(), Cause>;

    /// Waits until all committed transactions survive a power failure.
    fn flush(&mut self) -> Result<(), Cause>;

    /// Freezes the committed content, for example by a read transaction, and returns a function that writes it. That function
    /// runs on another thread, while commands are applied. It may leave out the metadata rows.
    fn snapshot(&self) -> Result<impl FnOnce(&mut dyn Write) -> Result<(), Cause> + Send + 'static, Cause>;

    /// Replaces all data by a snapshot, and inserts or replaces these metadata rows. A crash must keep either the old data with the
    /// old metadata rows, or the new data with the new ones.
    fn restore(
        &mut self,
        snapshot: &mut dyn Read,
        metadata_rows: impl Iterator<Item = MetadataRow>,
    ) -> Result<(), Cause>;

    /// Atomically returns to the content of a new database, without metadata rows. A server calls this when it has discarded its
    /// damaged log, and copies the state from the others.
    fn clear(&mut self) -> Result<(), Cause>;

    /// Opens a second instance on the same data, once per start. It gets all reads and queries, which then run beside commands
    /// (fault A6). The library calls none of this trait's methods on it. Default: there is none, so commands wait for reads.
    ///
    /// It must see each `commit` and `restore` as a whole, at the latest when that has returned. The data may change during a
    /// read, so a read of several steps needs a read transaction.
    fn reader(&self) -> Result<Option<Self>, Cause> {
        Ok(None)
    }

    /// A hash of the data, by which the servers compare their databases (fault A2). Default: 0, so that only the commands and their
    /// replies are compared.
    ///
    /// It includes the changes of the open transaction, but not the metadata rows or the layout of the files. Raise
    /// [`VERSION`](Self::VERSION) when you add or change it. Commands wait for it, so a large database should store a sum of the hashes
    /// of its rows, and update that with each change. An error stops only this server, and does not count as a difference.
    fn checksum(&self) -> Result<u64, Cause> {
        Ok(0)
    }

    /// See [`Application::version_of`](super::Application::version_of).
    fn version_of(command: &Self::Command) -> u32 {
        let _ = command;
        Self::VERSION
    }

    /// See [`Application::migrate`](super::Application::migrate). Change the schema here, not when the database is opened.
    fn migrate(&mut self, version: u32) -> Result<(), Cause> {
        let _ = version;
        Ok(())
    }

    /// See [`Application::advance`](super::Application::advance).
    fn advance(&mut self, time: LogTime) -> Result<(), Cause> {
        let _ = time;
        Ok(())
    }

    /// See [`Application::next_deadline`](super::Application::next_deadline). Called outside of a transaction: at the start, and
    /// after each `commit` and `restore`, unless the timers are suspended. A panic counts as a timer that is due.
    fn next_deadline(&self) -> Result<Option<Duration>, Cause> {
        Ok(None)
    }

    /// See [`Application::size`](super::Application::size). Called like [`next_deadline`](Self::next_deadline). It must decrease
    /// after deletes, so do not count the free pages of a file.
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
/// [`SessionCommand`](crate::session::SessionCommand)s.
pub struct OnDisk<D> {
    open: Arc<dyn Fn() -> Result<D, Cause> + Send + Sync>,
    connection: Connection<D>,
    command_digest: CommandDigest,
    sessions: SessionTable,
    stored_sessions: SessionSlots,
}

enum Connection<D> {
    Closed,
    Open {
        database: D,
        is_in_transaction: bool,
        /// The next call closes the database with this error.
        read_error: OnceLock<DatabaseError>,
    },
    /// The database was dropped, which rolls its transaction back.
    Failed(DatabaseError),
}

impl<D: Database> OnDisk<D> {
    /// `open` opens or creates the database. The server calls it when it starts, and again after a repair of its log.
    pub fn new(open: impl Fn() -> Result<D, Cause> + Send + Sync + 'static) -> Self {
        Self::closed(Arc::new(open))
    }

    /// Another state machine for the same database, which has not opened it yet.
    #[must_use]
    pub fn unopened(&self) -> Self {
        Self::closed(self.open.clone())
    }

    /// The database. `None` before it is opened, and after an error.
    #[must_use]
    pub const fn database(&self) -> Option<&D> {
        if let Connection::Open { database, .. } = &self.connection { Some(database) } else { None }
    }

    /// A state machine for the [reader](Database::reader) of the open database.
    pub(crate) fn open_reader(&self) -> Result<Option<Self>, DatabaseError> {
        let opened = self.database().map_or(Ok(None), D::reader);
        let reader = opened.map_err(|cause| DatabaseError { what: cause.to_string() })?;
        let connection = reader.map(Connection::new);
        Ok(connection.map(|connection| Self { connection, ..self.unopened() }))
    }

    fn closed(open: Arc<dyn Fn() -> Result<D, Cause> + Send + Sync>) -> Self {
        let command_digest = CommandDigest::new();
        let sessions = SessionTable::new(SessionLimits::default());
        let stored_sessions = SessionSlots::default();
        Self { open, connection: Connection::Closed, command_digest, sessions, stored_sessions }
    }

    /// Reads the metadata rows, and returns the position in them.
    fn load(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        let loaded = self.connection.call(|database| Ok(metadata::decode(database.metadata_rows()?)?))?;
        let (head, sessions, stored_sessions) = loaded;
        self.sessions = sessions;
        self.stored_sessions = stored_sessions;
        self.command_digest.hash = head.as_ref().map_or(0, |head| head.command_digest);
        Ok(head.map(|head| head.position))
    }

    /// The metadata rows that have changed.
    fn changed_metadata_rows(&mut self, position: &[u8]) -> impl Iterator<Item = MetadataRow> + use<D> {
        let mut changed = self.stored_sessions.changes(&self.sessions);
        changed.push(Head::to_row(position, self.command_digest.hash, &self.sessions, &self.stored_sessions));
        changed.into_iter()
    }
}

impl<D: Database> Connection<D> {
    const fn new(database: D) -> Self {
        Self::Open { database, is_in_transaction: false, read_error: OnceLock::new() }
    }

    fn failure(&self) -> Option<DatabaseError> {
        match self {
            Self::Closed => None,
            Self::Open { read_error, .. } => read_error.get().cloned(),
            Self::Failed(error) => Some(error.clone()),
        }
    }

    /// Returns `None` if the database is closed, or after a [failure](Self::failure).
    fn read<R>(&self, read: impl FnOnce(&D) -> Result<R, Cause>) -> Option<R> {
        let Self::Open { database, read_error, .. } = self else { return None };
        read(database).map_err(|cause| read_error.set(DatabaseError { what: cause.to_string() })).ok()
    }

    /// After a failure, all bits are set, which means "unknown" in a digest.
    fn checksum(&self) -> u128 {
        self.read(D::checksum).map_or(u128::MAX, u128::from)
    }

    /// The first error closes the database for good.
    fn call<R>(&mut self, call: impl FnOnce(&mut D) -> Result<R, Cause>) -> Result<R, DatabaseError> {
        let error = match (self.failure(), &mut *self) {
            (Some(error), _) => error,
            (None, Self::Open { database, .. }) => match call(database) {
                Ok(result) => return Ok(result),
                Err(cause) => DatabaseError { what: cause.to_string() },
            },
            (None, _) => DatabaseError { what: "it is not open".into() },
        };
        *self = Self::Failed(error.clone());
        Err(error)
    }

    fn change<R>(&mut self, change: impl FnOnce(&mut D) -> Result<R, Cause>) -> Result<R, DatabaseError> {
        if !self.set_in_transaction(true) {
            self.call(D::begin)?;
        }
        self.call(change)
    }

    /// Returns the previous value.
    const fn set_in_transaction(&mut self, value: bool) -> bool {
        if let Self::Open { is_in_transaction, .. } = self {
            std::mem::replace(is_in_transaction, value)
        } else {
            false
        }
    }
}

/// Errors are reported by [`DurableState::failure`].
impl<D: Database> StateMachine for OnDisk<D> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        self.sessions.apply(at, command, |operation| {
            self.command_digest.apply(operation, |command| self.connection.change(|it| it.apply(command)).ok())
        })
    }

    fn skip(&mut self, at: &Position, command: &[u8]) {
        self.sessions.skip(at, command, |_| ());
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.database().map_or(Bytes::from_static(NO_REPLY), |database| D::QUERIES.answer(database, query))
    }

    fn snapshot(&self) -> FrozenState {
        let intact = self.database().filter(|_| self.failure().is_none());
        let write = intact.ok_or_else(|| Cause::from("the database is not open")).and_then(D::snapshot);
        let frozen = FrozenState::stream(move |out| {
            write.and_then(|write| write(out)).map_err(|cause| SnapshotError::Failed { what: cause.to_string() })
        });
        self.sessions.prepend_to(crate::state::with_header(frozen, &self.command_digest.hash))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let sessions = SessionTable::read(snapshot)?;
        self.command_digest.hash = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        self.sessions = sessions;
        self.stored_sessions = SessionSlots::default();
        let metadata_rows = self.changed_metadata_rows(snapshot.position());
        let restored = self.connection.call(|database| database.restore(snapshot, metadata_rows));
        restored.map_err(|DatabaseError { what }| RestoreError { what })
    }

    fn digest(&self) -> Digest {
        // Before its first command, a database may not be migrated yet.
        let checksum = if self.command_digest.hash == 0 { 0 } else { self.connection.checksum() };
        command_digest::digest(self.command_digest.hash ^ u128::from(self.sessions.opened()), checksum)
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        SessionTable::check_command(command, |operation| Ok(receive::needs_of(operation, D::version_of, D::may_grow)?))
    }

    fn usage(&self) -> MachineUsage {
        MachineUsage { size: self.connection.read(D::size).flatten(), ..MachineUsage::default() }
    }

    fn versions(&self) -> Versions {
        Versions { oldest: D::OLDEST_VERSION, newest: D::VERSION }
    }

    fn migrate(&mut self, version: u32) {
        drop(self.connection.change(|database| database.migrate(version)));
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
    /// If the database is open, this only reads its metadata rows again.
    fn open(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        if matches!(self.connection, Connection::Closed) {
            let database = (self.open)().map_err(|cause| DatabaseError { what: cause.to_string() })?;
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
