//! The replicated state machine: an ordered key-value store with transactions, a history and leases.
//!
//! Raft passes each committed command to `apply`, in the same order on every server. All of this code is therefore
//! deterministic: it takes even the time from the log. The pages in `docs/store` describe the behaviour that clients
//! see.
//!
//! A put arrives in `apply`, which decodes it and checks its size and its permissions. `operations.rs` executes it, and
//! `Store::put` updates the *pairs* (the current keys and values) and appends the change to the *history* (the list of
//! recent changes). Each command that changes keys gets the next *revision*.
//!
//! A get does not enter the log. It arrives in `query` or `read`, and `queries.rs` looks its key up in the pairs.
//!
//! | file | contents |
//! |---|---|
//! | `store.rs` | the changes of single keys, revisions, commit and rollback |
//! | `access.rs` | the permissions that each operation and each query needs |
//! | `operations.rs` | operations, conditions and transactions |
//! | `queries.rs`, `ranges.rs` | reads, also of earlier revisions and of events |
//! | `overdue.rs` | whether a read would show a key after its date |
//! | `pair_map.rs`, `stored.rs`, `history.rs`, `timers.rs` | the data structures |
//! | `retention.rs` | the age and the size of the history |
//! | `tombstones.rs`, `gap_proof.rs` | the proof that a watch which is older than the history has missed nothing |
//! | `work_limit.rs` | the limit on the work of one request |
//! | `snapshot.rs` | the format of snapshots |
//! | `import.rs` | the state in a snapshot of etcd |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions};
use raft_core::{Digest, LogIndex, NodeId, StateMachine};
use tracing::info;

use crate::command::{
    CanonicalKey, DataSummary, HistoryLimits, KeyRecord, Operation, OperationOutcome, Operations, Outcomes, Pair,
    StoreStatus,
};
use crate::users::{Caller, UserChange, Users};
use raft_typed::codec;

mod access;
mod compact_key;
mod gap_proof;
mod hash_sum;
mod history;
pub(crate) mod import;
mod operations;
mod overdue;
mod pair_map;
mod pair_sum;
mod pinned;
mod queries;
mod ranges;
mod retention;
mod snapshot;
mod store;
mod stored;
mod timers;
mod tombstones;
mod work_limit;

use operations::Execution;
use snapshot::StateHeader;
use store::Store;
use stored::StoredValue;
use tombstones::Tombstones;
use work_limit::WorkLimit;

/// A key-value store. Its commands are [`Operations`], and its replies are [`Outcomes`].
///
/// A server wraps it in [`Sessions`](raft_typed::session::Sessions), so that each write is applied exactly once.
///
/// ```
/// use raft_core::machine::Position;
/// use raft_core::{LogIndex, StateMachine, Term};
/// use raft_kv::KvMachine;
/// use raft_kv::store::{Key, KvQuery, Operation, OperationOutcome, Operations, Outcomes, QueryReply, Value};
/// use raft_typed::codec;
///
/// let mut machine = KvMachine::default();
/// let key = Key::of_bytes(b"greeting");
/// let value = Value::of_bytes(b"hello");
///
/// let put = Operations::from(Operation::put(key.clone(), value.clone()));
/// let at = Position { index: LogIndex(1), term: Term(1), number: 0, digest: None };
/// let outcomes: Outcomes = codec::decode(&machine.apply(&at, &codec::encode(&put)))?;
/// assert_eq!(outcomes[..], [OperationOutcome::Applied { revision: 2 }]);
///
/// let reply = machine.query(&KvQuery::Get { key: key.canonical }.encode());
/// assert_eq!(QueryReply::decode(&reply)?, QueryReply::Value { value: Some(value) });
/// # Ok::<(), codec::CodecError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct KvMachine {
    store: Store,
    /// A wrapping counter of the work that commands have caused. Not a part of the replicated state.
    work_done: u64,
}

impl KvMachine {
    /// The number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.store.pairs.len()
    }

    /// Whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All pairs, in the order of the canonical keys.
    #[doc(hidden)]
    pub fn pairs(&self) -> impl Iterator<Item = Pair> {
        self.store.pairs.iter().map(|(canonical, slot)| slot.stored.pair(canonical))
    }

    /// All pairs with their revisions and lifetimes, in the order of the canonical keys.
    pub fn records(&self) -> impl Iterator<Item = KeyRecord> {
        // `true` includes the value.
        self.store.pairs.iter().map(|(canonical, slot)| slot.stored.record(canonical, true))
    }

    /// The encoded value of `key`.
    #[must_use]
    pub fn value(&self, key: impl Into<CanonicalKey>) -> Option<&[u8]> {
        self.store.get(key.into().as_raw()).map(StoredValue::value)
    }

    /// The limits that each server has set for the history.
    #[must_use]
    #[doc(hidden)]
    pub const fn history_limits(&self) -> &BTreeMap<NodeId, HistoryLimits> {
        &self.store.retention.servers
    }

    /// The URLs that each server has published for etcd clients.
    #[must_use]
    #[doc(hidden)]
    pub const fn client_urls(&self) -> &BTreeMap<NodeId, Vec<String>> {
        &self.store.client_urls
    }

    /// The users and the roles.
    #[must_use]
    #[doc(hidden)]
    pub const fn users(&self) -> &Arc<Users> {
        &self.store.users
    }

    /// The revision, the size of the history, and the time.
    #[must_use]
    pub fn status(&self) -> StoreStatus {
        self.store.status()
    }

    /// Returns whether a watch from this revision may continue after a proof, even if the history is shorter. That
    /// never holds before a revision that a client has compacted.
    #[must_use]
    #[doc(hidden)]
    pub fn may_resume_from(&self, revision: u64) -> bool {
        self.store.tombstones.as_ref().is_some_and(|tombstones| tombstones.start() <= revision)
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.store.timers.lease_count()
    }

    /// Returns the earliest deadline of a lease, in log time.
    #[must_use]
    #[doc(hidden)]
    pub fn next_lease_deadline(&self) -> Option<Duration> {
        self.store.timers.next_lease_deadline()
    }

    /// Counts and hashes all keys, which scans each of them.
    #[must_use]
    #[doc(hidden)]
    pub fn summary(&self) -> DataSummary {
        let mut summary = DataSummary::new(self.store.revision());
        self.records().for_each(|record| summary.add(&record));
        summary
    }
}

impl StateMachine for KvMachine {
    fn apply(&mut self, at: &Position, mut command: &[u8]) -> Bytes {
        // The port that has accepted the command puts the identity of its client before it.
        let caller = Caller::take_prefix(&mut command);
        // The reply must be the same on every server. So it omits the decoder's message, which may differ between
        // versions of this program.
        let Ok(operations) = codec::decode::<Operations<&[u8]>>(command) else { return malformed("not a command") };
        let is_version_1 = self.store.tombstones.is_none();
        if let Some(what) = if is_version_1 { operations.size_error_in_version_1() } else { operations.size_error() } {
            return malformed(what);
        }
        if let Err(denial) = self.check_operations(&caller, &operations) {
            return codec::encode(&Outcomes::from(OperationOutcome::Failed(denial.into()))).into();
        }

        let mut execution = Execution { store: &mut self.store, at, work_limit: WorkLimit::of_command() };
        let outcomes = execution.run(&operations);
        self.work_done = self.work_done.wrapping_add(count(execution.work_limit.spent()));

        // Changes of users are logged here, because each one passes this point, whichever port it came from, and even
        // if its client has left. Such a change is always the only operation of its command.
        if let [Operation::ChangeUsers(change)] = &operations[..]
            && outcomes.error().is_none()
        {
            log_user_change(change, &caller, at.index, self.store.time.unix);
        }
        codec::encode(&outcomes).into()
    }

    fn check_command(mut command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        Caller::take_prefix(&mut command);
        Ok(codec::decode::<Operations<&[u8]>>(command)?.needs())
    }

    fn usage(&self) -> MachineUsage {
        let mut usage = MachineUsage::default();
        usage.size = Some(self.store.size());
        let tombstone_bytes = self.store.tombstones.as_ref().map_or(0, Tombstones::bytes);
        usage.reclaimable_size = count(self.store.history.bytes() + tombstone_bytes);
        usage.retained_size = count(self.store.pinned.bytes());
        usage.work_done = self.work_done;
        usage
    }

    /// The work limit ends each query after about a millisecond.
    fn has_fast_queries(&self) -> bool {
        true
    }

    fn versions(&self) -> Versions {
        Versions { oldest: 1, newest: VERSION }
    }

    fn migrate(&mut self, version: u32) {
        if version == 2 {
            self.store.begin_tombstones();
        }
    }

    fn advance(&mut self, _index: LogIndex, time: LogTime) {
        self.store.advance(time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.store.next_deadline()
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.query_at(query, self.store.time.unix).0
    }

    /// Freezes the state, so that another thread can write it. Equal states have equal snapshots.
    fn snapshot(&self) -> FrozenState {
        let store = &self.store;
        let pinned = store.pinned.begin_snapshot(store.history.end());
        snapshot::freeze(
            store,
            &store.history,
            store.tombstones.as_ref(),
            StateHeader::of(store),
            self.digest(),
            pinned,
        )
    }

    /// Freezes the state without its history and its tombstones.
    fn backup(&self) -> Option<(Digest, FrozenState)> {
        Some(snapshot::freeze_without_history(&self.store))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let store = snapshot::read(snapshot, &mut self.store)?;
        raft_core::mark!(StateRestored);
        self.store = store;
        Ok(())
    }

    /// Hashes the state, for the comparison between servers. The pairs, the leases, the history and the tombstones
    /// each maintain a sum of hashes, so the cost does not depend on the number of keys.
    fn digest(&self) -> Digest {
        let store = &self.store;
        let sums = [store.sum.to_bytes(), store.timers.sum(), store.history.sum()];
        StateHeader::of(store).digest(sums, store.tombstones.as_ref().map(Tombstones::sum).unwrap_or_default())
    }
}

/// Logs who has changed users or roles. A restart applies the blocks after the snapshot again and repeats their lines,
/// so each line has the original date of its change.
#[cold]
fn log_user_change(change: &UserChange, caller: &Caller<'_>, block: LogIndex, unix: Duration) {
    let date = humantime::format_rfc3339_seconds(UNIX_EPOCH + unix);
    info!("users: {change}, sent by {caller}, in block {block} of {date}");
}

/// Encodes the reply to a command that is invalid or too large.
fn malformed(what: &'static str) -> Bytes {
    codec::encode(&Outcomes::from(OperationOutcome::Malformed { what: what.into() })).into()
}

fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// The newest version of the commands, replies and snapshots.
///
/// Version 2 adds the tombstones and the servers' client URLs to the state. Activating it also raises the
/// [limit on sessions](raft_typed::session::SessionLimits::default) in a cluster that still has the lower one.
const VERSION: u32 = 2;

#[cfg(test)]
mod revision_model;
#[cfg(test)]
mod tests;
