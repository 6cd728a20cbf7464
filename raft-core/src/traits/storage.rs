//! The trait for the durable state of a server. [`MemStorage`] keeps it in memory, for tests and examples.
//!
//! Raft is safe only if a server never forgets a vote or an entry that it has acknowledged. But a server must not wait
//! for its disk either, or its heartbeats would stop. So [`Storage::write`] only begins a write, and
//! [`Storage::persisted`] later reports which writes are durable. A node holds back each message until the writes that
//! it depends on are.
//!
//! The methods with a default are optional. They add the detection of damaged logs, and the handling of a full disk.
//! `raft-suite` tests an implementation against the contract.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::types::action::{HardState, Write};
use crate::types::error::StorageError;
use crate::types::message::SnapshotMeta;
use crate::types::quorum::Configuration;
use crate::types::{Digest, Entry, Incarnation, LogIndex, Payload, Term, WriteId};

mod mem;

pub use mem::MemStorage;

/// Durable state of one server: its term and vote, its log, and its snapshot.
///
/// A [`Node`](crate::Node) reads it when it starts, and for followers that have fallen behind. A
/// [`Replica`](crate::Replica), or your own loop, performs the [writes](Self::write).
///
/// ```text
///   compacted ─┬─────────────────── the log ─────────────────┐
///              │                                             │
///         first_index ≤ last_included_index + 1          last_index
///              └── trailing entries ──┘ covered by the snapshot, but kept for followers that are slightly behind
/// ```
///
/// # Contract
///
/// 1. **Writes are ordered.** Write ids begin at 1 and increase by one. Each write continues the state that the earlier
///    writes leave, whether they are durable yet or not. The storage refuses any other write with
///    [`StorageError::OutOfOrder`] and changes nothing.
///    * Appended entries directly follow the last entry, and terms never decrease.
///    * A truncation begins at an existing entry above the snapshot.
/// 2. **Reported writes are durable.** [`persisted`](Self::persisted) returns the last write that survives a crash
///    together with all earlier ones. It never decreases.
/// 3. **A crash keeps a prefix.** A reopened storage contains the effects of the first *n* writes and of no others,
///    where *n* is at least the last reported write. All of them are durable. Write ids begin at 1 again, and
///    `persisted` returns 0.
/// 4. **Reads never invent data.** A read succeeds for everything that is durable, unless a write that removes it has
///    begun. It returns what was written or an error, never a default value, which could seem to match another log
///    (fault L7) or to be the end of this one (fault D9):
///    * [`Compacted`](StorageError::Compacted) below `first_index`. The entry directly before `first_index` still has a
///      term and a digest.
///    * [`OutOfRange`](StorageError::OutOfRange) above `last_index`.
///    * [`Damaged`](StorageError::Damaged) if the bytes are not those that were written.
/// 5. **Failures are final.** After a failed write or sync, [`write`](Self::write) and `persisted` always return
///    [`StorageError::Poisoned`]. Never retry a failed sync: the kernel may have dropped the pages, and then it reports
///    success (fault D3). If the write found its file deleted, they may return `Damaged` instead, so that a repair
///    follows.
/// 6. **Snapshots arrive in chunks and are installed atomically.**
///    * A chunk either continues the previous one, or begins a snapshot at offset 0 and replaces an unfinished one. The
///      new snapshot covers more entries than the installed one.
///    * Chunks do not change the log. They may be lost in a crash, and
///      [`DiscardSnapshot`](crate::storage::WriteOp::DiscardSnapshot) removes them.
///    * [`InstallSnapshot`](crate::storage::WriteOp::InstallSnapshot) follows the last chunk. In one atomic write, it
///      replaces the installed snapshot and removes the entries before `keep_from`, or all entries.
pub trait Storage {
    /// Returns the current term, vote and lineage. [`HardState::default`] in a new storage.
    ///
    /// # Errors
    /// The storage cannot be read.
    fn hard_state(&self) -> Result<HardState, StorageError>;

    /// Returns the random identifier of this disk. Draw it when the storage is created, and store it with the log.
    ///
    /// It reveals a server that has lost its disk, and with it votes and acknowledged entries (fault M10). The id of a
    /// new cluster's lineage is derived from it, so that two clusters never mix (fault M12).
    /// [`Incarnation::UNKNOWN`] disables both checks, and leaves the protocol of the paper.
    fn incarnation(&self) -> Incarnation;

    /// Returns the description of the installed snapshot. In a new storage, this is the
    /// [genesis](SnapshotMeta::genesis).
    ///
    /// # Errors
    /// The storage cannot be read.
    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError>;

    /// Returns the index of the first entry, or of the next one if the log is empty. At most `last_included_index + 1`.
    fn first_index(&self) -> LogIndex;

    /// Returns the index of the last entry, or `first_index - 1` if the log is empty. At least `last_included_index`.
    fn last_index(&self) -> LogIndex;

    /// Reads bytes of a snapshot, from byte `offset` on: exactly `max_bytes`, or fewer at the end of the snapshot.
    /// `index` is the last entry of the installed snapshot or of the one that is being received.
    ///
    /// # Errors
    /// [`NoSnapshot`](StorageError::NoSnapshot) if there is no such snapshot, or if it is shorter than `offset`.
    /// Otherwise see contract 4.
    fn snapshot_chunk(&self, index: LogIndex, offset: u64, max_bytes: usize) -> Result<Bytes, StorageError>;

    /// Returns the term of the entry at `index`, which is at least `first_index - 1`.
    ///
    /// # Errors
    /// See contract 4.
    fn term(&self, index: LogIndex) -> Result<Term, StorageError>;

    /// Returns the chain digest of the entry at `index`, which is at least `first_index - 1`. Always `None` if this
    /// storage has no hash chain (see [`link`](Self::link)).
    ///
    /// # Errors
    /// See contract 4.
    fn digest(&self, index: LogIndex) -> Result<Option<Digest>, StorageError>;

    /// Reads the entries from `first` to `last`, both included. The result ends early with the entry that brings the
    /// total [size](Entry::counted_bytes) to `max_bytes` or more. It has at least one entry, unless `first > last`.
    ///
    /// # Errors
    /// See contract 4.
    fn entries(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Vec<Entry>, StorageError>;

    /// Returns the membership entries after the snapshot, oldest first. Called when the node starts. Default: reads all
    /// entries after the snapshot.
    ///
    /// # Errors
    /// See contract 4. [`Damaged`](StorageError::Damaged) if such an entry contains no configuration.
    fn configurations(&self) -> Result<Vec<(LogIndex, Configuration)>, StorageError> {
        // The log may be larger than the memory, so it is read in parts.
        const READ_BYTES: usize = 1_048_576;
        let last = self.last_index();
        let mut next = self.snapshot_meta()?.last_included_index.next();
        let mut found = Vec::new();
        while next <= last {
            let entries = self.entries(next, last, READ_BYTES)?;
            // `entries` must return at least one entry. A storage that returns none would make this loop endless.
            let Some(end) = entries.last() else { return Err(StorageError::OutOfRange { index: next, last }) };
            next = end.index.next();
            for entry in &entries {
                if let Payload::Configuration(bytes) = &entry.payload {
                    let damaged = || StorageError::Damaged {
                        place: format!("entry {}", entry.index),
                        what: String::from("the membership entry contains no valid configuration"),
                    };
                    found.push((entry.index, Configuration::from_bytes(bytes).ok_or_else(damaged)?));
                }
            }
        }
        Ok(found)
    }

    /// Computes the chain digest of `entry`, which follows an entry with digest `prev`. It covers the whole entry and
    /// `prev`, so equal digests mean equal logs. Servers compare them with every `AppendEntries`.
    ///
    /// A storage with a hash chain returns `Some` for every entry, and its genesis has a digest. Default: no hash
    /// chain.
    fn link(&self, prev: &Digest, entry: &Entry) -> Option<Digest> {
        let _ = (prev, entry);
        None
    }

    /// Returns the number of groups that wait for a writer thread before this storage, if the groups of a host share
    /// these threads and this storage waits for one. Default: `None`.
    ///
    /// A leader steps down if its disk is stalled (fault E14). While this number falls, other writes complete, so the
    /// disk does not count as stalled. Called once per tick while a write is in progress.
    fn queue_position(&self) -> Option<u64> {
        None
    }

    /// Whether there is free space for new commands, which a [`Replica`](crate::Replica) otherwise refuses. Terms,
    /// votes, membership changes and writes in progress need reserved space (fault D6). Default: always `true`.
    fn has_free_space(&self) -> bool {
        true
    }

    /// Whether there is free space for `bytes` more bytes of a snapshot. Default: always `true`.
    fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        let _ = bytes;
        true
    }

    /// Whether the state may grow: a snapshot of `bytes` would fit, and the log would still have space for deletes
    /// (fault D17). Called once per tick, if the state machine reports its [size](crate::machine::MachineUsage::size).
    /// Default: always `true`.
    fn has_space_for_growth(&self, bytes: u64) -> bool {
        let _ = bytes;
        true
    }

    /// Lets the storage record where its durable writes end. Default: does nothing.
    ///
    /// After a crash, a storage cuts off a torn last write. Damage to an acknowledged write looks the same, unless such
    /// a record shows that it was complete (fault D10). The record must not share a page with the writes, because one
    /// bad page would destroy both (fault D15). The storage may also store `commit_index`.
    ///
    /// Called some ticks after a write has become durable, and before the server stops. Later writes may be in
    /// progress. An idle server repeats the call, so that the storage can copy or check the record; it should not write
    /// each time.
    fn seal(&mut self, commit_index: LogIndex) {
        let _ = commit_index;
    }

    /// Returns the commit index of the last [`seal`](Self::seal), or any lower one. With it, a server recognizes after
    /// a restart that a new leader lacks a committed entry. Default: 0.
    fn commit_index(&self) -> LogIndex {
        LogIndex(0)
    }

    /// Returns the bytes of the last [`store_address_book`](Self::store_address_book), or after a crash those of an
    /// earlier one. Empty if there are none. With the default, each start counts as a change of all [listed
    /// addresses](crate::Config::addresses).
    fn address_book(&self) -> Bytes {
        Bytes::new()
    }

    /// Begins to store the addresses that this server has chosen for its peers: a few hundred bytes, which are not
    /// replicated. Safety does not depend on them, so the storage may skip this, for example while its disk is full:
    /// the server repeats it until [`address_book`](Self::address_book) returns them.
    fn store_address_book(&mut self, bytes: Bytes) {
        let _ = bytes;
    }

    /// Whether this storage is a copy of the one that the server last used, so that it may lack acknowledged entries
    /// (fault D10). The server then takes part in no election until it has reached all voters, or a leader has brought
    /// it up to date. Called once per tick. Default: `false`.
    fn is_copy(&self) -> bool {
        false
    }

    /// Begins to record that this storage is up to date, after which [`is_copy`](Self::is_copy) returns `false`. The
    /// node calls this itself. The storage may skip it, for example while its disk is full, and a crash may undo it.
    fn accept_copy(&mut self) {}

    /// Begins a write. It may become durable before this method returns or later.
    ///
    /// # Errors
    /// [`OutOfOrder`](StorageError::OutOfOrder) if the write does not continue the state (contract 1). Any other error
    /// is final (contract 5).
    fn write(&mut self, write: Write) -> Result<(), StorageError>;

    /// Returns the last write that is durable together with all earlier ones, or `WriteId(0)` if there is none. Returns
    /// immediately.
    ///
    /// # Errors
    /// A write or sync has failed (contract 5).
    fn persisted(&mut self) -> Result<WriteId, StorageError>;
}

/// A complete snapshot in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Its description.
    pub meta: SnapshotMeta,
    /// The serialized state machine.
    pub state: Bytes,
}
