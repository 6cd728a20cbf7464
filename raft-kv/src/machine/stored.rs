//! The form in which the store holds a record. The pairs, the history and snapshots share it, so it never changes.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::LogIndex;

use crate::command::{Key, KeyRecord, Pair, RecordMeta, Value};

#[derive(Clone, Debug)]
pub(super) struct StoredValue {
    /// The literal, if any, followed by the value: one allocation for both.
    pub(super) bytes: Box<[u8]>,
    literal_bytes: Option<u32>,
    pub(super) written: LogIndex,
    pub(super) meta: RecordMeta,
    /// The hash in the store's sum, so that removing the pair needs no hashing. 0 until it is in the store.
    pub(super) hash: u128,
}

/// The current state of an existing key.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stored: Arc<StoredValue>,
    /// The number of the change that wrote it. The history may no longer have that change.
    pub(super) last_change: u64,
}

impl StoredValue {
    /// The codec limits the length of a literal, so it fits in a `u32`.
    pub(super) fn new(literal: Option<&[u8]>, value: &[u8], written: LogIndex, meta: RecordMeta) -> Self {
        let bytes = [literal.unwrap_or_default(), value].concat().into();
        let literal_bytes = literal.map(|literal| u32::try_from(literal.len()).unwrap_or(u32::MAX));
        Self { bytes, literal_bytes, written, meta, hash: 0 }
    }

    pub(super) fn literal(&self) -> Option<&[u8]> {
        self.literal_bytes.map(|_| self.parts().0)
    }

    pub(super) fn value(&self) -> &[u8] {
        self.parts().1
    }

    pub(super) fn checksum(&self) -> u64 {
        u64::try_from(self.hash >> 64).unwrap_or_default()
    }

    pub(super) fn owned_key(&self, canonical: &[u8]) -> Key {
        Key { canonical: Bytes::copy_from_slice(canonical), literal: self.literal().map(Bytes::copy_from_slice) }
    }

    pub(super) fn owned_value(&self) -> Value {
        Value(Bytes::copy_from_slice(self.value()))
    }

    pub(super) fn pair(&self, canonical: &[u8]) -> Pair {
        Pair { key: self.owned_key(canonical), value: self.owned_value() }
    }

    pub(super) fn record(&self, canonical: &[u8], with_value: bool) -> KeyRecord {
        let value = if with_value { self.owned_value() } else { Value(Bytes::new()) };
        KeyRecord { key: self.owned_key(canonical), value, meta: self.meta }
    }

    /// The length of the canonical key, the literal and the value.
    pub(super) fn pair_bytes(&self, canonical: &[u8]) -> usize {
        canonical.len().saturating_add(self.bytes.len())
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        let literal_bytes = self.literal_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        self.bytes.split_at_checked(literal_bytes).unwrap_or_default()
    }
}

/// The memory of a [`StoredValue`] besides its bytes.
pub(super) const STORED_OVERHEAD_BYTES: usize = 128;
