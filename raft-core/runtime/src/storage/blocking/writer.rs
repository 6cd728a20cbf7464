//! The background writes of a [`BlockingStorage`](super::BlockingStorage).
//!
//! A commit blocks until its sync is done, and the event loop must not wait for that. So there are two halves:
//!
//! * The [`Writer`] belongs to the storage. It queues the writes, collects the results, and keeps the values that are
//!   not committed yet, so that reads find them.
//! * The [`Committer`] runs as a task on a pool that the groups of a host share. It commits all queued writes in one
//!   transaction (group commit). There is at most one such task, so the commits keep their order.

use std::collections::BTreeMap;
use std::error::Error;
use std::panic::RefUnwindSafe;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};

use parking_lot::Mutex;
use raft_core::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::WriteId;

use super::layout::Key;
use super::{BackendChange, BlockingBackend};
use crate::storage::StorageContext;

/// The half that the storage calls. Only its drop waits for a commit.
pub(super) struct Writer<B> {
    backend: Arc<B>,
    /// `None` only during the drop.
    committer: Option<Arc<Committer<B>>>,
    /// One per commit: its last write, or its error.
    results: Receiver<Result<WriteId, String>>,
    /// The values that are not durable yet, each with its write. Deletions are not tracked, because the layout tells
    /// which keys exist.
    pending: BTreeMap<Vec<u8>, (WriteId, Bytes)>,
    /// The last write that was queued.
    submitted: WriteId,
    /// The last write that is durable, or the error of a commit. An error is final, because no commit follows it.
    persisted: Result<WriteId, String>,
}

/// The half that the tasks on the pool share with the writer.
struct Committer<B> {
    backend: Arc<B>,
    context: StorageContext,
    queue: Mutex<Queue>,
    /// This is the last field, so the channel closes after `backend` is released.
    results: Sender<Result<WriteId, String>>,
}

// The public types that hold this one can cross `catch_unwind`, which the locks of `parking_lot` would prevent.
impl<B: RefUnwindSafe> RefUnwindSafe for Committer<B> {}

/// The work that waits for the next commit.
#[derive(Default)]
struct Queue {
    /// Group commit: one transaction takes all writes that have arrived during the previous one.
    merged: Option<QueuedWrite>,
    /// Whether the pool has a task for this storage. It stays set after an error, so that no commit follows.
    is_scheduled: bool,
}

/// One write, or several consecutive ones that were merged.
struct QueuedWrite {
    /// The last write that is durable after this commit.
    id: WriteId,
    changes: Vec<BackendChange>,
    /// The change that stores the layout. Each layout replaces the previous one, so a merge keeps only the last.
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

    /// Returns the newest data under `key`, whether it is durable or not. A deleted key may still have its old data.
    pub(super) fn get(&self, key: Key) -> Result<Option<Bytes>, StorageError> {
        match self.pending.get(&key.to_bytes()) {
            Some((_, value)) => key.verify(value.clone()).map(Some),
            None => get(&*self.backend, key),
        }
    }

    /// Fails if a commit has failed, or if `id` is not the next write.
    pub(super) fn check_next(&mut self, id: WriteId) -> Result<(), StorageError> {
        self.persisted()?;
        let next = self.submitted.next();
        if id != next {
            return Err(StorageError::OutOfOrder { what: format!("expected write {}, got write {}", next.0, id.0) });
        }
        Ok(())
    }

    /// Queues the next write, and makes its values readable.
    pub(super) fn submit(&mut self, changes: Vec<BackendChange>, layout: BackendChange) {
        self.submitted = self.submitted.next();
        for change in &changes {
            if let BackendChange::Put { key, value } = change {
                self.pending.insert(key.clone(), (self.submitted, value.clone()));
            }
        }
        self.enqueue(changes, layout);
    }

    /// Queues changes without a new write id. They are committed together with the last write, or after it.
    pub(super) fn enqueue(&self, changes: Vec<BackendChange>, layout: BackendChange) {
        if let Some(committer) = &self.committer {
            committer.push(QueuedWrite { id: self.submitted, changes, layout });
        }
    }

    /// Returns the number of tasks that wait on the pool before the one of this storage, if that is waiting.
    pub(super) fn queue_position(&self) -> Option<u64> {
        let context = &self.committer.as_ref()?.context;
        context.writers.position(context.group)
    }

    /// Collects the results of the finished commits, and returns the last durable write.
    pub(super) fn persisted(&mut self) -> Result<WriteId, StorageError> {
        for result in self.results.try_iter() {
            self.persisted = result;
            if let Ok(durable) = self.persisted {
                // Reads now find these values in the backend.
                self.pending.retain(|_, (write, _)| *write > durable);
            }
        }
        self.persisted.clone().map_err(|what| StorageError::Poisoned { what })
    }
}

impl<B> Drop for Writer<B> {
    fn drop(&mut self) {
        // Wait until the channel closes, which is when the last task has dropped the committer. No task uses the
        // backend after that, so the caller can open the database again.
        if let Some(committer) = self.committer.take() {
            committer.context.writers.skip_delays();
        }
        self.results.iter().for_each(drop);
    }
}

impl<B: BlockingBackend> Committer<B> {
    /// Merges a write into the next commit, and schedules that unless a task exists.
    fn push(self: &Arc<Self>, mut write: QueuedWrite) {
        let mut queue = self.queue.lock();
        if let Some(mut earlier) = queue.merged.take() {
            earlier.changes.append(&mut write.changes);
            write.changes = earlier.changes;
        }
        queue.merged = Some(write);

        // An existing task takes this write too, or schedules another task when it ends.
        if !queue.is_scheduled {
            queue.is_scheduled = true;
            drop(queue);
            self.schedule();
        }
    }

    fn schedule(self: &Arc<Self>) {
        let committer = self.clone();
        self.context.writers.run(self.context.group, Box::new(move || committer.commit()));
    }

    /// The task on the pool: commits the queued writes, and reports the result.
    fn commit(self: &Arc<Self>) {
        let Some(QueuedWrite { id, mut changes, layout }) = self.queue.lock().merged.take() else { return };
        changes.push(layout);

        // A panic must become an error. Otherwise the server would wait for this write forever.
        let commit = AssertUnwindSafe(|| self.backend.commit(&changes).map(|()| id).map_err(|error| error.to_string()));
        let result = catch_unwind(commit).unwrap_or_else(|_| Err("the backend has panicked".into()));
        let has_failed = result.is_err();
        drop(self.results.send(result));
        self.context.waker.wake_by_ref();

        // A later commit could succeed although this one is lost, so `is_scheduled` stays set and prevents it.
        if has_failed {
            return;
        }

        // Writes that have arrived meanwhile get a new task instead of a loop here, so that the tasks of other groups
        // run in between.
        let mut queue = self.queue.lock();
        queue.is_scheduled = queue.merged.is_some();
        if queue.is_scheduled {
            self.schedule();
        }
    }
}

/// Reads the durable data under `key` from the backend, and verifies its checksum.
pub(super) fn get(backend: &impl BlockingBackend, key: Key) -> Result<Option<Bytes>, StorageError> {
    let Some(value) = backend.get(&key.to_bytes()).map_err(io_error)? else { return Ok(None) };
    key.verify(value.into()).map(Some)
}

pub(super) fn io_error(error: impl Error) -> StorageError {
    StorageError::Io { what: error.to_string() }
}
