//! The types that describe the state of a key (its *record*), its lifetime, and its changes (*events*), as clients see
//! them.
//!
//! The store has a *revision*, which begins at 1. Each command that changes keys increases it by one, and so does each
//! expiry. After a restore or a forced recovery, it jumps above all revisions of the old cluster.

use std::fmt;
use std::time::Duration;

use raft_core::machine::LogTime;
use serde::{Deserialize, Serialize};

use super::{CanonicalKey, Key, Value};

/// A key with its value, at one revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRecord {
    /// The key.
    pub key: Key,
    /// The value. It has no bytes if only [keys](super::RangeQuery::keys_only) were requested.
    pub value: Value,
    /// The revisions and the lifetime.
    pub meta: RecordMeta,
}

/// The part of a [`KeyRecord`] that the store maintains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordMeta {
    /// The revision that created the key. It is a fencing token for a lock on this key.
    pub create_revision: u64,
    /// The revision of the last write.
    pub mod_revision: u64,
    /// The number of writes since the creation, including that one.
    pub version: u64,
    /// When the store deletes the key.
    pub lifetime: Lifetime,
}

/// When the store deletes a key by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Never.
    Permanent,
    /// When this lease expires or is revoked.
    Lease(LeaseId),
    /// At this date since 1970, by the [servers' wall clocks](LogTime::unix). So time without a leader counts.
    Until(Duration),
}

/// The [`Lifetime`] that a write gives to its key. If that has already ended, the write deletes the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// The key is permanent.
    Never,
    /// The lifetime does not change. A new key is permanent.
    Keep,
    /// The key is attached to this lease.
    Lease(LeaseId),
    /// The key expires after this time.
    After(Duration),
    /// The key expires at this time since 1970.
    At(Duration),
}

/// Identifies a lease. It is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub u64);

/// A timer that deletes all its keys in one revision, unless it is renewed in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its id.
    pub id: LeaseId,
    /// The time from a renewal to the deadline.
    pub ttl: Duration,
    /// In [log time](LogTime::now).
    pub deadline: Duration,
    /// Whether a new leader has postponed the deadline since the last renewal. That happens at most once.
    pub is_extended: bool,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEvent {
    /// The revision of the change.
    pub revision: u64,
    /// The key.
    pub key: Key,
    /// `None` if the key was deleted.
    pub new: Option<KeyRecord>,
    /// `None` if the key was created, or if [previous records](EventDetail::PreviousValues) were not requested.
    pub previous: Option<KeyRecord>,
}

/// The records that a [`KeyEvent`] contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventDetail {
    /// The new record, without its value.
    Keys,
    /// The new record.
    Values,
    /// The new record and the previous one.
    PreviousValues,
}

/// The reply to [`KvQuery::Events`](super::KvQuery::Events).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// In the order of the changes.
    pub events: Vec<KeyEvent>,
    /// The revision at which the next query continues. The page is the last one so far if this is above `revision`.
    pub next: u64,
    /// 0 if the page ends with a whole revision. Otherwise the revision `next` is too large for one page, and this is
    /// the number of its changes so far, of any key. The pages of such a revision contain no other.
    pub skip: u32,
    /// The revision of the store.
    pub revision: u64,
}

/// The reply to [`KvQuery::Lease`](super::KvQuery::Lease).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasePage {
    /// `None` if the lease does not exist.
    pub lease: Option<Lease>,
    /// The canonical keys that are attached to it, in order.
    pub keys: Vec<CanonicalKey>,
    /// Whether more keys follow.
    pub more: bool,
}

/// The reply to [`KvQuery::Status`](super::KvQuery::Status).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The revision of the last change. In a transaction, this includes its earlier operations.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The oldest revision that can be read; 0 before the first compaction.
    pub compact_revision: u64,
    /// The size of the history: its events with their previous records.
    pub history_bytes: u64,
    /// The current limit of `history_bytes`. So that watchers can read a burst of changes, it is exceeded for a moment:
    /// by up to three times this size, or by the size of one revision.
    pub history_bytes_max: u64,
    /// The number of revisions that the history has lost for lack of space: before their
    /// age, or to make room for keys and values.
    pub revisions_lost_early: u64,
    /// The [log time](LogTime::now) of the last entry. A server that answers a remote client adds the time since then.
    pub now: Duration,
    /// The [date](LogTime::unix) at that log time, since 1970.
    pub unix: Duration,
    /// The earliest [date](Lifetime::Until) of a key.
    pub next_expiry: Option<Duration>,
}

impl Lifetime {
    /// The lease that the key is attached to.
    #[must_use]
    pub const fn lease(self) -> Option<LeaseId> {
        if let Self::Lease(id) = self { Some(id) } else { None }
    }
}

impl Expiry {
    /// Returns the lifetime of a key that is written at `time`. `before` is its lifetime so far.
    pub(crate) fn resolve(self, before: Lifetime, time: LogTime) -> Lifetime {
        match self {
            Self::Never => Lifetime::Permanent,
            Self::Keep => before,
            Self::Lease(id) => Lifetime::Lease(id),
            Self::After(ttl) => Lifetime::Until(time.unix.saturating_add(ttl)),
            Self::At(unix) => Lifetime::Until(unix),
        }
    }
}

impl StoreStatus {
    /// Estimates the time from the date `wall_clock` until the deadline of a lease. A remote client can pass
    /// [`unix`](Self::unix), and so needs no clock of its own.
    #[must_use]
    pub const fn remaining(&self, deadline: Duration, wall_clock: Duration) -> Duration {
        deadline.saturating_sub(self.now).saturating_sub(wall_clock.saturating_sub(self.unix))
    }

    /// Advances both times to the date `unix`, unless that is earlier.
    #[doc(hidden)]
    pub fn advance_to(&mut self, unix: Duration) {
        self.now = self.now.saturating_add(unix.saturating_sub(self.unix));
        self.unix = self.unix.max(unix);
    }
}

/// In hexadecimal, as `etcdctl` shows it.
impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
