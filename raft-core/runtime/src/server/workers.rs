//! The threads that run the tasks of a replica, so that slow commands and snapshots do not delay heartbeats (fault P4).
//!
//! ```text
//!   event loop ── task ──> worker ── request for a chunk of a snapshot ──> event loop ── chunk ──> worker ── task ──> event loop
//! ```

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::task::Waker;
use std::thread::{self, JoinHandle};

use raft_core::error::StorageError;
use raft_core::replica::SnapshotRequest;
use raft_core::{Bytes, Replica, StateMachine, Storage, Transport};

use crate::error::ServerError;

/// A thread that runs tasks in their order. It ends when this is dropped.
pub(crate) struct Worker<T> {
    tasks: Sender<Input<T>>,
    outputs: Receiver<Output<T>>,
    responses: Sender<Result<Bytes, StorageError>>,
    /// The request for which the thread waits.
    request: Option<SnapshotRequest>,
    thread: JoinHandle<()>,
}

enum Input<T> {
    Task(T),
    Detached(Box<dyn FnOnce() + Send>),
}

enum Output<T> {
    Request(SnapshotRequest),
    Finished(T),
}

pub(crate) type Serve<'a> = &'a mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>;

impl<T: Send + 'static> Worker<T> {
    /// Wakes `waker` after each request and each task, also if it panics.
    pub(crate) fn start(
        name: String,
        waker: Waker,
        mut run: impl FnMut(T, Serve<'_>) -> T + Send + 'static,
    ) -> io::Result<Self> {
        let ((tasks, waiting), (output, outputs), (responses, response)) =
            (mpsc::channel(), mpsc::channel(), mpsc::channel());
        let thread = thread::Builder::new().name(name).spawn(move || {
            let send = |item| output.send(item).inspect(|()| waker.wake_by_ref()).ok();
            let mut serve = |request| {
                let received = send(Output::Request(request)).and_then(|()| response.recv().ok());
                received.unwrap_or_else(|| Err(StorageError::Io { what: "the server has stopped".into() }))
            };
            let run_all = || {
                waiting.iter().try_for_each(|input| match input {
                    Input::Task(task) => send(Output::Finished(run(task, &mut serve))),
                    Input::Detached(work) => {
                        work();
                        Some(())
                    }
                })
            };
            drop(catch_unwind(AssertUnwindSafe(run_all)));
            drop(output);
            waker.wake();
        })?;
        Ok(Self { tasks, outputs, responses, request: None, thread })
    }

    pub(crate) fn run(&self, task: T) {
        // `finished` reports a thread that has ended.
        drop(self.tasks.send(Input::Task(task)));
    }

    /// Runs work that has no result.
    pub(crate) fn run_detached(&self, work: impl FnOnce() + Send + 'static) {
        drop(self.tasks.send(Input::Detached(Box::new(work))));
    }

    pub(crate) fn finished(&mut self) -> Result<Option<T>, ServerError> {
        match self.outputs.try_recv() {
            Ok(Output::Finished(task)) => return Ok(Some(task)),
            Ok(Output::Request(request)) => self.request = Some(request),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => return Err(ServerError::Panicked),
        }
        Ok(None)
    }

    /// Returns whether a request was served.
    pub(crate) fn serve(&mut self, replica: &mut Replica<impl Storage, impl Transport, impl StateMachine>) -> bool {
        let request = self.request.take_if(|request| replica.is_ready_for(request));
        request.is_some_and(|request| self.responses.send(replica.serve(request)).is_ok())
    }

    /// Waits until the thread has dropped its tasks. Their requests fail.
    pub(crate) fn join(self) {
        let Self { tasks, outputs, responses, thread, .. } = self;
        drop((tasks, outputs, responses));
        drop(thread.join());
    }
}
