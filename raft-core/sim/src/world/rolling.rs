//! A script replaces the disks of all voters, and waits only for their readiness, as a rollout in Kubernetes does.
//!
//! ```text
//!   all members are ready ──> the next voter gets an empty disk, and rejoins ──> all members are ready ──> ...
//!   ──> all servers restart, some on their old disks ──> those restart on their newest disks
//! ```
//!
//! If a server is ready too early, the next loss ends the quorum. Old disks return if volumes were mounted at the wrong
//! path. They may leave no quorum either, so only safety is checked while they run.

use std::cell::RefCell;
use std::mem::{replace, swap, take};
use std::rc::Rc;

use raft_core::status::Readiness;
use raft_core::storage::Incarnation;
use raft_core::{NodeId, Storage};
use rand::seq::SliceRandom as _;

use super::machine::Journal;
use super::{World, WorldEvent};
use crate::simulation::DiskWithStorage;
use crate::time::{Time, between, chance};
use crate::trace::TraceEvent;

/// A rolling replacement in progress. The operator makes no other change meanwhile.
pub(super) struct RollingReplacement<S> {
    members: Vec<NodeId>,
    /// The voters that still have their first disks.
    remaining: Vec<NodeId>,
    /// The disks that are not in their servers: the old ones, or while those run, the newest ones.
    spare_disks: Vec<SpareDisk<S>>,
    are_old_disks_running: bool,
    /// How long the old disks run.
    lasts: Time,
}

/// A disk that was taken out of its server.
struct SpareDisk<S> {
    server: NodeId,
    incarnation: Incarnation,
    device: DiskWithStorage<S>,
    database: Rc<RefCell<Journal>>,
}

impl<S: Storage> World<'_, S> {
    /// Returns `false` if the fault is skipped, because the cluster would not tolerate the loss of a disk now.
    pub(super) fn begin_rolling_replacement(&mut self, leader: NodeId, lasts: Time) -> bool {
        // The checks of an old machine assume that the member's disk is newer than its own.
        if !self.may_lose_disk(leader) || self.old_machine.is_some() {
            return false;
        }
        let Some(current) = self.agreed_members() else { return false };
        let members = current.members();
        let mut remaining = current.voters().to_vec();
        remaining.shuffle(&mut self.fault_rng);
        self.rolling = Some(RollingReplacement {
            members,
            remaining,
            spare_disks: Vec::new(),
            are_old_disks_running: false,
            lasts,
        });
        self.queue.push(self.now, WorldEvent::Rolling);
        true
    }

    /// Takes the next step, if all members are ready.
    pub(super) fn continue_rolling_replacement(&mut self) {
        let Some(rolling) = &mut self.rolling else { return };
        if rolling.are_old_disks_running {
            return self.end_rolling_replacement();
        }
        let is_ready = |id: &NodeId| {
            let responding = self.servers.get(*id).filter(|server| !server.is_paused());
            responding.and_then(|server| server.replica()).is_some_and(|it| it.readiness() == Readiness::Ready)
        };
        let mut pause = PROBE_INTERVAL;
        if rolling.members.iter().all(is_ready) {
            if let Some(id) = rolling.remaining.pop() {
                self.take_out_disk(id);
            } else {
                pause = rolling.lasts;
                rolling.are_old_disks_running = true;
                rolling.spare_disks.retain(|_| chance(&mut self.fault_rng, RETURN_PERMILLE));
                self.plan.shape.servers().for_each(|id| self.restart_soon(id));
                self.swap_disks();
                *self.faults.entry("return of old disks").or_default() += 1;
            }
        }
        self.queue.push(self.now + pause, WorldEvent::Rolling);
    }

    /// Stops the script, and puts the newest disks back. A rejoin that has begun continues.
    pub(super) fn end_rolling_replacement(&mut self) {
        if self.rolling.as_ref().is_some_and(|rolling| rolling.are_old_disks_running) {
            self.swap_disks();
        }
        self.rolling = None;
    }

    pub(super) fn runs_on_old_disk(&self, id: NodeId) -> bool {
        let rolling = self.rolling.as_ref().filter(|rolling| rolling.are_old_disks_running);
        rolling.is_some_and(|rolling| rolling.spare_disks.iter().any(|disk| disk.server == id))
    }

    /// Restarts a voter with an empty disk, and keeps its old one.
    fn take_out_disk(&mut self, id: NodeId) {
        self.restart_soon(id);
        let (Some(server), Some(rolling)) = (self.servers.get_mut(id), &mut self.rolling) else { return };
        let device = replace(&mut server.device, (self.simulation.disk)(format!("the disk of server {id}")));
        let database = take(&mut server.database);
        rolling.spare_disks.push(SpareDisk { server: id, incarnation: server.incarnation, device, database });
        server.replace_disk();
        self.oracle.wiped(id);
        self.operator.unattended = Some(id);
        self.operator.was_voter = true;
        self.record(|| TraceEvent::Fault { words: format!("server {id} has an empty disk") });
    }

    /// Restarts each server that has a spare disk on that one.
    fn swap_disks(&mut self) {
        let Some(mut rolling) = self.rolling.take() else { return };
        for spare in &mut rolling.spare_disks {
            let SpareDisk { server: id, incarnation, .. } = *spare;
            self.restart_soon(id);
            let Some(server) = self.servers.get_mut(id) else { continue };
            // The faults of this disk have ended while it was out of its server.
            spare.device.disk.repair();
            spare.database.borrow_mut().fails_after = None;
            swap(&mut server.incarnation, &mut spare.incarnation);
            swap(&mut server.device, &mut spare.device);
            swap(&mut server.database, &mut spare.database);
            server.list.forget_history();
            self.oracle.disk_returned(id, incarnation);
            self.record(|| TraceEvent::Fault { words: format!("server {id} has disk {} again", incarnation.0) });
        }
        self.rolling = Some(rolling);
    }

    fn restart_soon(&mut self, id: NodeId) {
        let down = between(&mut self.fault_rng, Time::millis(1), Time::millis(300));
        self.restart(id, down);
    }
}

/// The time between two probes of readiness. It is the shortest tick, so the script acts at almost the first moment.
const PROBE_INTERVAL: Time = Time::millis(10);

/// The probability that an old disk returns. With three voters, a minority, a majority and all of them are common.
const RETURN_PERMILLE: u32 = 600;
