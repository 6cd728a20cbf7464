//! Reads the fields of a protobuf message, for the import from etcd. Its messages have only numbers and bytes, so no
//! code generator is needed.
//!
//! A message is a sequence of fields. Each begins with a varint that has its *tag* (the number of the field) and, in
//! the lowest three bits, its wire type. A second varint is either the value, or the length of the bytes that follow.

use std::iter;

use super::ImportError;
use crate::varint::next_varint;

/// A message, which each lookup scans again. Invariant: the bytes are a sequence of complete fields.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a>(&'a [u8]);

/// One field. It has either a number or bytes, and the other one is 0 or empty.
struct TaggedValue<'a> {
    tag: u64,
    number: u64,
    bytes: &'a [u8],
}

impl<'a> Fields<'a> {
    /// Checks that the whole message can be decoded, so that the lookups cannot fail.
    pub(super) fn of(message: &'a [u8]) -> Result<Self, ImportError> {
        let mut rest = message;
        while !rest.is_empty() {
            next_field(&mut rest).ok_or(ImportError::Damaged("a record cannot be decoded"))?;
        }
        Ok(Self(message))
    }

    /// Returns a numeric field. As in protobuf, the last occurrence counts, a missing field is 0, and a negative number
    /// is in two's complement.
    pub(super) fn number(self, tag: u64) -> u64 {
        self.with_tag(tag).last().map_or(0, |field| field.number)
    }

    /// Returns a field with bytes, a string or a nested message. A missing field is empty.
    pub(super) fn bytes(self, tag: u64) -> &'a [u8] {
        self.repeated(tag).last().unwrap_or_default()
    }

    /// Returns the bytes of each occurrence of a field.
    pub(super) fn repeated(self, tag: u64) -> impl Iterator<Item = &'a [u8]> {
        self.with_tag(tag).map(|field| field.bytes)
    }

    fn with_tag(mut self, tag: u64) -> impl Iterator<Item = TaggedValue<'a>> {
        iter::from_fn(move || next_field(&mut self.0)).filter(move |field| field.tag == tag)
    }
}

/// Removes the first field from `rest`. Returns `None` if it is incomplete, or has another wire type.
fn next_field<'a>(rest: &mut &'a [u8]) -> Option<TaggedValue<'a>> {
    let header = next_varint(rest)?;
    let number = next_varint(rest)?;
    match (header >> 3, header & 7) {
        (tag, VARINT) => Some(TaggedValue { tag, number, bytes: &[] }),
        (tag, LENGTH) => {
            let len = usize::try_from(number).ok()?;
            let bytes = rest.split_off(..len)?;
            Some(TaggedValue { tag, number: 0, bytes })
        }
        _ => None,
    }
}

/// The wire types.
const VARINT: u64 = 0;
const LENGTH: u64 = 2;
