//! The start of a replica: it checks its configuration and its log, and loads the state.

use super::activity::Activity;
use super::callers::Callers;
use super::clocks::Clocks;
use super::decoding;
use super::effects::Effects;
use super::machine::Machine;
use super::members::{self, Members};
use super::readiness::{LagMonitor, WriteMonitor};
use super::reads::Reads;
use super::shares::Shares;
use super::snapshots::{LoadedState, Snapshots};
use super::stepper::Stepper;
use super::stop::Stop;
use super::supervision::Supervision;
use super::upgrades::Upgrades;
use super::writes::Writes;
use super::{Clients, Limits, Replica};
use crate::node::Node;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::config::Config;
use crate::types::error::{ConfigError, StartError};
use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload, Term};

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Starts a server from the content of its storage. `machine` must be empty: the server restores its snapshot into
    /// it, or opens its [database](crate::machine::DurableState), and applies the later log entries again.
    ///
    /// A server that already has a log and is its cluster's only voter starts an election in its first
    /// [`poll`](Self::poll). Any other server waits for its election timeout.
    ///
    /// # Errors
    /// The configuration is invalid or has no [`boot_id`](Config::boot_id), the storage cannot be read, the database
    /// does not fit the log, or this program cannot apply the snapshot or an entry after it.
    pub fn new(config: Config, limits: Limits, storage: S, transport: T, machine: M) -> Result<Self, StartError> {
        Self::supervised(config, limits, storage, transport, machine, Supervision::new(M::check_command))
    }

    /// Like [`new`](Self::new), with the same errors.
    #[doc(hidden)]
    pub fn supervised(
        config: Config,
        limits: Limits,
        storage: S,
        transport: T,
        machine: M,
        supervision: Supervision,
    ) -> Result<Self, StartError> {
        let boot_id = config.boot_id.ok_or(ConfigError::NoBootId)?;
        let versions = checked_versions(&machine)?;
        decoding::check_configurations(supervision.check_command, &storage, versions)?;

        let config = Config { was_deleted: supervision.was_deleted, ..config };
        let node = Node::new(node_config(config, &limits, &storage, &transport, &machine), storage)?;
        let mut effects = Effects::new(boot_id);
        let (machine, sizes) = Machine::load(&node, machine, &limits, supervision, &mut effects)?;
        members::check_initial_member(&node)?;
        check_initial_version(&node, versions)?;

        let state = LoadedState {
            is_durable: machine.facts().is_durable,
            check_command: machine.facts().check_command,
            versions,
            snapshot_bytes: sizes.snapshot_bytes,
            applied_bytes: sizes.applied_bytes,
        };
        let snapshots = Snapshots::new(limits, &node.storage().snapshot_meta()?, state);
        let writes = Writes::new(node.id(), boot_id, limits, state.check_command, versions);
        let mut replica = Self {
            machine,
            clients: Clients { are_watching: true, ..Clients::default() },
            callers: Callers::default(),
            activity: Activity::new(node.config()),
            stop: Stop::default(),
            clocks: Clocks::new(&node),
            snapshots,
            members: Members::new(&node),
            upgrades: Upgrades::new(versions, limits.compares_states()),
            shares: Shares::new(node.config(), &limits),
            stepper: Stepper::new(&node),
            effects,
            node,
            transport,
            limits,
            writes,
            lag: LagMonitor::default(),
            write_monitor: WriteMonitor::default(),
            reads: Reads::default(),
        };
        replica.members.set_initial_peers(&replica.node, &mut replica.transport);
        Ok(replica)
    }
}

/// Returns the configuration with which a [`Replica`] runs its node. `machine` is in its initial state.
///
/// It adds *shared settings*: values that must be equal on all servers, which otherwise refuse each other.
fn node_config(
    mut config: Config,
    limits: &Limits,
    storage: &impl Storage,
    transport: &impl Transport,
    machine: &impl StateMachine,
) -> Config {
    config.addresses.extend(transport.address().map(|address| (config.id, address)));

    // The entries that a compaction keeps for lagging followers must not exceed the interval between two snapshots.
    config.tail_bytes = config.tail_bytes.min(limits.snapshot_every_bytes.unwrap_or(usize::MAX));

    // Only the first half of the digest (32 hex digits) is compared. The second half may differ between releases.
    config.shared_settings.set("initial state", format_args!("{:.32}", machine.digest()));
    if let Some(every) = limits.state_digest_every.filter(|every| *every > 0) {
        config.shared_settings.set("state digest interval", every);
    }

    // Servers compare the hashes of their logs, so their storages must compute them in the same way. The hash of a
    // fixed entry identifies the method.
    let sample = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
    if let Some(digest) = storage.link(&Digest([0; 32]), &sample) {
        config.shared_settings.set("hash chain of the storage", format_args!("on ({digest:.8})"));
    }
    config
}

/// Returns the versions that the state machine supports. Fails if there is none.
fn checked_versions(machine: &impl StateMachine) -> Result<Versions, ConfigError> {
    let versions = machine.versions();
    if (1..=versions.newest).contains(&versions.oldest) { Ok(versions) } else { Err(ConfigError::Versions) }
}

/// Checks that this release supports the version with which a new cluster would begin.
fn check_initial_version(node: &Node<impl Storage>, versions: Versions) -> Result<(), ConfigError> {
    // The initial version matters only for a new cluster. A later release need not support it any more.
    if let Some(version) = node.config().initial_version
        && node.is_empty()
        && !versions.contains(version)
    {
        return Err(ConfigError::InitialVersion { version, supported: versions });
    }
    Ok(())
}
