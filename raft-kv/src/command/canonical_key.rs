//! The type of *canonical keys*, which keeps them apart from the bytes that users name their keys with.

use std::fmt;

use bytes::Bytes;
use raft_typed::internals::ByteField;
use serde::{Deserialize, Serialize};

use super::Key;

/// The form of a [`Key`] by which the store compares and orders it. Reads, ranges and conditions only need this form.
///
/// Text, bytes, a [`Literal`](crate::literal::Literal) and a `Key` all convert to it. It never converts to bytes by
/// itself, because its own bytes would name another key:
///
/// ```compile_fail,E0308
/// let canonical = raft_kv::store::CanonicalKey::from("jobs/1");
/// let bytes: &[u8] = &canonical;
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent, bound(deserialize = "B: ByteField<'de>"))]
pub struct CanonicalKey<B = Bytes>(#[serde(deserialize_with = "ByteField::read")] B);

impl<B> CanonicalKey<B> {
    /// Restores a key from its [raw bytes](Self::as_raw).
    pub const fn from_raw(raw: B) -> Self {
        Self(raw)
    }

    /// The [raw bytes](Self::as_raw), without a copy.
    pub fn into_raw(self) -> B {
        self.0
    }
}

impl<B: AsRef<[u8]>> CanonicalKey<B> {
    /// The bytes that the store compares, which begin with the type of the key. For the text, see [`Key::to_text`].
    pub fn as_raw(&self) -> &[u8] {
        self.0.as_ref()
    }
}

impl CanonicalKey {
    /// Like [`from_raw`](Self::from_raw), but copies the bytes.
    #[must_use]
    pub fn copy_from_raw(raw: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(raw))
    }
}

impl From<&Self> for CanonicalKey {
    fn from(key: &Self) -> Self {
        key.clone()
    }
}

impl From<Key> for CanonicalKey {
    fn from(key: Key) -> Self {
        key.canonical
    }
}

impl From<&Key> for CanonicalKey {
    fn from(key: &Key) -> Self {
        key.canonical.clone()
    }
}

impl<B: fmt::Debug> fmt::Debug for CanonicalKey<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
