//! Decides when to *seal* the log: to record in the storage where its durable part ends.
//!
//! Damage at the end of the log looks like a write that a crash has interrupted. Later writes do not always show the
//! difference, because one bad page can cover them too. A server therefore [seals](crate::Storage::seal) its log
//! shortly after each write, whether it is idle or not. An idle server repeats the seal, so that the storage can add a
//! missing copy of it, or replace a damaged one.
//!
//! The seal is not a part of each write, because a second sync would double its latency. `docs/reference/limits.md`
//! describes the remaining risk.

use crate::types::{LogIndex, WriteId};

/// Seals the storage some ticks after something has become durable or committed.
#[derive(Debug, Default)]
pub(super) struct SealTimer {
    /// The last durable write and the commit index at the last seal.
    sealed: (WriteId, LogIndex),
    /// Ticks since the first change after the last seal.
    unsealed_ticks: u32,
    /// Ticks without a change since the last seal that followed a change.
    idle_ticks: u32,
}

impl SealTimer {
    /// The delay between a change and its seal. It is longer than the default heartbeat interval, because a follower
    /// learns the commit index from the next heartbeat.
    const TICKS: u32 = 4;

    /// The longest delay while the disk is busy: 0.8 s by default. A seal costs a sync, so it waits this long for a
    /// tick without a write in progress.
    const BUSY_TICKS: u32 = 40;

    /// The interval at which an unchanged seal is repeated: 1 s by default. The first repetition comes after
    /// [`Self::TICKS`].
    const IDLE_TICKS: u32 = 50;

    /// Advances the timer, and returns whether to seal the storage now. `state` is the last durable write and the
    /// commit index.
    pub(super) fn tick(&mut self, state: (WriteId, LogIndex), is_writing: bool) -> bool {
        // Nothing has changed. The seal is still repeated, so that a damaged one is replaced (fault D15).
        if state == self.sealed {
            self.idle_ticks = self.idle_ticks.wrapping_add(1);
            return self.idle_ticks % Self::IDLE_TICKS == Self::TICKS;
        }

        self.unsealed_ticks = self.unsealed_ticks.saturating_add(1);
        let delay = if is_writing { Self::BUSY_TICKS } else { Self::TICKS };
        let is_due = self.unsealed_ticks >= delay;
        if is_due {
            *self = Self { sealed: state, ..Self::default() };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn d10_an_idle_log_is_sealed_soon_after_a_change() {
        let mut timer = SealTimer::default();
        let mut seals = |write, commit_index, ticks: u32| {
            (0..ticks).filter(|_| timer.tick((WriteId(write), LogIndex(commit_index)), false)).count()
        };
        assert_eq!([seals(0, 0, 3), seals(1, 0, 3), seals(1, 1, 1), seals(1, 1, 3), seals(2, 1, 7)], [0, 0, 1, 0, 1]);
    }

    #[test]
    fn d15_an_idle_log_repeats_its_seal() {
        let mut timer = SealTimer::default();
        let ticks: Vec<_> = (1..=110).filter(|_| timer.tick((WriteId(1), LogIndex(1)), false)).collect();
        assert_eq!(ticks, [4, 8, 58, 108]);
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
