//! In Redis a `SCAN` cursor is a number, but here a scan continues after a key. The server stores that key, and returns
//! a number for it.

use std::collections::VecDeque;

use bytes::Bytes;

/// A cursor becomes invalid when the server restarts, or after [`CURSORS_MAX`] newer ones.
#[derive(Debug)]
pub(super) struct ScanCursors {
    first: u64,
    keys: VecDeque<Bytes>,
    bytes: usize,
    /// The canonical key at which the next `RANDOMKEY` begins.
    pub(super) after_random_key: Option<Bytes>,
}

impl ScanCursors {
    /// A random `run` separates the cursors from those of other servers and earlier runs.
    pub(super) fn new(run: u32) -> Self {
        // Numbers stay below 2^53, which every client can represent. 0 is reserved for the start of a scan.
        let first = (u64::from(run >> 12) << 32).saturating_add(1);
        Self { first, keys: VecDeque::new(), bytes: 0, after_random_key: None }
    }

    pub(super) fn insert(&mut self, canonical: Bytes) -> u64 {
        self.bytes = self.bytes.saturating_add(canonical.len());
        self.keys.push_back(canonical);
        while self.keys.len() > CURSORS_MAX || self.bytes > BYTES_MAX {
            let Some(oldest) = self.keys.pop_front() else { break };
            self.bytes = self.bytes.saturating_sub(oldest.len());
            self.first = self.first.saturating_add(1);
        }
        let newest = u64::try_from(self.keys.len().saturating_sub(1)).unwrap_or(0);
        self.first.saturating_add(newest)
    }

    pub(super) fn get(&self, cursor: u64) -> Option<Bytes> {
        self.keys.get(usize::try_from(cursor.checked_sub(self.first)?).ok()?).cloned()
    }
}

const CURSORS_MAX: usize = 4096;

/// This is larger than the longest key, so that the newest cursor is kept.
const BYTES_MAX: usize = 4 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n5_the_oldest_cursors_expire() {
        let mut cursors = ScanCursors::new(u32::MAX);
        let first = cursors.insert(Bytes::from("a"));
        assert_eq!(cursors.get(first), Some(Bytes::from("a")));
        assert_eq!([0, first - 1, first + 1].map(|cursor| cursors.get(cursor)), [None, None, None]);
        let mut last = first;
        for _ in 0..CURSORS_MAX {
            last = cursors.insert(Bytes::from("b"));
        }
        assert_eq!((cursors.get(first), cursors.get(last)), (None, Some(Bytes::from("b"))));
        assert!(last < 1 << 53);
        let large = cursors.insert(Bytes::from(vec![0; BYTES_MAX]));
        assert_eq!((cursors.get(last), cursors.get(large).map(|key| key.len())), (None, Some(BYTES_MAX)));
    }

    #[test]
    fn cursors_are_invalid_after_a_restart() {
        let cursor = ScanCursors::new(1 << 12).insert(Bytes::from("a"));
        let mut restarted = ScanCursors::new(2 << 12);
        restarted.insert(Bytes::from("b"));
        assert_eq!(restarted.get(cursor), None);
    }
}
