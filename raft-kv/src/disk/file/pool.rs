//! Threads that serve the queues of all groups of a host, in the order in which these began to wait.
//!
//! A *job* is one piece of work for one queue: a group commit, or the preparation of a file (`queue.rs`).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::queue::WriteQueue;

/// The threads for one kind of job. One always runs, so work continues if no other can be started. The others start on
/// demand, and end when they are idle.
#[derive(Debug)]
pub(super) struct Pool {
    name: &'static str,
    threads_max: usize,
    /// Performs one job, and calls [`end_job`](Self::end_job).
    work: fn(&Arc<WriteQueue>),
    state: Mutex<PoolState>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct PoolState {
    waiting: VecDeque<Arc<WriteQueue>>,
    /// The number of jobs that have begun and not ended.
    running: usize,
    threads: usize,
    is_closed: bool,
}

impl Pool {
    pub(super) fn start(name: &'static str, threads_max: usize, work: fn(&Arc<WriteQueue>)) -> io::Result<Arc<Self>> {
        let pool = Arc::new(Self { name, threads_max, work, state: Mutex::default(), wake: Condvar::new() });
        pool.add_thread(&mut pool.state.lock())?;
        Ok(pool)
    }

    /// Lets a thread perform one job for this queue, after those that already wait.
    pub(super) fn schedule_job(self: &Arc<Self>, queue: &Arc<WriteQueue>) {
        let mut state = self.state.lock();
        state.waiting.push_back(Arc::clone(queue));
        let jobs = state.running + state.waiting.len();
        if state.threads < jobs.min(self.threads_max) {
            // If the system refuses a thread, the job waits for an existing one.
            let _ = self.add_thread(&mut state);
        }
        // A signal costs a system call, even if no thread waits for it.
        let has_free_thread = jobs <= state.threads;
        drop(state);
        if has_free_thread {
            self.wake.notify_one();
        }
    }

    /// Counts the calling thread as free. Call this before the result of the job is visible, so that the next job of its
    /// group starts no further thread.
    pub(super) fn end_job(&self) {
        self.state.lock().running -= 1;
    }

    /// The number of queues that wait before this one; `None` if it does not wait.
    pub(super) fn position(&self, queue: &Arc<WriteQueue>) -> Option<u64> {
        self.state.lock().waiting.iter().position(|other| Arc::ptr_eq(other, queue)).map(|position| position as u64)
    }

    /// Lets the threads end after the remaining jobs.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.wake.notify_all();
    }

    fn add_thread(self: &Arc<Self>, state: &mut PoolState) -> io::Result<()> {
        let pool = Arc::clone(self);
        std::thread::Builder::new().name(self.name.into()).spawn(move || {
            while let Some(queue) = pool.next_job() {
                (pool.work)(&queue);
            }
        })?;
        state.threads += 1;
        Ok(())
    }

    /// Waits for a job. Returns `None` if this thread must end.
    fn next_job(&self) -> Option<Arc<WriteQueue>> {
        let is_idle = |state: &mut PoolState| state.waiting.is_empty() && !state.is_closed;
        let mut state = self.state.lock();
        if state.threads > 1 {
            self.wake.wait_while_for(&mut state, is_idle, IDLE_MAX);
        }
        // The last thread stays. The others may have ended during the wait above.
        if state.threads == 1 {
            self.wake.wait_while(&mut state, is_idle);
        }
        let next = state.waiting.pop_front();
        match next {
            Some(_) => state.running += 1,
            None => state.threads -= 1,
        }
        next
    }
}

/// A thread ends after this time without a job. Under steady load, the threads are thus reused.
const IDLE_MAX: Duration = Duration::from_secs(2);
