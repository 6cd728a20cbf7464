//! Encodes an optional [`Digest`] as two `u128`, for `#[serde(with = "...")]`. The output is identical to that of
//! derived code, which is slower because it encodes each of the 32 bytes separately.

use raft_core::Digest;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Serializes an optional digest.
pub fn serialize<S: Serializer>(digest: &Option<Digest>, serializer: S) -> Result<S::Ok, S::Error> {
    digest.map(to_halves).serialize(serializer)
}

/// Deserializes an optional digest.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Digest>, D::Error> {
    Ok(Option::deserialize(deserializer)?.map(from_halves))
}

/// Splits a digest into two little-endian integers. The codec writes them as the same 32 bytes.
fn to_halves(Digest(bytes): Digest) -> [u128; 2] {
    let (halves, _) = bytes.as_chunks();
    [0, 1].map(|half| halves.get(half).map_or(0, |half| u128::from_le_bytes(*half)))
}

/// Reverses [`to_halves`].
fn from_halves(halves: [u128; 2]) -> Digest {
    let mut bytes = [0; 32];
    for (bytes, half) in bytes.as_chunks_mut().0.iter_mut().zip(halves) {
        *bytes = half.to_le_bytes();
    }
    Digest(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::{decode, encode};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct InHalves(#[serde(with = "super")] Option<Digest>);

    proptest! {
        #[test]
        fn the_bytes_are_those_of_the_derived_code(bytes in any::<[u8; 32]>(), is_present in any::<bool>()) {
            let digest = is_present.then_some(Digest(bytes));
            prop_assert_eq!(encode(&InHalves(digest)), encode(&digest));
            prop_assert_eq!(decode(&encode(&digest)), Ok(InHalves(digest)));
        }
    }
}
