//! The speed at which a snapshot is written and read back (fault S13).
//!
//! A snapshot shares the disk with the log. It is written in *rounds*, each of which waits until the previous one is durable.
//! While the log does not grow, the rounds follow each other at once, and double in size. Once it grows, the next round is
//! small and waits for a tick, so that clients hardly notice the snapshot.

use crate::types::LogIndex;

#[derive(Debug)]
pub(crate) struct Pace {
    /// The end of the log at the last round.
    log_end: LogIndex,
    /// The size of the last round in units.
    units: usize,
    has_ticked: bool,
}

impl Pace {
    /// The largest unit in bytes.
    pub(crate) const UNIT_BYTES_MAX: usize = 64 << 10;

    const URGENT_UNITS: usize = 16;

    const UNITS_MAX: usize = 64;

    pub(crate) const fn new() -> Self {
        Self { log_end: LogIndex(0), units: 1, has_ticked: true }
    }

    pub(crate) const fn tick(&mut self) {
        self.has_ticked = true;
    }

    pub(crate) fn is_due(&self, log_end: LogIndex, is_urgent: bool) -> bool {
        self.has_ticked || is_urgent || log_end == self.log_end
    }

    /// Begins a round, and returns its size in units.
    pub(crate) fn next_round(&mut self, log_end: LogIndex, is_urgent: bool) -> usize {
        let least = if is_urgent { Self::URGENT_UNITS } else { 1 };
        let units = if log_end == self.log_end { self.units.saturating_mul(2) } else { 0 };
        *self = Self { log_end, units: units.clamp(least, Self::UNITS_MAX), has_ticked: false };
        self.units
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s13_rounds_grow_while_the_log_is_idle_and_wait_for_a_tick_while_it_grows() {
        let mut pace = Pace::new();
        assert_eq!([1; 8].map(|end| pace.next_round(LogIndex(end), false)), [1, 2, 4, 8, 16, 32, 64, 64]);
        assert!(pace.is_due(LogIndex(1), false) && !pace.is_due(LogIndex(2), false) && pace.is_due(LogIndex(2), true));
        pace.tick();
        assert!(pace.is_due(LogIndex(2), false));
        assert_eq!([pace.next_round(LogIndex(2), false), pace.next_round(LogIndex(3), true)], [1, 16]);
    }
}
