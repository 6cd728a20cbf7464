//! The bytes of an application's value. `encoder.rs` writes them, and `decoder.rs` reads them.
//!
//! A value is a series of *tokens*. Each token begins with one byte, its *tag*. The constants at the end of this file
//! list the tags.
//!
//! ```text
//!   value = scalar | Some value | Sequence value* End | Map (value value)* End
//! ```
//!
//! As in JSON, a struct is a map, a unit variant is its name, and another variant is a map from its name to its
//! content. Containers have no length, so a part can be replaced without a change of the bytes around it.
//!
//! No token begins with the byte `0xc1`. `lib.rs` uses it for tags that must differ from all values.

use std::ops::Range;

use super::{Result, ValueError};

/// A scalar, or a part of the structure around scalars.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// `None`, `()` or a unit struct.
    Null,
    Bool(bool),
    Unsigned(u128),
    /// An integer below zero. All others are `Unsigned`, whatever their Rust type is.
    Negative(i128),
    F32(f32),
    F64(f64),
    /// A string. Only the decoder checks that it is UTF-8.
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    /// Wraps the next value. It is only written before `Null` or another `Some`, so that a field can become an `Option`
    /// without a change of its bytes.
    Some,
    Sequence,
    Map,
    /// Closes the innermost sequence or map.
    End,
}

impl<'a> Token<'a> {
    /// Appends this token to `out`. Most callers pass a fixed variant, so only its branch remains after inlining.
    #[inline(always)]
    pub(super) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.push(NULL),
            Self::Bool(value) => out.push(if value { TRUE } else { FALSE }),
            // An integer below 128 is its own tag.
            Self::Unsigned(value) if value < SHORT_TEXT.into() => out.push(value as u8),
            Self::Unsigned(value) => write_integer(UNSIGNED, value, out),
            // The complement maps -1 to 0, -2 to 1 and so on, so that a number near zero needs few bytes.
            Self::Negative(value) => write_integer(NEGATIVE, (!value).cast_unsigned(), out),
            Self::F32(value) => write_tagged(F32, &value.to_le_bytes(), out),
            Self::F64(value) => write_tagged(F64, &value.to_le_bytes(), out),
            // A text below 64 bytes, such as the name of a field, has its length in the tag.
            Self::Text(text) if text.len() < (NULL - SHORT_TEXT).into() => {
                write_tagged(SHORT_TEXT + text.len() as u8, text, out)
            }
            Self::Text(text) => write_string(TEXT, text, out),
            Self::Bytes(bytes) => write_string(BYTES, bytes, out),
            Self::Some => out.push(SOME),
            Self::Sequence => out.push(SEQUENCE),
            Self::Map => out.push(MAP),
            Self::End => out.push(END),
        }
    }

    /// Reads the token at `position`, and advances `position` past it.
    #[inline]
    pub(super) fn read(bytes: &'a [u8], position: &mut usize) -> Result<Self> {
        let mut rest = bytes.get(*position..).unwrap_or_default();
        let Some(token) = Self::split_off(&mut rest) else { return Err(ValueError::Malformed) };
        *position = bytes.len() - rest.len();
        Ok(token)
    }

    /// Removes the first token from `rest`, and returns it. Returns `None` if it is incomplete or invalid.
    #[inline]
    fn split_off(rest: &mut &'a [u8]) -> Option<Self> {
        let tag = *rest.split_off_first()?;
        Some(match tag {
            0..SHORT_TEXT => Self::Unsigned(tag.into()),
            SHORT_TEXT..NULL => Self::Text(rest.split_off(..usize::from(tag - SHORT_TEXT))?),
            NULL => Self::Null,
            FALSE | TRUE => Self::Bool(tag == TRUE),
            F32 => Self::F32(f32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?)),
            F64 => Self::F64(f64::from_le_bytes(*rest.split_off(..8)?.first_chunk()?)),
            SOME => Self::Some,
            SEQUENCE => Self::Sequence,
            MAP => Self::Map,
            END => Self::End,
            TEXT..BYTES => Self::Text(read_string(tag - TEXT, rest)?),
            BYTES..UNSIGNED => Self::Bytes(read_string(tag - BYTES, rest)?),
            UNSIGNED..NEGATIVE => Self::Unsigned(read_integer(tag - UNSIGNED, rest)?),
            NEGATIVE.. => Self::Negative(!i128::try_from(read_integer(tag - NEGATIVE, rest)?).ok()?),
            _ => return None,
        })
    }
}

/// Reads the token at `position` if it is a text below 64 bytes, faster than [`Token::read`]. Otherwise it returns
/// `None`, and keeps `position`.
#[inline]
pub(super) fn read_short_text<'a>(bytes: &'a [u8], position: &mut usize) -> Option<&'a [u8]> {
    let [tag @ SHORT_TEXT..NULL, rest @ ..] = bytes.get(*position..)? else { return None };
    let text = rest.get(..usize::from(tag - SHORT_TEXT))?;
    *position += 1 + text.len();
    Some(text)
}

/// Like [`read_short_text`], for a byte string.
#[inline]
pub(super) fn read_bytes<'a>(bytes: &'a [u8], position: &mut usize) -> Option<&'a [u8]> {
    let (tag @ BYTES..UNSIGNED, mut rest) = bytes.get(*position..)?.split_first()? else { return None };
    let string = read_string(tag - BYTES, &mut rest)?;
    *position = bytes.len() - rest.len();
    Some(string)
}

/// Whether an encoded value is zero, `false`, `None`, or a text, byte string or container without content.
#[inline]
pub(super) const fn is_empty(value: &[u8]) -> bool {
    let is_zero = matches!(value, [0] | [F32, 0, 0, 0, 0] | [F64, 0, 0, 0, 0, 0, 0, 0, 0]);
    is_zero || matches!(value, [FALSE | NULL | SHORT_TEXT] | [BYTES, 0] | [SEQUENCE | MAP, END])
}

/// Returns `bytes` with `replacement` in place of each range. A range within another one has no effect.
pub(super) fn replace(bytes: &[u8], ranges: impl IntoIterator<Item = Range<usize>>, replacement: &[u8]) -> Vec<u8> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.sort_unstable_by_key(|range| range.start);
    let mut replaced = Vec::with_capacity(bytes.len());
    let mut position = 0;
    for range in ranges {
        // This fails if the range begins within the one that was just replaced.
        if let Some(kept) = bytes.get(position..range.start) {
            replaced.extend_from_slice(kept);
            replaced.extend_from_slice(replacement);
            position = range.end;
        }
    }
    replaced.extend_from_slice(bytes.get(position..).unwrap_or_default());
    replaced
}

/// Returns `bytes` without their `Some` tokens, so that `Some(None)` looks like `None`, as in JSON. Returns `None` if
/// they have no such token.
///
/// A type needs this form if it has its own way to keep `Some(None)` in JSON: a `deserialize_with` that adds the
/// `Some`.
pub(crate) fn flatten_options(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut options = Vec::new();
    let mut position = 0;
    while let Ok(token) = Token::read(bytes, &mut position) {
        if token == Token::Some {
            options.push(position - 1..position);
        }
    }
    if options.is_empty() { None } else { Some(replace(bytes, options, &[])) }
}

#[inline]
fn write_tagged(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(bytes);
}

/// Writes `value` with as few bytes as possible. `first_tag` is the tag for one byte, and each further byte adds 1 to
/// it.
#[inline]
fn write_integer(first_tag: u8, value: u128, out: &mut Vec<u8>) {
    // `| 1` gives 0 a logarithm.
    let extra_bytes = ((value | 1).ilog2() / 8) as u8;
    // Write all 16 bytes, and then remove the high ones that are zero.
    write_tagged(first_tag + extra_bytes, &value.to_le_bytes(), out);
    out.truncate(out.len() - usize::from(15 - extra_bytes));
}

/// Writes the length of `bytes` like an integer, and then the bytes.
fn write_string(first_tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_integer(first_tag, bytes.len() as u128, out);
    // Reserve a little more. Otherwise the `End` after a long string would double the buffer.
    out.reserve(bytes.len() + 16);
    out.extend_from_slice(bytes);
}

/// Removes a little-endian integer of `extra_bytes + 1` bytes from the front of `rest`.
#[inline]
fn read_integer(extra_bytes: u8, rest: &mut &[u8]) -> Option<u128> {
    let bytes = rest.split_off(..usize::from(extra_bytes) + 1)?;
    Some(bytes.iter().rfold(0, |value, byte| value << 8 | u128::from(*byte)))
}

/// Removes a length, and as many bytes, from the front of `rest`. Returns these bytes.
#[inline]
fn read_string<'a>(extra_bytes: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(read_integer(extra_bytes, rest)?).ok()?;
    rest.split_off(..length)
}

/// The tag of an empty text. The length of a text below 64 bytes is added to it. A lower tag is an integer from 0 to
/// 127.
const SHORT_TEXT: u8 = 0x80;
pub(super) const NULL: u8 = 0xc0;
const FALSE: u8 = 0xc2;
const TRUE: u8 = 0xc3;
const F32: u8 = 0xc4;
const F64: u8 = 0xc5;
pub(super) const SOME: u8 = 0xc6;
pub(super) const SEQUENCE: u8 = 0xc7;
pub(super) const MAP: u8 = 0xc8;
pub(super) const END: u8 = 0xc9;

// A little-endian length or integer follows each of these tags. The number of its bytes, less one, is added to the tag.
const TEXT: u8 = 0xd0;
const BYTES: u8 = 0xd8;
const UNSIGNED: u8 = 0xe0;
const NEGATIVE: u8 = 0xf0;
