//! Configures a simulation.

use std::fmt::Debug;
use std::sync::Arc;

use raft_core::session::{SessionLimits, Sessions};
use raft_core::typed::{Application, Typed};
use raft_core::{Configuration, Incarnation, NodeId, StateMachine, Storage};

use crate::plan::RunPlan;
use crate::report::Report;
use crate::storage::{SimStorage, SimulatedDisk};
use crate::time::Rng;
use crate::workload::{TypedWorkload, Workload};
use crate::world::World;

/// A cluster in a simulated world, ready to run from any seed.
///
/// The storage is a [`SimStorage`] unless [`storage`](Self::storage) sets another.
pub struct Simulation<M, S, W> {
    pub(crate) machine: Box<dyn Fn() -> M + Send + Sync>,
    pub(crate) disk: Box<dyn Fn(String) -> DiskWithStorage<S> + Send + Sync>,
    pub(crate) workload: Box<dyn Fn(&RunPlan) -> W + Send + Sync>,
    has_faults: bool,
}

pub(crate) struct DiskWithStorage<S> {
    pub(crate) disk: Box<dyn SimulatedDisk>,
    pub(crate) open: Box<OpenStorage<S>>,
}

type OpenStorage<S> = dyn Fn(&StorageConfig) -> Result<S, String>;

/// The parameters of a server's storage.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// The server that owns the storage.
    pub server: NodeId,
    /// The initial configuration, for a new storage.
    pub configuration: Configuration,
    /// The incarnation of this disk, for a new storage.
    pub incarnation: Incarnation,
    /// The length of a segment in bytes, if the storage writes segments.
    pub segment_bytes: u64,
}

impl<A: Application<Command: Debug, Reply: Debug> + 'static>
    Simulation<Sessions<Typed<A>>, SimStorage, TypedWorkload<A>>
{
    /// Creates a simulation of a typed application. `initial` returns its first state, and `draw` a random command.
    ///
    /// Replies are compared byte by byte, so they must not contain a `HashMap` or a `HashSet`.
    #[must_use]
    pub fn typed(
        initial: impl Fn() -> A + Send + Sync + 'static,
        draw: impl Fn(&mut Rng) -> A::Command + Send + Sync + 'static,
    ) -> Self {
        let (initial, draw) = (Arc::new(initial), Arc::new(draw));
        let for_servers = Arc::clone(&initial);
        Self::new(
            move || Sessions::new(Typed::new(for_servers()), SessionLimits::default()),
            move |plan| TypedWorkload::new(&*initial, draw.clone(), plan.shape.clients),
        )
    }
}

impl<M: StateMachine, W: Workload> Simulation<M, SimStorage, W> {
    /// Creates a simulation in which `machine` creates the state machines and `workload` the clients.
    #[must_use]
    pub fn new(
        machine: impl Fn() -> M + Send + Sync + 'static,
        workload: impl Fn(&RunPlan) -> W + Send + Sync + 'static,
    ) -> Self {
        let open =
            |disk: SimStorage, config: &StorageConfig| disk.open(config.configuration.clone(), config.incarnation);
        Self { machine: Box::new(machine), disk: with_storage(open), workload: Box::new(workload), has_faults: true }
    }
}

impl<M: StateMachine, S: Storage, W: Workload> Simulation<M, S, W> {
    /// Replaces the state machine.
    #[must_use]
    pub fn state_machine<N: StateMachine>(
        self,
        machine: impl Fn() -> N + Send + Sync + 'static,
    ) -> Simulation<N, S, W> {
        let Self { disk, workload, has_faults, .. } = self;
        Simulation { machine: Box::new(machine), disk, workload, has_faults }
    }

    /// Replaces the storage. `open` runs at each start of a server with a handle to the server's disk, which is empty
    /// at the first start.
    #[must_use]
    pub fn storage<D: SimulatedDisk + Clone + 'static, T: Storage>(
        self,
        open: impl Fn(D, &StorageConfig) -> Result<T, String> + Send + Sync + 'static,
    ) -> Simulation<M, T, W> {
        let Self { machine, workload, has_faults, .. } = self;
        Simulation { machine, disk: with_storage(open), workload, has_faults }
    }

    /// Replaces the clients.
    #[must_use]
    pub fn workload<V: Workload>(
        self,
        workload: impl Fn(&RunPlan) -> V + Send + Sync + 'static,
    ) -> Simulation<M, S, V> {
        let Self { machine, disk, has_faults, .. } = self;
        Simulation { machine, disk, workload: Box::new(workload), has_faults }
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
        if !self.has_faults {
            plan.faults.clear();
        }
        plan
    }

    /// Runs a plan. With `with_trace`, the report contains every event of the run.
    #[must_use]
    pub fn run_plan(&self, plan: RunPlan, with_trace: bool) -> Report {
        World::new(self, plan, with_trace).run()
    }
}

fn with_storage<D: SimulatedDisk + Clone + 'static, S>(
    open: impl Fn(D, &StorageConfig) -> Result<S, String> + Send + Sync + 'static,
) -> Box<dyn Fn(String) -> DiskWithStorage<S> + Send + Sync> {
    let open = Arc::new(open);
    Box::new(move |name| {
        let (disk, open) = (D::new(name), Arc::clone(&open));
        let handle = disk.clone();
        DiskWithStorage { disk: Box::new(disk), open: Box::new(move |config| open(handle.clone(), config)) }
    })
}
