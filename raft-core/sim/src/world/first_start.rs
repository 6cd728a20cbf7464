//! The first start of a cluster: lost disks, an operator who follows the servers' advice, and the checks of the founding
//! (invariant 31).
//!
//! A founder may lose its disk at any moment before the first commit, and restarts with its original options. That has
//! one of three outcomes:
//!
//! ```text
//!   the cluster is founded with the new disk
//!   the cluster is founded with the lost disk ──> the server rejoins
//!   the founding is stuck ──> the servers advise deleting all directories ──> the operator does, and they begin again
//! ```
//!
//! On a host, the loss is a forced delete. The founder then creates the group again, or opens it if the delete has left a
//! mark.

use std::collections::BTreeMap;

use raft_core::error::InitRefusal;
use raft_core::internals::{DiskVisit, EmptyServer};
use raft_core::storage::{Incarnation, LineageId, Write, WriteId, WriteOp};
use raft_core::{LogIndex, NodeId, Storage};

use super::{World, WorldEvent};
use crate::oracle::check;
use crate::plan::{FirstStart, number_of};
use crate::report::Failure;
use crate::time::Time;
use crate::trace::TraceEvent;

/// The promises and disk losses of the first start.
#[derive(Debug, Default)]
pub(super) struct FoundingHistory {
    /// The durable promise of each disk, also of a lost one.
    promises: BTreeMap<Incarnation, LineageId>,
    /// The founder that has lost a disk, until the outcome is known.
    lost: Option<NodeId>,
    /// Whether a server has advised deleting the directories since that loss.
    is_advised: bool,
    pub(super) is_init_called: bool,
}

impl FoundingHistory {
    pub(super) const fn has_loss(&self) -> bool {
        self.lost.is_some()
    }

    pub(super) fn has_promised(&self, disk: Incarnation) -> bool {
        self.promises.contains_key(&disk)
    }
}

impl<S: Storage> World<'_, S> {
    /// Whether the servers began empty, and have committed nothing yet.
    pub(super) fn is_founding(&self) -> bool {
        self.oracle.committed() == LogIndex(0) && self.plan.shape.first_start != FirstStart::UnrecordedDisk
    }

    /// Whether a cluster could begin although this founder loses its disk now: the others are a quorum.
    pub(super) fn may_lose_founding_disk(&self, id: NodeId) -> bool {
        let shape = &self.plan.shape;
        let is_founder = number_of(id) <= shape.voters && (shape.hosting.is_none() || shape.creates_groups());
        self.is_founding() && is_founder && shape.voters >= 3 && self.founding.lost.is_none_or(|lost| lost == id)
    }

    /// Gives a stopped founder an empty disk.
    pub(super) fn lose_founding_disk(&mut self, id: NodeId) -> Result<(), Failure> {
        if self.plan.shape.creates_groups() {
            self.force_delete_founder(id)?;
        }
        self.wipe_founder(id);
        if self.founding.lost.replace(id).is_none() {
            self.queue.push(self.now + CHECK_INTERVAL, WorldEvent::FirstStart);
        }
        *self.faults.entry("lost disk in the first start").or_default() += 1;
        Ok(())
    }

    fn wipe_founder(&mut self, id: NodeId) {
        let is_initial_member = self.plan.shape.is_initial_member(id);
        self.change(id, |server| {
            server.replace_disk();
            server.is_initial_member = is_initial_member;
        });
        self.oracle.wiped(id);
        self.record(|| TraceEvent::Fault { words: format!("server {id} has an empty disk") });
    }

    /// Looks for the outcome of a loss during the first start, and acts on it.
    pub(super) fn watch_first_start(&mut self) {
        let Some(id) = self.founding.lost else { return };
        let is_empty =
            |id| self.servers.get(id).and_then(|it| it.replica()).is_some_and(|it| it.status().last_index.0 == 0);
        if self.founding.is_advised && self.plan.shape.first_servers(self.plan.shape.voters).all(is_empty) {
            return self.begin_again();
        }
        // A request from before the loss may still remove the server, which then doesn't rejoin.
        let leader = self.leader_node().filter(|_| !self.has_open_request());
        let settled = leader.filter(|leader| leader.configuration_index() <= leader.commit_index());
        let Some(members) = settled.map(|leader| leader.configuration()) else {
            return self.queue.push(self.now + CHECK_INTERVAL, WorldEvent::FirstStart);
        };

        let is_recorded = self.servers.get(id).is_some_and(|server| members.incarnation(id) == server.incarnation);
        let is_voter = members.is_voter(id);
        self.founding.lost = None;
        if is_recorded {
            self.change(id, |server| server.is_lost = false);
        } else if is_voter {
            self.operator.unattended = Some(id);
            self.operator.was_voter = true;
        }
    }

    /// Stops all servers, deletes their directories, and starts them again.
    fn begin_again(&mut self) {
        for id in self.plan.shape.servers() {
            self.restart(id, Time::millis(20));
            self.wipe_founder(id);
            self.hosts.host(id).erase(self.group, false);
            self.change(id, |server| server.is_lost = false);
        }
        self.close_connections(|_| false);
        self.oracle.forget_past();
        self.founding.lost = None;
        self.founding.is_advised = false;
        *self.faults.entry("first start begun again").or_default() += 1;
    }

    /// Checks a reason that server `id` has given for not founding a cluster. It may only advise deleting directories
    /// if every founder has reported to it as empty.
    pub(super) fn check_advice(&mut self, id: NodeId, refusal: InitRefusal) -> Result<(), Failure> {
        if !matches!(refusal, InitRefusal::OtherPromise(_) | InitRefusal::OtherLineage(_)) {
            return Ok(());
        }
        self.founding.is_advised |= self.founding.lost.is_some();
        let Some(process) = self.servers.process_mut(id) else { return Ok(()) };
        let mut founders = self.plan.shape.first_servers(self.plan.shape.voters);
        let unheard = founders.find(|founder| *founder != id && !process.reported_empty.contains(founder));
        check(unheard.is_none(), "founding", || {
            format!("server {id} advises deleting directories without a report from server {unheard:?}")
        })
    }

    /// Checks the promise of a server after an input: a disk makes only one, and only while it has no lineage.
    pub(super) fn check_promise(&mut self, id: NodeId) -> Result<(), Failure> {
        let (Some(server), Some((written, durable))) = (self.servers.get(id), self.oracle.hard_states(id)) else {
            return Ok(());
        };
        if let Some(promise) = durable.promise() {
            self.founding.promises.entry(server.incarnation).or_insert(promise);
        }
        let Some(promise) = written.promise() else { return Ok(()) };
        let has_lineage = server.replica().is_some_and(|it| it.node().lineage().is_known());
        // A reset server gets its lineage from its marker, and writes it with its first step.
        check(!has_lineage || server.rejoins.is_some(), "founding", || {
            format!("server {id} stores its lineage as a promise")
        })?;
        let first = self.founding.promises.get(&server.incarnation).copied().unwrap_or(promise);
        check(first == promise, "founding", || format!("server {id} promises {promise} after {first}"))
    }

    /// Checks the first entry that server `id` has written: it has all listed servers, and each of its disks has durably
    /// promised it.
    pub(super) fn check_founded(&self, id: NodeId) -> Result<(), Failure> {
        let Some(node) = self.servers.get(id).and_then(|server| Some(server.replica()?.node())) else { return Ok(()) };
        let shape = &self.plan.shape;
        let members = node.configuration();
        let has_all = members.voters().iter().copied().eq(shape.first_servers(shape.voters));
        check(has_all, "founding", || format!("server {id} founds a cluster of only {members}"))?;
        check(!shape.begins_with_init || self.founding.is_init_called, "founding", || {
            format!("server {id} founds a cluster with a server that waits for init")
        })?;
        members.voters().iter().try_for_each(|voter| {
            let promise = self.founding.promises.get(&members.incarnation(*voter));
            check(promise == Some(&node.lineage()), "founding", || {
                format!(
                    "server {id} founds {}, but the disk of server {voter} has promised {promise:?}",
                    node.lineage()
                )
            })
        })
    }

    /// Checks that a founder which lists only itself stays the only voter.
    pub(super) fn check_sole_founder(&self, id: NodeId) -> Result<(), Failure> {
        let Some(replica) = self.servers.get(id).and_then(|server| server.replica()) else { return Ok(()) };
        let members = replica.node().configuration();
        check(!self.lists_only_itself(id) || members.voters() == [id], "founding", || {
            format!("server {id} would found a cluster of its own after a loss, but has the voters {members}")
        })
    }

    /// Whether this server runs with the options of a cluster that consists of it alone.
    pub(super) fn lists_only_itself(&self, id: NodeId) -> bool {
        self.plan.shape.first_start == FirstStart::ListsOnlyItself
            && self.servers.get(id).is_some_and(|server| server.is_initial_member)
    }

    /// Follows the advice of a refusal to grow: restarts the only voter with the option to join.
    pub(super) fn restart_to_join(&mut self, id: NodeId) {
        if self.lists_only_itself(id) && self.phase.has_faults() {
            self.restart(id, Time::millis(20));
            self.change(id, |server| {
                server.is_initial_member = false;
                server.list.forget_last_run();
            });
        }
    }

    /// In a shared directory, lets server `id` make the promises of stopped founders, if a majority responds to it.
    pub(super) fn stand_in(&mut self, id: NodeId) -> Result<(), Failure> {
        if self.plan.shape.first_start != FirstStart::SharedDirectory {
            return Ok(());
        }
        let Some(process) = self.servers.process_mut(id).filter(|process| process.held.is_none()) else {
            return Ok(());
        };
        let Some(founding) = process.replica.node().stalled_founding() else { return Ok(()) };
        // A simulated disk exists from the beginning.
        let visit = |id, visit: DiskVisit<'_>| self.visit_disk(id, visit).ok_or(());
        let Ok(proposal) = founding.stand_in(|_| true, visit) else { return Ok(()) };
        if let Some(process) = self.servers.process_mut(id) {
            process.replica.stand_in(proposal);
        }
        self.schedule_poll(id);
        self.after_input(id)
    }

    /// Opens the disk of a stopped server, does the work of the `visit`, and returns its report. `None` if
    /// the server runs, or if the disk has a log or a fault.
    fn visit_disk(&mut self, id: NodeId, visit: DiskVisit<'_>) -> Option<EmptyServer> {
        let server = self.servers.get(id).filter(|server| server.disk_fails_until.is_none() && !self.is_open(id))?;
        let disk = server.incarnation;
        let mut storage = self.open_storage(id).ok()?;
        let listed = storage.snapshot_meta().ok()?.configuration.voters().to_vec();
        let mut stored = storage.hard_state().ok()?;
        let is_empty = storage.last_index() == LogIndex(0);
        let report = EmptyServer::new(id, disk, stored, listed.clone()).ok().filter(|_| is_empty);
        if let DiskVisit::Promise(proposal) = visit
            && let Some(promise) = report.and_then(|report| proposal.promise_of(&report))
        {
            storage.write(Write { id: WriteId(1), op: WriteOp::HardState(promise) }).ok()?;
            self.oracle.changed_offline(id);
            *self.faults.entry("promise by a stand-in").or_default() += 1;
            stored = promise;
        }
        self.close_storage(id, storage);
        self.founding.promises.extend(stored.promise().map(|promise| (disk, promise)));
        EmptyServer::new(id, disk, stored, listed).ok().filter(|_| is_empty)
    }
}

/// The time between two looks of the operator.
const CHECK_INTERVAL: Time = Time::millis(50);
