//! Commits writes to a backend on a pool, and keeps the values that are not committed yet.

use std::collections::BTreeMap;
use std::error::Error;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};

use raft_core::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::WriteId;

use super::layout::Key;
use super::{BackendChange, BlockingBackend};
use crate::storage::StorageContext;
use crate::threads::lock;

pub(super) struct Writer<B> {
    backend: Arc<B>,
    /// `None` only during the drop.
    committer: Option<Arc<Committer<B>>>,
    /// One per commit: its last write, or its error.
    results: Receiver<Result<WriteId, String>>,
    /// The values that are not durable yet, each with its write. Deletions are not tracked, because the layout tells which
    /// keys exist.
    pending: BTreeMap<Vec<u8>, (WriteId, Bytes)>,
    submitted: WriteId,
    /// An error is final (contract 5).
    persisted: Result<WriteId, String>,
}

struct Committer<B> {
    backend: Arc<B>,
    context: StorageContext,
    queue: Mutex<Queue>,
    /// This is the last field, so the channel closes after `backend` is released.
    results: Sender<Result<WriteId, String>>,
}

#[derive(Default)]
struct Queue {
    /// Group commit: one transaction takes all writes that have arrived during the previous one.
    merged: Option<QueuedWrite>,
    /// Whether the pool has a task for this storage. It stays set after an error, so that no commit follows.
    is_scheduled: bool,
}

struct QueuedWrite {
    id: WriteId,
    changes: Vec<BackendChange>,
    /// A commit stores only that of its last write.
    layout: BackendChange,
}

impl<B: BlockingBackend> Writer<B> {
    pub(super) fn new(backend: B, context: &StorageContext) -> Self {
        let (sender, results) = mpsc::channel();
        let backend = Arc::new(backend);
        let committer =
            Committer { backend: backend.clone(), context: context.clone(), queue: Mutex::default(), results: sender };
        let pending = BTreeMap::new();
        let submitted = WriteId(0);
        Self { backend, committer: Some(committer.into()), results, pending, submitted, persisted: Ok(submitted) }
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
        self.commit(changes, layout);
    }

    /// Commits changes together with the last write, or after it.
    pub(super) fn commit(&self, changes: Vec<BackendChange>, layout: BackendChange) {
        if let Some(committer) = &self.committer {
            committer.push(QueuedWrite { id: self.submitted, changes, layout });
        }
    }

    pub(super) fn queue_position(&self) -> Option<u64> {
        let context = &self.committer.as_ref()?.context;
        context.writers.position(context.group)
    }

    pub(super) fn persisted(&mut self) -> Result<WriteId, StorageError> {
        for result in self.results.try_iter() {
            self.persisted = result;
            if let Ok(durable) = self.persisted {
                self.pending.retain(|_, (write, _)| *write > durable);
            }
        }
        self.persisted.clone().map_err(|what| StorageError::Poisoned { what })
    }
}

impl<B> Drop for Writer<B> {
    fn drop(&mut self) {
        self.committer = None;
        self.results.iter().for_each(drop);
    }
}

impl<B: BlockingBackend> Committer<B> {
    fn push(self: &Arc<Self>, mut write: QueuedWrite) {
        let mut queue = lock(&self.queue);
        if let Some(mut earlier) = queue.merged.take() {
            earlier.changes.append(&mut write.changes);
            write.changes = earlier.changes;
        }
        queue.merged = Some(write);
        if !replace(&mut queue.is_scheduled, true) {
            drop(queue);
            self.schedule();
        }
    }

    fn schedule(self: &Arc<Self>) {
        let committer = self.clone();
        self.context.writers.run(self.context.group, Box::new(move || committer.commit()));
    }

    fn commit(self: &Arc<Self>) {
        let Some(QueuedWrite { id, mut changes, layout }) = lock(&self.queue).merged.take() else { return };
        changes.push(layout);
        let commit = AssertUnwindSafe(|| self.backend.commit(&changes).map(|()| id).map_err(|error| error.to_string()));
        let result = catch_unwind(commit).unwrap_or_else(|_| Err("the backend has panicked".into()));
        let has_failed = result.is_err();
        drop(self.results.send(result));
        self.context.waker.wake_by_ref();
        if has_failed {
            return;
        }
        let mut queue = lock(&self.queue);
        queue.is_scheduled = queue.merged.is_some();
        if queue.is_scheduled {
            self.schedule();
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
