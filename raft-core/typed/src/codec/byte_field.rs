//! Decodes a byte string with or without a copy.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

/// A decoded byte string: owned ([`Bytes`]) or borrowed from the input (`&[u8]`).
///
/// A type that is generic over this trait can be decoded with or without a copy of its bytes. Name these functions in
/// `#[serde(deserialize_with = "...")]`.
pub trait ByteField<'de>: Sized {
    /// Decodes the field.
    fn read<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error>;

    /// Decodes an optional field.
    fn read_optional<D: Deserializer<'de>>(deserializer: D) -> Result<Option<Self>, D::Error>;
}

/// Copies the input once. The `Deserialize` of [`Bytes`] would also zero the memory first.
impl<'de> ByteField<'de> for Bytes {
    fn read<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        serde_bytes::deserialize(deserializer).map(owned)
    }

    fn read_optional<D: Deserializer<'de>>(deserializer: D) -> Result<Option<Self>, D::Error> {
        serde_bytes::deserialize::<Option<_>, D>(deserializer).map(|bytes| bytes.map(owned))
    }
}

impl<'de> ByteField<'de> for &'de [u8] {
    fn read<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)
    }

    fn read_optional<D: Deserializer<'de>>(deserializer: D) -> Result<Option<Self>, D::Error> {
        Option::deserialize(deserializer)
    }
}

fn owned(bytes: Cow<'_, [u8]>) -> Bytes {
    match bytes {
        Cow::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        Cow::Owned(bytes) => bytes.into(),
    }
}
