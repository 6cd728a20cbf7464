//! An incremental hash of a set: the sum of the hashes of its elements, modulo 2^128.
//!
//! Replicas compare digests of their state. Hashing the whole state each time would be too slow, but a change of the
//! sum costs only one or two hashes.

use twox_hash::XxHash3_128;

/// The sum of the hashes of a set. It does not depend on the order of the changes. It detects accidents, but not
/// attackers.
#[derive(Clone, Debug, Default)]
pub(super) struct HashSum {
    total: u128,
    /// Reused to avoid allocations.
    pub(super) buffer: Vec<u8>,
}

impl HashSum {
    /// Adds the [hash](Self::hash) of an element. No two elements may have the same bytes.
    #[inline]
    pub(super) fn add(&mut self, hash: u128) {
        self.total = self.total.wrapping_add(hash);
    }

    /// Removes the hash of an element that was added before.
    #[inline]
    pub(super) fn remove(&mut self, hash: u128) {
        self.total = self.total.wrapping_sub(hash);
    }

    /// Hashes the bytes that `write` appends to an empty buffer.
    pub(super) fn hash(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> u128 {
        self.buffer.clear();
        write(&mut self.buffer);
        XxHash3_128::oneshot(&self.buffer)
    }

    /// The sum, in little-endian order.
    pub(super) fn to_bytes(&self) -> [u8; 16] {
        self.total.to_le_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sum is part of the digest that replicas of different versions compare.
    #[test]
    fn the_hash_does_not_change_between_versions() {
        let mut sum = HashSum::default();
        let hash =
            sum.hash(|out| out.extend_from_slice(b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0k\x01\x03\0\0\0\0\0\0\0'k'v"));
        sum.add(hash);
        assert_eq!(format!("{:032x}", u128::from_le_bytes(sum.to_bytes())), "2360157fa371daa91d408701c85e79c8");
        // The test vector of xxHash.
        assert_eq!(XxHash3_128::oneshot(b""), 0x99aa_06d3_0147_98d8_6001_c324_468d_497f);
    }
}
