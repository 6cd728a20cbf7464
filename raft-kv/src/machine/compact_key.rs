//! The form in which the store holds *canonical keys*: the bytes by which it compares and orders keys.
//!
//! A lookup compares its key with many others. Most keys are short, so they are stored inline and compared as numbers,
//! which avoids a cache miss per comparison.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

/// A canonical key, which is cheap to clone and is ordered like its bytes.
///
/// Keys of up to [`SHORT_BYTES_MAX`] are stored inline, in the leaves of the store's map, so that a lookup follows no
/// pointer. The pairs, the history and the timers share the bytes of a longer key.
///
/// Invariant: `Long` has more than [`SHORT_BYTES_MAX`]. In `Short`, the bytes after the first `len` are zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CompactKey {
    Short { len: u8, bytes: [u8; SHORT_BYTES_MAX] },
    Long(Arc<[u8]>),
}

/// Returns the first 16 and the last 8 bytes as numbers, which have the same order as the bytes. Two bytes are in both.
/// That is harmless: the second number only matters if the first ones are equal.
fn words(bytes: &[u8; SHORT_BYTES_MAX]) -> (u128, u64) {
    let first = bytes.first_chunk().copied().map_or(0, u128::from_be_bytes);
    let last = bytes.last_chunk().copied().map_or(0, u64::from_be_bytes);
    (first, last)
}

/// Makes the size of [`CompactKey`] three words: 22 bytes, the length and the variant.
const SHORT_BYTES_MAX: usize = 22;

impl CompactKey {
    /// Returns the inline form, or `None` if the key is too long for it. It never allocates.
    pub(super) fn short(canonical: &[u8]) -> Option<Self> {
        let mut bytes = [0; SHORT_BYTES_MAX];
        bytes.get_mut(..canonical.len())?.copy_from_slice(canonical);
        Some(Self::Short { len: u8::try_from(canonical.len()).ok()?, bytes })
    }
}

impl From<&[u8]> for CompactKey {
    fn from(canonical: &[u8]) -> Self {
        Self::short(canonical).unwrap_or_else(|| Self::Long(canonical.into()))
    }
}

impl Deref for CompactKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
            Self::Long(canonical) => canonical,
        }
    }
}

impl Borrow<[u8]> for CompactKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for CompactKey {
    /// Compares two short keys word by word. The zeros after the shorter key are never greater than the bytes of the
    /// longer one. If those are zeros too, the lengths decide.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Short { len, bytes }, Self::Short { len: other_len, bytes: other_bytes }) => {
                (words(bytes), len).cmp(&(words(other_bytes), other_len))
            }
            _ => self[..].cmp(other),
        }
    }
}

impl PartialOrd for CompactKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_key_of_any_length_takes_three_words() {
        for len in [0, 1, SHORT_BYTES_MAX - 1, SHORT_BYTES_MAX, SHORT_BYTES_MAX + 1, 1000] {
            let bytes = vec![7; len];
            let canonical = CompactKey::from(&bytes[..]);
            assert_eq!(canonical[..], bytes);
            assert_eq!(matches!(canonical, CompactKey::Short { .. }), len <= SHORT_BYTES_MAX);
        }
        assert_eq!(size_of::<CompactKey>(), 24);
    }

    proptest! {
        #[test]
        fn keys_are_ordered_like_their_bytes(
            prefix in proptest::collection::vec(0..2_u8, 0..24), a in proptest::collection::vec(0..3_u8, 0..4),
            b in proptest::collection::vec(0..3_u8, 0..4)
        ) {
            let [a, b] = [a, b].map(|end| [&prefix[..], &end].concat());
            let order = CompactKey::from(&a[..]).cmp(&CompactKey::from(&b[..]));
            prop_assert_eq!(order, a.cmp(&b));
        }
    }
}
