//! Builds a store from a file of `etcdctl snapshot save`, for a migration from etcd.
//!
//! The file is a bbolt database (`bolt.rs`): a set of named, ordered maps, called *buckets*. Most values are protobuf
//! messages (`protobuf.rs`); the table has the numbers of their fields. `users.rs` reads the users and roles.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `lease` | the id | 1 id, 2 TTL in seconds |
//! | `key` | a revision, and `t` for a deletion | 1 key, 2 create revision, 3 mod revision, 4 version, 5 value, 6 lease |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | a revision |
//!
//! A revision has 17 bytes: its number, `_`, and the position of the change within it. Both numbers are big-endian.
//!
//! The bucket `key` has one item per change, in the order of the revisions. Only the newest change of each key is
//! imported, because a restore compacts the history anyway (fault K2). The changes are read from the newest to the
//! oldest, so replaced values neither need memory nor count for a limit.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek};
use std::time::Duration;

use raft_core::LogIndex;

use super::KvMachine;
use super::compact_key::CompactKey;
use super::store::Store;
use super::stored::{Slot, ValueRecord};
use crate::command::{KEY_BYTES_MAX, Lease, LeaseId, Lifetime, RecordMeta, TEXT_BYTES_MAX, Value};
use crate::literal::Literal;
use crate::users::UserError;

mod bolt;
mod protobuf;
mod users;

use bolt::BoltFile;
use protobuf::Fields;

/// Why a snapshot of etcd cannot be imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file does not begin like a database of etcd.
    #[error("the file is not a snapshot of etcd")]
    OtherFormat,
    /// The file is damaged or incomplete.
    #[error("the file is not a complete snapshot of etcd: {0}. Write another one with `etcdctl snapshot save`")]
    Damaged(&'static str),
    /// A current key or value exceeds the limit of the store.
    #[error(
        "the key \"{key}\" has {key_bytes} bytes and its value {value_bytes}, but the limits are {} and {TEXT_BYTES_MAX}. \
         Shorten or delete it in etcd, and save another snapshot",
        KEY_BYTES_MAX - 1
    )]
    TooLarge {
        /// The beginning of the key, with escapes.
        key: String,
        /// The length of the key.
        key_bytes: usize,
        /// The length of the value.
        value_bytes: usize,
    },
    /// A user or role exceeds a limit of the store.
    #[error("the user or role \"{name}\" cannot be imported ({cause}). Change this in etcd, and save another snapshot")]
    User {
        /// The beginning of the name, with escapes.
        name: String,
        /// The reason.
        cause: UserError,
    },
    /// The data needs more memory than the quota allows.
    #[error("the first {keys} keys already exceed the quota of {} MiB: raise it on all servers", .quota >> 20)]
    AboveQuota {
        /// The number of keys that were read.
        keys: usize,
        /// In bytes.
        quota: u64,
    },
}

/// The state of an import in progress.
struct Importer {
    store: Store,
    quota: u64,
    /// The keys whose newest change is a deletion.
    deleted: BTreeSet<CompactKey>,
    /// The revision of the change that was read last, and the position within it.
    position: (u64, u64),
}

impl KvMachine {
    /// Reads the newest revision in a file of `etcdctl snapshot save`. Keys and values become bytes literals, and keep
    /// their revisions, versions and leases. Each lease starts again with its whole TTL. Users keep their passwords and
    /// roles. `nonce` must be random, so that the file gives no [token](crate::users::PasswordHash::from_bcrypt).
    ///
    /// The file is read twice, first for its checksum, and is never in memory as a whole. `progress` receives rising
    /// percentages.
    ///
    /// # Errors
    /// The file is no complete snapshot, a pair or user exceeds a limit, or the state needs more than `quota` bytes.
    #[doc(hidden)]
    pub fn from_etcd_snapshot(
        file: impl Read + Seek,
        quota: Option<u64>,
        nonce: [u8; 16],
        mut progress: impl FnMut(u64),
    ) -> Result<Self, ImportError> {
        let mut file = BoltFile::open(file, &mut progress)?;
        if !file.has_bucket("key") {
            return Err(ImportError::Damaged("it has no bucket of keys"));
        }

        let mut importer = Importer::new(quota);
        importer.store.users = users::read(&mut file, nonce)?.into();

        // The leases come first, because each key looks up its lease.
        file.visit_backwards("lease", |_, lease| importer.add_lease(lease))?;
        file.visit_backwards("key", |revision, pair| importer.add_change(revision, pair))?;

        // A compaction may have removed the newest change, if that was a deletion. The revision of the store must not
        // fall below it.
        file.visit_backwards("meta", |name, value| match name {
            b"finishedCompactRev" | b"scheduledCompactRev" => importer.add_revision(value).map(drop),
            _ => Ok(()),
        })?;
        progress(100);
        Ok(Self { store: importer.store, ..Self::default() })
    }
}

impl Importer {
    fn new(quota: Option<u64>) -> Self {
        let quota = quota.unwrap_or(u64::MAX);
        // The changes are read backwards, so the position begins above all of them.
        Self { store: Store::default(), quota, deleted: BTreeSet::new(), position: (u64::MAX, u64::MAX) }
    }

    fn add_lease(&mut self, lease: &[u8]) -> Result<(), ImportError> {
        let lease = Fields::of(lease)?;
        let id = LeaseId(lease.number(1));
        let ttl = Duration::from_secs(lease.number(2));
        if id.0 == 0 || ttl > TTL_MAX {
            return Err(ImportError::Damaged("a lease is invalid"));
        }

        // Log time begins at 0 with the first leader, so the lease has its whole TTL, and that election need not extend
        // it.
        self.store.timers.set_lease(Lease { id, ttl, deadline: ttl, is_extended: true });
        self.check_quota()
    }

    /// Imports an item of the bucket `key`, unless a newer change of its key was already read.
    fn add_change(&mut self, revision: &[u8], pair: &[u8]) -> Result<(), ImportError> {
        let (revision, mark) = revision.split_at_checked(REVISION_BYTES).unwrap_or_default();
        let position = self.add_revision(revision)?;
        let newer_position = std::mem::replace(&mut self.position, position);
        if position >= newer_position {
            return Err(ImportError::Damaged("its revisions are not in order"));
        }

        let pair = Fields::of(pair)?;
        let key = pair.bytes(1);
        let canonical = CompactKey::from(Literal::key_of_bytes(key).as_raw());
        // `etcdutl snapshot restore --bump-revision` writes a change without a key.
        if key.is_empty() {
            return Ok(());
        }
        let has_newer_change = self.store.get(&canonical).is_some() || self.deleted.contains(&canonical);
        if has_newer_change {
            return Ok(());
        }
        match mark {
            b"" => self.add_pair(&canonical, pair, position.0)?,
            // A deletion (tombstone). The older changes of this key must not bring it back.
            b"t" => _ = self.deleted.insert(canonical),
            _ => return Err(ImportError::Damaged("a change has an unknown type")),
        }
        self.check_quota()
    }

    /// Adds a key with its current value. `revision` is that under which etcd has stored the change.
    fn add_pair(&mut self, canonical: &CompactKey, pair: Fields<'_>, revision: u64) -> Result<(), ImportError> {
        let [key, value] = [1, 5].map(|tag| pair.bytes(tag));
        let [create_revision, mod_revision, version, lease] = [2, 3, 4, 6].map(|tag| pair.number(tag));
        if mod_revision != revision || create_revision > revision {
            return Err(ImportError::Damaged("a key has invalid revisions"));
        }
        if canonical.len() > KEY_BYTES_MAX || value.len() > TEXT_BYTES_MAX {
            return Err(ImportError::TooLarge { key: shown(key), key_bytes: key.len(), value_bytes: value.len() });
        }
        // etcd, too, keeps a key whose lease is missing.
        let lifetime = self.store.timers.lease(LeaseId(lease)).map_or(Lifetime::Permanent, |it| Lifetime::Lease(it.id));
        let meta = RecordMeta { create_revision, mod_revision, version, lifetime };
        let record = ValueRecord { literal: None, value: &Value::of_bytes(value).0, written: IMPORTED_AT, meta };
        let stored = self.store.sum.hashed(canonical, &record);
        // The store gets no history, and the number 0 means "no change".
        self.store.set(canonical, Some(Slot { stored, last_change: 0 }));
        Ok(())
    }

    /// Decodes a revision, and raises that of the store to it. Returns its number, and the position of the change
    /// within it.
    fn add_revision(&mut self, encoded: &[u8]) -> Result<(u64, u64), ImportError> {
        const INVALID: ImportError = ImportError::Damaged("a revision is invalid");
        if encoded.len() != REVISION_BYTES {
            return Err(INVALID);
        }
        let revision = u64::from_be_bytes(*encoded.first_chunk().ok_or(INVALID)?);
        let position = u64::from_be_bytes(*encoded.last_chunk().ok_or(INVALID)?);
        // The revisions of etcd are signed, and never negative.
        if i64::try_from(revision).is_err() {
            return Err(INVALID);
        }

        // The store gets no history, so only its newest revision can be read.
        let revisions = &mut self.store.revisions;
        revisions.committed = revisions.committed.max(revision);
        revisions.compacted = revisions.committed;
        revisions.removed = revisions.committed;
        Ok((revision, position))
    }

    fn check_quota(&self) -> Result<(), ImportError> {
        if self.store.size() > self.quota {
            return Err(ImportError::AboveQuota { keys: self.store.pairs.len(), quota: self.quota });
        }
        Ok(())
    }
}

/// Returns the beginning of a key or a name, with escapes, for an error message.
fn shown(name: &[u8]) -> String {
    name.get(..SHOWN_BYTES_MAX).unwrap_or(name).escape_ascii().to_string()
}

/// The log index at which imported values count as written. An imported state takes the place of the first two blocks.
const IMPORTED_AT: LogIndex = LogIndex(2);

/// Two numbers of 8 bytes, and the `_` between them.
const REVISION_BYTES: usize = 17;

/// The longest TTL that etcd accepts.
const TTL_MAX: Duration = Duration::from_secs(9_000_000_000);

const SHOWN_BYTES_MAX: usize = 200;

#[cfg(test)]
mod tests;
