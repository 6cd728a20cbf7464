//! The bytes of a value, which is a series of tokens.
//!
//! ```text
//!   value = scalar | Some value | Sequence value* End | Map (value value)* End
//! ```
//!
//! As in JSON, a struct is a map, a unit variant is its name, and another variant is a map from its name to its content.
//! Containers have no length, so a part can be replaced without a change of the bytes around it. No token begins with the byte `0xc1`.

use std::ops::Range;

use super::{Result, ValueError};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Token<'a> {
    /// `None`, `()` or a unit struct.
    Null,
    Bool(bool),
    Unsigned(u128),
    Negative(i128),
    F32(f32),
    F64(f64),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    /// Only written before `Null` or another `Some`, so that a field can become an `Option` without a change of its bytes.
    Some,
    Sequence,
    Map,
    End,
}

impl<'a> Token<'a> {
    /// Most callers pass a fixed variant, so only its branch remains.
    #[inline(always)]
    pub(super) fn write(self, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.push(NULL),
            Self::Bool(value) => out.push(if value { TRUE } else { FALSE }),
            Self::Unsigned(value) if value < SHORT_TEXT.into() => out.push(value as u8),
            Self::Unsigned(value) => write_integer(UNSIGNED, value, out),
            Self::Negative(value) => write_integer(NEGATIVE, (!value).cast_unsigned(), out),
            Self::F32(value) => write_tagged(F32, &value.to_le_bytes(), out),
            Self::F64(value) => write_tagged(F64, &value.to_le_bytes(), out),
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

/// Like [`Token::read`], but faster. Returns `None`, and keeps `position`, unless the token is a short text.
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
        if let Some(kept) = bytes.get(position..range.start) {
            replaced.extend_from_slice(kept);
            replaced.extend_from_slice(replacement);
            position = range.end;
        }
    }
    replaced.extend_from_slice(bytes.get(position..).unwrap_or_default());
    replaced
}

/// Writes `Some(None)` like `None`, as JSON does. Returns `None` if that changes nothing.
///
/// A type needs this form if it has its own way to keep `Some(None)` in JSON: a `deserialize_with` that adds the `Some`.
pub(crate) fn flatten_options(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut options = Vec::new();
    let mut position = 0;
    while let Ok(token) = Token::read(bytes, &mut position) {
        if token == Token::Some {
            options.push(position - 1..position);
        }
    }
    (!options.is_empty()).then(|| replace(bytes, options, &[]))
}

#[inline]
fn write_tagged(tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(tag);
    out.extend_from_slice(bytes);
}

#[inline]
fn write_integer(first_tag: u8, value: u128, out: &mut Vec<u8>) {
    let extra_bytes = ((value | 1).ilog2() / 8) as u8;
    write_tagged(first_tag + extra_bytes, &value.to_le_bytes(), out);
    out.truncate(out.len() - usize::from(15 - extra_bytes));
}

fn write_string(first_tag: u8, bytes: &[u8], out: &mut Vec<u8>) {
    write_integer(first_tag, bytes.len() as u128, out);
    // Otherwise the `End` after a long string would double the buffer.
    out.reserve(bytes.len() + 16);
    out.extend_from_slice(bytes);
}

#[inline]
fn read_integer(extra_bytes: u8, rest: &mut &[u8]) -> Option<u128> {
    let bytes = rest.split_off(..usize::from(extra_bytes) + 1)?;
    Some(bytes.iter().rfold(0, |value, byte| value << 8 | u128::from(*byte)))
}

#[inline]
fn read_string<'a>(extra_bytes: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(read_integer(extra_bytes, rest)?).ok()?;
    rest.split_off(..length)
}

/// The length is added to this tag. A lower tag is an integer.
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
