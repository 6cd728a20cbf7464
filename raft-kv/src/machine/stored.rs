//! The form in which the store holds a *record*: the value of a key, with its revisions and its lifetime. The pairs,
//! the history and snapshots share a record, so it never changes.
//!
//! All data is in memory, so the overhead per key matters. A record is one allocation, behind a pointer of one word:
//!
//! ```text
//!   reference count, Header, length │ mod_revision, create_revision, version, written │ lifetime │ literal │ value
//!              40 bytes                                  varints                        both usually empty
//! ```

use bytes::Bytes;
use raft_core::LogIndex;
use raft_typed::codec;
use serde::{Deserialize, Serialize};
use triomphe::ThinArc;

use crate::command::{CanonicalKey, Key, KeyRecord, Lifetime, Pair, RecordMeta, Value};
use crate::varint::{append_varint, next_varint};

/// An encoded record. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct StoredValue(ThinArc<Header, u8>);

/// The hash of a record, and the starts of its parts. These are offsets from the first varint.
#[derive(Debug)]
struct Header {
    /// In little-endian order. A `u128` would need padding.
    hash: [u8; 16],
    lifetime_start: u8,
    literal_start: u8,
    value_start: u32,
    /// Distinguishes an empty literal from none.
    has_literal: bool,
}

/// The contents of a [`StoredValue`], as a snapshot has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ValueRecord<'a> {
    /// See [`Key::literal`].
    #[serde(borrow, with = "serde_bytes")]
    pub(super) literal: Option<&'a [u8]>,
    #[serde(with = "serde_bytes")]
    pub(super) value: &'a [u8],
    /// The log index of the command that wrote the value.
    pub(super) written: LogIndex,
    pub(super) meta: RecordMeta,
}

/// The current state of an existing key.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stored: StoredValue,
    /// The number of the change that wrote it. The history may no longer have that change.
    pub(super) last_change: u64,
}

impl StoredValue {
    /// Encodes a record. `buffer` is scratch space, and is overwritten.
    ///
    /// The casts of the offsets lose nothing: the varints and the lifetime have at most 56 bytes, and the codec limits
    /// the literal.
    pub(super) fn new(record: &ValueRecord<'_>, hash: u128, buffer: &mut Vec<u8>) -> Self {
        let ValueRecord { literal, value, written, meta } = record;
        buffer.clear();
        for number in [meta.mod_revision, meta.create_revision, meta.version, written.0] {
            append_varint(number, buffer);
        }
        let lifetime_start = buffer.len() as u8;
        if meta.lifetime != Lifetime::Permanent {
            codec::encode_into(&meta.lifetime, buffer);
        }
        let literal_start = buffer.len() as u8;
        buffer.extend_from_slice(literal.unwrap_or_default());
        let value_start = buffer.len() as u32;
        buffer.extend_from_slice(value);

        let has_literal = literal.is_some();
        let header = Header { hash: hash.to_le_bytes(), lifetime_start, literal_start, value_start, has_literal };
        Self(ThinArc::from_header_and_slice(header, buffer))
    }

    /// Decodes the record, without copying its literal or its value.
    #[inline]
    pub(super) fn contents(&self) -> ValueRecord<'_> {
        let mut varints = &self.0.slice;

        // Each call reads the next varint, so the fields below must stay in the order in which `new` writes them.
        let mut next = || next_varint(&mut varints).unwrap_or_default();
        let meta =
            RecordMeta { mod_revision: next(), create_revision: next(), version: next(), lifetime: self.lifetime() };
        ValueRecord { literal: self.literal(), value: self.value(), written: LogIndex(next()), meta }
    }

    pub(super) fn meta(&self) -> RecordMeta {
        self.contents().meta
    }

    /// Returns the revision of the last write. It is the first varint, so nothing else is decoded.
    pub(super) fn mod_revision(&self) -> u64 {
        next_varint(&mut &self.0.slice).unwrap_or_default()
    }

    #[inline]
    pub(super) fn lifetime(&self) -> Lifetime {
        let header = self.header();
        match self.0.slice.get(header.lifetime_start.into()..header.literal_start.into()) {
            None | Some([]) => Lifetime::Permanent,
            Some(encoded) => codec::decode(encoded).unwrap_or(Lifetime::Permanent),
        }
    }

    pub(super) fn value(&self) -> &[u8] {
        self.0.slice.get(self.header().value_start as usize..).unwrap_or_default()
    }

    /// The hash in the store's sum. It is stored so that removing a pair costs the same for any size.
    pub(super) fn hash(&self) -> u128 {
        u128::from_le_bytes(self.header().hash)
    }

    /// Returns the upper half of the hash, for the reply to `KvQuery::Written`.
    pub(super) fn checksum(&self) -> u64 {
        u64::try_from(self.hash() >> 64).unwrap_or_default()
    }

    pub(super) fn owned_key(&self, canonical: &[u8]) -> Key {
        Key { canonical: CanonicalKey::copy_from_raw(canonical), literal: self.literal().map(Bytes::copy_from_slice) }
    }

    pub(super) fn owned_value(&self) -> Value {
        Value(Bytes::copy_from_slice(self.value()))
    }

    pub(super) fn pair(&self, canonical: &[u8]) -> Pair {
        Pair { key: self.owned_key(canonical), value: self.owned_value() }
    }

    /// Returns the record for a reply, which shares the value. Without `with_value`, its value is empty.
    pub(super) fn record(&self, canonical: &[u8], with_value: bool) -> KeyRecord {
        let value = Value(if with_value { Bytes::from_owner(SharedValue(self.clone())) } else { Bytes::new() });
        KeyRecord { key: self.owned_key(canonical), value, meta: self.meta() }
    }

    /// The length of the canonical key, the literal and the value.
    pub(super) fn pair_bytes(&self, canonical: &[u8]) -> usize {
        canonical.len().saturating_add(self.0.slice.len()).saturating_sub(self.header().literal_start.into())
    }

    fn literal(&self) -> Option<&[u8]> {
        let header = self.header();
        if !header.has_literal {
            return None;
        }
        self.0.slice.get(header.literal_start.into()..header.value_start as usize)
    }

    fn header(&self) -> &Header {
        &self.0.header.header
    }
}

/// Lets `Bytes` hold the value of a record without a copy.
struct SharedValue(StoredValue);

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

/// The memory of a [`StoredValue`] besides its literal and its value, with the rounding of the allocator.
pub(super) const STORED_OVERHEAD_BYTES: usize = 128;

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::command::LeaseId;

    pub(in crate::machine) const RECORD: ValueRecord<'_> = ValueRecord {
        literal: None,
        value: b"",
        written: LogIndex(7),
        meta: RecordMeta { create_revision: 1, mod_revision: 1, version: 1, lifetime: Lifetime::Permanent },
    };

    #[test]
    fn a_plain_record_needs_52_bytes_besides_its_value() {
        let meta = RecordMeta { create_revision: 100_000_000, mod_revision: 200_000_000, ..RECORD.meta };
        let stored =
            StoredValue::new(&ValueRecord { meta, written: LogIndex(1_000_000), ..RECORD }, 0, &mut Vec::new());
        assert_eq!(size_of::<usize>() + size_of_val(&stored.0.header) + stored.0.slice.len(), 52);
        assert_eq!(size_of::<Slot>(), 16);
    }

    proptest! {
        #[test]
        fn a_stored_value_returns_its_contents(
            numbers in any::<[(u64, u32); 4]>(), literal in prop::option::of("a{0,2}|b{300}"),
            value in any::<Vec<u8>>(), hash in any::<u128>()
        ) {
            let [create_revision, mod_revision, version, written] = numbers.map(|(bits, shift)| bits.wrapping_shr(shift));
            for lifetime in [Lifetime::Permanent, Lifetime::Lease(LeaseId(u64::MAX)), Lifetime::Until(Duration::MAX)] {
                let meta = RecordMeta { create_revision, mod_revision, version, lifetime };
                let literal = literal.as_deref().map(str::as_bytes);
                let record = ValueRecord { literal, value: &value, written: LogIndex(written), meta };
                let stored = StoredValue::new(&record, hash, &mut vec![1]);
                prop_assert_eq!((stored.contents(), stored.mod_revision(), stored.hash()), (record, mod_revision, hash));
                prop_assert_eq!(stored.pair_bytes(b"k"), 1 + literal.unwrap_or_default().len() + value.len());
            }
        }
    }
}
