//! The incremental hash of all pairs in the store, for the digest by which servers compare their states.
//!
//! `hash_sum.rs` explains the sum. This file defines the bytes that are hashed for a pair. Servers with different
//! versions of this program compare their digests, so these bytes must never change.

use super::hash_sum::HashSum;
use super::stored::{StoredValue, ValueRecord};
use crate::command::{Lifetime, RecordMeta};

/// The sum of the hashes of a set of pairs.
#[derive(Clone, Debug, Default)]
pub(super) struct PairSum(HashSum);

impl PairSum {
    /// Returns the hash of a pair, without adding it to the sum.
    pub(super) fn hash(&mut self, canonical: &[u8], record: &ValueRecord<'_>) -> u128 {
        self.0.hash(|out| write_pair(canonical, record, out))
    }

    /// Returns the record in its stored form, which includes its hash. The sum does not change.
    pub(super) fn hashed(&mut self, canonical: &[u8], record: &ValueRecord<'_>) -> StoredValue {
        StoredValue::new(record, self.hash(canonical, record), &mut self.0.buffer)
    }

    pub(super) fn add(&mut self, hash: u128) {
        self.0.add(hash);
    }

    /// Adds a pair by hashing its bytes again, instead of using its stored hash. A snapshot detects damaged memory this
    /// way.
    pub(super) fn add_again(&mut self, canonical: &[u8], record: &ValueRecord<'_>) {
        let hash = self.hash(canonical, record);
        self.0.add(hash);
    }

    pub(super) fn remove(&mut self, hash: u128) {
        self.0.remove(hash);
    }

    pub(super) fn to_bytes(&self) -> [u8; 16] {
        self.0.to_bytes()
    }
}

/// Appends the bytes that are hashed for a pair. The key and the literal have their lengths before them, so that moving
/// a byte from one field to the next changes the hash.
fn write_pair(canonical: &[u8], record: &ValueRecord<'_>, out: &mut Vec<u8>) {
    let literal = record.literal;

    // One byte for whether there is a literal, and eight for its length.
    let mut literal_header = [u8::from(literal.is_some()); 9];
    literal_header[1..].copy_from_slice(&super::count(literal.unwrap_or_default().len()).to_le_bytes());

    out.extend_from_slice([record.written.0, super::count(canonical.len())].map(u64::to_le_bytes).as_flattened());
    out.extend_from_slice(canonical);
    out.extend_from_slice(&literal_header);
    out.extend_from_slice(literal.unwrap_or_default());
    out.extend_from_slice(record.value);

    let RecordMeta { create_revision, mod_revision, version, lifetime } = record.meta;
    out.extend_from_slice([create_revision, mod_revision, version].map(u64::to_le_bytes).as_flattened());
    if lifetime != Lifetime::Permanent {
        raft_typed::codec::encode_into(&lifetime, out);
    }
}

#[cfg(test)]
mod tests {
    use raft_core::LogIndex;

    use super::*;
    use crate::machine::stored::tests::RECORD;

    type KeyLiteralValue = (&'static str, Option<&'static str>, &'static str);

    fn stored((key, literal, value): KeyLiteralValue) -> (&'static [u8], ValueRecord<'static>) {
        (key.as_bytes(), ValueRecord { literal: literal.map(str::as_bytes), value: value.as_bytes(), ..RECORD })
    }

    fn sum(pairs: &[KeyLiteralValue]) -> [u8; 16] {
        let mut sum = PairSum::default();
        for pair in pairs {
            let (key, stored) = stored(*pair);
            sum.add_again(key, &stored);
        }
        sum.to_bytes()
    }

    #[test]
    fn a_removed_pair_leaves_no_trace_and_the_order_does_not_matter() {
        let a = ("a", None, "1");
        let b = ("b", Some("'b'"), "2");
        let c = ("c", None, "3");
        assert_eq!(sum(&[a, b, c]), sum(&[c, a, b]));
        let mut less = PairSum::default();
        let [_, b, _] = [a, b, c].map(|pair| {
            let (key, stored) = stored(pair);
            less.add_again(key, &stored);
            less.hash(key, &stored)
        });
        less.remove(b);
        assert_eq!(less.to_bytes(), sum(&[a, c]));
        assert_eq!(sum(&[]), [0; 16]);
    }

    #[test]
    fn any_difference_between_pairs_changes_the_sum() {
        let changed = |change: fn(&mut ValueRecord<'_>)| {
            let (key, mut stored) = stored(("a", None, "1"));
            change(&mut stored);
            PairSum::default().hash(key, &stored).to_le_bytes()
        };
        let sums = [
            sum(&[("a", None, "1")]),
            sum(&[("ab", Some("cd"), "ef")]),
            sum(&[("a", Some("bcd"), "ef")]),
            sum(&[("ab", Some("c"), "def")]),
            sum(&[("ab", Some(""), "cdef")]),
            sum(&[("ab", None, "cdef")]),
            sum(&[("ab", None, "")]),
            sum(&[("a", None, "1"), ("b", None, "2")]),
            sum(&[("a", None, "2"), ("b", None, "1")]),
            changed(|it| it.written = LogIndex(8)),
            changed(|it| it.meta.create_revision = 2),
            changed(|it| it.meta.mod_revision = 2),
            changed(|it| it.meta.version = 2),
            changed(|it| it.meta.lifetime = Lifetime::Lease(crate::store::LeaseId(1))),
        ];
        for (at, one) in sums.iter().enumerate() {
            assert!(sums.iter().skip(at + 1).all(|other| one != other), "{at}");
        }
    }

    #[test]
    fn the_hashed_bytes_do_not_change_between_versions() {
        let (key, stored) = stored(("k", Some("'k'"), "v"));
        let mut bytes = Vec::new();
        write_pair(key, &stored, &mut bytes);
        let pair = b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0k\x01\x03\0\0\0\0\0\0\0'k'v";
        assert_eq!(bytes, [&pair[..], &1_u64.to_le_bytes().repeat(3)].concat());
    }
}
