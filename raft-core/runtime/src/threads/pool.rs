//! Threads that all groups of a host share. They start on demand, and end when they are unused.
//!
//! A thread whose task is *slow* no longer counts towards the size of its pool, so another one replaces it. A group that hangs
//! therefore delays the others only briefly. If slow tasks have just filled a pool, the waiting ones may hang too. So all replacements are
//! available at once for a while, and the delay does not grow with the number of groups that hang.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use std::{fmt, io};

use raft_core::{GroupId, NodeId};
use slab::Slab;
use tokio::sync::oneshot;
use tracing::{Span, warn};

use crate::error::ServerError;
use crate::threads::{lock, spawn_thread};

/// One pool per kind of work, so that long tasks do not delay short ones.
pub(crate) struct Pools {
    pub(crate) machine: Arc<Pool>,
    pub(crate) decode: Arc<Pool>,
    pub(crate) snapshot: Arc<Pool>,
    /// Opens, repairs, closes and deletes.
    pub(crate) storage: Arc<Pool>,
    /// Commits the writes of each [`BlockingStorage`](crate::BlockingStorage).
    pub(crate) writer: Arc<Pool>,
}

/// Threads that begin the tasks of several groups in the order of their arrival.
pub struct Pool {
    /// `None` for the pools of a storage, which runs without a server too.
    server: Option<NodeId>,
    name: &'static str,
    size_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<(GroupId, Task)>,
    running: Slab<Running>,
    /// The last one gets the next task, so that the others can end.
    idle: Vec<Thread>,
    threads: usize,
    /// The number of running tasks that are slow.
    slow: usize,
    /// Whether a running task has become slow recently.
    has_newly_slow: bool,
    /// The number of groups that use the pool. More threads would have no work.
    groups: usize,
    is_closed: bool,
}

struct Running {
    group: GroupId,
    /// The first tick during the task. So a short task costs no call of the clock.
    since: Option<Instant>,
    is_slow: bool,
}

type Task = Box<dyn FnOnce() + Send>;

impl Pools {
    pub(crate) fn new(server: NodeId) -> Self {
        let cores = thread::available_parallelism().map_or(1, usize::from).max(COMPUTING_THREADS_MIN);
        Self {
            machine: Pool::new(Some(server), "machine", cores),
            decode: Pool::new(Some(server), "decode", cores),
            snapshot: Pool::new(Some(server), "snapshot", cores),
            storage: Pool::new(Some(server), "storage", DISK_THREADS),
            writer: Pool::new(Some(server), "writer", DISK_THREADS),
        }
    }

    pub(crate) fn tick(&self, now: Instant, groups: usize) {
        self.all().into_iter().for_each(|pool| pool.tick(now, groups));
    }

    /// The threads end after their remaining tasks.
    pub(crate) fn close(&self) {
        self.all().into_iter().for_each(|pool| pool.close());
    }

    const fn all(&self) -> [&Arc<Pool>; 5] {
        [&self.machine, &self.decode, &self.snapshot, &self.storage, &self.writer]
    }
}

impl Pool {
    /// Starts a pool of at most `size_max` threads. Its first thread runs until the pool is [closed](Self::close), so tasks make progress
    /// even if no other can be started.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start(name: &'static str, size_max: usize) -> io::Result<Arc<Self>> {
        let pool = Self::new(None, name, size_max);
        pool.start_thread(&mut lock(&pool.state))?;
        Ok(pool)
    }

    /// Sets the number of groups, each of which has one task at a time. The pool starts no more threads than that.
    pub fn set_groups(&self, groups: usize) {
        lock(&self.state).groups = groups;
    }

    fn new(server: Option<NodeId>, name: &'static str, size_max: usize) -> Arc<Self> {
        Arc::new(Self { server, name, size_max, state: Mutex::default() })
    }

    /// The writer of a storage that has no host. Its thread ends whenever it has no task.
    pub(crate) fn without_host(server: NodeId) -> Arc<Self> {
        let pool = Self::new(Some(server), "writer", 1);
        pool.close();
        pool
    }

    /// Runs a task of a group. A panic ends only that task.
    pub fn run(self: &Arc<Self>, group: GroupId, task: Box<dyn FnOnce() + Send>) {
        let mut state = lock(&self.state);
        state.queue.push_back((group, task));
        if let Some(thread) = state.idle.pop() {
            drop(state);
            thread.unpark();
        } else {
            self.start_threads(&mut state);
        }
    }

    /// The work begins with this call. The future fails if it panics.
    pub(crate) fn call<R: Send + 'static, F: FnOnce() -> R + Send + 'static>(
        self: &Arc<Self>,
        group: GroupId,
        work: F,
    ) -> impl Future<Output = Result<R, ServerError>> + use<R, F> {
        let (sender, result) = oneshot::channel();
        let span = Span::current();
        self.run(group, Box::new(move || drop(sender.send(span.in_scope(work)))));
        async { result.await.map_err(|_| ServerError::Panicked) }
    }

    /// The number of tasks that wait before the first one of this group.
    #[must_use]
    pub fn position(&self, group: GroupId) -> Option<u64> {
        lock(&self.state).queue.iter().position(|(owner, _)| *owner == group).map(|position| position as u64)
    }

    pub(crate) fn is_idle(&self) -> bool {
        let state = lock(&self.state);
        state.queue.is_empty() && state.running.is_empty()
    }

    fn tick(self: &Arc<Self>, now: Instant, groups: usize) {
        let state = &mut *lock(&self.state);
        state.groups = groups;
        state.has_newly_slow = false;
        for (_, task) in &mut state.running {
            let age = now - *task.since.get_or_insert(now);
            state.has_newly_slow |= (SLOW_AFTER..3 * SLOW_AFTER).contains(&age);
            if !task.is_slow && age > SLOW_AFTER {
                task.is_slow = true;
                state.slow += 1;
                if groups > 1 {
                    warn!("group {} has occupied a {} thread for more than {SLOW_AFTER:?}", task.group, self.name);
                }
            }
        }
        self.start_threads(state);
    }

    /// Lets the threads end after the remaining tasks.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.idle.drain(..).for_each(|thread| thread.unpark());
    }

    fn start_threads(self: &Arc<Self>, state: &mut State) {
        while state.threads < self.threads_max(state).min(state.running.len() + state.queue.len()) {
            if self.start_thread(state).is_err() {
                // The next task or tick tries again.
                return;
            }
        }
    }

    fn start_thread(self: &Arc<Self>, state: &mut State) -> io::Result<()> {
        let name = self.server.map_or_else(|| self.name.into(), |id| format!("raft-{id}-{}", self.name));
        let pool = self.clone();
        spawn_thread(name, self.server, move || pool.work())?;
        state.threads += 1;
        Ok(())
    }

    fn threads_max(&self, state: &State) -> usize {
        let size = state.groups.clamp(1, self.size_max);
        size + if state.has_newly_slow && state.slow >= size { REPLACED_MAX } else { state.slow.min(REPLACED_MAX) }
    }

    fn work(&self) {
        let mut state = lock(&self.state);
        let mut is_unused = false;
        loop {
            if let Some((group, task)) = state.queue.pop_front() {
                let key = state.running.insert(Running { group, since: None, is_slow: false });
                drop(state);
                drop(catch_unwind(AssertUnwindSafe(task)));
                state = lock(&self.state);
                state.slow -= usize::from(state.running.try_remove(key).is_some_and(|task| task.is_slow));
                is_unused = false;
            } else if state.is_closed || state.threads > if is_unused { 1 } else { self.threads_max(&state) } {
                state.threads -= 1;
                return;
            } else {
                (state, is_unused) = self.wait(state);
            }
        }
    }

    /// Also returns whether the thread was not needed in that time. The only thread of a pool waits without a timer.
    fn wait<'a>(&'a self, mut state: MutexGuard<'a, State>) -> (MutexGuard<'a, State>, bool) {
        let this = thread::current();
        let id = this.id();
        let is_only = state.threads == 1;
        state.idle.push(this);
        drop(state);
        if is_only {
            thread::park()
        } else {
            thread::park_timeout(IDLE_MAX)
        }
        let mut state = lock(&self.state);
        let is_unused = state.idle.extract_if(.., |thread| thread.id() == id).count() > 0;
        (state, is_unused)
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A state machine may also wait for its database.
const COMPUTING_THREADS_MIN: usize = 4;

const DISK_THREADS: usize = 16;

const SLOW_AFTER: Duration = Duration::from_secs(1);

const REPLACED_MAX: usize = 64;

const IDLE_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};

    use super::*;

    #[test]
    fn threads_that_hang_are_replaced_at_once_up_to_a_limit() {
        let pool = Pool::new(None, "test", 1);
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write().unwrap();
        let (begin, begun) = mpsc::channel();
        for group in (0..100).map(GroupId) {
            let gate = gate.clone();
            let begin = begin.clone();
            pool.run(group, Box::new(move || drop((begin.send(()), gate.read()))));
        }
        drop(begin);
        let now = Instant::now();
        let threads_after = |periods: u32| {
            pool.tick(now + periods * SLOW_AFTER, 100);
            lock(&pool.state).threads
        };
        begun.recv().unwrap();
        assert_eq!([0, 2].map(threads_after), [1, 1 + REPLACED_MAX]);
        begun.iter().take(REPLACED_MAX).for_each(drop);
        assert_eq!([2, 4, 9].map(threads_after), [1 + REPLACED_MAX; 3]);
        drop(closed);
        pool.close();
        assert_eq!(begun.iter().count(), 99 - REPLACED_MAX);
    }
}
