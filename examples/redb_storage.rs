//! A storage of your own: it keeps the log in redb, an embedded database. The program checks it against the contract of
//! [`Storage`], including crashes.
//!
//! ```sh
//! cargo run --release --example redb_storage
//! ```
//!
//! Each write is one transaction, which is durable when [`write`](Storage::write) returns. The log of `raft-kv` is
//! faster, because it writes in the background.

use std::error::Error;
use std::path::{Path, PathBuf};

use raft_core::suite::{StorageHarness, storage};
use raft_core::{
    Bytes, Configuration, Digest, Entry, HardState, Incarnation, LogIndex, SnapshotMeta, Storage, StorageError, Term,
    Write, WriteId, WriteOp,
};
use raft_kv::codec;
use redb::{Database, ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

/// A single row with key 0.
const STATE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("state");
/// The entries by index.
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The chunks of each snapshot, by the last entry that it covers and the offset.
const CHUNKS: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("chunks");

struct RedbStorage {
    database: Database,
    state: State,
    persisted: WriteId,
    /// After a failed write, the state on disk is unknown. Only opening the storage again helps.
    failure: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
struct State {
    /// Random, so that the cluster notices if this disk is replaced, and gets a history of its own.
    incarnation: Incarnation,
    hard_state: HardState,
    snapshot: StoredSnapshot,
    unfinished: Option<StoredSnapshot>,
    /// Index and term of the entry before the first one.
    before: (LogIndex, Term),
    /// Index and term of the last entry.
    last: (LogIndex, Term),
}

#[derive(Clone, Serialize, Deserialize)]
struct StoredSnapshot {
    meta: SnapshotMeta,
    bytes: u64,
    is_complete: bool,
}

impl RedbStorage {
    /// Creates the file if it does not exist.
    fn open(path: &Path, configuration: Configuration) -> Result<Self, Box<dyn Error>> {
        let database = Database::create(path)?;
        let transaction = database.begin_write()?;
        let stored = transaction.open_table(STATE)?.get(0)?.map(|row| codec::decode(row.value())).transpose()?;
        let genesis = StoredSnapshot { meta: SnapshotMeta::genesis(configuration), bytes: 0, is_complete: true };
        let start = (LogIndex(0), Term(0));
        let (incarnation, hard_state, unfinished) = (raft_net_tcp::draw_incarnation(), HardState::default(), None);
        let mut state = stored.unwrap_or(State {
            incarnation,
            hard_state,
            snapshot: genesis,
            unfinished,
            before: start,
            last: start,
        });
        transaction.open_table(STATE)?.insert(0, &codec::encode(&state)[..])?;
        transaction.open_table(LOG)?;
        // A snapshot that was not finished before a crash begins again.
        state.unfinished = None;
        let installed = state.snapshot.meta.last_included_index.0;
        transaction.open_table(CHUNKS)?.retain(|(snapshot, _), _| snapshot == installed)?;
        transaction.commit()?;
        Ok(Self { database, state, persisted: WriteId(0), failure: None })
    }

    /// Returns the new state. After an error, the transaction is dropped and has no effect.
    fn commit(&self, op: WriteOp) -> Result<State, StorageError> {
        let (transaction, mut state) = (self.database.begin_write().map_err(io)?, self.state.clone());
        self.apply(op, &mut state, &transaction)?;
        transaction.open_table(STATE).map_err(io)?.insert(0, &codec::encode(&state)[..]).map_err(io)?;
        transaction.commit().map_err(io)?;
        Ok(state)
    }

    /// Checks that the write continues the state, and changes the state and the tables.
    fn apply(&self, op: WriteOp, state: &mut State, transaction: &WriteTransaction) -> Result<(), StorageError> {
        let mut log = transaction.open_table(LOG).map_err(io)?;
        let mut chunks = transaction.open_table(CHUNKS).map_err(io)?;
        let covered = state.snapshot.meta.last_included_index;
        // An unfinished snapshot is always newer than the installed one.
        let unfinished_chunks = (covered.next().0, 0)..;
        match op {
            WriteOp::HardState(hard_state) => state.hard_state = hard_state,
            WriteOp::Append { entries, .. } => {
                for entry in entries.iter() {
                    let follows = entry.index == state.last.0.next() && entry.term >= state.last.1;
                    ensure(follows, "the entry does not follow")?;
                    state.last = (entry.index, entry.term);
                    log.insert(entry.index.0, &codec::encode(entry)[..]).map_err(io)?;
                }
            }
            WriteOp::Truncate(from) => {
                ensure(from > covered && from <= state.last.0, "there is no such entry to truncate")?;
                state.last = (from.prev(), self.term(from.prev())?);
                log.retain_in(from.0.., |_, _| false).map_err(io)?;
            }
            WriteOp::SnapshotChunk(chunk) => {
                ensure(chunk.meta.last_included_index > covered, "the snapshot is not newer")?;
                if chunk.offset == 0 {
                    chunks.retain_in(unfinished_chunks, |_, _| false).map_err(io)?;
                } else {
                    let begun = state.unfinished.take().filter(|old| old.meta == chunk.meta && !old.is_complete);
                    ensure(begun.is_some_and(|old| old.bytes == chunk.offset), "the chunk does not follow")?;
                }
                chunks.insert((chunk.meta.last_included_index.0, chunk.offset), &chunk.data[..]).map_err(io)?;
                let bytes = chunk.offset + chunk.data.len() as u64;
                state.unfinished = Some(StoredSnapshot { meta: chunk.meta, bytes, is_complete: chunk.done });
            }
            WriteOp::DiscardSnapshot => {
                state.unfinished = None;
                chunks.retain_in(unfinished_chunks, |_, _| false).map_err(io)?;
            }
            WriteOp::InstallSnapshot { index, keep_from } => {
                let complete = state.unfinished.take().filter(|new| new.is_complete);
                let new = complete.filter(|new| new.meta.last_included_index == index);
                state.snapshot = new.ok_or_else(|| out_of_order("there is no such snapshot to install"))?;
                let last_included = (index, state.snapshot.meta.last_included_term);
                if let Some(first) = keep_from {
                    let is_in_log = self.term(index) == Ok(last_included.1);
                    let is_possible = first > state.before.0 && first <= index.next();
                    ensure(is_in_log && is_possible, "these entries cannot be kept")?;
                    state.before = (first.prev(), self.term(first.prev())?);
                } else {
                    (state.before, state.last) = (last_included, last_included);
                }
                log.retain_in(..keep_from.map_or(u64::MAX, |first| first.0), |_, _| false).map_err(io)?;
                chunks.retain_in(..(index.0, 0), |_, _| false).map_err(io)?;
            }
        }
        Ok(())
    }

    fn read_entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, redb::Error> {
        let log = self.database.begin_read()?.open_table(LOG)?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for row in log.range(first.0..=last.0)? {
            let Ok(entry) = codec::decode::<Entry>(row?.1.value()) else { break };
            bytes += entry.cost();
            entries.push(entry);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(entries)
    }

    fn read_snapshot(&self, index: LogIndex, offset: u64, end: u64) -> Result<Bytes, redb::Error> {
        let chunks = self.database.begin_read()?.open_table(CHUNKS)?;
        let containing = chunks.range((index.0, 0)..=(index.0, offset))?.next_back().transpose()?;
        let start = containing.map_or(offset, |(key, _)| key.value().1);
        let mut data = Vec::new();
        for row in chunks.range((index.0, start)..(index.0, end))? {
            data.extend_from_slice(row?.1.value());
        }
        data.truncate((end - start) as usize);
        Ok(Bytes::from(data).split_off((offset - start) as usize))
    }
}

impl Storage for RedbStorage {
    fn incarnation(&self) -> Incarnation {
        self.state.incarnation
    }

    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(self.state.hard_state)
    }

    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.state.snapshot.meta.clone())
    }

    fn first_index(&self) -> LogIndex {
        self.state.before.0.next()
    }

    fn last_index(&self) -> LogIndex {
        self.state.last.0
    }

    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError> {
        let snapshots = [Some(&self.state.snapshot), self.state.unfinished.as_ref()];
        let found = snapshots.into_iter().flatten().find(|it| it.meta.last_included_index == index && index.0 > 0);
        let found = found.filter(|snapshot| offset <= snapshot.bytes);
        let snapshot = found.ok_or(StorageError::NoSnapshot { index, offset })?;
        self.read_snapshot(index, offset, snapshot.bytes.min(offset.saturating_add(max_bytes as u64))).map_err(io)
    }

    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        if index == self.state.before.0 {
            return Ok(self.state.before.1);
        }
        let last = self.last_index();
        self.entries(index, index, 0)?.first().map(|entry| entry.term).ok_or(StorageError::OutOfRange { index, last })
    }

    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError> {
        self.term(index).map(|_| None)
    }

    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError> {
        if first > last {
            return Ok(Vec::new());
        }
        if first < self.first_index() {
            return Err(StorageError::Compacted { index: first, first: self.first_index() });
        }
        if last > self.last_index() {
            return Err(StorageError::OutOfRange { index: last, last: self.last_index() });
        }
        let entries = self.read_entries(first, last, max_bytes).map_err(io)?;
        let damaged = || StorageError::Damaged { place: format!("entry {first}"), what: "it cannot be decoded".into() };
        if entries.is_empty() { Err(damaged()) } else { Ok(entries) }
    }

    fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.persisted()?;
        ensure(write.id == self.persisted.next(), "another write comes next")?;
        let committed = self.commit(write.op);
        if let Err(StorageError::Io { what }) = &committed {
            self.failure = Some(what.clone());
        }
        (self.state, self.persisted) = (committed?, write.id);
        Ok(())
    }

    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        self.failure.clone().map_or(Ok(self.persisted), |what| Err(StorageError::Poisoned { what }))
    }
}

fn ensure(condition: bool, what: &str) -> Result<(), StorageError> {
    if condition { Ok(()) } else { Err(out_of_order(what)) }
}

fn out_of_order(what: &str) -> StorageError {
    StorageError::OutOfOrder { what: what.into() }
}

fn io(error: impl Error) -> StorageError {
    StorageError::Io { what: error.to_string() }
}

/// Opens databases in a directory, and crashes them.
struct Harness {
    dir: tempfile::TempDir,
    created: u32,
}

impl Harness {
    fn path(&self) -> PathBuf {
        self.dir.path().join(self.created.to_string())
    }
}

impl StorageHarness for Harness {
    type Storage = RedbStorage;

    #[allow(clippy::expect_used, reason = "a test fails by panicking")]
    fn create(&mut self, genesis: Configuration) -> RedbStorage {
        self.created += 1;
        RedbStorage::open(&self.path(), genesis).expect("a new database")
    }

    fn crash_points(&self, _storage: &RedbStorage) -> u64 {
        1
    }

    fn crash(&mut self, storage: RedbStorage, _point: u64) -> Result<RedbStorage, String> {
        drop(storage);
        RedbStorage::open(&self.path(), Configuration::new([])).map_err(|error| error.to_string())
    }

    fn seeds(&self) -> u64 {
        8
    }
}

fn main() -> std::io::Result<()> {
    storage(Harness { dir: tempfile::tempdir()?, created: 0 });
    println!("RedbStorage keeps the contract of Storage");
    Ok(())
}
