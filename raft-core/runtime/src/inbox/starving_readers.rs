//! The readers that have waited long for the state machine. Its next task pauses for them (fault P8).
//!
//! The pause ends when all of them have read, or when it is as long as the previous task, within [`PAUSE_MIN`] and [`PAUSE_MAX`].
//! So under overload, reads and writes share the time.

use std::mem::take;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::threads::lock;

#[derive(Default)]
pub(crate) struct StarvingReaders {
    state: Mutex<State>,
    all_left: Condvar,
}

#[derive(Default)]
struct State {
    readers: usize,
    /// Whether a reader has joined since the last pause began. A read that nobody polls therefore causes only one pause.
    has_joined: bool,
    previous_task: Duration,
}

/// Counts as a starving reader until it is dropped.
pub(crate) struct StarvingReader<'a>(&'a StarvingReaders);

impl StarvingReaders {
    pub(crate) fn join(&self) -> StarvingReader<'_> {
        let mut state = lock(&self.state);
        state.readers = state.readers.saturating_add(1);
        state.has_joined = true;
        StarvingReader(self)
    }

    pub(crate) fn run_after_pause<R>(&self, task: impl FnOnce() -> R) -> R {
        let timeout = lock(&self.state).previous_task.clamp(PAUSE_MIN, PAUSE_MAX);
        self.pause(timeout);
        let start = Instant::now();
        let result = task();
        lock(&self.state).previous_task = start.elapsed();
        result
    }

    fn pause(&self, timeout: Duration) {
        let mut state = lock(&self.state);
        if take(&mut state.has_joined) {
            drop(self.all_left.wait_timeout_while(state, timeout, |state| state.readers > 0));
        }
    }
}

impl Drop for StarvingReader<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.readers = state.readers.saturating_sub(1);
        if state.readers == 0 {
            self.0.all_left.notify_all();
        }
    }
}

/// Long enough for the thread of a reader to wake up.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// A pause occupies a thread that all groups share.
const PAUSE_MAX: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn p8_a_task_waits_for_the_last_starving_reader() {
        let starving = StarvingReaders::default();
        let readers: Mutex<Vec<_>> = Mutex::new((0..400).map(|_| starving.join()).collect());
        thread::scope(|scope| {
            scope.spawn(|| while lock(&readers).pop().is_some() {});
            starving.pause(Duration::from_secs(60));
            assert!(lock(&readers).is_empty());
        });
    }

    #[test]
    fn a_read_that_nobody_polls_causes_only_one_pause() {
        let starving = StarvingReaders::default();
        let _reader = starving.join();
        starving.pause(Duration::ZERO);
        assert!(!lock(&starving.state).has_joined);
    }
}
