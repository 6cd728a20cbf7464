//! Encodes a command or a query, and checks that it is decoded to the same value (fault A4).
//!
//! An older release lacks the new fields of a command. Only the sender can tell that such a field is *unused*: the command is
//! decoded to the same value without it. The sender marks these fields, and a receiver may drop them (fault A3). It does not omit
//! them, because another release may require the field, or have another default.

use std::cell::Cell;
use std::cmp::Reverse;
use std::mem::discriminant;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::encoder::{self, Field, Types};
use super::hash::reply_hash;
use super::token::{UNUSED, flatten_options, replace};
use super::{Result, ValueError};

/// Appends the encoding of `value` to `out`.
pub(crate) fn append<T: Serialize + DeserializeOwned>(value: &T, has_older_readers: bool, out: &mut Vec<u8>) -> Result {
    let start = out.len();
    let types = encoder::append(value, out)?;
    let original = Original { value, encoded: out.get(start..).unwrap_or_default(), types };
    let is_flat = original.needs_flat_options()?;
    if has_older_readers && let Some(marked) = original.mark_unused_fields(is_flat)? {
        out.truncate(start);
        out.push(UNUSED);
        out.extend(marked);
    }
    if is_flat && let Some(flat) = out.get(start..).and_then(flatten_options) {
        out.truncate(start);
        out.extend(flat);
    }
    Ok(())
}

/// Whether a state is only decoded to the same value after [`flatten_options`].
pub(crate) fn needs_flat_options<T: Serialize + DeserializeOwned>(value: &T) -> Result<bool> {
    let mut has_nested_options = false;
    encoder::stream(value, &mut |chunk| {
        has_nested_options |= flatten_options(chunk).is_some();
        Ok(())
    })?;
    if !has_nested_options {
        return Ok(false);
    }
    let mut encoded = Vec::new();
    let types = encoder::append(value, &mut encoded)?;
    Original { value, encoded: &encoded, types }.needs_flat_options()
}

/// A value with its encoding.
pub(super) struct Original<'a, T> {
    pub(super) value: &'a T,
    pub(super) encoded: &'a [u8],
    pub(super) types: Types,
}

impl<T: Serialize + DeserializeOwned> Original<'_, T> {
    /// Checks that `bytes` are decoded to this value, as far as that is visible without `PartialEq`.
    pub(super) fn check_copy(&self, bytes: &[u8]) -> Result {
        let copy: T = Decoder::new(bytes).decode()?;
        let mut encoded = BUFFER.take();
        encoded.clear();
        let is_equal = encoder::append(&copy, &mut encoded)? == self.types
            && discriminant(&copy) == discriminant(self.value)
            && (encoded == self.encoded || reply_hash(&encoded) == reply_hash(self.encoded));
        if encoded.capacity() <= BUFFER_BYTES_MAX {
            BUFFER.set(encoded);
        }
        if is_equal { Ok(()) } else { Err(ValueError::Changed) }
    }

    /// Fails if neither form is decoded to this value.
    fn needs_flat_options(&self) -> Result<bool> {
        let Err(error) = self.check_copy(self.encoded) else { return Ok(false) };
        self.check_copy(&flatten_options(self.encoded).ok_or(error)?).map(|()| true)
    }

    /// Returns `None` if all fields are used. A field is tried in all elements of a collection at once.
    fn mark_unused_fields(&self, is_flat: bool) -> Result<Option<Vec<u8>>> {
        let (encoded, mut fields) = encoder::with_fields(self.value)?;
        fields.sort_by_key(|field| field.path);
        let mut groups = Vec::from_iter(fields.chunk_by(|one, other| one.path == other.path));
        // Only the last field of a tuple can be absent.
        groups.sort_by_key(|group| Reverse(group.first().map(|field| field.range.start)));
        if groups.len().saturating_mul(encoded.len()) > TRIED_BYTES_MAX {
            return Err(ValueError::Other(
                "it has too many different fields to be checked for an older release".into(),
            ));
        }
        let mut unused: Vec<&Field> = Vec::new();
        for group in groups {
            let removed = unused.iter().copied().chain(group).map(|field| field.range.clone());
            let rest = replace(&encoded, removed, &[]);
            let flat = if is_flat { flatten_options(&rest) } else { None };
            if self.check_copy(&flat.unwrap_or(rest)).is_ok() {
                unused.extend(group);
            }
        }
        let starts = unused.iter().map(|field| field.range.start..field.range.start);
        Ok((!unused.is_empty()).then(|| replace(&encoded, starts, &[UNUSED])))
    }
}

thread_local! {
    /// Saves an allocation per command.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

const BUFFER_BYTES_MAX: usize = 64 << 10;

/// Each key of a flattened map counts as a field, so the work can grow with the square of the size.
const TRIED_BYTES_MAX: usize = 256 << 20;
