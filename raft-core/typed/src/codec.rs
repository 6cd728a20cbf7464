//! Encodes values as bytes, for the log, the network and snapshots. This is the only module that names bincode.
//!
//! It serves the library's own types, such as sessions, messages and the commands of the store. The encoding is compact
//! because it has no names, so the order of fields and variants is part of the format. The values of an `Application`
//! have another encoding, with names (`value.rs`).
//!
//! The format is bincode 2's `legacy` configuration: little-endian integers of fixed width, lengths as `u64`, enum
//! variants numbered from 0 as `u32`, and one byte that says whether an `Option` has a value. `wincode`, a maintained
//! crate, reads and writes the same bytes.
//!
//! bincode is unmaintained (RUSTSEC-2025-0141). It is pinned to 2.0.1, because version 3.0.0 is deliberately unusable.

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::de::read::{BorrowReader, Reader};
use bincode::de::{BorrowDecode as _, Decoder as _, DecoderImpl};
use bincode::enc::write::Writer;
use bincode::error::{DecodeError, EncodeError};
use bincode::serde::BorrowCompat;
use bytes::TryGetError;
use serde::{Deserialize, Serialize};

pub(crate) mod byte_field;
pub(crate) mod digest;

/// The longest encoding of one value that is decoded: 64 MiB.
pub const ENCODED_BYTES_MAX: usize = 64 << 20;

/// Returns the encoding of `value`.
///
/// A type without an encoding is a bug: this asserts in debug builds, and returns no bytes in release builds.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    // Try a buffer on the stack first: encoding a short value costs less than measuring it.
    let mut short = [0; 64];
    let encoded = bincode::serde::encode_into_slice(value, &mut short, CONFIGURATION);
    match encoded.ok().and_then(|len| short.get(..len)) {
        Some(bytes) => bytes.to_vec(),
        None => encode_long(value),
    }
}

/// Returns the encoding of `head`, followed by `tail` without a length. [`decode_next`] separates them.
pub(crate) fn encode_with_tail(head: &impl Serialize, tail: &[u8]) -> Vec<u8> {
    let mut short = [0; 64];
    let encoded = bincode::serde::encode_into_slice(head, &mut short, CONFIGURATION);
    match encoded.ok().and_then(|len| short.get(..len)) {
        Some(head) => [head, tail].concat(),
        None => [&encode_long(head), tail].concat(),
    }
}

/// Encodes a value that does not fit into the buffer on the stack. It measures the value first, because a buffer
/// without spare capacity becomes `Bytes` without a copy.
fn encode_long<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(encoded_len(value));
    encode_into(value, &mut buffer);
    buffer
}

/// Returns the length of the encoding of `value`, in bytes.
#[must_use]
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    let mut counter = ByteCounter(0);
    // The error is ignored here, because `encode_into` reports a type without an encoding.
    _ = bincode::serde::encode_into_writer(value, &mut counter, CONFIGURATION);
    counter.0
}

/// Appends the encoding of `value` to `buffer`. Returns `false`, and appends nothing, if `value` has none.
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> bool {
    let start = buffer.len();
    let encoded = bincode::serde::encode_into_writer(value, Appender(buffer), CONFIGURATION);
    debug_assert!(encoded.is_ok(), "a type without an encoding: {encoded:?}");
    if encoded.is_err() {
        buffer.truncate(start);
    }
    encoded.is_ok()
}

/// Decodes a value from all of `bytes`.
///
/// A byte string that claims more than the length of `bytes` is refused before it is allocated, so that a short message
/// cannot exhaust the memory (fault N1). Sequences of empty elements, like `Vec<()>`, are not limited.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, CodecError> {
    if bytes.len() > ENCODED_BYTES_MAX {
        return Err(CodecError::TooLong { bytes: bytes.len() });
    }
    let mut rest = bytes;
    let value = decode_next(&mut rest)?;
    if rest.is_empty() { Ok(value) } else { Err(CodecError::Trailing { bytes: rest.len() }) }
}

/// Decodes the value at the front of `bytes`, and advances `bytes` past it unless there is an error.
pub fn decode_next<'de, T: Deserialize<'de>>(bytes: &mut &'de [u8]) -> Result<T, CodecError> {
    let mut decoder = DecoderImpl::new(Unread(bytes), CONFIGURATION, ());

    // bincode allocates what a length claims, up to its limit, before it looks for the bytes. The limit is a constant.
    // To lower it to the length of the input, count the excess as already read.
    let excess = ENCODED_BYTES_MAX.saturating_sub(bytes.len());
    decoder.claim_bytes_read(excess).map_err(malformed)?;

    let BorrowCompat(value) = BorrowCompat::borrow_decode(&mut decoder).map_err(malformed)?;
    *bytes = decoder.reader().0;
    Ok(value)
}

/// Converts an error of bincode.
#[cold]
fn malformed(error: DecodeError) -> CodecError {
    // `decode_next` lowers the limit to the length of the input, and `Unread` reports its end with the same error.
    let is_short = matches!(error, DecodeError::LimitExceeded);
    CodecError::Malformed { what: if is_short { "the bytes end early".into() } else { error.to_string() } }
}

/// Bytes that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The bytes end early, claim an impossible length, or contain an unknown enum variant.
    #[error("malformed: {what}")]
    Malformed {
        /// The decoder's message. It may differ between versions, so it must not become part of the replicated state.
        what: String,
    },
    /// The bytes continue after the value.
    #[error("{bytes} unexpected bytes after the value")]
    Trailing {
        /// Their number.
        bytes: usize,
    },
    /// The bytes are longer than [`ENCODED_BYTES_MAX`].
    #[error("{bytes} bytes are too many for one value: the limit is {ENCODED_BYTES_MAX}")]
    TooLong {
        /// Their number.
        bytes: usize,
    },
}

impl From<CodecError> for raft_core::error::DecodeError {
    #[cold]
    fn from(error: CodecError) -> Self {
        Self::new(error)
    }
}

impl From<TryGetError> for CodecError {
    #[cold]
    fn from(error: TryGetError) -> Self {
        Self::Malformed { what: error.to_string() }
    }
}

const CONFIGURATION: Configuration<LittleEndian, Fixint, Limit<ENCODED_BYTES_MAX>> =
    bincode::config::legacy().with_limit();

/// The input that is not decoded yet. Unlike bincode's `SliceReader`, it gives access to the remaining bytes.
struct Unread<'de>(&'de [u8]);

impl Reader for Unread<'_> {
    #[inline]
    fn read(&mut self, bytes: &mut [u8]) -> Result<(), DecodeError> {
        self.take_bytes(bytes.len()).map(|taken| bytes.copy_from_slice(taken))
    }
}

impl<'de> BorrowReader<'de> for Unread<'de> {
    #[inline]
    fn take_bytes(&mut self, length: usize) -> Result<&'de [u8], DecodeError> {
        self.0.split_off(..length).ok_or(DecodeError::LimitExceeded)
    }
}

/// Lets bincode append to an existing buffer.
struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Counts the bytes of an encoding without storing them. It needs fewer instructions than bincode's `SizeWriter`.
struct ByteCounter(usize);

impl Writer for &mut ByteCounter {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0 = self.0.saturating_add(bytes.len());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
    enum Sample {
        Unit,
        Pair(u8, bool),
        Named { bytes: Bytes, list: Vec<(u64, Option<Bytes>)>, text: String },
    }

    fn sample() -> impl Strategy<Value = Sample> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
        let list = proptest::collection::vec((any::<u64>(), proptest::option::of(bytes())), 0..5);
        prop_oneof![
            Just(Sample::Unit),
            any::<(u8, bool)>().prop_map(|(a, b)| Sample::Pair(a, b)),
            (bytes(), list, ".{0,9}").prop_map(|(bytes, list, text)| Sample::Named { bytes, list, text }),
        ]
    }

    #[test]
    fn the_format_is_fixed() {
        assert_eq!(encode(&Sample::Unit), [0, 0, 0, 0]);
        assert_eq!(encode(&Sample::Pair(7, true)), [1, 0, 0, 0, 7, 1]);
        assert_eq!(encode(&Bytes::from_static(b"ab")), [2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b']);
        assert_eq!(encode(&Some(0x0102_u16)), [1, 2, 1]);
    }

    #[test]
    fn bytes_after_the_value_are_refused() {
        assert_eq!(decode::<u8>(&[1, 2, 3]), Err(CodecError::Trailing { bytes: 2 }));
    }

    #[test]
    fn consecutive_values_are_decoded_one_at_a_time() {
        let mut buffer = Vec::new();
        encode_into(&Sample::Pair(1, false), &mut buffer);
        encode_into(&9_u32, &mut buffer);
        let mut rest = buffer.as_slice();
        assert_eq!(decode_next(&mut rest), Ok(Sample::Pair(1, false)));
        assert_eq!(decode_next(&mut rest), Ok(9_u32));
        assert!(rest.is_empty());
        assert!(decode_next::<u8>(&mut rest).is_err());
    }

    #[test]
    fn n1_a_claimed_length_is_refused_before_it_is_allocated() {
        for claimed in [1, 0xFFFF_FFFF, u64::MAX] {
            let error = decode::<Bytes>(&encode(&claimed)).unwrap_err();
            assert_eq!(error, CodecError::Malformed { what: "the bytes end early".into() }, "{claimed}");
            assert!(decode::<String>(&encode(&claimed)).is_err());
            assert!(decode::<Vec<u64>>(&encode(&claimed)).is_err());
        }
    }

    #[test]
    fn byte_strings_around_the_limit_are_decoded() {
        for limit in [4096, ENCODED_BYTES_MAX] {
            for len in [limit - 9, limit - 8, limit - 7, limit, limit + 1] {
                let bytes = Bytes::from(vec![7; len]);
                if len + 8 <= ENCODED_BYTES_MAX {
                    assert_eq!(decode(&encode(&bytes)).as_ref(), Ok(&bytes), "{len}");
                }
            }
        }
        let long = encode(&Bytes::from(vec![7; ENCODED_BYTES_MAX - 7]));
        assert_eq!(decode::<Bytes>(&long), Err(CodecError::TooLong { bytes: ENCODED_BYTES_MAX + 1 }));
    }

    proptest! {
        #[test]
        fn decoding_reverses_encoding(value in sample()) {
            prop_assert_eq!(decode::<Sample>(&encode(&value)).unwrap(), value);
        }

        #[test]
        fn n2_random_bytes_are_refused_or_are_the_only_encoding_of_a_value(
            bytes in proptest::collection::vec(any::<u8>(), 0..99)
        ) {
            if let Ok(value) = decode::<Sample>(&bytes) {
                prop_assert_eq!(encode(&value), bytes);
            }
        }

        #[test]
        fn n2_a_damaged_encoding_is_refused_or_decodes_to_another_value(
            value in sample(), at in any::<prop::sample::Index>(), bits in 1_u8..
        ) {
            let good = encode(&value);
            let mut bytes = good.clone();
            bytes[at.index(good.len())] ^= bits;
            if let Ok(other) = decode::<Sample>(&bytes) {
                prop_assert_eq!(encode(&other), bytes);
                prop_assert_ne!(other, value);
            }
            prop_assert!(decode::<Sample>(&good[..at.index(good.len())]).is_err());
        }
    }
}
