//! Runs the tasks of a replica on a pool, so that slow commands and snapshots do not delay heartbeats (fault P4).
//!
//! A *task* is a value that the replica hands out (`run/tasks.rs`), and takes back with the result in it. Only the
//! event loop may use the storage. So a task that reads or writes a snapshot sends a request for each chunk, and its
//! thread blocks until the response arrives:
//!
//! ```text
//!   event loop                         thread of the pool
//!   Worker::run ─────── task ────────> TaskQueue::run_next
//!   Worker::serve <──── request ────── TaskQueue::serve       (once per chunk)
//!                 ───── response ────>
//!   Worker::finished <─ task ───────── TaskQueue::run_next
//! ```
//!
//! On virtual time, there is no thread that could block. `Worker::finished` runs the task itself, once its delay is over.

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;
use raft_core::error::StorageError;
use raft_core::replica::SnapshotRequest;
use raft_core::{Bytes, Replica, StateMachine, Storage, Transport};
use tokio::sync::watch;

use crate::error::ServerError;
use crate::executor::Executor;
use crate::inbox::Shared;
use crate::inbox::machine::Serve;
use crate::threads::pool::Pool;

/// The event loop's end of a queue of tasks. They run one at a time, in their order. Dropping the worker cancels those
/// that have not begun.
pub(crate) struct Worker<T> {
    queue: Arc<TaskQueue<T>>,
    /// The number of tasks that [`finished`](Self::finished) has not returned yet.
    unfinished: usize,
    /// The request for which the running task waits.
    request: Option<Request>,
    /// Disconnects when the queue is dropped. `None` once `join` has taken it.
    dropped: Option<Receiver<()>>,
}

/// The part that a worker shares with the pool. It outlives the worker while a task runs.
struct TaskQueue<T> {
    state: Mutex<State<T>>,
    run: Box<RunTask<T>>,
    pool: Arc<Pool>,
    shared: Arc<Shared>,
    /// Dropping these ends the waits of `Worker::join` and of a delete of the group. This must be the last field, so
    /// that it is dropped after the tasks.
    _alive: (SyncSender<()>, watch::Receiver<()>),
}

struct State<T> {
    /// The tasks that have not begun. A task takes about 3 KB, and a queue keeps room for at least four elements, so
    /// without the box the two empty queues would keep 25 KB per group.
    inputs: VecDeque<Box<T>>,
    /// The outputs that the event loop has not taken yet. `None` once the worker is dropped.
    outputs: Option<VecDeque<Output<T>>>,
    /// Whether a call of `run_next` waits in the pool or runs. It stays set after a panic, so that no further task
    /// runs.
    is_scheduled: bool,
}

/// A message from the pool to the event loop.
enum Output<T> {
    /// On virtual time: the delay of the next task is over.
    Due,
    Request(Request),
    Finished(Box<T>),
    Panicked,
}

/// A request to read or write a chunk of a snapshot, with the channel for its response.
type Request = (SnapshotRequest, SyncSender<Result<Bytes, StorageError>>);

type RunTask<T> = dyn Fn(T, Serve<'_>) -> T + Send + Sync;

impl<T: Send + 'static> Worker<T> {
    /// Creates a worker that calls `run` for each task. It wakes the group after each request and each task, also if
    /// the task panics.
    pub(crate) fn new(
        pool: &Arc<Pool>,
        shared: &Arc<Shared>,
        run: impl Fn(T, Serve<'_>) -> T + Send + Sync + 'static,
    ) -> Self {
        let (alive, dropped) = sync_channel(0);
        let queue = TaskQueue {
            state: Mutex::new(State { inputs: VecDeque::new(), outputs: Some(VecDeque::new()), is_scheduled: false }),
            run: Box::new(run),
            pool: pool.clone(),
            shared: shared.clone(),
            _alive: (alive, shared.workers.subscribe()),
        };
        Self { queue: Arc::new(queue), unfinished: 0, request: None, dropped: Some(dropped) }
    }

    /// Queues a task, without waiting for it. It may not begin before the pool is [woken](Pool::wake).
    pub(crate) fn run(&mut self, task: T) {
        self.unfinished += 1;
        let mut state = self.queue.state.lock();
        state.inputs.push_back(Box::new(task));
        // The pool gets one call at a time, which keeps the tasks in order. That call schedules the next one.
        let was_scheduled = replace(&mut state.is_scheduled, true);
        if !was_scheduled {
            drop(state);
            self.queue.schedule();
        }
    }

    /// Returns the next finished task, if there is one. Keeps a request of the running task for `serve`. Fails if a
    /// task has panicked.
    pub(crate) fn finished(
        &mut self,
        replica: &mut Replica<impl Storage, impl Transport, impl StateMachine>,
    ) -> Result<Option<T>, ServerError> {
        // The counter spares an idle worker the lock.
        while self.unfinished > 0 {
            let output = self.queue.state.lock().outputs.as_mut().and_then(VecDeque::pop_front);
            match output {
                Some(Output::Finished(task)) => {
                    self.unfinished -= 1;
                    return Ok(Some(*task));
                }
                Some(Output::Request(request)) => self.request = Some(request),
                Some(Output::Due) => {
                    self.queue.run_next(&mut |request| replica.serve(request));
                    // The result waits for the next poll. As with threads, callers can see the new state before that.
                    break;
                }
                Some(Output::Panicked) => return Err(ServerError::Panicked),
                None => break,
            }
        }
        Ok(None)
    }

    /// Answers the request of the running task, if the replica is ready for it. Returns whether it has sent a response.
    pub(crate) fn serve(&mut self, replica: &mut Replica<impl Storage, impl Transport, impl StateMachine>) -> bool {
        let ready = self.request.take_if(|(request, _)| replica.is_ready_for(request));
        let Some((request, response)) = ready else { return false };
        response.send(replica.serve(request)).is_ok()
    }

    /// Blocks until all tasks are dropped. Their requests fail.
    pub(crate) fn join(mut self) {
        let dropped = self.dropped.take();
        drop(self);
        if let Some(dropped) = dropped {
            // Nothing is ever sent, so this returns when the queue is dropped.
            let _ = dropped.recv();
        }
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        // The tasks are freed after the lock is released. Dropping a request fails it, which unblocks the running task.
        let _tasks = (take(&mut state.inputs), state.outputs.take());
        drop(state);
    }
}

impl<T: Send + 'static> TaskQueue<T> {
    /// Adds the next task to the queue of the pool.
    fn schedule(self: &Arc<Self>) {
        if let Executor::Virtual(time) = &self.shared.options.executor {
            // `Worker::join` blocks until the queue is dropped, so the timer must not keep it.
            let queue = Arc::downgrade(self);
            return time.after_delay(move || {
                if let Some(queue) = queue.upgrade() {
                    queue.send(Output::Due);
                }
            });
        }
        let queue = self.clone();
        self.pool
            .enqueue(self.shared.options.group, Box::new(move || queue.run_next(&mut |request| queue.serve(request))));
    }

    /// Runs one task. The next one goes to the end of the pool's queue, behind those of the other groups.
    fn run_next(self: &Arc<Self>, serve: Serve<'_>) {
        // The queue is empty if the worker was dropped meanwhile.
        let Some(task) = self.state.lock().inputs.pop_front() else { return };
        let run = AssertUnwindSafe(|| Output::Finished(Box::new((self.run)(*task, serve))));
        let Ok(output) = catch_unwind(run) else { return self.send(Output::Panicked) };
        self.send(output);

        let mut state = self.state.lock();
        state.is_scheduled = !state.inputs.is_empty();
        if state.is_scheduled {
            drop(state);
            self.schedule();
        }
    }

    /// Sends a request to the event loop, and blocks until the response arrives or the worker is dropped.
    fn serve(&self, request: SnapshotRequest) -> Result<Bytes, StorageError> {
        let (sender, response) = sync_channel(1);
        self.send(Output::Request((request, sender)));
        response.recv().unwrap_or_else(|_| Err(StorageError::Io { what: "the server has stopped".into() }))
    }

    /// Passes an output to the event loop, and wakes the group. Discards it if the worker is dropped.
    fn send(&self, output: Output<T>) {
        if let Some(outputs) = &mut self.state.lock().outputs {
            outputs.push_back(output);
        }
        self.shared.request_poll();
    }
}
