//! Configures a simulation.
//!
//! The state machine and the workload are trait objects, so the simulator is compiled once per storage, and not per
//! application.

use std::fmt::Debug;
use std::sync::Arc;

use raft_core::internals::CheckCommand;
use raft_core::storage::Incarnation;
use raft_core::{Configuration, NodeId, StateMachine, Storage};
use raft_typed::session::{SessionLimits, Sessions};
use raft_typed::{Application, Cause, Database, OnDisk, Typed};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::oracle::split_tag;
use crate::plan::RunPlan;
use crate::report::Report;
use crate::storage::{SimStorage, SimulatedDisk};
use crate::time::Rng;
use crate::workload::{TypedWorkload, Workload};
use crate::world;

/// A cluster in a simulated world, ready to run from any seed.
///
/// The storage is a [`SimStorage`] unless [`storage`](Self::storage) sets another.
pub struct Simulation<S> {
    pub(crate) machine: Box<NewMachine>,
    pub(crate) old_machine: Option<Box<NewMachine>>,
    pub(crate) disk: Box<dyn Fn(String) -> DiskWithStorage<S> + Send + Sync>,
    pub(crate) workload: Box<NewWorkload>,
    has_faults: bool,
    /// Those of the newest release, which decodes the commands of all.
    pub(crate) command_checks: CommandChecks,
    /// Points to [`world::run`]. The simulator is therefore compiled with the code that sets the storage, and not with
    /// each crate that runs a plan.
    run: fn(&Self, RunPlan, bool) -> Report,
}

pub(crate) type NewMachine = dyn Fn() -> Box<dyn StateMachine> + Send + Sync;

type NewWorkload = dyn Fn(&RunPlan) -> Box<dyn Workload> + Send + Sync;

/// The [`StateMachine::check_command`] of a state machine whose type is erased.
pub(crate) struct CommandChecks {
    /// For a command as a client sends it.
    pub(crate) plain: CheckCommand,
    /// For a command to which the oracle has added its tag.
    pub(crate) tagged: CheckCommand,
}

pub(crate) struct DiskWithStorage<S> {
    pub(crate) disk: Box<dyn SimulatedDisk>,
    pub(crate) open: Box<OpenStorage<S>>,
}

type OpenStorage<S> = dyn Fn(&StorageConfig) -> Result<S, String>;

/// The parameters of a server's storage.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StorageConfig {
    /// The server that owns the storage.
    pub server: NodeId,
    /// The initial members, for a new storage. There are none if the server joins.
    pub configuration: Configuration,
    /// The incarnation of this disk, for a new storage.
    pub incarnation: Incarnation,
    /// The length of a segment in bytes, if the storage writes segments.
    pub segment_bytes: u64,
}

impl Simulation<SimStorage> {
    /// Creates a simulation of a typed application. `initial` returns its first state, and `draw` a random command.
    #[must_use]
    pub fn typed<A: Application<Command: Debug, Reply: Debug>>(
        initial: impl Fn() -> A + Send + Sync + 'static,
        draw: impl Fn(&mut Rng) -> A::Command + Send + Sync + 'static,
    ) -> Self {
        let machine = move || Sessions::new(Typed::new(initial()), SessionLimits::default());
        with_typed_workload::<_, _, A::Reply>(machine, draw)
    }

    /// Creates a simulation of a state on disk. `create` returns a new and empty database at each call, best one in memory.
    /// `draw` returns a random command.
    ///
    /// After a crash, the simulator repeats the transactions that have survived on a new database. So it tests the application
    /// and the library, but not whether the database keeps its promises: `raft_suite::database` does that.
    #[must_use]
    pub fn database<D: Database<Command: Debug, Reply: Debug>>(
        create: impl Fn() -> Result<D, Cause> + Send + Sync + 'static,
        draw: impl Fn(&mut Rng) -> D::Command + Send + Sync + 'static,
    ) -> Self {
        let machine = OnDisk::new(create);
        with_typed_workload::<_, _, D::Reply>(move || machine.unopened(), draw)
    }

    /// Creates a simulation in which `machine` creates the state machines and `workload` the clients. A state machine with a
    /// [database](raft_core::machine::DurableState) must be empty, and must read its position again if it is opened twice.
    #[must_use]
    pub fn new<M: StateMachine + 'static, W: Workload + 'static>(
        machine: impl Fn() -> M + Send + Sync + 'static,
        workload: impl Fn(&RunPlan) -> W + Send + Sync + 'static,
    ) -> Self {
        let open =
            |disk: SimStorage, config: &StorageConfig| disk.open(config.configuration.clone(), config.incarnation);
        Self {
            machine: boxed_machine(machine),
            old_machine: None,
            disk: with_storage(open),
            workload: boxed_workload(workload),
            has_faults: true,
            command_checks: CommandChecks::of::<M>(),
            run: run_on_sim_storage,
        }
    }
}

impl<S: Storage> Simulation<S> {
    /// Replaces the state machine.
    #[must_use]
    pub fn state_machine<N: StateMachine + 'static>(self, machine: impl Fn() -> N + Send + Sync + 'static) -> Self {
        Self { machine: boxed_machine(machine), command_checks: CommandChecks::of::<N>(), ..self }
    }

    /// All servers begin with the state machine of an older release. Seeds then upgrade them one by one, roll some back, and
    /// activate the new version.
    ///
    /// The new release decides which version a command needs, also for the old one. The machine of an [`Application`] is
    /// `Sessions::new(Typed::new(initial), SessionLimits::default())`, and that of a [`Database`] is `OnDisk::new(create)`.
    #[must_use]
    pub fn old_release<O: StateMachine + 'static>(self, machine: impl Fn() -> O + Send + Sync + 'static) -> Self {
        Self { old_machine: Some(boxed_machine(machine)), ..self }
    }

    /// Replaces the storage. `open` runs at each start of a server with a handle to the server's disk, which is empty
    /// at the first start.
    #[must_use]
    pub fn storage<D: SimulatedDisk + Clone + 'static, T: Storage>(
        self,
        open: impl Fn(D, &StorageConfig) -> Result<T, String> + Send + Sync + 'static,
    ) -> Simulation<T> {
        let Self { machine, old_machine, workload, has_faults, command_checks, .. } = self;
        Simulation {
            machine,
            old_machine,
            disk: with_storage(open),
            workload,
            has_faults,
            command_checks,
            run: world::run,
        }
    }

    /// Replaces the clients.
    #[must_use]
    pub fn workload<V: Workload + 'static>(self, workload: impl Fn(&RunPlan) -> V + Send + Sync + 'static) -> Self {
        Self { workload: boxed_workload(workload), ..self }
    }

    /// With `false`, seeds draw no faults: only the links and disks of a seed's world are imperfect.
    #[must_use]
    pub fn faults(self, has_faults: bool) -> Self {
        Self { has_faults, ..self }
    }

    /// Runs the plan of this seed.
    #[must_use]
    pub fn run(&self, seed: u64) -> Report {
        self.run_plan(self.plan(seed), false)
    }

    /// Draws the plan of this seed.
    #[must_use]
    pub fn plan(&self, seed: u64) -> RunPlan {
        let mut plan = RunPlan::draw(seed);
        let mut machine = (self.machine)();
        // These faults could affect a majority.
        let is_steady = plan.shape.steady.is_some();
        if self.old_machine.is_some() && !is_steady {
            plan.add_upgrade(machine.versions().newest);
        }
        if machine.durable().is_some() && !is_steady {
            plan.add_database_errors();
        }
        if !self.has_faults {
            plan.faults.clear();
        }
        plan
    }

    /// Runs a plan. With `with_trace`, the report contains every event of the run.
    #[must_use]
    pub fn run_plan(&self, plan: RunPlan, with_trace: bool) -> Report {
        (self.run)(self, plan, with_trace)
    }
}

impl CommandChecks {
    fn of<M: StateMachine>() -> Self {
        Self { plain: M::check_command, tagged: |command| M::check_command(split_tag(command).0) }
    }
}

/// Runs a plan on the default storage. This is not generic, so the simulator is compiled with this crate.
fn run_on_sim_storage(simulation: &Simulation<SimStorage>, plan: RunPlan, with_trace: bool) -> Report {
    world::run(simulation, plan, with_trace)
}

fn with_typed_workload<
    M: StateMachine + 'static,
    C: Serialize + DeserializeOwned + Debug,
    R: DeserializeOwned + Debug,
>(
    machine: impl Fn() -> M + Send + Sync + 'static,
    draw: impl Fn(&mut Rng) -> C + Send + Sync + 'static,
) -> Simulation<SimStorage> {
    let machine = Arc::new(machine);
    let draw = Arc::new(draw);
    let for_servers = Arc::clone(&machine);
    Simulation::new(
        move || for_servers(),
        move |plan| TypedWorkload::new::<M, C, R>(&*machine, Arc::clone(&draw), plan.shape.clients),
    )
}

fn boxed_machine<M: StateMachine + 'static>(machine: impl Fn() -> M + Send + Sync + 'static) -> Box<NewMachine> {
    Box::new(move || Box::new(machine()))
}

fn boxed_workload<W: Workload + 'static>(workload: impl Fn(&RunPlan) -> W + Send + Sync + 'static) -> Box<NewWorkload> {
    Box::new(move |plan| Box::new(workload(plan)))
}

fn with_storage<D: SimulatedDisk + Clone + 'static, S>(
    open: impl Fn(D, &StorageConfig) -> Result<S, String> + Send + Sync + 'static,
) -> Box<dyn Fn(String) -> DiskWithStorage<S> + Send + Sync> {
    let open = Arc::new(open);
    Box::new(move |name| {
        let disk = D::new(name);
        let open = Arc::clone(&open);
        let handle = disk.clone();
        DiskWithStorage { disk: Box::new(disk), open: Box::new(move |config| open(handle.clone(), config)) }
    })
}
