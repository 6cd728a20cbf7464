//! A server restarts from an old copy of its disk, and must not make the cluster lose an entry that a reachable server
//! knows to be committed.
//!
//! ```text
//!   a copy is taken ──> the cluster goes on ──> the server stops, and the copy is restored ──> the server starts
//! ```
//!
//! The other servers either keep running or suffer a power cut. The copy either overwrites the files or consists of new
//! ones, which the storage may be able to tell.
//!
//! The restored server is *informed* once a greeting has named an entry at least as new as the last one that was
//! committed before the restore. If it has asked all voters and has waited for as long as it has to, and still isn't
//! informed, `docs/reference/limits.md` allows a loss. The world then takes the copy away again, as a lost disk. So any
//! loss that the oracle finds is a bug.

use std::collections::BTreeSet;

use raft_core::error::StorageError;
use raft_core::message::Body;
use raft_core::storage::{HardState, Incarnation};
use raft_core::{LogIndex, Message, NodeId, Storage, Term};

use super::recovery::Backup;
use super::server::ServerInput;
use super::{World, WorldEvent};
use crate::report::Failure;
use crate::time::{Time, between, chance};
use crate::trace::TraceEvent;

/// A copy of one server's disk.
pub(super) struct DiskCopy {
    server: NodeId,
    incarnation: Incarnation,
    /// The entry of its newest configuration, or 1 for an empty log, whose list leads to the first configuration.
    configuration_index: LogIndex,
    hard_state: HardState,
    log: Backup,
}

/// A server that runs on an old copy, and hasn't caught up yet.
#[derive(Debug)]
pub(super) struct RestoredServer {
    id: NodeId,
    /// The last entry that was committed before the restore.
    committed: (Term, LogIndex),
    /// The other voters.
    voters: Vec<NodeId>,
    /// Whether the storage can tell that it is a copy, so that the server must wait for all voters.
    is_recognizable: bool,
    process: RestoredProcess,
}

/// The ticks and greetings that the restored server has exchanged since its last start.
#[derive(Debug, Default)]
struct RestoredProcess {
    boot_id: u64,
    ticks: u32,
    /// The ticks since it knows its cluster. A copy from before `init` has nobody to ask until then.
    ticks_with_lineage: u32,
    asked: BTreeSet<NodeId>,
    greeted_by: BTreeSet<NodeId>,
    is_informed: bool,
}

impl<S: Storage> World<'_, S> {
    /// Stops a server for a moment to copy its disk, and queues the restore. Returns `false` if the fault is skipped.
    pub(super) fn copy_disk(&mut self, id: NodeId, age: Time) -> bool {
        let shape = &self.plan.shape;
        // The copy has no database. A host's power cut would hit other groups.
        let is_supported = (self.simulation.machine)().durable().is_none() && shape.hosting.is_none();
        let is_sound = self.servers.get(id).is_some_and(|server| server.disk_fails_until.is_none() && !server.is_lost);
        if !is_supported || !is_sound || self.disk_copy.is_some() || self.disaster.is_some() {
            return false;
        }
        self.restart(id, Time::millis(1));
        let Ok(storage) = self.open_storage(id) else { return false };
        self.disk_copy = DiskCopy::read(id, &storage).ok();
        self.close_storage(id, storage);
        self.queue.push(self.now + age, WorldEvent::RestoreCopy);
        true
    }

    /// Restores the copy, unless that could lose something that no server can detect.
    pub(super) fn restore_copy(&mut self) -> Result<(), Failure> {
        let Some(copy) = self.disk_copy.take() else { return Ok(()) };
        let id = copy.server;
        let Some(mut restored) = self.plan_restore(&copy) else { return Ok(()) };

        let has_power_cut = !self.may_restore_under_leader(id) || chance(&mut self.fault_rng, 400);
        if has_power_cut {
            self.cut_power();
        } else {
            self.restart(id, Time::millis(1));
            self.drop_messages_from(id);
        }

        self.change(id, |server| {
            server.device.disk.wipe();
            server.repair();
            server.list.forget_history();
            server.is_lost = true;
        });
        self.oracle.wiped(id);
        self.write_offline(id, copy.log.writes(copy.hard_state)).map_err(|error| {
            Failure::new("recovery", format!("the copy of server {id} cannot be restored: {error}"))
        })?;
        if chance(&mut self.fault_rng, 400) {
            self.change(id, |server| restored.is_recognizable = server.device.disk.copy_files());
        }
        self.restored = Some(restored);
        *self.faults.entry("restored copy").or_default() += 1;
        let when = if has_power_cut { "after a power cut" } else { "while the others run" };
        self.record(|| TraceEvent::Fault { words: format!("{when}, server {id} has its old copy") });
        Ok(())
    }

    /// Whether the leader is another server, and holds no acknowledgement of this one with which it could still commit
    /// an entry. No server could tell that such an entry is missing.
    fn may_restore_under_leader(&self, id: NodeId) -> bool {
        let Some(status) = self.leader_node().map(|leader| leader.status()) else { return false };
        status.followers.iter().any(|(follower, it)| *follower == id && it.match_index() <= status.commit_index)
    }

    /// Restarts all servers, after the leader has had time to record its commit index.
    fn cut_power(&mut self) {
        if let Some(leader) = self.leader() {
            if let Some(process) = self.servers.process_mut(leader) {
                let commit_index = process.replica.node().commit_index();
                process.replica.storage_mut().seal(commit_index);
            }
            self.sync(leader);
        }
        let election = self.plan.shape.tick.times(self.plan.shape.election_ticks.into());
        for server in self.plan.shape.servers() {
            let down = between(&mut self.fault_rng, Time::millis(1), election.times(2));
            self.restart(server, down);
        }
        self.close_connections(|_| false);
    }

    /// Returns the state of the restored server, or `None` if the copy must not be restored now.
    fn plan_restore(&self, copy: &DiskCopy) -> Option<RestoredServer> {
        let id = copy.server;
        let leader = self.leader_node()?;
        let term = leader.current_term();
        let index = leader.commit_index();
        let is_current = leader.configuration().incarnation(id) == copy.incarnation
            && leader.configuration_index() == copy.configuration_index;
        // The copy forgets its votes too. That only goes unpunished in terms up to one in which an entry is committed.
        let has_committed_in_term = leader.storage().term(index) == Ok(term);
        let is_newest_term = self
            .plan
            .shape
            .servers()
            .all(|server| self.oracle.hard_states(server).is_none_or(|(written, _)| written.current_term <= term));
        let is_tolerated = self.may_lose_disk(id) && self.old_machine.is_none() && self.phase.has_faults();
        if !is_current
            || !has_committed_in_term
            || !is_newest_term
            || !is_tolerated
            || !leader.configuration().is_voter(id)
        {
            return None;
        }
        let voters = leader.configuration().voters().iter().copied().filter(|voter| *voter != id).collect();
        let process = RestoredProcess::default();
        Some(RestoredServer { id, committed: (term, index), voters, is_recognizable: false, process })
    }

    /// Records the voters that the restored server has greeted during the wait after its start. A later question may
    /// follow its vote.
    pub(super) fn watch_restored_output(&mut self, message: &Message) {
        if let Some(restored) = &mut self.restored
            && restored.id == message.from
            && message.body.asks_for_greeting()
            && restored.process.ticks_with_lineage < self.plan.shape.election_ticks
        {
            restored.process.asked.insert(message.to);
        }
    }

    /// Follows an input that a server is about to handle. Returns `false` if the server has lost its copy instead.
    pub(super) fn watch_restored(&mut self, id: NodeId, input: &ServerInput) -> bool {
        let Some(restored) = self.restored.as_mut().filter(|restored| restored.id == id) else { return true };
        let Some((server, replica)) = self.servers.get(id).and_then(|it| Some((it, it.replica()?))) else {
            return true;
        };
        let status = replica.status();
        if status.commit_index.min(status.persisted_index) >= restored.committed.1 {
            self.restored = None;
            self.change(id, |server| server.is_lost = false);
            return true;
        }

        let process = &mut restored.process;
        if process.boot_id != server.boot_id {
            *process = RestoredProcess { boot_id: server.boot_id, ..RestoredProcess::default() };
        }
        match input {
            ServerInput::Tick => {
                process.ticks += 1;
                process.ticks_with_lineage += u32::from(status.lineage.is_known());
            }
            ServerInput::Message(message) if let Body::Greeting(greeting) = &message.body => {
                process.greeted_by.insert(message.from);
                process.is_informed |= greeting.committed >= restored.committed;
            }
            _ => {}
        }
        let has_greeted = |voter| process.greeted_by.contains(voter);
        let has_asked = restored.voters.iter().all(|voter| has_greeted(voter) || process.asked.contains(voter));
        let may_give_up = !restored.is_recognizable && has_asked && process.ticks >= self.plan.shape.election_ticks;
        let has_waited = may_give_up || restored.voters.iter().all(has_greeted);
        if process.is_informed || !has_waited {
            return true;
        }

        self.restored = None;
        self.operator.was_voter = true;
        self.restart(id, Time::millis(20));
        self.replace_disk(id);
        *self.faults.entry("undetectable copy").or_default() += 1;
        false
    }
}

impl DiskCopy {
    fn read(server: NodeId, storage: &impl Storage) -> Result<Self, StorageError> {
        let log = Backup::read(storage)?;
        let newest = storage.configurations()?.pop().map(|(index, _)| index);
        Ok(Self {
            server,
            incarnation: storage.incarnation(),
            configuration_index: newest.unwrap_or(storage.snapshot_meta()?.last_included_index).max(LogIndex(1)),
            hard_state: storage.hard_state()?,
            log,
        })
    }
}
