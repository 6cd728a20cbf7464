//! Decides at each tick whether a request has a reason to wait, for the deadline in `liveness.rs`.
//!
//! The cluster is *healthy* if it has a leader, its links lose nothing, and no fault affects a running server. Some
//! servers may be *absent*, which means down, halted or without their data. Reads and writes on the other members must
//! still end, but a [`ClusterRequest`] may wait, because a change can need any server.
//!
//! Many plans have slow disks or tiny limits, with which a healthy cluster can take minutes to work off a backlog. In
//! those plans, a tick only counts if no disk is syncing and all members have applied the entries that the leader had
//! at the previous tick that counted. In a fast plan, every tick counts unless a member is far behind.

use raft_core::replica::ClusterRequest;
use raft_core::status::SnapshotProgress;
use raft_core::{Configuration, LogIndex, StateMachine, Storage};

use super::World;
use super::clocks::CORRECT_SPEED;
use super::liveness::{RequestKind, Wait};
use super::server::{ServerProcess, SimServer};
use crate::report::Failure;
use crate::time::Time;

/// The state that the world keeps between two ticks.
#[derive(Debug, Default)]
pub(super) struct HealthMonitor {
    next_tick: Time,
    /// The entry that all members must have applied before the next tick counts.
    awaited: LogIndex,
}

/// The observations about one process, as of the last tick.
#[derive(Debug, Default)]
pub(super) struct ProcessHealth {
    was_member: bool,
    /// Whether the process was a member and has applied its own removal. It must then refuse its clients.
    has_left: bool,
    snapshot: Option<SnapshotProgress>,
    /// Whether a snapshot that a request waits for has advanced since the last tick. A large one may take any time.
    has_snapshot_advanced: bool,
}

impl<S: Storage> World<'_, S> {
    /// Advances the deadlines of all requests, at most once per tick. Call this after each event.
    pub(super) fn check_deadlines(&mut self) -> Result<(), Failure> {
        if self.now < self.health.next_tick {
            return Ok(());
        }
        self.health.next_tick = self.now + self.plan.shape.tick;

        let wait = self.tick_health();
        let members = self.leader_node().map(|leader| leader.configuration().clone());
        // A change may have to wait while an old disk of a member still responds to the leader.
        let is_complete = !self.servers.iter().any(is_absent) && self.old_machine.is_none() && self.rolling.is_none();
        let newest_version = self.newest_common_version();
        // The groups on a host take turns to write their snapshots.
        let shares_host = self.plan.shape.groups() > 1;
        let leader = self.leader();
        let is_in_order = self.plan.shape.network.in_order;

        for server in &mut self.servers.0 {
            let is_served = members.as_ref().is_some_and(|members| is_member(server, members)) && !is_absent(server);
            observe(server);
            let Some(process) = &mut server.process else { continue };
            let ProcessHealth { has_left, has_snapshot_advanced, .. } = process.health;
            let must_end = |kind: &RequestKind| match kind {
                RequestKind::StopCheck | RequestKind::Init => true,
                RequestKind::Write | RequestKind::FencedWrite | RequestKind::RemoteRead if has_left => true,
                // The leader drops a forwarded batch that overtakes another one, so reordering acts like a loss.
                RequestKind::Write | RequestKind::FencedWrite | RequestKind::Stop => {
                    is_served && (is_in_order || leader == Some(server.id))
                }
                RequestKind::Read | RequestKind::RemoteRead => is_served,
                // A dry run waits for the snapshot in progress.
                RequestKind::DryRun => is_served && !has_snapshot_advanced,
                RequestKind::Snapshot => is_served && !has_snapshot_advanced && !shares_host,
                // An activation waits until all servers are upgraded.
                RequestKind::Change(ClusterRequest::Activate { version }) if *version > newest_version => false,
                RequestKind::Change(_) => is_served && is_complete,
            };
            process.open.tick(|kind| if must_end(kind) { wait } else { Wait::Restarts })?;
        }
        Ok(())
    }

    /// Returns how this tick affects the requests that have no particular reason to wait.
    fn tick_health(&mut self) -> Wait {
        let Some(leader) = self.leader_node().filter(|_| self.is_free_of_faults()) else { return Wait::Restarts };
        let last_index = leader.storage().last_index();
        // A new leader's log may be shorter.
        let awaited = self.health.awaited.min(last_index);
        let present = self.servers.iter().filter(|server| !is_absent(server));
        let members = present.filter(|server| leader.configuration().is_member(server.id));
        let applied = members.filter_map(SimServer::replica).map(|replica| replica.node().last_applied()).min();
        let lag = awaited.0.saturating_sub(applied.unwrap_or(awaited).0);
        // A sync that began on a slow disk stays slow after the fault has ended.
        let is_syncing = self.servers.iter().filter_map(|server| server.process.as_ref()).any(|it| it.is_syncing);
        let is_busy = if self.plan.is_fast() { lag > FAST_LAG_MAX } else { lag > 0 || is_syncing };
        if is_busy {
            return Wait::Pauses;
        }
        self.health.awaited = last_index;
        Wait::Counts
    }

    pub(super) fn is_free_of_faults(&self) -> bool {
        let works = |server: &SimServer<S>| {
            let Some(process) = &server.process else { return true };
            let has_good_disk =
                server.slowness == 1 && server.stalls == 0 && process.replica.node().storage().has_free_space();
            let hangs = self.phase.has_faults() && self.now < process.machine_hangs_until;
            let has_good_machine = !hangs && !server.is_altered;
            has_good_disk && has_good_machine && server.clock == CORRECT_SPEED && !server.is_paused()
        };
        self.hosts.network().is_reliable() && self.disaster.is_none() && self.servers.iter().all(works)
    }

    /// The newest version that all running servers support.
    fn newest_common_version(&self) -> u32 {
        let machines = self.servers.iter().filter_map(|server| server.process.as_ref()?.machine());
        machines.map(|machine| machine.versions().newest).min().unwrap_or_default()
    }
}

fn is_absent<S: Storage>(server: &SimServer<S>) -> bool {
    server.is_lost || server.replica().is_none_or(|replica| replica.node().is_halted())
}

/// Whether this configuration has the server as a member with its current disk.
fn is_member<S>(server: &SimServer<S>, members: &Configuration) -> bool {
    members.is_member(server.id) && members.incarnation(server.id) == server.incarnation
}

/// Updates the server's [`ProcessHealth`].
fn observe<S: Storage>(server: &mut SimServer<S>) {
    let is_member = server.replica().is_some_and(|replica| is_member(server, replica.node().configuration()));
    let Some(ServerProcess { replica, open, health, .. }) = &mut server.process else { return };
    let node = replica.node();
    let is_removed = !node.configuration().is_member(server.id) && node.configuration_index() <= node.last_applied();
    health.was_member |= is_member;
    health.has_left = health.was_member && is_removed;

    let snapshot = if open.may_await_snapshot() { replica.status().snapshot_progress } else { None };
    health.has_snapshot_advanced = snapshot != health.snapshot;
    health.snapshot = snapshot;
}

/// The number of entries by which a member may lag in a fast plan while ticks still count. Even with one entry per round
/// trip, it catches up within about one election timeout.
const FAST_LAG_MAX: u64 = 100;
