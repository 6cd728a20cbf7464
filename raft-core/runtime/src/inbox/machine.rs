//! The state machine, which the server changes and callers read.
//!
//! A read runs on its caller's thread, under a read lock. So it needs no message to the event loop, and a panic in it
//! harms nobody else. A caller never blocks on the lock: it waits asynchronously until a batch is applied. The
//! next batch then lets it read first, so that slow commands do not starve it (`starving_readers.rs`).
//!
//! The query of a remote client arrives on the thread that all clients share. Unless it is fast, it moves to another one (fault A6).

use std::any::Any;
use std::cell::Cell;
use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};
use std::time::{Duration, Instant};

use raft_core::error::{DatabaseError, DecodeError, RestoreError, StartError, StorageError};
use raft_core::machine::{
    CommandNeeds, DurableState, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions,
};
use raft_core::replica::{MachineTask, SnapshotRequest};
use raft_core::{Bytes, Digest, LogIndex, StateMachine};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, MutexGuard, Notify, Semaphore};
use tokio::task::{spawn_blocking, yield_now};

use crate::error::{Error, Rejection, ServerError};
use crate::inbox::client_thread::ClientThread;
use crate::inbox::starving_readers::StarvingReaders;
use crate::inbox::{Inbox, STALL_MAX};

pub(crate) trait AnyMachine: StateMachine + Any + Send + Sync {}

impl<M: StateMachine + Any + Send + Sync> AnyMachine for M {}

/// Passes the request of a task to the event loop, and waits for the response.
pub(crate) type Serve<'a> = &'a mut dyn FnMut(SnapshotRequest) -> Result<Bytes, StorageError>;

/// Each run of a server has a new one. A reader therefore never sees a state that is being rebuilt.
pub(crate) struct MachineLock<M: ?Sized = dyn AnyMachine> {
    pub(crate) unlocked: Notify,
    starving: StarvingReaders,
    /// Set while a task replays entries whose result it has not checked yet (fault A1). Readers wait.
    is_doubtful: AtomicBool,
    /// Set when the state is wrong, or when the run has ended and its database is closed.
    is_closed: AtomicBool,
    /// The error for readers that would have to wait after the run has ended.
    end: OnceLock<Error>,
    /// The number of applied commands, which shows the progress within a slow batch.
    pub(crate) applied: AtomicU64,
    has_fast_queries: bool,
    /// A query keeps its permit until it ends, even if its client has left.
    query_threads: Arc<Semaphore>,
    /// Orders the reads of an overloaded client thread.
    read_queue: Mutex<()>,
    machine: RwLock<M>,
}

/// The state machine of the replica. Each call takes the lock.
pub(crate) struct SharedMachine<M> {
    pub(crate) lock: Arc<MachineLock<M>>,
    pub(crate) is_durable: bool,
}

impl<M: ?Sized> MachineLock<M> {
    /// The event loop wakes the waiting readers at each tick, so the timeout needs no timer. Without a timeout, the read fails after
    /// [`STALL_MAX`] in which no command was applied.
    pub(crate) async fn read<R>(&self, timeout: Option<Duration>, read: impl FnOnce(&M) -> R) -> Result<R, Error> {
        let mut read = match self.try_read(read) {
            Ok(result) => return result,
            Err(unused) => unused,
        };
        let start = Instant::now();
        let mut last_progress = start;
        let mut applied = self.applied.load(Relaxed);
        // It must last until the next attempt has the lock.
        let mut _starving;
        loop {
            if replace(&mut applied, self.applied.load(Relaxed)) != applied && timeout.is_none() {
                last_progress = Instant::now();
            }
            let unlocked = self.unlocked.notified();
            match self.try_read(read) {
                Ok(result) => return result,
                Err(_) if last_progress.elapsed() >= timeout.unwrap_or(STALL_MAX) => {
                    return Err(Rejection::Timeout.into());
                }
                Err(unused) => read = unused,
            }
            if let Some(error) = self.end.get() {
                return Err(error.clone());
            }
            _starving = (start.elapsed() > WAIT_MAX).then(|| self.starving.join());
            unlocked.await;
        }
    }

    /// No further tick wakes the waiting readers, and the state machine may hang (fault A8).
    pub(crate) fn end_waiting(&self, error: Error) {
        self.end.get_or_init(|| error);
        self.unlocked.notify_waiters();
    }

    /// Runs a task of the state machine, and wakes the readers afterwards.
    pub(crate) fn run_task<N: StateMachine>(&self, task: MachineTask<N>, serve: Serve<'_>) -> MachineTask<N> {
        let result = self.starving.run_after_pause(|| {
            self.is_doubtful.store(task.is_state_doubtful(), Release);
            catch_unwind(AssertUnwindSafe(|| task.run(serve)))
        });
        if result.as_ref().is_ok_and(MachineTask::is_state_doubtful) {
            self.is_closed.store(true, Relaxed);
        }
        self.is_doubtful.store(false, Release);
        self.unlocked.notify_waiters();
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Returns the closure if the state machine is being changed.
    pub(crate) fn try_read<R, F: FnOnce(&M) -> R>(&self, read: F) -> Result<Result<R, Error>, F> {
        match self.machine.try_read() {
            Ok(_) if self.is_doubtful.load(Acquire) => Err(read),
            Ok(_) if self.is_closed.load(Relaxed) => Ok(Err(Rejection::Recovering.into())),
            Ok(machine) => Ok(catch_unwind(AssertUnwindSafe(|| read(&machine))).map_err(|panic| panicked(&*panic))),
            Err(TryLockError::Poisoned(_)) => Ok(Err(ServerError::Panicked.into())),
            Err(TryLockError::WouldBlock) => Err(read),
        }
    }
}

impl MachineLock {
    pub(crate) async fn query(self: Arc<Self>, inbox: &Inbox, query: &[u8]) -> Result<Bytes, Error> {
        if self.has_fast_queries {
            return self.read_in_turn(inbox, |machine| machine.query(query)).await;
        }
        let permit = self.query_threads.clone().acquire_owned().await;
        let query = query.to_vec();
        let timeout = inbox.timeout;
        let answer = spawn_blocking(move || {
            let _permit = permit;
            Handle::current().block_on(self.read(timeout, |machine| machine.query(&query)))
        });
        // `read` catches a panic, so the task fails only if its runtime ends.
        answer.await.map_err(|_| ServerError::ShutDown)?
    }

    /// Reads for a remote client. Many reads can become ready at once. So they share a time limit, after which the other
    /// clients on the thread run first (fault P6). A read that misses two turns is starving, and joins a queue (fault P8).
    pub(crate) async fn read_in_turn<R>(&self, inbox: &Inbox, read: impl Fn(&dyn AnyMachine) -> R) -> Result<R, Error> {
        thread_local! {
            /// The number of the current turn, and the time that its reads have taken.
            static TURN: Cell<(u64, Duration)> = const { Cell::new((0, Duration::ZERO)) };
        }
        // The check is under the lock, because the end of a task also makes many reads ready.
        let read_if_in_time = |machine: &dyn AnyMachine| {
            let (turn, spent) = TURN.get();
            if spent > READ_TIME_PER_TURN {
                return Err(turn);
            }
            let start = Instant::now();
            let result = read(machine);
            TURN.set((turn, spent.saturating_add(start.elapsed())));
            Ok(result)
        };
        let timeout = inbox.timeout.or(Some(inbox.options().election_timeout));
        let mut has_missed_turn = false;
        let mut place = None;
        let mut _starving;
        loop {
            let turn = match self.read(timeout, read_if_in_time).await {
                Ok(Ok(result)) => return Ok(result),
                Ok(Err(turn)) => turn,
                // Without a timeout of its own, the read waits as long as the server is available.
                Err(Error::NotApplied(Rejection::Timeout)) if inbox.timeout.is_none() => {
                    inbox.check_available()?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            _starving = has_missed_turn.then(|| self.starving.join());
            if replace(&mut has_missed_turn, true) && place.is_none() && ClientThread::is_current(&inbox.shared) {
                // Boxed, because it is rare and would enlarge the future of each read.
                place = Box::pin(self.wait_in_queue(inbox)).await;
                if place.is_some() {
                    continue;
                }
            }
            yield_now().await;
            let (current, _) = TURN.get();
            if current == turn || place.is_some() {
                TURN.set((current.wrapping_add(1), Duration::ZERO));
            }
        }
    }

    /// Returns the first place. Each client has only one read in the queue, so it gains nothing from many concurrent ones. On an
    /// unavailable server, reads must not wait for the timeouts of each other.
    async fn wait_in_queue<'a>(&'a self, inbox: &'a Inbox) -> Option<(MutexGuard<'a, ()>, Option<MutexGuard<'a, ()>>)> {
        let first_place = async {
            let of_client = match &inbox.client_reads {
                Some(reads) => Some(reads.lock().await),
                None => None,
            };
            (self.read_queue.lock().await, of_client)
        };
        tokio::select! {
            biased;
            place = first_place => Some(place),
            _ = inbox.unavailable() => None,
        }
    }
}

impl dyn AnyMachine {
    pub(crate) fn downcast<M: Any>(&self) -> Result<&M, Rejection> {
        let what = "the server runs another state machine, or another release: use its handle";
        (self as &dyn Any).downcast_ref().ok_or_else(|| Rejection::Invalid { what: what.into() })
    }
}

impl<M: StateMachine> MachineLock<M> {
    /// The lock for callers: that of the reader which `open` returns, or else this one.
    pub(crate) fn for_reads(
        self: &Arc<Self>,
        open: impl FnOnce(&M) -> Result<Option<M>, DatabaseError>,
    ) -> Result<Arc<Self>, StartError> {
        let reader = open(&self.machine.read().unwrap_or_else(PoisonError::into_inner))?;
        Ok(reader.map_or_else(|| self.clone(), |reader| SharedMachine::new(reader).lock))
    }

    /// Drops the state machine, although readers may still have this lock. The next run can then open its database.
    pub(crate) fn close(&self, unopened: M) {
        let mut machine = self.machine.write().unwrap_or_else(PoisonError::into_inner);
        self.is_closed.store(true, Relaxed);
        *machine = unopened;
        drop(machine);
        self.unlocked.notify_waiters();
    }
}

impl<M: StateMachine> SharedMachine<M> {
    pub(crate) fn new(mut machine: M) -> Self {
        let is_durable = machine.durable().is_some();
        let lock = Arc::new(MachineLock {
            unlocked: Notify::new(),
            starving: StarvingReaders::default(),
            is_doubtful: false.into(),
            is_closed: false.into(),
            end: OnceLock::new(),
            applied: 0.into(),
            has_fast_queries: machine.has_fast_queries(),
            query_threads: Semaphore::new(QUERY_THREADS_MAX).into(),
            read_queue: Mutex::default(),
            machine: machine.into(),
        });
        Self { lock, is_durable }
    }

    // A panic under the lock ends the run, so these never find it poisoned.
    fn read(&self) -> RwLockReadGuard<'_, M> {
        self.lock.machine.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, M> {
        self.lock.machine.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<M: StateMachine> StateMachine for SharedMachine<M> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        // Only one thread at a time writes it.
        self.lock.applied.store(self.lock.applied.load(Relaxed).wrapping_add(1), Relaxed);
        self.write().apply(at, command)
    }

    fn skip(&mut self, at: &Position, command: &[u8]) {
        self.write().skip(at, command);
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.read().query(query)
    }

    fn snapshot(&self) -> FrozenState {
        self.read().snapshot()
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        self.write().restore(snapshot)
    }

    fn digest(&self) -> Digest {
        self.read().digest()
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        M::check_command(command)
    }

    fn usage(&self) -> MachineUsage {
        self.read().usage()
    }

    fn has_fast_queries(&self) -> bool {
        self.lock.has_fast_queries
    }

    fn versions(&self) -> Versions {
        self.read().versions()
    }

    fn migrate(&mut self, version: u32) {
        self.write().migrate(version);
    }

    fn advance(&mut self, index: LogIndex, time: LogTime) {
        self.write().advance(index, time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.read().next_deadline()
    }

    fn durable(&mut self) -> Option<&mut dyn DurableState> {
        if self.is_durable { Some(self) } else { None }
    }
}

impl<M: StateMachine> DurableState for SharedMachine<M> {
    fn open(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        self.write().durable().map_or(Ok(None), DurableState::open)
    }

    fn commit(&mut self, position: &[u8]) -> Result<(), DatabaseError> {
        self.write().durable().map_or(Ok(()), |database| database.commit(position))
    }

    fn flush(&mut self) -> Result<(), DatabaseError> {
        self.write().durable().map_or(Ok(()), DurableState::flush)
    }

    fn clear(&mut self) -> Result<(), DatabaseError> {
        self.write().durable().map_or(Ok(()), DurableState::clear)
    }

    fn failure(&self) -> Option<DatabaseError> {
        self.write().durable()?.failure()
    }
}

fn panicked(panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    Rejection::Panicked { message: text.unwrap_or_default().into() }.into()
}

/// After this time, a reader is starving.
const WAIT_MAX: Duration = Duration::from_millis(10);

const READ_TIME_PER_TURN: Duration = Duration::from_millis(2);

/// Further queries wait for a thread.
const QUERY_THREADS_MAX: usize = 16;
