//! The thread that commits writes to a backend, and the values that it has not committed yet.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::task::Waker;
use std::thread::{self, JoinHandle};

use raft_core::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::WriteId;

use super::layout::Key;
use super::{BackendChange, BlockingBackend};

pub(super) struct Writer<B> {
    backend: Arc<B>,
    /// `None` only during the drop.
    thread: Option<(Sender<QueuedWrite>, JoinHandle<()>)>,
    /// One per commit: its last write, or its error.
    results: Receiver<Result<WriteId, String>>,
    /// The values that are not durable yet, each with its write. Deletions are not tracked, because the layout tells which
    /// keys exist.
    pending: BTreeMap<Vec<u8>, (WriteId, Bytes)>,
    submitted: WriteId,
    /// An error is final (contract 5).
    persisted: Result<WriteId, String>,
}

struct QueuedWrite {
    id: WriteId,
    changes: Vec<BackendChange>,
    /// A commit stores only that of its last write.
    layout: BackendChange,
}

impl<B: BlockingBackend> Writer<B> {
    pub(super) fn start(backend: B, waker: Waker) -> Result<Self, StorageError> {
        let ((queue, queued), (report, results)) = (mpsc::channel(), mpsc::channel());
        let backend = Arc::new(backend);
        let shared = Arc::clone(&backend);
        let run = move || commit_all(&*shared, &queued, &report, &waker);
        let thread = thread::Builder::new().name("raft-writer".into()).spawn(run);
        let thread = thread.map_err(|error| StorageError::Exhausted { what: format!("start a thread: {error}") })?;
        let (pending, submitted) = (BTreeMap::new(), WriteId(0));
        Ok(Self { backend, thread: Some((queue, thread)), results, pending, submitted, persisted: Ok(submitted) })
    }

    pub(super) fn get(&self, key: Key) -> Result<Option<Bytes>, StorageError> {
        match self.pending.get(&key.to_bytes()) {
            Some((_, value)) => key.verify(value.clone()).map(Some),
            None => get(&*self.backend, key),
        }
    }

    pub(super) fn check_next(&mut self, id: WriteId) -> Result<(), StorageError> {
        self.persisted()?;
        let next = self.submitted.next();
        let what = || format!("expected write {}, got write {}", next.0, id.0);
        if id == next { Ok(()) } else { Err(StorageError::OutOfOrder { what: what() }) }
    }

    pub(super) fn submit(&mut self, changes: Vec<BackendChange>, layout: BackendChange) {
        self.submitted = self.submitted.next();
        for change in &changes {
            if let BackendChange::Put { key, value } = change {
                self.pending.insert(key.clone(), (self.submitted, value.clone()));
            }
        }
        if let Some((queue, _)) = &self.thread {
            // If the thread has ended, `persisted` reports why.
            let _ = queue.send(QueuedWrite { id: self.submitted, changes, layout });
        }
    }

    pub(super) fn persisted(&mut self) -> Result<WriteId, StorageError> {
        while self.persisted.is_ok() {
            self.persisted = match self.results.try_recv() {
                Ok(result) => result,
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => Err("the backend has panicked".into()),
            };
            if let Ok(durable) = self.persisted {
                self.pending.retain(|_, (write, _)| *write > durable);
            }
        }
        self.persisted.clone().map_err(|what| StorageError::Poisoned { what })
    }
}

impl<B> Drop for Writer<B> {
    fn drop(&mut self) {
        if let Some((queue, thread)) = self.thread.take() {
            drop(queue);
            let _ = thread.join();
        }
    }
}

/// Group commit: one transaction takes all writes that have arrived during the previous one.
fn commit_all(
    backend: &impl BlockingBackend,
    queue: &Receiver<QueuedWrite>,
    report: &Sender<Result<WriteId, String>>,
    waker: &Waker,
) {
    while let Ok(mut group) = queue.recv() {
        for next in queue.try_iter() {
            group.changes.extend(next.changes);
            (group.id, group.layout) = (next.id, next.layout);
        }
        group.changes.push(group.layout);
        let result = backend.commit(&group.changes).map(|()| group.id).map_err(|error| error.to_string());
        let has_failed = result.is_err();
        let _ = report.send(result);
        waker.wake_by_ref();
        if has_failed {
            return;
        }
    }
}

/// Reads what is durable.
pub(super) fn get(backend: &impl BlockingBackend, key: Key) -> Result<Option<Bytes>, StorageError> {
    backend.get(&key.to_bytes()).map_err(io_error)?.map(|value| key.verify(value.into())).transpose()
}

pub(super) fn io_error(error: impl Error) -> StorageError {
    StorageError::Io { what: error.to_string() }
}
