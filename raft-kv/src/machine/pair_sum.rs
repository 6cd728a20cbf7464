//! The incremental hash of all pairs in the store, for the digest of the state.

use raft_core::LogIndex;
use raft_core::session::HashSum;

use super::store::StoredValue;

#[derive(Clone, Debug, Default)]
pub(super) struct PairSum(HashSum);

impl PairSum {
    pub(super) fn add(&mut self, canonical: &[u8], stored: &mut StoredValue) {
        stored.hash = self.hash(canonical, stored);
        self.0.add(stored.hash);
    }

    /// Hashes the pair again, so that damaged memory is detected.
    pub(super) fn add_again(&mut self, canonical: &[u8], stored: &StoredValue) {
        let hash = self.hash(canonical, stored);
        self.0.add(hash);
    }

    /// Undoes [`remove`](Self::remove).
    pub(super) fn put_back(&mut self, stored: &StoredValue) {
        self.0.add(stored.hash);
    }

    pub(super) fn remove(&mut self, stored: &StoredValue) {
        self.0.remove(stored.hash);
    }

    pub(super) fn change(&mut self, canonical: &[u8], stored: &mut StoredValue, value: &[u8], at: LogIndex) {
        self.remove(stored);
        stored.set_value(value);
        stored.written = at;
        self.add(canonical, stored);
    }

    fn hash(&mut self, canonical: &[u8], stored: &StoredValue) -> u128 {
        self.0.hash(|out| write_pair(canonical, stored, out))
    }

    pub(super) fn to_bytes(&self) -> [u8; 16] {
        self.0.to_bytes()
    }
}

fn write_pair(canonical: &[u8], stored: &StoredValue, out: &mut Vec<u8>) {
    let literal = stored.literal();
    let mut literal_header = [u8::from(literal.is_some()); 9];
    literal_header[1..].copy_from_slice(&super::count(literal.unwrap_or_default().len()).to_le_bytes());
    out.extend_from_slice([stored.written.0, super::count(canonical.len())].map(u64::to_le_bytes).as_flattened());
    out.extend_from_slice(canonical);
    out.extend_from_slice(&literal_header);
    out.extend_from_slice(stored.bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    type KeyLiteralValue = (&'static str, Option<&'static str>, &'static str);

    fn stored((key, literal, value): KeyLiteralValue) -> (&'static [u8], StoredValue) {
        (key.as_bytes(), StoredValue::new(literal.map(str::as_bytes), value.as_bytes(), LogIndex(7)))
    }

    fn sum(pairs: &[KeyLiteralValue]) -> [u8; 16] {
        let mut sum = PairSum::default();
        for pair in pairs {
            let (key, mut stored) = stored(*pair);
            sum.add(key, &mut stored);
        }
        sum.to_bytes()
    }

    #[test]
    fn a_removed_pair_leaves_no_trace_and_the_order_does_not_matter() {
        let (a, b, c) = (("a", None, "1"), ("b", Some("'b'"), "2"), ("c", None, "3"));
        assert_eq!(sum(&[a, b, c]), sum(&[c, a, b]));
        let mut less = PairSum::default();
        let [_, b, _] = [a, b, c].map(|pair| {
            let (key, mut stored) = stored(pair);
            less.add(key, &mut stored);
            stored
        });
        less.remove(&b);
        assert_eq!(less.to_bytes(), sum(&[a, c]));
        assert_eq!(sum(&[]), [0; 16]);
    }

    #[test]
    fn any_difference_between_pairs_changes_the_sum() {
        let mut written_later = PairSum::default();
        let (key, mut later) = stored(("a", None, "1"));
        written_later.add(key, &mut later);
        written_later.change(key, &mut later, b"1", LogIndex(8));
        let sums = [
            sum(&[("a", None, "1")]),
            sum(&[("ab", Some("cd"), "ef")]),
            sum(&[("a", Some("bcd"), "ef")]),
            sum(&[("ab", Some("c"), "def")]),
            sum(&[("ab", Some(""), "cdef")]),
            sum(&[("ab", None, "cdef")]),
            sum(&[("ab", None, "")]),
            sum(&[("a", None, "1"), ("b", None, "2")]),
            sum(&[("a", None, "2"), ("b", None, "1")]),
            written_later.to_bytes(),
        ];
        for (at, one) in sums.iter().enumerate() {
            assert!(sums.iter().skip(at + 1).all(|other| one != other), "{at}");
        }
    }

    #[test]
    fn the_hashed_bytes_do_not_change_between_versions() {
        let (key, stored) = stored(("k", Some("'k'"), "v"));
        let mut bytes = Vec::new();
        write_pair(key, &stored, &mut bytes);
        assert_eq!(bytes, b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0k\x01\x03\0\0\0\0\0\0\0'k'v");
    }
}
