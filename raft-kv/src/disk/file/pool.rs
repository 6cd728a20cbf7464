//! Threads that serve the queues of all groups of a host, in the order in which these began to wait.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use super::lock;
use super::queue::WriteQueue;

/// One thread always runs, so work continues if no other can be started. The others start on demand, and end when they are idle.
#[derive(Debug)]
pub(super) struct Pool {
    name: &'static str,
    threads_max: usize,
    /// Performs one turn, and calls [`end_turn`](Self::end_turn).
    work: fn(&Arc<WriteQueue>),
    state: Mutex<PoolState>,
    wake: Condvar,
}

#[derive(Debug, Default)]
struct PoolState {
    waiting: VecDeque<Arc<WriteQueue>>,
    /// Turns that have begun and not ended.
    running: usize,
    threads: usize,
    is_closed: bool,
}

impl Pool {
    pub(super) fn start(name: &'static str, threads_max: usize, work: fn(&Arc<WriteQueue>)) -> io::Result<Arc<Self>> {
        let pool = Arc::new(Self { name, threads_max, work, state: Mutex::default(), wake: Condvar::new() });
        pool.add_thread(&mut lock(&pool.state))?;
        Ok(pool)
    }

    pub(super) fn request_turn(self: &Arc<Self>, queue: &Arc<WriteQueue>) {
        let mut state = lock(&self.state);
        state.waiting.push_back(Arc::clone(queue));
        if state.threads < state.running.saturating_add(state.waiting.len()).min(self.threads_max) {
            let _ = self.add_thread(&mut state);
        }
        // A signal costs a system call, even if no thread waits for it.
        let has_free_thread = state.running.saturating_add(state.waiting.len()) <= state.threads;
        drop(state);
        if has_free_thread {
            self.wake.notify_one();
        }
    }

    /// Comes before the result of the turn is visible, so that the next request of its group starts no further thread.
    pub(super) fn end_turn(&self) {
        let mut state = lock(&self.state);
        state.running = state.running.saturating_sub(1);
    }

    /// The number of queues that wait before this one; `None` if it does not wait.
    pub(super) fn position(&self, queue: &Arc<WriteQueue>) -> Option<u64> {
        lock(&self.state).waiting.iter().position(|other| Arc::ptr_eq(other, queue)).map(|position| position as u64)
    }

    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.wake.notify_all();
    }

    fn add_thread(self: &Arc<Self>, state: &mut PoolState) -> io::Result<()> {
        let pool = Arc::clone(self);
        std::thread::Builder::new().name(self.name.into()).spawn(move || {
            while let Some(queue) = pool.next_turn() {
                (pool.work)(&queue);
            }
        })?;
        state.threads = state.threads.saturating_add(1);
        Ok(())
    }

    /// Returns `None` if the thread ends.
    fn next_turn(&self) -> Option<Arc<WriteQueue>> {
        let is_idle = |state: &mut PoolState| state.waiting.is_empty() && !state.is_closed;
        let mut state = lock(&self.state);
        if state.threads > 1 {
            state = self.wake.wait_timeout_while(state, IDLE_MAX, is_idle).unwrap_or_else(PoisonError::into_inner).0;
        }
        if state.threads == 1 {
            state = self.wake.wait_while(state, is_idle).unwrap_or_else(PoisonError::into_inner);
        }
        let next = state.waiting.pop_front();
        match next {
            Some(_) => state.running = state.running.saturating_add(1),
            None => state.threads = state.threads.saturating_sub(1),
        }
        next
    }
}

const IDLE_MAX: Duration = Duration::from_secs(2);
