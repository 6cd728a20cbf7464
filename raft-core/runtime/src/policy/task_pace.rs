//! Decides when the state machine gets its next task, and detects the progress within a slow one.
//!
//! A *task* applies all committed entries that wait, on a thread of a pool. Only one runs at a time. Each costs two
//! context switches, so a server lets entries accumulate while nobody waits for them (`group/run/tasks.rs`).
//!
//! A slow task completes no write for a long time, and the waiting callers would time out. So each tick checks whether
//! the task still applies commands, which counts as progress.

use std::time::{Duration, Instant};

/// The timing of the tasks of one state machine.
#[derive(Debug)]
pub(crate) struct TaskPace {
    /// When the latest task began.
    last_start: Instant,
    task: Task,
}

/// The running task, as the ticks observe it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    None,
    /// No tick has seen the running task yet.
    New,
    /// A tick has seen the running task. `applied` is the number of applied commands at the last tick.
    Seen {
        applied: u64,
    },
}

impl TaskPace {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { last_start: now, task: Task::None }
    }

    /// Whether a task may begin. `is_awaited` says whether a caller or a watcher waits for its entries.
    pub(crate) fn is_due(&self, is_awaited: bool, now: Instant) -> bool {
        is_awaited || now.saturating_duration_since(self.last_start) >= INTERVAL
    }

    pub(crate) const fn begin(&mut self, now: Instant) {
        *self = Self { last_start: now, task: Task::New };
    }

    pub(crate) const fn end(&mut self) {
        self.task = Task::None;
    }

    pub(crate) fn is_running(&self) -> bool {
        self.task != Task::None
    }

    /// Returns whether one task has run since the last tick, and has applied commands in that time. `applied` is the
    /// state machine's count of all applied commands.
    pub(crate) fn tick(&mut self, applied: u64) -> bool {
        let has_progress = matches!(self.task, Task::Seen { applied: before } if before != applied);
        if self.is_running() {
            self.task = Task::Seen { applied };
        }
        has_progress
    }
}

/// While nobody waits for its entries, a task begins at least this long after the previous one. That limits such tasks
/// to 200 per second. No timer ends the wait: the next input or tick does.
const INTERVAL: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn entries_wait_for_an_interval_unless_they_are_awaited() {
        let start = Instant::now();
        let pace = TaskPace::new(start);
        assert!(pace.is_due(true, start) && !pace.is_due(false, start) && pace.is_due(false, start + INTERVAL));
    }

    #[test]
    fn only_commands_of_a_task_that_spans_two_ticks_count_as_its_progress() {
        let mut pace = TaskPace::new(Instant::now());
        pace.begin(Instant::now());
        assert_eq!([1, 2, 2, 3].map(|applied| pace.tick(applied)), [false, true, false, true]);
        pace.end();
        assert!(!pace.tick(4));
    }

    proptest! {
        /// In each step, some microseconds pass, a caller may wait or have left, and a tick may occur.
        #[test]
        fn entries_get_their_task_even_if_all_callers_leave(steps in vec((0..3000_u64, any::<[bool; 2]>()), 0..50)) {
            let mut now = Instant::now();
            let mut last_task = now;
            let mut pace = TaskPace::new(now);
            for (micros, [is_awaited, is_tick]) in steps {
                now += Duration::from_micros(micros);
                if is_tick {
                    pace.tick(micros);
                }
                pace.end();
                if pace.is_due(is_awaited, now) {
                    pace.begin(now);
                    last_task = now;
                } else {
                    prop_assert!(!is_awaited && now - last_task < INTERVAL);
                }
            }
        }
    }
}
