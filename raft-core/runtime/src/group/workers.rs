//! Runs the tasks of a replica on a pool, so that slow commands and snapshots do not delay heartbeats (fault P4).
//!
//! ```text
//!   event loop ── task ──> worker ── request for a chunk of a snapshot ──> event loop ── chunk ──> worker ── task ──> event loop
//! ```

use std::collections::VecDeque;
use std::mem::{replace, take};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use raft_core::error::StorageError;
use raft_core::replica::SnapshotRequest;
use raft_core::{Bytes, Replica, StateMachine, Storage, Transport};
use tokio::sync::watch;

use crate::error::ServerError;
use crate::inbox::Shared;
use crate::inbox::machine::Serve;
use crate::threads::lock;
use crate::threads::pool::Pool;

/// Runs tasks one at a time, in their order. Dropping it cancels those that have not begun.
pub(crate) struct Worker<T> {
    queue: Arc<TaskQueue<T>>,
    /// The number of tasks that [`finished`](Self::finished) has not returned yet.
    unfinished: usize,
    /// The request for which the running task waits.
    request: Option<Request>,
    /// Disconnects when the queue is dropped.
    dropped: Option<Receiver<()>>,
}

struct TaskQueue<T> {
    state: Mutex<State<T>>,
    run: Box<RunTask<T>>,
    pool: Arc<Pool>,
    shared: Arc<Shared>,
    /// These are the last fields, so they are dropped after the tasks.
    _alive: (SyncSender<()>, watch::Receiver<()>),
}

struct State<T> {
    inputs: VecDeque<T>,
    /// `None` once the worker is dropped.
    outputs: Option<VecDeque<Output<T>>>,
    /// Whether the pool has the queue. It stays set after a panic, so that no further task runs.
    is_scheduled: bool,
}

enum Output<T> {
    Request(Request),
    Finished(T),
    Panicked,
}

type Request = (SnapshotRequest, SyncSender<Result<Bytes, StorageError>>);

type RunTask<T> = dyn Fn(T, Serve<'_>) -> T + Send + Sync;

impl<T: Send + 'static> Worker<T> {
    /// Wakes the group after each request and each task, also if it panics.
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

    pub(crate) fn run(&mut self, task: T) {
        self.unfinished += 1;
        let mut state = lock(&self.queue.state);
        state.inputs.push_back(task);
        if !replace(&mut state.is_scheduled, true) {
            drop(state);
            self.queue.schedule();
        }
    }

    pub(crate) fn finished(&mut self) -> Result<Option<T>, ServerError> {
        while self.unfinished > 0 {
            match lock(&self.queue.state).outputs.as_mut().and_then(VecDeque::pop_front) {
                Some(Output::Finished(task)) => {
                    self.unfinished -= 1;
                    return Ok(Some(task));
                }
                Some(Output::Request(request)) => self.request = Some(request),
                Some(Output::Panicked) => return Err(ServerError::Panicked),
                None => break,
            }
        }
        Ok(None)
    }

    /// Returns whether a request was served.
    pub(crate) fn serve(&mut self, replica: &mut Replica<impl Storage, impl Transport, impl StateMachine>) -> bool {
        let request = self.request.take_if(|(request, _)| replica.is_ready_for(request));
        request.is_some_and(|(request, response)| response.send(replica.serve(request)).is_ok())
    }

    /// Blocks until all tasks are dropped. Their requests fail.
    pub(crate) fn join(mut self) {
        let dropped = self.dropped.take();
        drop(self);
        dropped.map(|dropped| dropped.recv());
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.state);
        let _tasks = (take(&mut state.inputs), state.outputs.take());
        drop(state);
    }
}

impl<T: Send + 'static> TaskQueue<T> {
    fn schedule(self: &Arc<Self>) {
        let queue = self.clone();
        self.pool.run(self.shared.options.group, Box::new(move || queue.run_next()));
    }

    /// A further task waits behind those of the other groups.
    fn run_next(self: &Arc<Self>) {
        let Some(task) = lock(&self.state).inputs.pop_front() else { return };
        let run = AssertUnwindSafe(|| Output::Finished((self.run)(task, &mut |request| self.serve(request))));
        let Ok(output) = catch_unwind(run) else { return self.send(Output::Panicked) };
        self.send(output);
        let mut state = lock(&self.state);
        state.is_scheduled = !state.inputs.is_empty();
        if state.is_scheduled {
            drop(state);
            self.schedule();
        }
    }

    fn serve(&self, request: SnapshotRequest) -> Result<Bytes, StorageError> {
        let (sender, response) = sync_channel(1);
        self.send(Output::Request((request, sender)));
        response.recv().unwrap_or_else(|_| Err(StorageError::Io { what: "the server has stopped".into() }))
    }

    fn send(&self, output: Output<T>) {
        if let Some(outputs) = &mut lock(&self.state).outputs {
            outputs.push_back(output);
        }
        self.shared.request_poll();
    }
}
