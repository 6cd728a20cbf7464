//! The hash by which encoded values are compared: replies and states between servers, and a value with its decoded
//! copy.
//!
//! A hash of the bytes would report differences between equal values. A `HashMap` or `HashSet` has another order on
//! each server, and serde encodes a set like a `Vec`. So the hash of a map or a sequence is the sum of the hashes of
//! its elements. A key is hashed together with its value, and texts and byte strings keep their order. An entry whose
//! value is `None` counts as absent, so that a new release can add an optional field to a reply.
//!
//! The order of the lists in a state still counts, because the state's normal form numbers their items (`order.rs`).
//!
//! The hash is part of the digests in the log, and must not change between releases.

use serde::Serialize;
use smallvec::SmallVec;
use twox_hash::XxHash3_128;

use super::order::Order;
use super::token::Token;
use super::{Result, ValueError, encoder};

/// Returns the hash by which servers compare an [encoded](crate::encode) reply. It ignores the order of elements, and
/// fields that are `None`. All errors have the same hash.
#[must_use]
pub fn reply_hash(reply: &[u8]) -> u64 {
    let mut hasher = ValueHasher::default();
    hasher.update(reply).map_or(u64::MAX, |()| hasher.hash)
}

/// Returns the hash of the [normal form](encoder::stream_normalized) of a value. All values that refuse to be
/// serialized have the same hash.
pub(crate) fn value_hash(value: &impl Serialize, order: Order) -> u64 {
    let mut hasher = ValueHasher::default();
    encoder::stream_normalized(value, order, &mut |chunk| hasher.update(chunk)).map_or(u64::MAX, |()| hasher.hash)
}

/// Hashes a value token by token, so that a large state can arrive in chunks.
#[derive(Default)]
struct ValueHasher {
    /// The containers around the next token, outermost first.
    open: SmallVec<OpenContainer, 8>,
    /// The number of `Some`s around the next token.
    options: u64,
    /// The result. It is set when the outermost value is complete.
    hash: u64,
}

/// A sequence or map whose `End` has not arrived yet.
struct OpenContainer {
    kind: Kind,
    /// The wrapping sum of the hashes of its elements so far.
    sum: u64,
    /// The hash of a key whose value follows.
    key: Option<u64>,
}

/// Is hashed with the content of a value, so that `false`, `0` and `[]` differ. The numbers are part of the hash.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Bool = 1,
    Unsigned = 2,
    Negative = 3,
    Float = 4,
    Bytes = 5,
    Sequence = 6,
    Map = 7,
}

impl ValueHasher {
    /// Hashes the next chunk, which must consist of whole tokens.
    fn update(&mut self, tokens: &[u8]) -> Result {
        let mut position = 0;
        while position < tokens.len() {
            match Token::read(tokens, &mut position)? {
                // Only here do the `Some`s count, so that `Some(None)` differs from `None`.
                Token::Null => self.add_hash(NONE + self.options),
                Token::Bool(value) => self.add(Kind::Bool, value.into()),
                Token::Unsigned(value) => self.add(Kind::Unsigned, hash_integer(value)),
                Token::Negative(value) => self.add(Kind::Negative, hash_integer(value.unsigned_abs())),
                Token::F32(value) => self.add(Kind::Float, float_bits(value.into())),
                Token::F64(value) => self.add(Kind::Float, float_bits(value)),
                Token::Text(bytes) | Token::Bytes(bytes) => self.add(Kind::Bytes, hash_bytes(bytes)),
                Token::Some => self.options += 1,
                Token::Sequence => self.begin(Kind::Sequence),
                Token::Map => self.begin(Kind::Map),
                Token::End => {
                    let closed = self.open.pop().ok_or(ValueError::Malformed)?;
                    self.add(closed.kind, closed.sum);
                }
            }
        }
        Ok(())
    }

    /// Opens a sequence or a map.
    fn begin(&mut self, kind: Kind) {
        self.options = 0;
        self.open.push(OpenContainer { kind, sum: 0, key: None });
    }

    /// Adds a complete value of this kind. `content` is its bits, or a hash of them.
    fn add(&mut self, kind: Kind, content: u64) {
        self.add_hash(hash_pair(kind as u64, content));
    }

    /// Adds the hash of a complete value to the innermost container. Without a container, it is the result.
    fn add_hash(&mut self, hash: u64) {
        self.options = 0;
        let Some(container) = self.open.last_mut() else {
            self.hash = hash;
            return;
        };
        match container.key.take() {
            // In a map, keys and values alternate. This is a key, which waits for its value.
            None if container.kind == Kind::Map => container.key = Some(hash),
            // An entry whose value is `None` counts as absent.
            Some(_) if hash == NONE => {}
            // This is the value of an entry, or an element of a sequence, which has no key.
            key => container.sum = container.sum.wrapping_add(hash_pair(key.unwrap_or(0), hash)),
        }
    }
}

#[inline]
fn hash_bytes(bytes: &[u8]) -> u64 {
    XxHash3_128::oneshot(bytes) as u64
}

/// Combines two hashes. Their order matters.
#[inline]
pub(crate) const fn hash_pair(first: u64, second: u64) -> u64 {
    mix(mix(first) ^ second)
}

/// Reduces an integer to 64 bits. One that fits stays as it is.
#[inline]
fn hash_integer(value: u128) -> u64 {
    u64::try_from(value).unwrap_or_else(|_| hash_bytes(&value.to_le_bytes()))
}

/// Scrambles the bits of `value`, with one step of SplitMix64.
#[inline]
const fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

/// Returns the bits of a float. All NaNs get the same ones, because their bits differ between processors.
#[inline]
const fn float_bits(value: f64) -> u64 {
    if value.is_nan() { u64::MAX } else { value.to_bits() }
}

/// The hash of `None` and `()`.
const NONE: u64 = 0;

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
        let one = reply();
        let other = reply();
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
