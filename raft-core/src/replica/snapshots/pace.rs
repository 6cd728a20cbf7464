//! Limits the speed at which a snapshot is written and read back: full speed on an idle server (fault S13), and slow
//! beside the writes of clients.
//!
//! A snapshot shares the disk with the log. It is written in *rounds*, each of which waits until the previous one is
//! durable. While the log does not grow, the rounds follow each other at once, and double in size. Once it grows, the
//! next round is small and waits for a tick, so that clients hardly notice the snapshot.

use crate::types::LogIndex;

/// The size and the timing of the rounds of one snapshot. Sizes are in *units* of at most [`Self::UNIT_BYTES_MAX`].
///
/// An *urgent* snapshot may delay clients (`compaction.rs`). Its rounds are larger, and wait for no tick.
#[derive(Debug)]
pub(super) struct Pace {
    /// The end of the log at the last round.
    log_end: LogIndex,
    /// The size of the last round in units.
    units: usize,
    /// Whether a tick has passed since the last round.
    has_ticked: bool,
}

impl Pace {
    /// The largest unit in bytes. One unit per tick, the speed beside a growing log, is about 3 MiB/s by default.
    pub(super) const UNIT_BYTES_MAX: usize = 64 << 10;

    /// The smallest round of an urgent snapshot: up to 1 MiB.
    const URGENT_UNITS: usize = 16;

    /// The largest round: up to 4 MiB. A write that arrives on an idle server waits behind at most one such round.
    const UNITS_MAX: usize = 64;

    pub(super) const fn new() -> Self {
        Self { log_end: LogIndex(0), units: 1, has_ticked: true }
    }

    pub(super) const fn tick(&mut self) {
        self.has_ticked = true;
    }

    /// Whether the next round may begin. `log_end` is the last index of the log.
    pub(super) fn is_due(&self, log_end: LogIndex, is_urgent: bool) -> bool {
        self.has_ticked || is_urgent || log_end == self.log_end
    }

    /// Begins a round, and returns its size in units.
    pub(super) fn next_round(&mut self, log_end: LogIndex, is_urgent: bool) -> usize {
        let least = if is_urgent { Self::URGENT_UNITS } else { 1 };
        let is_log_idle = log_end == self.log_end;
        let units = if is_log_idle { self.units.saturating_mul(2) } else { least };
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
