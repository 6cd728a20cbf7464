//! Reads of a range of keys, at the current or at an earlier revision.
//!
//! One query does about a millisecond of work, so that it does not delay other requests (fault P6). A larger range is
//! read in *slices*, all from the same revision:
//!
//! ```
//! # use raft_kv::store::{KeyRange, KvQuery, QueryReply, RangePage, RangeQuery};
//! # use raft_kv::KvMachine;
//! # let machine = KvMachine::default();
//! let mut query = RangeQuery::new(KeyRange::prefix("jobs/"));
//! let mut all = RangePage::default();
//! while let Some(QueryReply::Range(slice)) = machine.read(&[KvQuery::Range(query.clone().into())]).pop() {
//!     if query.add_slice(*slice, &mut all) {
//!         break;
//!     }
//! }
//! ```

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{CanonicalKey, KeyRecord, RecordMeta, Value};
use crate::literal::Literal;

/// The keys from `start` up to, but without, `end`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    /// The first key.
    pub start: CanonicalKey,
    /// `None` if the range has no end.
    pub end: Option<CanonicalKey>,
}

/// Selects records: it filters, then sorts, and then limits them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeQuery {
    /// The keys.
    pub keys: KeyRange,
    /// The revision to read; `None` for the current one.
    pub revision: Option<u64>,
    /// Only records whose [`create_revision`](RecordMeta::create_revision) is in this range are returned.
    pub create_revisions: RangeInclusive<u64>,
    /// The same for the [`mod_revision`](RecordMeta::mod_revision).
    pub mod_revisions: RangeInclusive<u64>,
    /// The order. Records that are equal in it are ordered by their keys.
    pub sort_by: SortBy,
    /// Whether the greatest record is the first.
    pub is_descending: bool,
    /// The most records to return.
    pub limit: u64,
    /// Whether the values are omitted.
    pub keys_only: bool,
    /// Whether the keys are [counted](RangePage::count) beyond the limit. In a transaction, or at a revision that is
    /// very old, that scans the whole range.
    pub counts_all: bool,
}

/// The field by which records are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortBy {
    /// The canonical key.
    Key,
    /// [`RecordMeta::version`].
    Version,
    /// [`RecordMeta::create_revision`].
    CreateRevision,
    /// [`RecordMeta::mod_revision`].
    ModRevision,
    /// The [text](Value::text) of the value. The values are returned even if only keys were requested.
    Value,
}

/// The result of a [`RangeQuery`], or a *slice* of it: the part that one request reads within its limit of work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangePage {
    /// The selected records.
    pub records: Vec<KeyRecord>,
    /// The number of keys before the filters and the limit. It is complete only with [`RangeQuery::counts_all`].
    pub count: u64,
    /// Whether the limit has excluded records.
    pub more: bool,
    /// The revision of the store, also if an earlier one was read.
    pub revision: u64,
    /// The key with which the next slice begins; `None` after the last slice. A transaction has no slices.
    #[doc(hidden)]
    pub next_slice: Option<CanonicalKey>,
}

impl KeyRange {
    /// All keys.
    pub const ALL: Self = Self { start: CanonicalKey::from_raw(Bytes::new()), end: None };

    /// One key.
    #[must_use]
    pub fn key(key: impl Into<CanonicalKey>) -> Self {
        let start = key.into();
        Self { end: Some(successor(&start)), start }
    }

    /// The keys that begin with `prefix`, and have its type.
    #[must_use]
    pub fn prefix(prefix: impl Into<CanonicalKey>) -> Self {
        let start = prefix.into();
        // The end is the prefix with its last byte increased. Bytes of 0xff cannot be increased, and are dropped first.
        // If no byte remains, the range has no end.
        let mut end = start.as_raw().to_vec();
        let last = std::iter::from_fn(|| end.pop()).find_map(|byte| byte.checked_add(1));
        end.extend(last);
        Self { start, end: last.map(|_| CanonicalKey::from_raw(end.into())) }
    }

    /// The keys of type bytes in a range of etcd. An empty `range_end` means one key, and a zero byte means no end.
    #[must_use]
    #[doc(hidden)]
    pub fn of_etcd(key: &[u8], range_end: &[u8]) -> Self {
        let start = Literal::key_of_bytes(key);
        match range_end {
            [] => Self::key(start),
            // The range still ends with the keys of type bytes, because etcd's clients see no others.
            [0] => Self { start, ..Self::prefix(Literal::key_of_bytes(b"")) },
            end => Self { start, end: Some(Literal::key_of_bytes(end)) },
        }
    }

    /// Like [`of_etcd`](Self::of_etcd), for the range of a permission. etcd has no empty key, but its range of all keys
    /// must include it, or Redis clients could not scan.
    #[must_use]
    #[doc(hidden)]
    pub fn of_etcd_permission(key: &[u8], range_end: &[u8]) -> Self {
        Self::of_etcd(if key == [0] && range_end == [0] { &[] } else { key }, range_end)
    }

    /// The keys of this range that are greater than a key.
    #[must_use]
    pub fn after(self, key: impl Into<CanonicalKey>) -> Self {
        Self { start: self.start.max(successor(&key.into())), ..self }
    }

    /// Whether a key is in this range.
    #[must_use]
    pub fn contains(&self, key: impl Into<CanonicalKey>) -> bool {
        self.contains_raw(key.into().as_raw())
    }

    /// The key, if this range has room for exactly one.
    #[must_use]
    pub fn single(&self) -> Option<&CanonicalKey> {
        let is_single = self.end.as_ref()?.as_raw().strip_suffix(&[0]) == Some(self.start.as_raw());
        is_single.then_some(&self.start)
    }

    pub(crate) fn contains_raw(&self, canonical: &[u8]) -> bool {
        canonical >= self.start.as_raw() && self.ends_after(canonical)
    }

    /// Returns whether the key is below the end of this range. It does not check the start.
    pub(crate) fn ends_after(&self, canonical: &[u8]) -> bool {
        self.raw_end().is_none_or(|end| canonical < end)
    }

    pub(crate) fn raw_end(&self) -> Option<&[u8]> {
        self.end.as_ref().map(CanonicalKey::as_raw)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.start.as_raw().len().saturating_add(self.raw_end().map_or(0, <[u8]>::len))
    }
}

/// Returns the next greater key, which is this one with a zero byte appended.
fn successor(key: &CanonicalKey) -> CanonicalKey {
    CanonicalKey::from_raw([key.as_raw(), &[0]].concat().into())
}

impl From<KeyRange> for RangeQuery {
    fn from(keys: KeyRange) -> Self {
        Self::new(keys)
    }
}

impl RangeQuery {
    /// Selects all current records of these keys, in the order of the keys.
    #[must_use]
    pub const fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            revision: None,
            create_revisions: 0..=u64::MAX,
            mod_revisions: 0..=u64::MAX,
            sort_by: SortBy::Key,
            is_descending: false,
            limit: u64::MAX,
            keys_only: false,
            counts_all: false,
        }
    }

    /// Adds the reply to this query to `all`. Returns whether `all` is complete. Otherwise this query now reads the
    /// next slice.
    #[doc(hidden)]
    pub fn add_slice(&mut self, slice: RangePage, all: &mut RangePage) -> bool {
        let RangePage { mut records, count, more, revision, next_slice } = slice;

        // Revisions begin at 1, so this is the first slice. The result has its revision.
        if all.revision == 0 {
            all.revision = revision;
        }
        all.count = all.count.saturating_add(count);
        all.more = all.more || more;
        let added = u64::try_from(records.len()).unwrap_or(u64::MAX);
        if all.records.is_empty() {
            all.records = records;
        } else {
            all.records.append(&mut records);
        }

        if self.is_in_key_order() {
            // The slices arrive in the order of the result, so the next ones only fill the rest of the limit.
            self.limit = self.limit.saturating_sub(added);
        } else if next_slice.is_none() || all.records.len() / 2 > self.records_max() {
            // Any slice may have the first records, so they are sorted at the end. Sorting also at twice the limit
            // bounds the memory, without a sort per slice.
            all.more |= self.sort_and_limit(&mut all.records, |it| (it.key.canonical.as_raw(), &it.meta, &it.value.0));
        }

        // The next slice reads the same revision as the first one, even if the store changes meanwhile.
        let Some(start) = next_slice else { return true };
        self.keys.start = start;
        self.revision = self.revision.or(Some(revision));
        false
    }

    /// Answers this query from a copy of all records in its range. `revision` is that of the store.
    #[must_use]
    #[doc(hidden)]
    pub fn select(&self, mut records: Vec<KeyRecord>, revision: u64) -> RangePage {
        let count = u64::try_from(records.len()).unwrap_or(u64::MAX);
        records.retain(|record| self.selects(&record.meta));
        let more = self.sort_and_limit(&mut records, |it| (it.key.canonical.as_raw(), &it.meta, &it.value.0));
        RangePage { records, count, more, revision, next_slice: None }
    }

    /// Returns whether the result has the order in which the store scans its keys, so that it needs no sorting.
    pub(crate) fn is_in_key_order(&self) -> bool {
        self.sort_by == SortBy::Key && !self.is_descending
    }

    pub(crate) fn records_max(&self) -> usize {
        usize::try_from(self.limit).unwrap_or(usize::MAX)
    }

    /// Returns whether the records have their values. A sort by value needs them to merge the slices.
    #[must_use]
    #[doc(hidden)]
    pub fn returns_values(&self) -> bool {
        !self.keys_only || self.sort_by == SortBy::Value
    }

    /// Returns whether a record passes the filters on its revisions.
    pub(crate) fn selects(&self, meta: &RecordMeta) -> bool {
        self.create_revisions.contains(&meta.create_revision) && self.mod_revisions.contains(&meta.mod_revision)
    }

    /// Sorts the records, and drops those beyond the limit. Returns whether it has dropped any. `fields` returns the
    /// canonical key, the revisions and the value of a record.
    pub(crate) fn sort_and_limit<R>(
        &self,
        records: &mut Vec<R>,
        fields: impl Fn(&R) -> (&[u8], &RecordMeta, &[u8]),
    ) -> bool {
        // The text of each value is computed once. Converting a number for each comparison would take too long.
        let is_by_value = self.sort_by == SortBy::Value;
        let text = |record: &R| if is_by_value { Value::text(fields(record).2).map(Cow::into_owned) } else { None };
        let mut sorted: Vec<_> = records.drain(..).map(|record| (text(&record), record)).collect();
        sorted.sort_by(|(text, one), (other_text, other)| {
            let (key, meta, _) = fields(one);
            let (other_key, other_meta, _) = fields(other);
            let order: Ordering = match self.sort_by {
                SortBy::Key => key.cmp(other_key),
                SortBy::Version => meta.version.cmp(&other_meta.version),
                SortBy::CreateRevision => meta.create_revision.cmp(&other_meta.create_revision),
                SortBy::ModRevision => meta.mod_revision.cmp(&other_meta.mod_revision),
                SortBy::Value => text.cmp(other_text),
            };
            let order = if self.is_descending { order.reverse() } else { order };
            // Ties are in ascending order of the keys, also in a descending sort.
            order.then_with(|| key.cmp(other_key))
        });

        let has_more = sorted.len() > self.records_max();
        records.extend(sorted.into_iter().take(self.records_max()).map(|(_, record)| record));
        has_more
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_sorted_by_their_text() {
        const META: RecordMeta =
            RecordMeta { create_revision: 2, mod_revision: 2, version: 1, lifetime: crate::store::Lifetime::Permanent };
        let value = |text| crate::literal::Literal::parse(text).unwrap().encode();
        let mut records = vec![("a", value("10")), ("b", value("None")), ("d", value("'9'")), ("c", value("b'9'"))];
        let query =
            RangeQuery { sort_by: SortBy::Value, is_descending: true, limit: 3, ..RangeQuery::new(KeyRange::ALL) };
        assert!(query.sort_and_limit(&mut records, |(key, value)| (key.as_bytes(), &META, value)));
        assert_eq!(records.iter().map(|(key, _)| *key).collect::<String>(), "cda");
    }

    #[test]
    fn a_prefix_ends_after_its_last_byte_that_can_be_increased() {
        let end = |prefix: &[u8]| KeyRange::prefix(CanonicalKey::copy_from_raw(prefix)).raw_end().map(<[u8]>::to_vec);
        assert_eq!(
            [end(b"ab"), end(b"a\xff\xff"), end(b"\xff"), end(b"")],
            [Some(b"ac".into()), Some(b"b".into()), None, None]
        );
        assert_eq!(
            [
                KeyRange::key(Literal::key_of_bytes(b"a")).single(),
                KeyRange::prefix(Literal::key_of_bytes(b"a")).single()
            ],
            [Some(&Literal::key_of_bytes(b"a")), None]
        );
    }
}
