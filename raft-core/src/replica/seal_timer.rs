//! Decides when to mark the end of the log in the storage (faults D10, D15).
//!
//! Damage at the end of the log looks like a write that a crash has interrupted. Later writes do not always show the
//! difference, because one bad page can cover them too. A server therefore [seals](crate::Storage::seal) its log shortly
//! after each write, whether it is idle or not.

use crate::types::{LogIndex, WriteId};

/// Seals the storage some ticks after something has become durable or committed.
#[derive(Debug, Default)]
pub(super) struct SealTimer {
    /// The last durable write and the commit index at the last seal.
    sealed: (WriteId, LogIndex),
    /// Ticks since the first change after the last seal.
    unsealed_ticks: u32,
}

impl SealTimer {
    /// Longer than the default heartbeat interval, because a follower learns the commit index from the next heartbeat.
    const TICKS: u32 = 4;

    /// A seal costs a sync, so it waits this long for a tick without a write in progress.
    const BUSY_TICKS: u32 = 40;

    /// Returns whether to seal the storage now.
    pub(super) fn tick(&mut self, state: (WriteId, LogIndex), is_writing: bool) -> bool {
        if state == self.sealed {
            return false;
        }
        self.unsealed_ticks = self.unsealed_ticks.saturating_add(1);
        let is_due = self.unsealed_ticks >= if is_writing { Self::BUSY_TICKS } else { Self::TICKS };
        if is_due {
            *self = Self { sealed: state, unsealed_ticks: 0 };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d10_an_idle_log_is_sealed_once() {
        let mut timer = SealTimer::default();
        let mut seals = |write, commit_index, ticks: u32| {
            (0..ticks).filter(|_| timer.tick((WriteId(write), LogIndex(commit_index)), false)).count()
        };
        assert_eq!([seals(0, 0, 9), seals(1, 0, 3), seals(1, 1, 1), seals(1, 1, 90), seals(2, 1, 9)], [0, 0, 1, 0, 1]);
    }

    #[test]
    fn d15_a_log_that_is_never_idle_is_sealed_too() {
        let seals = |is_writing| {
            let mut timer = SealTimer::default();
            (1..=80).filter(|write| timer.tick((WriteId(*write), LogIndex(0)), is_writing)).count()
        };
        assert_eq!([false, true].map(seals), [20, 2]);
    }
}
