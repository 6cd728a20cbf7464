//! The hash by which servers compare their replies (fault I12).
//!
//! A `HashMap` or `HashSet` has another order on each server, and serde encodes a set like a `Vec`. So the hash of a map
//! or a sequence is the sum of the hashes of its elements. An entry whose value is `None` counts as absent, so that a new
//! version of a program can add an optional field to a reply.
//!
//! The hash is part of the digests in the log, and must not change between versions.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use twox_hash::XxHash3_128;

/// The hash by which servers compare an [encoded](crate::encode) reply. It ignores the order of elements, and fields that are `None`.
/// All errors, and all replies that are nested too deeply, have the same hash.
#[must_use]
pub fn reply_hash(reply: &[u8]) -> u64 {
    let mut decoder = rmp_serde::Deserializer::from_read_ref(reply);
    decoder.set_max_depth(u8::MAX.into());
    ValueHash::deserialize(&mut decoder).map_or(u64::MAX, |hash| hash.0)
}

#[derive(PartialEq)]
struct ValueHash(u64);

struct HashVisitor;

#[derive(Clone, Copy)]
enum Kind {
    Bool = 1,
    Unsigned = 2,
    Signed = 3,
    Float = 4,
    Bytes = 5,
    Sequence = 6,
    Map = 7,
}

impl ValueHash {
    const NONE: Self = Self(0);

    fn new(kind: Kind, content: u64) -> Self {
        Self(hash_pair(kind as u64, content))
    }
}

impl<'de> Deserialize<'de> for ValueHash {
    fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Self, D::Error> {
        decoder.deserialize_any(HashVisitor)
    }
}

impl<'de> Visitor<'de> for HashVisitor {
    type Value = ValueHash;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<ValueHash, E> {
        Ok(ValueHash::NONE)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<ValueHash, E> {
        Ok(ValueHash::new(Kind::Bool, value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<ValueHash, E> {
        Ok(ValueHash::new(Kind::Unsigned, value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<ValueHash, E> {
        Ok(ValueHash::new(Kind::Signed, value.cast_unsigned()))
    }

    /// The bits of a NaN differ between processors.
    fn visit_f64<E: Error>(self, value: f64) -> Result<ValueHash, E> {
        Ok(ValueHash::new(Kind::Float, if value.is_nan() { u64::MAX } else { value.to_bits() }))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<ValueHash, E> {
        self.visit_bytes(value.as_bytes())
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<ValueHash, E> {
        Ok(ValueHash::new(Kind::Bytes, (XxHash3_128::oneshot(value) >> 64) as u64))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<ValueHash, A::Error> {
        let mut sum = 0_u64;
        while let Some(ValueHash(element)) = elements.next_element()? {
            sum = sum.wrapping_add(hash_pair(0, element));
        }
        Ok(ValueHash::new(Kind::Sequence, sum))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<ValueHash, A::Error> {
        let mut sum = 0_u64;
        while let Some((key, value)) = entries.next_entry::<ValueHash, ValueHash>()? {
            if value != ValueHash::NONE {
                sum = sum.wrapping_add(hash_pair(key.0, value.0));
            }
        }
        Ok(ValueHash::new(Kind::Map, sum))
    }
}

fn hash_pair(first: u64, second: u64) -> u64 {
    XxHash3_128::oneshot([first.to_le_bytes(), second.to_le_bytes()].as_flattened()) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap, HashSet};

    use serde::Serialize;

    use crate::encode;

    fn hash(reply: impl Serialize) -> u64 {
        super::reply_hash(&encode(&reply).unwrap())
    }

    #[test]
    fn i12_the_order_of_a_hash_map_or_hash_set_is_not_compared() {
        let reply = || (0..99_u8).map(|key| (key, (0..key).collect::<HashSet<_>>())).collect::<HashMap<_, _>>();
        let (one, other) = (reply(), reply());
        assert_ne!(encode(&one), encode(&other));
        assert_eq!(hash(one), hash(other));
    }

    #[test]
    fn i12_different_replies_have_different_hashes() {
        let map = |one: u8, other: u8| hash(HashMap::from([(1, one), (2, other)]));
        let simple = [hash(()), hash(false), hash(0), hash(-1), hash(0.0), hash(""), hash("a"), hash(&b"ba"[..])];
        let nested = [hash([(); 0]), hash([()]), hash([[1, 2], [3, 4]]), hash([[1, 3], [2, 4]]), map(1, 2), map(2, 1)];
        let variants = [hash(Ok::<u8, u8>(0)), hash(Err::<u8, u8>(0)), hash(&b"ab"[..])];
        let all = [&simple[..], &nested, &variants].concat();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
    }

    #[test]
    fn a_new_field_is_compared_only_if_it_has_a_value() {
        #[derive(Serialize)]
        struct Old {
            balance: u64,
        }
        #[derive(Serialize)]
        struct New {
            fee: Option<u64>,
            balance: u64,
        }
        assert_eq!(hash(Old { balance: 7 }), hash(New { fee: None, balance: 7 }));
        assert_ne!(hash(Old { balance: 7 }), hash(New { fee: Some(0), balance: 7 }));
    }
}
