//! Erases the type of the application, so that the server is compiled once per storage, and not per application.
//!
//! The handle passes an `AnyApplication` to the supervisor, and each run gets a new state machine from it. The replica
//! uses that as a `dyn StateMachine`. The few operations that need its type are in `TypedMachine`.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_core::StateMachine;
use raft_core::error::{DatabaseError, StartError};
use raft_core::machine::DatabaseContent;
use raft_typed::Replicated;

use crate::error::ServerError;
use crate::inbox::machine::{ApplicationType, MachineLock, Migrate, SharedMachine};
use crate::options::RaftOptions;

/// The initial value of an application of any type.
pub(crate) struct AnyApplication {
    pub(super) application_type: ApplicationType,
    /// The command that writes the initial state to the log of a new cluster, if the state machine needs one.
    pub(super) initial_command: Option<Vec<u8>>,
    /// The hash of that state, which all founders of a cluster must share.
    pub(super) initial_state_hash: u64,
    pub(crate) factory: Arc<dyn MachineFactory>,
}

/// The operations of a run that need the type of its state machine.
pub(crate) trait TypedMachine: Send + Sync {
    /// Returns the lock that callers read. A database may have a separate reader. That gets a lock of its own, so that
    /// reads and commands do not wait for each other. Otherwise callers use the lock of the replica.
    fn open_for_reads(&self) -> Result<Arc<MachineLock>, DatabaseError>;

    /// Whether the state machine still needs the initial command. `None` if the state cannot be read now.
    fn lacks_initial_state(&self) -> Option<bool>;

    /// Closes the database and its reader, although callers may still have their locks. May block.
    fn close(&self);
}

/// Creates the state machines of one application.
pub(crate) trait MachineFactory: Send + Sync {
    /// Returns a new state machine, in the state before the first command.
    fn machine(&self) -> Box<dyn StateMachine>;

    /// Puts a new state machine behind a lock. Both results refer to it: the first is for the replica, the second for
    /// its run.
    fn machine_for_run(self: Arc<Self>, options: &RaftOptions) -> (SharedMachine, Arc<dyn TypedMachine>);
}

/// The locks of one run, with the type of their state machines.
struct TypedLocks<A: Replicated> {
    initial: Arc<Mutex<A>>,
    machine: Arc<MachineLock<A::Machine>>,
    /// Stays empty if there is no separate reader.
    reader: OnceLock<Arc<MachineLock<A::Machine>>>,
}

impl AnyApplication {
    /// Erases the type of `initial`. Fails if the initial state cannot be encoded.
    pub(crate) fn new<A: Replicated>(initial: A) -> Result<Self, ServerError> {
        let initial_command = initial.initial_command().map_err(|error| ServerError::InitialState(Arc::new(error)))?;
        let initial_state_hash = initial.initial_state_hash();
        // The threads of a pool use the value, which need not be `Sync`.
        let factory = Arc::new(Mutex::new(initial));
        Ok(Self { application_type: ApplicationType::of::<A>(), initial_command, initial_state_hash, factory })
    }
}

/// Refuses a database with data that need an import. May block.
///
/// The replica refuses it too, but only after its storage was created. The import would then find a log in its way.
pub(crate) fn refuse_unreplicated(machine: &mut dyn StateMachine) -> Result<(), ServerError> {
    match machine.durable().map(|database| database.open()) {
        Some(Ok(DatabaseContent::Unreplicated)) => Err(StartError::UnreplicatedData.into()),
        // An error may pass, for example once the storage has created its directory. Otherwise the replica reports it.
        _ => Ok(()),
    }
}

impl<A: Replicated> MachineFactory for Mutex<A> {
    fn machine(&self) -> Box<dyn StateMachine> {
        Box::new(self.lock().machine())
    }

    fn machine_for_run(self: Arc<Self>, options: &RaftOptions) -> (SharedMachine, Arc<dyn TypedMachine>) {
        let machine = MachineLock::new(self.lock().machine(), options.executor.clone(), options.client_thread_count());
        let locks = Arc::new(TypedLocks { initial: self, machine: machine.clone(), reader: OnceLock::new() });
        let typed = locks.clone();
        (SharedMachine::new(machine, move |migrate| typed.dry_run(migrate)), locks)
    }
}

impl<A: Replicated> TypedLocks<A> {
    fn dry_run(&self, migrate: Migrate<'_>) -> Result<(), DatabaseError> {
        let unopened = || self.initial.lock().machine();
        self.machine.dry_run(migrate, self.reader.get().map(Arc::as_ref), unopened, A::reader)
    }
}

impl<A: Replicated> TypedMachine for TypedLocks<A> {
    fn open_for_reads(&self) -> Result<Arc<MachineLock>, DatabaseError> {
        let reader = self.machine.open_reader(A::reader)?;
        Ok(reader.map_or(&self.machine, |reader| self.reader.get_or_init(|| reader)).clone())
    }

    fn lacks_initial_state(&self) -> Option<bool> {
        self.machine.try_read(A::lacks_initial_state)
    }

    fn close(&self) {
        let initial = self.initial.lock();
        if let Some(reader) = self.reader.get() {
            reader.close(initial.machine());
        }
        self.machine.close(initial.machine());
    }
}
