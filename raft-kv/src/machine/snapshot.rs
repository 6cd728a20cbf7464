//! Writes the store as a snapshot, and restores it from one. Each item is encoded by `raft_typed::codec`.
//!
//! ```text
//!     FORMAT             or FORMAT_OF_VERSION_1
//!     StateHeader        with the users and the roles
//!     HeaderExtension    from version 2 of the store on
//!     leases             in the order of their ids
//!     pairs              in the order of their canonical keys, each with its revisions and lifetime
//!     changes            the newest first, each with the record that it has replaced
//!     tombstones         in the order of their canonical keys, from version 2 of the store on
//! ```
//!
//! The changes are the history of the store. A change omits its new record, which is a current pair or the old record
//! of a later change. So each record is written once. To find the new records, a restore undoes all changes, and then
//! applies them again.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use raft_core::error::{RestoreError, SnapshotError};
use raft_core::machine::{FrozenState, LogTime, SnapshotReader};
use raft_core::{Digest, NodeId};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::compact_key::CompactKey;
use super::count;
use super::hash_sum::HashSum;
use super::history::{Change, History};
use super::pair_sum::PairSum;
use super::retention::Retention;
use super::store::{Revisions, Store};
use super::stored::{Slot, StoredValue, ValueRecord};
use super::timers::hash_lease;
use super::tombstones::{Tombstone, Tombstones};
use crate::command::Lease;
use crate::users::Users;
use raft_typed::codec::{self, CodecError};

/// The small parts of the state, and the numbers of the pairs, leases and changes that follow in a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StateHeader {
    pub(super) pairs: u64,
    revisions: Revisions,
    retention: Retention,
    now: Duration,
    unix: Duration,
    leases: u64,
    changes: u64,
    /// The number of the oldest change in the history.
    first_change: u64,
    users: Arc<Users>,
    /// Follows the other fields, once version 2 of the store is active.
    #[serde(skip)]
    extension: Option<HeaderExtension>,
}

/// The header fields that were added in version 2 of the store.
#[derive(Debug, Serialize, Deserialize)]
struct HeaderExtension {
    client_urls: BTreeMap<NodeId, Vec<String>>,
    /// See [`Tombstones::start`].
    tombstones_start: u64,
    /// See [`Tombstones::since`].
    tombstones_since: u64,
    tombstones: u64,
}

/// The canonical key, the revision, and the previous record.
type StoredChange<'a> = (&'a Bytes, u64, Option<ValueRecord<'a>>);

/// "kvstate" and, in the highest byte, the version of the format.
pub(super) const FORMAT: u64 = u64::from_le_bytes(*b"kvstate\x09");

/// The format until version 2 of the store is active.
pub(super) const FORMAT_OF_VERSION_1: u64 = u64::from_le_bytes(*b"kvstate\x08");

/// A restore first drops a store above this size, so that the memory need not hold two large states. A smaller one
/// stays, so that its server can continue after an invalid snapshot.
const KEPT_BYTES_MAX: u64 = 8 << 20;

impl StateHeader {
    pub(super) fn of(store: &Store) -> Self {
        let LogTime { now, unix, .. } = store.time;
        let leases = count(store.timers.lease_count());
        let changes = store.history.len();
        Self {
            pairs: count(store.pairs.len()),
            revisions: store.revisions,
            retention: store.retention.clone(),
            now,
            unix,
            leases,
            changes,
            first_change: store.history.first(),
            users: store.users.clone(),
            extension: store.tombstones.as_ref().map(|tombstones| HeaderExtension {
                client_urls: store.client_urls.clone(),
                tombstones_start: tombstones.start(),
                tombstones_since: tombstones.since(),
                tombstones: count(tombstones.len()),
            }),
        }
    }

    /// Reads the format and the header at the start of a snapshot.
    fn read(snapshot: &mut SnapshotReader<'_>) -> Result<Self, RestoreError> {
        let format: u64 = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        if format != FORMAT && format != FORMAT_OF_VERSION_1 {
            return Err(RestoreError::new(format_error(format)));
        }
        let mut header: Self = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        if format == FORMAT {
            header.extension = Some(snapshot.next_item(|bytes| codec::decode_next(bytes))?);
        }
        Ok(header)
    }

    fn format(&self) -> u64 {
        if self.extension.is_some() { FORMAT } else { FORMAT_OF_VERSION_1 }
    }

    fn encode(&self) -> Vec<u8> {
        self.extension.as_ref().map_or_else(|| codec::encode(self), |extension| codec::encode(&(self, extension)))
    }

    /// Returns the digest of the state with this header. The sums are those of the pairs, the leases and the changes.
    ///
    /// It does not cover `FORMAT`, so that programs with different formats of snapshots agree on the digest.
    pub(super) fn digest(&self, sums: [[u8; 16]; 3], tombstone_sum: [u8; 16]) -> Digest {
        let mut hasher = Sha256::new().chain_update(self.encode()).chain_update(sums.as_flattened());
        if self.extension.is_some() {
            hasher.update(tombstone_sum);
        }
        Digest(hasher.finalize().into())
    }
}

/// Captures the state for a backup, and returns its digest too.
///
/// The history has the values that were deleted or overwritten, the tombstones have the deleted keys, and a restore
/// discards both in any case (fault K2). So this state has neither, as if the store had been compacted at its current
/// revision.
pub(super) fn freeze_without_history(store: &Store) -> (Digest, FrozenState) {
    let history = History::starting_at(store.history.end());
    let revisions = store.revisions.without_history();
    let mut header = StateHeader { revisions, changes: 0, first_change: history.first(), ..StateHeader::of(store) };
    if let Some(extension) = &mut header.extension {
        extension.tombstones_start = revisions.removed.saturating_add(1);
        extension.tombstones_since = extension.tombstones_start;
        extension.tombstones = 0;
    }
    let digest = header.digest([store.sum.to_bytes(), store.timers.sum(), history.sum()], [0; 16]);
    // A slow reader must not make the server refuse writes, so the pairs that a backup holds aren't counted as pinned.
    (digest, freeze(store, &history, None, header, digest, ()))
}

/// Captures the pairs and leases of `store` without copying its records, and returns a stream that writes them on
/// another thread, between `header` and `history`. The `tombstones` come last. The stream drops `pinned` once it has
/// written the pairs.
///
/// The stream hashes everything that it writes. If the result is not `digest`, the memory is damaged, and the snapshot
/// fails instead of making the damage durable (fault I12).
pub(super) fn freeze(
    store: &Store,
    history: &History,
    tombstones: Option<&Tombstones>,
    header: StateHeader,
    digest: Digest,
    pinned: impl Send + 'static,
) -> FrozenState {
    let leaves = store.pairs.freeze();
    let history = history.freeze();
    let leases: Vec<Lease> = store.timers.leases_after(Bound::Unbounded).collect();
    let tombstones = tombstones.into_iter().flat_map(|tombstones| tombstones.keys_from(&[]));
    let tombstones: Vec<_> = tombstones.map(|(canonical, tombstone)| (canonical.clone(), *tombstone)).collect();

    FrozenState::stream(move |out| {
        let mut pair_sum = PairSum::default();
        let mut lease_sum = HashSum::default();
        let mut change_sum = HashSum::default();
        // All items are encoded into the same buffer.
        let mut item = Vec::new();
        let mut write = |encode: &mut dyn FnMut(&mut Vec<u8>)| {
            item.clear();
            encode(&mut item);
            out.append(&item)
        };

        write(&mut |out| _ = codec::encode_into(&header.format(), out))?;
        write(&mut |out| out.extend(header.encode()))?;
        for lease in leases {
            let hash = hash_lease(&mut lease_sum, &lease);
            lease_sum.add(hash);
            write(&mut |out| _ = codec::encode_into(&lease, out))?;
        }

        // The loops consume the leaves and the chunks. Each one is thus released once it is written, which frees the
        // records that the store has dropped meanwhile.
        for leaf in leaves {
            // The cache misses of these records overlap if they are decoded together.
            let records: Vec<_> = leaf.iter().map(|(key, slot)| (Bytes::new(key), slot.stored.contents())).collect();
            for pair @ (canonical, contents) in &records {
                pair_sum.add_again(canonical, contents);
                write(&mut |out| _ = codec::encode_into(pair, out))?;
            }
        }
        // The snapshot holds no more pairs.
        drop(pinned);

        for chunk in history.into_iter().rev() {
            for change @ Change { canonical, revision, before, .. } in chunk.iter().rev() {
                let hash = change.hash(&mut change_sum, |before| pair_sum.hash(canonical, &before.contents()));
                change_sum.add(hash);
                let change: StoredChange<'_> =
                    (Bytes::new(canonical), *revision, before.as_ref().map(StoredValue::contents));
                write(&mut |out| _ = codec::encode_into(&change, out))?;
            }
        }

        let mut tombstone_sum = HashSum::default();
        for (canonical, tombstone) in &tombstones {
            let hash = tombstone.hash(canonical, &mut tombstone_sum);
            tombstone_sum.add(hash);
            write(&mut |out| _ = codec::encode_into(&(Bytes::new(canonical), tombstone), out))?;
        }

        let sums = [pair_sum.to_bytes(), lease_sum.to_bytes(), change_sum.to_bytes()];
        if header.digest(sums, tombstone_sum.to_bytes()) == digest { Ok(()) } else { Err(SnapshotError::Corrupted) }
    })
}

/// Reads a store from a snapshot. If `previous`, the current store, is large, it is emptied first.
///
/// The snapshot may be invalid, so the order and the consistency of its items are checked. No memory is reserved for
/// the numbers in its header, which may be wrong (fault N1).
pub(super) fn read(snapshot: &mut SnapshotReader<'_>, previous: &mut Store) -> Result<Store, RestoreError> {
    let StateHeader { pairs, revisions, retention, now, unix, leases, changes, first_change, users, extension } =
        StateHeader::read(snapshot)?;
    if previous.size().saturating_add(count(previous.history.bytes())) > KEPT_BYTES_MAX {
        snapshot.discard_state(previous);
    }

    let mut store = Store::default();

    // The number 0 means "no change", and later numbers must not overflow.
    require((1..u64::MAX / 2).contains(&first_change), "invalid number of the first change")?;
    store.history = History::starting_at(first_change);
    store.retention = retention;
    store.users = users;
    store.revisions = revisions;
    store.time = LogTime { now, unix, gap: None };
    require(
        revisions.removed <= revisions.compacted && revisions.compacted <= revisions.committed,
        "invalid revisions",
    )?;

    let mut previous_id = None;
    for _ in 0..leases {
        let lease: Lease = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        require(previous_id < Some(lease.id), "the leases are not in order")?;
        previous_id = Some(lease.id);
        store.timers.set_lease(lease);
    }

    let mut previous_key: Option<CompactKey> = None;
    for _ in 0..pairs {
        let (canonical, stored) = snapshot.next_item(|bytes| decode_pair(bytes, &mut store.sum))?;
        require(previous_key.is_none_or(|key| key < canonical), "the keys are not in order")?;
        previous_key = Some(canonical.clone());
        // `read_history` links the keys that have changes.
        store.push(canonical, Slot { stored, last_change: 0 });
    }

    read_history(snapshot, changes, &mut store)?;
    if let Some(extension) = extension {
        store.tombstones = Some(read_tombstones(snapshot, &extension, revisions.removed)?);
        store.client_urls = extension.client_urls;
    }
    require(snapshot.is_at_end()?, "unexpected bytes at its end")?;
    Ok(store)
}

/// Reads the changes, and rebuilds the history of a store that already has its current pairs.
fn read_history(snapshot: &mut SnapshotReader<'_>, changes: u64, store: &mut Store) -> Result<(), RestoreError> {
    // Undo the changes, the newest first. The record that an undo replaces is the new record of that change.
    let mut undone = Vec::new();
    let mut newest = store.revisions.committed;
    for _ in 0..changes {
        let (canonical, revision, before) = snapshot.next_item(|bytes| {
            let (canonical, revision, before): StoredChange<'_> = codec::decode_next(bytes)?;
            let before = before.map(|value| store.sum.hashed(canonical, &value));
            Ok::<_, CodecError>((CompactKey::from(&canonical[..]), revision, before))
        })?;
        require(revision <= newest, "the changes are not in order")?;
        newest = revision;
        let existed = before.is_some();
        let after = store.set(&canonical, before.map(|stored| Slot { stored, last_change: 0 }));
        require(existed || after.is_some(), "a change has no effect")?;
        undone.push((canonical, revision, after.map(|slot| slot.stored)));
    }

    // Apply them again, the oldest first. That restores the current pairs, and links the changes of each key.
    for (canonical, revision, after) in undone.into_iter().rev() {
        raft_core::mark!(ChangeRestored);
        let last_change = store.history.end();
        let before = store.set(&canonical, after.clone().map(|stored| Slot { stored, last_change }));
        store.history.push(canonical, revision, before, after);
    }
    Ok(())
}

/// Reads the tombstones of a store whose history has lost the revisions up to `removed`.
fn read_tombstones(
    snapshot: &mut SnapshotReader<'_>,
    &HeaderExtension { tombstones_start: start, tombstones_since: since, tombstones: len, .. }: &HeaderExtension,
    removed: u64,
) -> Result<Tombstones, RestoreError> {
    require(start <= since, "the tombstones have an invalid start")?;
    let mut tombstones = Tombstones::starting_at(start);
    tombstones.forget_before(since);
    let mut previous_key: Option<CompactKey> = None;
    for _ in 0..len {
        let (canonical, tombstone) = snapshot.next_item(|bytes| {
            let (canonical, tombstone): (&Bytes, Tombstone) = codec::decode_next(bytes)?;
            Ok::<_, CodecError>((CompactKey::from(&canonical[..]), tombstone))
        })?;
        require(previous_key.is_none_or(|key| key < canonical), "the tombstones are not in order")?;
        require((since..=removed).contains(&tombstone.deleted), "a tombstone has an invalid revision")?;
        previous_key = Some(canonical.clone());
        tombstones.insert(canonical, tombstone);
    }
    Ok(tombstones)
}

fn decode_pair(bytes: &mut &[u8], sum: &mut PairSum) -> Result<(CompactKey, StoredValue), CodecError> {
    let (canonical, value): (&Bytes, ValueRecord<'_>) = codec::decode_next(bytes)?;
    Ok((canonical[..].into(), sum.hashed(canonical, &value)))
}

fn require(condition: bool, what: &str) -> Result<(), RestoreError> {
    if condition { Ok(()) } else { Err(RestoreError::new(what)) }
}

/// Explains why a snapshot begins with neither of the formats.
fn format_error(found: u64) -> String {
    let [name @ .., version] = found.to_le_bytes();
    let [expected_name @ .., expected] = FORMAT.to_le_bytes();
    let [.., oldest] = FORMAT_OF_VERSION_1.to_le_bytes();
    if name == expected_name {
        format!("its format has version {version}, and this program reads versions {oldest} and {expected}")
    } else {
        "it is not a snapshot of the key-value machine".into()
    }
}
