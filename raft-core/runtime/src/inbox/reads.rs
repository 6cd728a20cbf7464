//! Lets reads wait for the state machine, and its tasks pause for them. `policy/read_scheduler.rs` has the rules.

use std::future::poll_fn;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use tokio::task::yield_now;

use crate::error::Error;
use crate::policy::read_scheduler::{Place, ReadScheduler};
use crate::threads::lock;

/// The scheduler of one state machine, for all threads.
#[derive(Default)]
pub(crate) struct Reads {
    scheduler: Mutex<ReadScheduler<Waker>>,
    pause_ended: Condvar,
    /// The error for reads that would have to wait after the run has ended.
    end: OnceLock<Error>,
}

/// The thread on which a read runs.
#[derive(Clone, Copy)]
pub(crate) enum Reader {
    /// The read delays only its caller.
    OwnThread,
    /// Other clients need the thread too, so the read runs within a time slice.
    SharedThread { client: Option<u64> },
}

/// Gives up its place when it is dropped.
struct WaitingRead<'a> {
    reads: &'a Reads,
    place: Place,
}

impl Reads {
    /// Waits until the read may run, and `try_lock` returns the state. Fails once `check_wait` rejects the time that the read has waited.
    pub(crate) async fn wait<T>(
        &self,
        reader: Reader,
        try_lock: impl Fn() -> Option<Result<T, Error>>,
        mut check_wait: impl FnMut(Duration) -> Result<(), Error>,
    ) -> Result<T, Error> {
        let (needs_slice, client) = match reader {
            Reader::OwnThread => (false, None),
            Reader::SharedThread { client } => (true, client),
        };
        let attempt = || if needs_slice && !lock(&self.scheduler).has_time() { None } else { try_lock() };
        if let Some(state) = attempt() {
            return state;
        }
        let start = Instant::now();
        let read = WaitingRead { reads: self, place: lock(&self.scheduler).join(client, start) };
        loop {
            if needs_slice && lock(&self.scheduler).is_due_to_begin_slice(read.place) {
                yield_now().await;
                lock(&self.scheduler).begin_slice();
            }
            if let Some(state) = attempt() {
                return state;
            }
            if let Some(error) = self.end.get() {
                return Err(error.clone());
            }
            check_wait(start.elapsed())?;
            read.sleep().await;
        }
    }

    /// Runs a read of a [shared thread](Reader::SharedThread), and counts its time.
    pub(crate) fn run_in_slice<R>(&self, read: impl FnOnce() -> R) -> R {
        let start = Instant::now();
        let result = read();
        lock(&self.scheduler).count_read(start.elapsed());
        result
    }

    /// Runs a task of the state machine, after a pause if reads have waited long. `task` must not panic.
    pub(crate) fn run_task<R>(&self, task: impl FnOnce() -> R) -> R {
        let mut scheduler = lock(&self.scheduler);
        if let Some(pause) = scheduler.begin_pause(Instant::now()) {
            let paused = self.pause_ended.wait_timeout_while(scheduler, pause, |scheduler| scheduler.is_pause_needed());
            scheduler = paused.unwrap_or_else(PoisonError::into_inner).0;
        }
        scheduler.begin_task(Instant::now());
        drop(scheduler);
        let result = task();
        self.update(|scheduler| scheduler.end_task(Instant::now()));
        result
    }

    /// The event loop calls this at each tick, so the timeouts of reads need no timer.
    pub(crate) fn tick(&self) {
        let mut sleepers = Vec::new();
        self.update(|scheduler| sleepers = scheduler.tick());
        sleepers.into_iter().for_each(Waker::wake);
    }

    /// Fails the reads that must wait, now or later. No further tick would wake them, and the state machine may hang (fault A8).
    pub(crate) fn end(&self, error: Error) {
        self.end.get_or_init(|| error);
        self.tick();
    }

    /// Changes the scheduler, and wakes the task and the reads that can then continue.
    fn update(&self, change: impl FnOnce(&mut ReadScheduler<Waker>)) {
        let mut scheduler = lock(&self.scheduler);
        let was_pausing = scheduler.is_pause_needed();
        change(&mut scheduler);
        // A notification costs a system call, even if no thread waits for it.
        if was_pausing && !scheduler.is_pause_needed() {
            self.pause_ended.notify_one();
        }
        let wave = scheduler.next_wave();
        drop(scheduler);
        wave.into_iter().for_each(Waker::wake);
    }
}

impl WaitingRead<'_> {
    /// Ends at the next poll, which may have another cause than a wake-up by the scheduler.
    async fn sleep(&self) {
        let mut has_slept = false;
        poll_fn(|context| {
            if has_slept {
                return Poll::Ready(());
            }
            has_slept = true;
            self.reads.update(|scheduler| scheduler.sleep(self.place, context.waker().clone()));
            // The run may have ended just before the waker was stored.
            if self.reads.end.get().is_some() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        self.reads.update(|scheduler| scheduler.leave(self.place));
    }
}
