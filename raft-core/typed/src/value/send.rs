//! Encodes a command or a query, and checks that it is decoded to the same value (fault A4).
//!
//! Serde does not guarantee that. An untagged enum may be decoded to another variant, and a field with
//! `skip_deserializing` loses its value. The servers would then apply a command that the caller never sent. So the
//! sender decodes its own bytes, and compares that copy with the original. The types need not implement `PartialEq`, so
//! it compares their encodings.
//!
//! If the copy differs, the sender tries the *flat* form, which writes `Some(None)` like `None`, as JSON does. Some
//! types rely on that (see [`flatten_options`]).

use std::cell::Cell;
use std::mem::discriminant;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::encoder::{self, Types};
use super::hash::reply_hash;
use super::token::flatten_options;
use super::{Result, ValueError};

/// Appends the encoding of `value` to `out`, in the form that is decoded to the same value. Fails if there is none. The
/// caller must then discard the appended bytes.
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
    // A state may be large, so this first pass holds only one chunk in memory. Without nested options, both forms are
    // equal, and the state need not be encoded as a whole.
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

/// A value with its encoding, against which decoded copies are compared.
pub(crate) struct Original<'a, T> {
    pub(crate) value: &'a T,
    pub(crate) encoded: &'a [u8],
    /// The hash of the names of its types, which the encoder has returned.
    pub(crate) types: Types,
}

impl<T: Serialize + DeserializeOwned> Original<'_, T> {
    /// Checks that `bytes` are decoded to this value, as far as that is visible without `PartialEq`.
    pub(super) fn check_copy(&self, bytes: &[u8]) -> Result {
        self.check_equal(&Decoder::new(bytes).decode()?)
    }

    /// Checks that a decoded `copy` equals this value.
    #[inline]
    pub(crate) fn check_equal(&self, copy: &T) -> Result {
        let mut encoded = BUFFER.take();
        encoded.clear();
        let types = encoder::append(copy, &mut encoded)?;

        // Two variants of an untagged enum can have the same bytes. The names of their types often differ, and in the
        // outermost enum their discriminants always do.
        let is_same_variant = types == self.types && discriminant(copy) == discriminant(self.value);
        // The copy of a `HashMap` has another order, and so other bytes. The hash ignores the order.
        let is_equal = is_same_variant && (encoded == self.encoded || reply_hash(&encoded) == reply_hash(self.encoded));
        if encoded.capacity() <= BUFFER_BYTES_MAX {
            BUFFER.set(encoded);
        }
        if is_equal { Ok(()) } else { Err(ValueError::Changed) }
    }

    /// Whether only the flat form is decoded to this value. Fails if neither form is.
    fn needs_flat_options(&self) -> Result<bool> {
        let Err(error) = self.check_copy(self.encoded) else { return Ok(false) };
        let Some(flat) = flatten_options(self.encoded) else { return Err(error) };
        self.check_copy(&flat)?;
        Ok(true)
    }
}

thread_local! {
    /// Holds the encoding of the copy. Reusing it saves an allocation per command.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A larger buffer is freed, so that one large command does not occupy memory for the lifetime of its thread.
const BUFFER_BYTES_MAX: usize = 64 << 10;
