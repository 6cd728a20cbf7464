//! Encodes a command or a query, and checks that it is decoded to the same value (fault A4).

use std::cell::Cell;
use std::mem::discriminant;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::encoder::{self, Types};
use super::hash::reply_hash;
use super::token::flatten_options;
use super::{Result, ValueError};

/// Appends the encoding of `value` to `out`.
pub(crate) fn append<T: Serialize + DeserializeOwned>(value: &T, out: &mut Vec<u8>) -> Result {
    let start = out.len();
    let types = encoder::append(value, out)?;
    let original = Original { value, encoded: out.get(start..).unwrap_or_default(), types };
    let is_flat = original.needs_flat_options()?;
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
}

thread_local! {
    /// Saves an allocation per command.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

const BUFFER_BYTES_MAX: usize = 64 << 10;
