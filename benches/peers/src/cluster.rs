//! The interface through which all implementations are measured, and the check that they apply all entries.

use bytes::Bytes;
use serde::Serialize;

/// The parameters of one table cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Cell {
    pub(crate) replicas: usize,
    pub(crate) batch: usize,
    /// Size of a payload, at least 16 bytes.
    pub(crate) payload: usize,
    pub(crate) encoded: bool,
}

/// A cluster in memory, on one thread. A new cluster already has a leader.
pub(crate) trait BenchCluster {
    fn propose(&mut self, batch: Vec<Bytes>);

    /// Every replica processes the messages of the previous round.
    fn round(&mut self);

    /// Advances the clock of the leader. This is not measured.
    fn tick(&mut self);

    /// Number of entries that all replicas have applied.
    fn applied(&self) -> u64;

    /// The first index in the log of each replica. A compaction raises it.
    fn log_starts(&self) -> Vec<u64>;

    fn messages(&self) -> u64;
}

/// Entries between two compactions, and entries that remain in the log. These are the defaults of openraft.
pub(crate) const COMPACT_EVERY: u64 = 5000;
pub(crate) const KEPT: u64 = 1000;

/// The payload of entry `number`. It contains its number at both ends.
pub(crate) fn payload(number: u64, bytes: usize) -> Bytes {
    let mut payload = vec![low_byte(number); bytes];
    payload[..8].copy_from_slice(&number.to_le_bytes());
    payload.into()
}

/// The state machine of a replica: checks that all payloads arrive once, complete and in order.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    next: u64,
    bytes: usize,
}

impl Applied {
    pub(crate) const fn new(cell: Cell) -> Self {
        Self { next: 0, bytes: cell.payload }
    }

    pub(crate) fn apply(&mut self, payload: &[u8]) {
        let number = payload.first_chunk().map(|number| u64::from_le_bytes(*number));
        let is_whole = payload.len() == self.bytes && payload.last() == Some(&low_byte(self.next));
        assert!(number == Some(self.next) && is_whole, "entry {number:?} instead of {}", self.next);
        self.next += 1;
    }

    pub(crate) const fn count(&self) -> u64 {
        self.next
    }
}

const fn low_byte(number: u64) -> u8 {
    number.to_le_bytes()[0]
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELL: Cell = Cell { replicas: 3, batch: 1, payload: 16, encoded: false };

    #[test]
    fn entries_in_order_are_counted() {
        let mut applied = Applied::new(CELL);
        (0..300).for_each(|number| applied.apply(&payload(number, 16)));
        assert_eq!(applied.count(), 300);
    }

    #[test]
    #[should_panic(expected = "instead of 1")]
    fn a_lost_entry_is_noticed() {
        let mut applied = Applied::new(CELL);
        [0, 2].into_iter().for_each(|number| applied.apply(&payload(number, 16)));
    }

    #[test]
    #[should_panic(expected = "instead of 1")]
    fn a_repeated_entry_is_noticed() {
        let mut applied = Applied::new(CELL);
        [0, 0].into_iter().for_each(|number| applied.apply(&payload(number, 16)));
    }

    #[test]
    #[should_panic(expected = "instead of 0")]
    fn a_short_entry_is_noticed() {
        Applied::new(CELL).apply(&payload(0, 15));
    }
}
