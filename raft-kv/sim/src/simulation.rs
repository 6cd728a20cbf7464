use raft_core::session::SessionLimits;
use raft_core_sim::{Simulation, StorageConfig};
use raft_kv::{BlockLog, ClusterId, KvMachine, LogOptions, Value};

use crate::{KvWorkload, SimDisk};

/// A simulation of the key-value machine on its block log.
pub type KvSimulation = Simulation<KvMachine, BlockLog<SimDisk>, KvWorkload>;

/// Creates a simulation of the key-value store.
///
/// ```
/// let report = raft_sim::kv_simulation().run(7);
/// assert_eq!(report.failure, None);
/// ```
#[must_use]
pub fn kv_simulation() -> KvSimulation {
    let machine = || KvMachine::new(SESSIONS, Value::same_literal);
    Simulation::new(machine, |plan| KvWorkload::new(plan.seed, plan.shape.clients)).storage(open_block_log)
}

/// Opens the block log on a server's disk, or creates it on an empty disk.
///
/// # Errors
/// The block log does not open.
pub fn open_block_log(disk: SimDisk, config: &StorageConfig) -> Result<BlockLog<SimDisk>, String> {
    let StorageConfig { configuration, incarnation, segment_bytes, .. } = config;
    let options = LogOptions { segment_bytes: *segment_bytes, archive: false };
    BlockLog::open_or_create(disk, CLUSTER, configuration.clone(), *incarnation, options)
        .map_err(|error| error.to_string())
}

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Few sessions, so that some expire. A reply may still contain the results of several writes.
const SESSIONS: SessionLimits = SessionLimits { sessions_max: 5, reply_bytes_max: 1_000 };
