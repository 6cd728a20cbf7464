//! Thread pools for the work that must not run on the event loop, such as applying commands and writing to the disk.
//! All groups of a host share them. The threads start on demand, and end when they are unused.
//!
//! A task may hang, for example in the application's code, and must not stop the other groups. So a thread whose task
//! is *slow* no longer counts towards the size of its pool, and another one replaces it. The ticks of the event loop
//! detect such tasks.
//!
//! If slow tasks have just filled a pool, the waiting ones may hang too. Each of them would need another second to be
//! detected. So all replacements are available at once for a while, and the delay does not grow with the number of
//! groups that hang.
//!
//! On virtual time, a pool has no threads. A timer runs each task instead.

use std::collections::VecDeque;
use std::fmt;
use std::panic::RefUnwindSafe;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use raft_core::{GroupId, NodeId};
use slab::Slab;
use tokio::sync::oneshot;
use tracing::{Span, warn};

use crate::error::ServerError;
use crate::executor::Executor;
use crate::threads::spawn_thread;

/// One pool per kind of work, so that long tasks do not delay short ones.
pub(crate) struct Pools {
    /// Applies entries to the state machines.
    pub(crate) machine: Arc<Pool>,
    /// Decodes the commands that other servers have forwarded.
    pub(crate) decode: Arc<Pool>,
    /// Writes snapshots.
    pub(crate) snapshot: Arc<Pool>,
    /// Opens, repairs, closes and deletes storages.
    pub(crate) storage: Arc<Pool>,
    /// Commits the writes of each [`BlockingStorage`](crate::BlockingStorage).
    pub(crate) writer: Arc<Pool>,
}

/// Threads that begin the tasks of several groups in the order of their arrival.
pub(crate) struct Pool {
    /// Names the threads and their log lines.
    server: NodeId,
    name: &'static str,
    /// The most threads, without the replacements for slow ones.
    size_max: usize,
    executor: Executor,
    state: Mutex<State>,
}

// The public types that hold this one can cross `catch_unwind`, which the locks of `parking_lot` would prevent.
impl RefUnwindSafe for Pool {}

#[derive(Default)]
struct State {
    /// The tasks that have not begun.
    queue: VecDeque<(GroupId, Task)>,
    running: Slab<Running>,
    /// The parked threads. The last one gets the next task, so that the others stay unused and can end.
    idle: Vec<Thread>,
    /// The number of all threads, busy or idle.
    threads: usize,
    /// The number of running tasks that are slow.
    slow: usize,
    /// Whether a running task has become slow recently.
    has_newly_slow: bool,
    /// The number of open groups at the last tick. More threads would have no work.
    groups: usize,
    /// Whether a thread ends as soon as it finds no task. A closed pool still runs new tasks.
    is_closed: bool,
}

/// A task that a thread is running.
struct Running {
    group: GroupId,
    /// The time of the first tick during the task. So a short task costs no call of the clock.
    since: Option<Instant>,
    is_slow: bool,
}

type Task = Box<dyn FnOnce() + Send>;

impl Pools {
    pub(crate) fn new(server: NodeId, executor: &Executor) -> Self {
        let pool = |name, size_max| Pool::new(server, name, size_max, executor.clone());
        let cores = thread::available_parallelism().map_or(1, usize::from).max(COMPUTING_THREADS_MIN);
        Self {
            machine: pool("machine", cores),
            decode: pool("decode", cores),
            snapshot: pool("snapshot", cores),
            storage: pool("storage", DISK_THREADS),
            writer: pool("writer", DISK_THREADS),
        }
    }

    /// Lets each pool replace its slow threads. `groups` is the number of open groups.
    pub(crate) fn tick(&self, now: Instant, groups: usize) {
        self.all().into_iter().for_each(|pool| pool.tick(now, groups));
    }

    /// Lets the threads begin the tasks that the replicas have handed out.
    pub(crate) fn wake_for_tasks(&self) {
        [&self.machine, &self.decode, &self.snapshot].into_iter().for_each(Pool::wake);
    }

    /// Lets the threads of all pools end after the remaining tasks.
    pub(crate) fn close(&self) {
        self.all().into_iter().for_each(|pool| pool.close());
    }

    const fn all(&self) -> [&Arc<Pool>; 5] {
        [&self.machine, &self.decode, &self.snapshot, &self.storage, &self.writer]
    }
}

impl Pool {
    fn new(server: NodeId, name: &'static str, size_max: usize, executor: Executor) -> Arc<Self> {
        Arc::new(Self { server, name, size_max, executor, state: Mutex::default() })
    }

    /// Returns a pool for the writes of a storage that has no host. Nobody would close it later, so it starts closed:
    /// its thread ends whenever it has no task.
    pub(crate) fn without_host(server: NodeId) -> Arc<Self> {
        let pool = Self::new(server, "writer", 1, Executor::Threads);
        pool.close();
        pool
    }

    /// Runs a task of a group. A panic ends only that task.
    pub(crate) fn run(self: &Arc<Self>, group: GroupId, task: Task) {
        self.enqueue(group, task);
        self.wake();
    }

    /// Like [`run`](Self::run), but an idle thread only begins the task after the next [`wake`](Self::wake).
    pub(crate) fn enqueue(self: &Arc<Self>, group: GroupId, task: Task) {
        self.state.lock().queue.push_back((group, task));
        if let Executor::Virtual(time) = &self.executor {
            let pool = self.clone();
            time.after_delay(move || pool.run_next_in_place());
        }
    }

    /// Wakes or starts a thread for each waiting task that has none, as far as the size of the pool allows.
    pub(crate) fn wake(self: &Arc<Self>) {
        if self.executor.is_virtual() {
            return;
        }
        let mut state = self.state.lock();
        while state.threads - state.idle.len() < state.running.len() + state.queue.len() {
            let Some(thread) = state.idle.pop() else { return self.start_threads(&mut state) };
            // The thread needs the lock as soon as it wakes.
            MutexGuard::unlocked(&mut state, || thread.unpark());
        }
    }

    /// Like [`run`](Self::run), but returns the result of `work`. The work is queued by this call, not when the future
    /// is polled. The future fails if it panics.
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

    /// Returns the number of tasks that wait before the first one of this group, or `None` if it has no waiting task.
    pub(crate) fn position(&self, group: GroupId) -> Option<u64> {
        self.state.lock().queue.iter().position(|(owner, _)| *owner == group).map(|position| position as u64)
    }

    /// Whether no task waits or runs.
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        state.queue.is_empty() && state.running.is_empty()
    }

    /// On virtual time, runs all waiting tasks now. Call this before you block on one: its timer could not fire then.
    pub(crate) fn skip_delays(&self) {
        while self.executor.is_virtual() && !self.is_idle() {
            self.run_next_in_place();
        }
    }

    /// Runs the first waiting task on the calling thread.
    fn run_next_in_place(&self) {
        // `skip_delays` may have been faster than the timer.
        let Some((_, task)) = self.state.lock().queue.pop_front() else { return };
        drop(catch_unwind(AssertUnwindSafe(task)));
    }

    /// Marks the tasks that have become slow, and starts threads in their place.
    fn tick(self: &Arc<Self>, now: Instant, groups: usize) {
        let state = &mut *self.state.lock();
        state.groups = groups;
        state.has_newly_slow = false;
        for (_, task) in &mut state.running {
            let since = *task.since.get_or_insert(now);
            let age = now - since;
            // The flag lasts for two periods: long enough for the tasks on the replacements to become slow too.
            state.has_newly_slow |= (SLOW_AFTER..3 * SLOW_AFTER).contains(&age);
            if !task.is_slow && age > SLOW_AFTER {
                task.is_slow = true;
                state.slow += 1;
                // With a single group, a slow task delays no other one.
                if groups > 1 {
                    warn!("group {} has occupied a {} thread for more than {SLOW_AFTER:?}", task.group, self.name);
                }
            }
        }
        self.start_threads(state);
    }

    /// Lets the threads end after the remaining tasks.
    fn close(&self) {
        // On virtual time, the runtime may end next, and drop the timers.
        self.skip_delays();
        let mut state = self.state.lock();
        state.is_closed = true;
        state.idle.drain(..).for_each(|thread| thread.unpark());
    }

    /// Starts threads until each task has one, or the limit is reached.
    fn start_threads(self: &Arc<Self>, state: &mut State) {
        let tasks = state.running.len() + state.queue.len();
        let wanted = self.threads_max(state).min(tasks);
        while state.threads < wanted {
            let pool = self.clone();
            let started = spawn_thread(self.server, &format!("-{}", self.name), move || pool.work());
            if started.is_err() {
                // The next task or tick tries again.
                return;
            }
            state.threads += 1;
        }
    }

    /// Returns the current limit of threads: the size of the pool, and the replacements for slow threads.
    fn threads_max(&self, state: &State) -> usize {
        let size = state.groups.clamp(1, self.size_max);
        // If slow tasks have just filled the pool, the waiting ones may hang too. Then they all get a thread at once.
        let is_newly_blocked = state.has_newly_slow && state.slow >= size;
        let replacements = if is_newly_blocked { REPLACED_MAX } else { state.slow.min(REPLACED_MAX) };
        size + replacements
    }

    /// The body of a thread: runs tasks, and waits for more, until the pool no longer needs it.
    fn work(&self) {
        let mut state = self.state.lock();
        let mut is_unused = false;
        loop {
            if let Some((group, task)) = state.queue.pop_front() {
                let key = state.running.insert(Running { group, since: None, is_slow: false });
                drop(state);
                drop(catch_unwind(AssertUnwindSafe(task)));
                state = self.state.lock();
                let finished = state.running.try_remove(key);
                if finished.is_some_and(|task| task.is_slow) {
                    state.slow -= 1;
                }
                is_unused = false;
                continue;
            }

            // A thread that has waited in vain ends, unless it is the last one. Any other ends only if the pool is
            // above its limit, for example because a slow task has finished.
            let threads_to_keep = if is_unused { 1 } else { self.threads_max(&state) };
            if state.is_closed || state.threads > threads_to_keep {
                state.threads -= 1;
                return;
            }
            (state, is_unused) = self.wait(state);
        }
    }

    /// Parks this thread without the lock, until it is needed or `IDLE_MAX` has passed. Returns the lock, and whether
    /// the thread was unused in that time.
    fn wait<'a>(&'a self, mut state: MutexGuard<'a, State>) -> (MutexGuard<'a, State>, bool) {
        let this = thread::current();
        let id = this.id();
        let is_only = state.threads == 1;
        state.idle.push(this);
        drop(state);
        // The last thread stays in any case, so it needs no timer.
        if is_only {
            thread::park()
        } else {
            thread::park_timeout(IDLE_MAX)
        }

        // `run` and `close` remove the threads that they wake. So a thread that is still listed was not needed.
        let mut state = self.state.lock();
        let is_unused = state.idle.extract_if(.., |thread| thread.id() == id).count() > 0;
        (state, is_unused)
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A pool that computes has one thread per core, but at least this many: a state machine may also wait for its
/// database.
const COMPUTING_THREADS_MIN: usize = 4;

/// The size of the pools for the disk: this many groups can wait for it at once. Their threads mostly wait, so the
/// number does not depend on the cores.
const DISK_THREADS: usize = 16;

/// A task is slow after this time. A lower value would replace threads that are only busy, and a higher one would let a
/// group that hangs delay the others for longer.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// The most replacements per pool. It bounds the threads if very many groups hang; further tasks then wait.
const REPLACED_MAX: usize = 64;

/// A thread ends after this time without a task. Under steady load, the threads are thus reused instead of started
/// again.
const IDLE_MAX: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn threads_that_hang_are_replaced_at_once_up_to_a_limit() {
        let pool = Pool::new(NodeId(1), "test", 1, Executor::Threads);
        let gate = Arc::new(RwLock::new(()));
        let closed = gate.write();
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
            pool.state.lock().threads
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
