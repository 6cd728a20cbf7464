//! The start of a replica: it checks its configuration and its log, and loads the state.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use super::activity::Activity;
use super::apply::applier::Applier;
use super::apply::backup::Backups;
use super::apply::comparison::Comparisons;
use super::apply::decoding::LogFindings;
use super::apply::digests::OwnDigests;
use super::apply::panics::Panics;
use super::apply::stall::TaskTimer;
use super::apply::{database, decoding};
use super::callers::Callers;
use super::clocks::Clocks;
use super::disk::growth::Growth;
use super::effects::Effects;
use super::members::{self, Members};
use super::pipelining::Pipeline;
use super::readiness::{LagMonitor, WriteMonitor};
use super::reads::Reads;
use super::shares::Shares;
use super::snapshot::compaction::Compaction;
use super::stepper::Stepper;
use super::stop::Stop;
use super::upgrades::Upgrades;
use super::writes::CatchUp;
use super::writes::forwarded::ForwardedWrites;
use super::writes::open_batch::OpenBatch;
use super::writes::own::OwnWrites;
use super::{ApplyState, Clients, Limits, Replica, StateAccess};
use crate::node::Node;
use crate::traits::state_machine::{CheckCommand, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::config::Config;
use crate::types::entry::skip::{ApplyStep, MachinePanic};
use crate::types::error::{ConfigError, StartError};
use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload, Term};

/// The facts that a replica gets from the program that supervises it, rather than from a user.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Supervision {
    /// Replaces [`StateMachine::check_command`], which a wrapper around a `dyn StateMachine` cannot forward.
    pub check_command: CheckCommand,
    /// The panic that has ended the previous run. The replica stops before its entry, and awaits an operator's decision.
    pub panic: Option<MachinePanic>,
    /// A step that the operator has decided to skip if it panics. An error of the database counts as a panic there,
    /// because the server cannot tell by itself whether the step or the disk has caused it.
    pub skip: Option<ApplyStep>,
    /// Whether an operator has deleted an earlier storage of this server. An empty storage is then no accident, so the
    /// server waits to be added instead of rejoining.
    pub was_deleted: bool,
    /// The last entry that an earlier run has applied. Callers may have seen that state, and must not read an older one.
    pub applied: LogIndex,
}

impl Supervision {
    /// Returns the facts for a first run.
    #[must_use]
    pub const fn new(check_command: CheckCommand) -> Self {
        Self { check_command, panic: None, skip: None, was_deleted: false, applied: LogIndex(0) }
    }
}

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
        Supervision { check_command, panic, skip, was_deleted, applied }: Supervision,
    ) -> Result<Self, StartError> {
        let own_writes = OwnWrites::new(config.id, config.boot_id.ok_or(ConfigError::NoBootId)?, &limits);
        let versions = checked_versions(&machine)?;
        decoding::check_configurations(check_command, &storage, versions)?;

        let config = node_config(Config { was_deleted, ..config }, &limits, &storage, &transport, &machine);
        let node = Node::new(config, storage)?;
        let mut applier = Applier::new(machine, check_command, skip);
        let (stored, snapshot_bytes) = database::load_state(&node, &mut applier)?;
        let mut panics = Panics::new(panic, skip);
        // An entry that this program cannot apply must stop it now, before it votes or writes anything. The same pass
        // finds the operators' decisions to skip a step.
        let (storage, state) = (node.storage(), stored.apply_state.clone());
        let findings =
            decoding::check_log(check_command, storage, stored.index, state, versions, |entry| panics.record(entry))?;
        members::check_initial_member(&node)?;
        check_initial_version(&node, versions)?;
        let recorded_at_start = prepare_replay_check(&node, &limits, &mut applier, stored.index, &findings)?;

        let compaction = Compaction::new(&node.storage().snapshot_meta()?, snapshot_bytes, stored.applied_bytes);
        let mut replica = Self {
            recorded_at_start,
            last_recovery: findings.last_recovery,
            readable_at: applied,
            stored: (stored.index, stored.term),
            apply_state: stored.apply_state,
            panics,
            ..Self::from_parts(node, transport, applier, limits, own_writes, compaction)
        };
        replica.update_digest_progress();
        replica.set_initial_peers();
        replica.await_replay();
        Ok(replica)
    }

    /// Returns a replica that has found nothing in its log.
    fn from_parts(
        node: Node<S>,
        transport: T,
        applier: Applier<M>,
        limits: Limits,
        own_writes: OwnWrites,
        compaction: Compaction,
    ) -> Self {
        Self {
            recorded_at_start: Default::default(),
            last_recovery: LogIndex(0),
            readable_at: LogIndex(0),
            announced_access: StateAccess::Starting,
            comparisons: Comparisons::default(),
            stored: Default::default(),
            apply_state: ApplyState::new(),
            next_task_at: Duration::ZERO,
            clients: Clients { are_watching: true, ..Clients::default() },
            callers: Callers::default(),
            batch: OpenBatch::default(),
            activity: Activity::new(node.config()),
            stop: Stop::default(),
            clocks: Clocks::new(&node),
            compaction,
            members: Members::new(&node),
            upgrades: Upgrades::default(),
            shares: Shares::new(node.config(), &limits),
            stepper: Stepper::new(&node),
            effects: Effects::new(node.config().boot_id.unwrap_or_default()),
            node,
            transport,
            facts: applier.facts,
            applier: Some(applier),
            waiting_work: VecDeque::new(),
            task_timer: TaskTimer::default(),
            panics: Panics::default(),
            dry_runs: Vec::new(),
            backups: Backups::default(),
            limits,
            own_writes,
            forwarded_writes: ForwardedWrites::default(),
            decode_tasks: VecDeque::new(),
            decoding_bytes: 0,
            has_backlog: false,
            pipeline: Pipeline::default(),
            catch_up: CatchUp::Unknown,
            lag: LagMonitor::default(),
            write_monitor: WriteMonitor::default(),
            reads: Reads::default(),
            transferred_when_full: false,
            is_dropping_data: false,
            growth: Growth::default(),
            snapshot: None,
            discard_tasks: Vec::new(),
            snapshot_tasks: 0,
            snapshot_attempts: 0,
            restored_bytes: 0,
            is_snapshot_requested: false,
        }
    }
}

/// Makes the state machine check its replay against the last digests in the log. The state is that after the entry
/// `loaded`. Returns the index and the term of the last entry that will be checked, or zeros if there is none.
fn prepare_replay_check<S: Storage, M: StateMachine>(
    node: &Node<S>,
    limits: &Limits,
    applier: &mut Applier<M>,
    loaded: LogIndex,
    findings: &LogFindings,
) -> Result<(LogIndex, Term), StartError> {
    let mut last_checked = (LogIndex(0), Term(0));
    if !limits.compares_states() {
        return Ok(last_checked);
    }
    let digests = applier.digests.insert(OwnDigests::new(loaded, node.log().last().index, findings.disputed));
    // During an upgrade, the last digest may cover only the commands. The last one that also covers the state is then
    // checked as well.
    for digest_entry in findings.last_whole_digest.into_iter().chain(findings.last_digest) {
        digests.expect(digest_entry);
        last_checked = (digest_entry.index, node.storage().term(digest_entry.index)?);
    }
    Ok(last_checked)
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
