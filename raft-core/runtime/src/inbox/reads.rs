//! Lets reads wait for the state machine, and lets its tasks pause for them.
//!
//! A *task* applies committed entries on a thread of a pool, and locks the state for each command. Readers are async,
//! and must not block on that lock. So a read that cannot run sleeps here, until the end of a task, another read or a
//! tick wakes it. A read of a remote client also waits if such reads have used up their *time slice* on its thread.
//!
//! Each client thread has a queue of its own, and all other threads share one. So the reads of one thread never wait
//! for those of another, and need no lock that the others take.
//!
//! `policy/read_scheduler.rs` makes the decisions. This file adds the lock, the clock and the wakers. Its main caller
//! is `machine.rs`.

use std::future::poll_fn;
use std::sync::OnceLock;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::task::yield_now;

use crate::error::Error;
use crate::executor::Executor;
use crate::policy::read_scheduler::{Place, ReadScheduler};

/// The waiting reads of one state machine.
pub(crate) struct Reads {
    of_client_threads: Vec<ReadQueue>,
    of_other_threads: ReadQueue,
    /// The error for reads that would have to wait after the replica has ended.
    end: OnceLock<Error>,
    pub(super) executor: Executor,
}

/// The waiting reads and the time slice of one thread.
#[derive(Default)]
#[repr(align(128))] // Two threads must not write to the same cache line.
struct ReadQueue {
    scheduler: Mutex<ReadScheduler<Waker>>,
    /// Wakes a task that pauses for these reads, once none waits any more.
    pause_ended: Condvar,
}

/// The thread on which a read runs.
#[derive(Clone, Copy)]
pub(crate) enum Reader {
    /// The read delays only its caller.
    OwnThread,
    /// Other clients need the thread too, so the read runs within a time slice. `thread` is the number of the
    /// client thread, if it is one.
    SharedThread { thread: Option<usize>, client: Option<u64> },
}

/// A read that has a place in the scheduler. Dropping it gives the place up, also if its future is cancelled.
struct WaitingRead<'a> {
    reads: &'a Reads,
    queue: &'a ReadQueue,
    place: Place,
}

impl Reads {
    pub(super) fn new(executor: Executor, client_threads: usize) -> Self {
        let of_client_threads = (0..client_threads).map(|_| ReadQueue::default()).collect();
        Self { of_client_threads, of_other_threads: ReadQueue::default(), end: OnceLock::new(), executor }
    }

    pub(super) const fn client_threads(&self) -> usize {
        self.of_client_threads.len()
    }

    /// Waits until the read may run, and returns the result of `try_lock`, which is `None` while the state is being
    /// changed. Fails once `check_wait` rejects the time that the read has waited.
    pub(crate) async fn wait<T>(
        &self,
        reader: Reader,
        try_lock: impl Fn() -> Option<Result<T, Error>>,
        mut check_wait: impl FnMut(Duration) -> Result<(), Error>,
    ) -> Result<T, Error> {
        let (needs_slice, client) = match reader {
            Reader::OwnThread => (false, None),
            Reader::SharedThread { client, .. } => (true, client),
        };
        let queue = self.queue_of(reader);
        let attempt = || {
            let is_slice_used_up = needs_slice && !queue.scheduler.lock().has_time();
            if is_slice_used_up { None } else { try_lock() }
        };
        // Most reads can run at once, and need no place in the scheduler.
        if let Some(state) = attempt() {
            return state;
        }

        let start = self.executor.now();
        let read = WaitingRead { reads: self, queue, place: queue.scheduler.lock().join(client, start) };
        loop {
            // No timer renews a slice. The first waiting read does, after it has let the thread serve its sockets.
            if needs_slice && queue.scheduler.lock().is_due_to_begin_slice(read.place) {
                yield_now().await;
                queue.scheduler.lock().begin_slice();
            }
            if let Some(state) = attempt() {
                return state;
            }
            // There are no ticks after the end of the replica, so a sleeping read might never wake.
            if let Some(error) = self.end.get() {
                return Err(error.clone());
            }
            check_wait(self.executor.now() - start)?;
            read.sleep().await;
        }
    }

    /// Runs a read of a [shared thread](Reader::SharedThread), and counts its time.
    pub(crate) fn run_in_slice<R>(&self, reader: Reader, read: impl FnOnce() -> R) -> R {
        let start = self.executor.now();
        let result = read();
        self.queue_of(reader).scheduler.lock().count_read(self.executor.now() - start);
        result
    }

    /// Runs a task of the state machine, after a pause if reads have waited long. `task` must not panic: the scheduler
    /// would never learn of its end.
    pub(crate) fn run_task<R>(&self, task: impl FnOnce() -> R) -> R {
        // Tasks that follow each other without a gap would starve the reads. All threads use the same pause, so it does
        // not grow with their number.
        let mut start = self.executor.now();
        if let Some(pause) = self.queues().filter_map(|queue| queue.scheduler.lock().begin_pause(start)).max() {
            let end = Instant::now() + pause;
            self.queues().for_each(|queue| queue.pause_until(end));
            start = self.executor.now();
        }
        self.queues().for_each(|queue| queue.scheduler.lock().begin_task(start));

        let result = task();
        let end = self.executor.now();
        self.queues().for_each(|queue| queue.update(|scheduler| scheduler.end_task(end)));
        result
    }

    /// Wakes all sleeping reads, so that they check their timeouts. The event loop calls this at each tick, so a read
    /// needs no timer.
    pub(crate) fn tick(&self) {
        for queue in self.queues() {
            let mut sleepers = Vec::new();
            queue.update(|scheduler| sleepers = scheduler.tick());
            sleepers.into_iter().for_each(Waker::wake);
        }
    }

    /// Fails the reads that must wait, now or later. No further tick would wake them, and the state machine may hang
    /// (fault A8).
    pub(crate) fn end(&self, error: Error) {
        self.end.get_or_init(|| error);
        self.tick();
    }

    fn queue_of(&self, reader: Reader) -> &ReadQueue {
        let Reader::SharedThread { thread: Some(thread), .. } = reader else { return &self.of_other_threads };
        self.of_client_threads.get(thread).unwrap_or(&self.of_other_threads)
    }

    fn queues(&self) -> impl Iterator<Item = &ReadQueue> {
        self.of_client_threads.iter().chain([&self.of_other_threads])
    }
}

impl ReadQueue {
    /// Blocks until no read waits any more, or until `end`.
    fn pause_until(&self, end: Instant) {
        self.pause_ended.wait_while_until(&mut self.scheduler.lock(), |it| it.is_pause_needed(), end);
    }

    /// Changes the scheduler, and wakes the task and the reads that can then continue.
    fn update(&self, change: impl FnOnce(&mut ReadScheduler<Waker>)) {
        let mut scheduler = self.scheduler.lock();
        change(&mut scheduler);
        if !scheduler.is_pause_needed() {
            self.pause_ended.notify_one();
        }
        let wave = scheduler.next_wave();
        drop(scheduler);
        wave.into_iter().for_each(Waker::wake);
    }
}

impl WaitingRead<'_> {
    /// Sleeps until the future is polled again. That may have another cause than a wake-up by the scheduler, so the
    /// caller must check again whether it can run.
    async fn sleep(&self) {
        let mut has_slept = false;
        poll_fn(|context| {
            if has_slept {
                return Poll::Ready(());
            }
            has_slept = true;
            self.queue.update(|scheduler| scheduler.sleep(self.place, context.waker().clone()));
            // The run may have ended just before the waker was stored.
            if self.reads.end.get().is_some() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

impl Drop for WaitingRead<'_> {
    fn drop(&mut self) {
        self.queue.update(|scheduler| scheduler.leave(self.place));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Context;

    use super::*;

    #[test]
    fn p8_a_task_does_not_begin_at_once_while_a_read_has_waited_long() {
        let task_duration = Duration::from_millis(20);
        let reads = Reads::new(Executor::Threads, 2);
        let read = pin!(reads.wait::<()>(Reader::SharedThread { thread: Some(1), client: None }, || None, |_| Ok(())));
        reads.run_task(|| {
            assert!(read.poll(&mut Context::from_waker(Waker::noop())).is_pending());
            std::thread::sleep(task_duration);
        });

        // Nobody polls the read, so the pause lasts to its limit. A busy machine can only make it longer.
        let start = Instant::now();
        assert!(reads.run_task(|| start.elapsed()) >= task_duration);
    }
}
