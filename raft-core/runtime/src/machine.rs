//! The state machine, which the server changes and callers read.
//!
//! A read runs on its caller's thread, under a read lock. So it needs no message to the event loop, and a panic in it
//! harms nobody else. A caller never blocks on the lock: it waits asynchronously until a batch is applied. The
//! next batch then leaves it a moment, so that slow commands do not starve it.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};
use std::task::Waker;
use std::time::{Duration, Instant};
use std::{io, thread};

use raft_core::{Bytes, DecodeError, Digest, MachineTask, Position, RestoreError, StateMachine};
use tokio::sync::Notify;

use crate::error::{Error, Rejection, ServerError};

pub(crate) trait AnyMachine: StateMachine + Any + Send + Sync {}

impl<M: StateMachine + Any + Send + Sync> AnyMachine for M {}

/// Each run of a server has a new one. A reader therefore never sees a state that is being rebuilt.
pub(crate) struct MachineLock<M: ?Sized = dyn AnyMachine> {
    pub(crate) unlocked: Notify,
    /// Set by a reader that has waited for long, and cleared by the next one that gets the lock.
    is_starving: AtomicBool,
    /// Keeps new readers out while the event loop waits for the lock.
    is_requested: AtomicBool,
    /// The number of applied commands, which shows the progress within a slow batch.
    pub(crate) applied: AtomicU64,
    machine: RwLock<M>,
}

/// The state machine of the replica. Each call takes the lock.
pub(crate) struct SharedMachine<M> {
    pub(crate) lock: Arc<MachineLock<M>>,
    /// Whether a snapshot has further chunks. Otherwise the event loop need not wait for readers to ask for them.
    has_chunks: bool,
    /// A snapshot has ended while a reader had the lock.
    must_end_snapshot: bool,
    snapshot_digest: Option<Digest>,
}

/// Runs the tasks of a replica, so that slow commands do not delay heartbeats (fault P4). Ends when it is dropped.
pub(crate) struct MachineThread<M> {
    tasks: Sender<MachineTask<M>>,
    finished: Receiver<MachineTask<M>>,
}

impl<M: ?Sized> MachineLock<M> {
    /// The event loop wakes the waiting readers at each tick, so the timeout needs no timer.
    pub(crate) async fn read<R>(&self, timeout: Option<Duration>, read: impl FnOnce(&M) -> R) -> Result<R, Error> {
        let mut read = match self.try_read(read) {
            Ok(result) => return result,
            Err(unused) => unused,
        };
        let start = Instant::now();
        loop {
            let unlocked = self.unlocked.notified();
            match self.try_read(read) {
                Ok(result) => {
                    self.is_starving.store(false, Relaxed);
                    return result;
                }
                Err(_) if timeout.is_some_and(|timeout| start.elapsed() >= timeout) => {
                    return Err(Rejection::Timeout.into());
                }
                Err(unused) => read = unused,
            }
            self.is_starving.fetch_or(start.elapsed() > WAIT_MAX, Relaxed);
            unlocked.await;
        }
    }

    /// For the event loop, which must not wait for a slow reader (fault P4). It wakes the readers after its iteration.
    fn write_soon(&self) -> Option<RwLockWriteGuard<'_, M>> {
        self.is_requested.store(true, Relaxed);
        let machine =
            (0..10).find_map(|_| self.machine.try_write().inspect_err(|_| thread::sleep(READERS_PAUSE / 10)).ok());
        self.is_requested.store(false, Relaxed);
        machine
    }

    /// Returns the closure if the state machine is being changed.
    pub(crate) fn try_read<R, F: FnOnce(&M) -> R>(&self, read: F) -> Result<Result<R, Error>, F> {
        if self.is_requested.load(Relaxed) {
            return Err(read);
        }
        match self.machine.try_read() {
            Ok(machine) => Ok(catch_unwind(AssertUnwindSafe(|| read(&machine))).map_err(|panic| panicked(&*panic))),
            Err(TryLockError::Poisoned(_)) => Ok(Err(ServerError::Panicked.into())),
            Err(TryLockError::WouldBlock) => Err(read),
        }
    }
}

impl<M: StateMachine> SharedMachine<M> {
    pub(crate) fn new(machine: M) -> Self {
        let lock = Arc::new(MachineLock {
            unlocked: Notify::new(),
            is_starving: false.into(),
            is_requested: false.into(),
            applied: 0.into(),
            machine: machine.into(),
        });
        Self { lock, has_chunks: false, must_end_snapshot: false, snapshot_digest: None }
    }

    // A panic under the lock ends the server, so these never find it poisoned.
    fn read(&self) -> RwLockReadGuard<'_, M> {
        self.lock.machine.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&mut self) -> RwLockWriteGuard<'_, M> {
        let mut machine = self.lock.machine.write().unwrap_or_else(PoisonError::into_inner);
        if std::mem::take(&mut self.must_end_snapshot) {
            machine.end_snapshot();
        }
        machine
    }
}

impl<M: StateMachine> StateMachine for SharedMachine<M> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        // Only one thread at a time writes it.
        self.lock.applied.store(self.lock.applied.load(Relaxed).wrapping_add(1), Relaxed);
        self.write().apply(at, command)
    }

    fn check_command(command: &[u8]) -> Result<(), DecodeError> {
        M::check_command(command)
    }

    /// The replica only confirms reads. Their callers run them.
    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Vec<u8> {
        self.read().snapshot()
    }

    fn begin_snapshot(&mut self) -> Result<Bytes, RestoreError> {
        let mut machine = self.write();
        let (first, more) = (machine.begin_snapshot()?, machine.next_snapshot_chunk(1));
        let digest = machine.snapshot_digest();
        if more.is_none() {
            machine.end_snapshot();
        }
        drop(machine);
        (self.has_chunks, self.snapshot_digest) = (more.is_some(), digest);
        Ok(more.map_or(first.clone(), |more| [first, more].concat().into()))
    }

    /// After an empty chunk, the replica tries again at its next tick.
    fn next_snapshot_chunk(&mut self, bytes: usize) -> Option<Bytes> {
        let machine = self.has_chunks.then(|| self.lock.write_soon())?;
        machine.map_or(Some(Bytes::new()), |mut machine| machine.next_snapshot_chunk(bytes))
    }

    fn snapshot_digest(&self) -> Option<Digest> {
        if self.has_chunks { self.read().snapshot_digest() } else { self.snapshot_digest }
    }

    fn end_snapshot(&mut self) {
        if std::mem::take(&mut self.has_chunks) {
            self.must_end_snapshot = self.lock.write_soon().map(|mut machine| machine.end_snapshot()).is_none();
        }
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.write().restore(snapshot)
    }

    fn digest(&self) -> Digest {
        self.read().digest()
    }
}

impl<M: StateMachine + Send + 'static> MachineThread<M> {
    /// Wakes `waker` and the readers of `machine` after each task, also if it panics.
    pub(crate) fn start(name: String, waker: Waker, machine: Arc<MachineLock>) -> io::Result<Self> {
        let (tasks, waiting) = mpsc::channel::<MachineTask<M>>();
        let (results, finished) = mpsc::channel();
        thread::Builder::new().name(name).spawn(move || {
            for task in waiting {
                if machine.is_starving.swap(false, Relaxed) {
                    thread::sleep(READERS_PAUSE);
                }
                let finished = catch_unwind(AssertUnwindSafe(|| task.run()));
                machine.unlocked.notify_waiters();
                let continues = finished.is_ok_and(|task| results.send(task).is_ok());
                waker.wake_by_ref();
                if !continues {
                    return;
                }
            }
        })?;
        Ok(Self { tasks, finished })
    }

    pub(crate) fn run(&self, task: MachineTask<M>) {
        // `finished` reports a thread that has ended.
        drop(self.tasks.send(task));
    }

    pub(crate) fn finished(&self) -> Result<Option<MachineTask<M>>, ServerError> {
        match self.finished.try_recv() {
            Ok(task) => Ok(Some(task)),
            Err(TryRecvError::Empty) => Ok(None),
            Err(TryRecvError::Disconnected) => Err(ServerError::Panicked),
        }
    }
}

fn panicked(panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    Rejection::Panicked { message: text.unwrap_or_default().into() }.into()
}

/// After this time, a reader is starving.
const WAIT_MAX: Duration = Duration::from_millis(10);

const READERS_PAUSE: Duration = Duration::from_millis(1);
