//! The versions that the members support, and the leader's decisions that depend on them (fault V2).
//!
//! Every cluster message carries the versions of its sender. A server that supports a newer version than the active one asks all
//! members regularly. So it can show which of them block an activation, and there are no such messages between upgrades.
//!
//! A report cannot prevent an operator from starting an old release a moment later. That server then stops, and keeps its files.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::replica::Replica;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::entry::batch::{Batch, Stamp};
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{ClusterRequest, Contact, Content};
use crate::types::notice::Notice;
use crate::types::version::{PendingUpgrade, Versions};
use crate::types::{Entry, LogIndex, NodeId};

#[derive(Debug, Default)]
pub(super) struct VersionReports {
    /// With the tick at which each was received.
    reports: BTreeMap<NodeId, (Versions, u64)>,
    /// The servers that are to be added, and have not responded, with the tick at which each was first asked.
    asked: BTreeMap<NodeId, u64>,
    /// The last activation that this server has appended in its current term as the leader.
    activation: LogIndex,
    /// The tick of the last change of the leader.
    leader_changed: u64,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// At least 1, also before the first batch.
    pub(in crate::replica) fn active_version(&self) -> u32 {
        self.apply_state.version().max(1)
    }

    /// The version with which a new cluster begins: the configured or else the newest one, unless a member is known to lack it.
    pub(in crate::replica) fn version_for_stamp(&self) -> u32 {
        if self.apply_state.version() > 0 {
            return self.apply_state.version();
        }
        let is_member = |id: &NodeId| self.node.configuration().is_member(*id);
        let others = self.members.versions.reports.iter().filter(|(id, _)| is_member(id));
        let own = self.facts.versions;
        let wanted = self.node.config().initial_version.unwrap_or(own.newest);
        others.map(|(_, (versions, _))| versions.newest).fold(wanted.min(own.newest), u32::min).max(own.oldest)
    }

    /// Whether a configured [initial version](crate::Config::initial_version) is not in the log yet. The leader does not wait for
    /// a command to put it there, because a later start may lack the setting.
    pub(in crate::replica) fn lacks_initial_version(&self) -> bool {
        self.apply_state.version() == 0 && self.node.config().initial_version.is_some()
    }

    pub(in crate::replica) fn pending_upgrade(&self) -> Option<PendingUpgrade> {
        let version = self.facts.versions.newest;
        (1..version).contains(&self.apply_state.version()).then(|| {
            let mut blocked_by = self.node.configuration().members();
            blocked_by.retain(|id| self.check_support(*id, version).is_err());
            PendingUpgrade { version, blocked_by }
        })
    }

    pub(in crate::replica) fn renew_version_reports(&mut self) {
        self.members.versions.activation = LogIndex(0);
        self.members.versions.leader_changed = self.node.now();
        if self.awaits_versions() {
            self.ask_for_versions();
        }
    }

    /// Writes must not wait for an older release that has stopped.
    pub(in crate::replica) fn forget_older_release(&mut self, peer: NodeId) {
        let own = self.facts.versions;
        self.members.versions.reports.retain(|id, (versions, _)| *id != peer || versions.newest >= own.newest);
    }

    /// Empty unless a member that responds has an older release than this server, which supports the active version.
    pub(super) fn members_with_oldest_release(&self) -> Vec<NodeId> {
        if !self.may_activate() {
            return Vec::new();
        }
        let older_versions = self.active_version()..self.facts.versions.newest;
        let older = (self.members.versions.reports.iter())
            .map(|(id, (versions, _))| (*id, versions.newest))
            .filter(|(id, newest)| older_versions.contains(newest) && self.node.configuration().is_member(*id));
        let oldest = older.clone().map(|(_, newest)| newest).min();
        older.filter(|(_, newest)| Some(*newest) == oldest).map(|(id, _)| id).collect()
    }

    /// After a start or a partition, this server lacks reports. It waits for them for an election timeout, once it has a leader.
    pub(super) fn awaits_versions(&self) -> bool {
        let VersionReports { reports, leader_changed, .. } = &self.members.versions;
        self.may_activate()
            && self.node.now().saturating_sub(*leader_changed) < self.election_timeouts(1)
            && self.node.configuration().members().iter().any(|id| *id != self.node.id() && !reports.contains_key(id))
    }

    pub(super) fn record_versions(&mut self, from: NodeId, versions: Versions) {
        self.members.versions.asked.remove(&from);
        let reports = &mut self.members.versions.reports;
        if reports.len() < REPORTS_MAX || self.node.configuration().is_member(from) {
            reports.insert(from, (versions, self.node.now()));
        }
    }

    pub(super) fn tick_versions(&mut self) {
        let now = self.node.now();
        let lifetime = self.election_timeouts(REPORT_TIMEOUTS);
        self.members.versions.reports.retain(|_, (_, received)| now.saturating_sub(*received) < lifetime);
        self.members.versions.asked.retain(|_, asked| now.saturating_sub(*asked) < lifetime);
        let is_due = self.may_activate() && now.saturating_sub(1).is_multiple_of(self.election_timeouts(1));
        if is_due || (self.awaits_versions() && self.is_heartbeat_due()) {
            self.ask_for_versions();
        }
    }

    fn ask_for_versions(&mut self) {
        let id = self.node.id();
        for to in self.node.configuration().members().into_iter().filter(|to| *to != id) {
            self.send_cluster_message(to, self.contact(id), Content::AskVersions);
        }
    }

    fn may_activate(&self) -> bool {
        let Versions { oldest, newest } = self.facts.versions;
        newest > self.active_version().max(oldest)
    }

    /// Checks on the leader that all members support `version`.
    pub(super) fn check_activation(&self, version: u32) -> Result<(), Refusal> {
        if version <= self.active_version() {
            return Err(Refusal::Unchanged);
        }
        self.check_no_activation()?;
        self.check_support(self.node.id(), version)?;
        self.node.configuration().members().into_iter().try_for_each(|id| self.check_support(id, version))?;
        if !self.has_free_space() {
            return Err(Refusal::DiskFull);
        }
        self.node.proposal_refusal(false, Entry::counted_bytes_of(&[0; Batch::HEADER_LEN])).map_or(Ok(()), Err)
    }

    pub(super) fn activate(&mut self, version: u32) {
        let stamp = Stamp { version, activates: true, ..self.stamp() };
        self.members.versions.activation = self.node.log().last().index.next();
        self.notice(Notice::Activating { version });
        self.propose([stamp.put_on(Batch::default().into_payload())].into());
    }

    /// Checks on the leader that a new member supports the active version. A server can be added before it runs: at once with
    /// version 1, for which no release is too old, and otherwise after it has not responded for an election timeout.
    pub(super) fn check_new_member(&self, id: NodeId) -> Result<(), Refusal> {
        self.check_no_activation()?;
        let is_overdue = |asked: &u64| self.node.now().saturating_sub(*asked) >= self.election_timeouts(1);
        let is_silent = self.members.versions.asked.get(&id).is_some_and(is_overdue);
        match self.check_support(id, self.active_version()) {
            Err(Refusal::UnknownVersions { .. }) if self.active_version() == 1 || is_silent => Ok(()),
            result => result,
        }
    }

    /// Makes sure that the retry of a request that was refused for the versions of a server finds a new report.
    pub(super) fn ask_again(&mut self, request: &ClusterRequest, refusal: Refusal) {
        match refusal {
            // The operator may upgrade the new member before its report expires.
            Refusal::UnsupportedVersion { id, .. } if request.address_of_added(id).is_some() => {
                self.members.versions.reports.remove(&id);
            }
            Refusal::UnknownVersions { id } => {
                if let Some(address) = request.address_of_added(id) {
                    let contact = Contact { id, address, added_at: LogIndex(0) };
                    self.members.addresses.contacts.insert(&contact, false, self.node.now());
                    if self.members.versions.asked.len() < REPORTS_MAX {
                        self.members.versions.asked.entry(id).or_insert(self.node.now());
                    }
                }
                self.send_cluster_message(id, self.contact(self.node.id()), Content::AskVersions);
            }
            _ => {}
        }
    }

    /// The active version is only certain if the log has no activation that is not applied yet.
    fn check_no_activation(&self) -> Result<(), Refusal> {
        let is_certain = !self.may_activate() || self.has_applied_as_leader(self.members.versions.activation);
        if is_certain { Ok(()) } else { Err(Refusal::ChangeInProgress) }
    }

    fn check_support(&self, id: NodeId, version: u32) -> Result<(), Refusal> {
        let reported = || self.members.versions.reports.get(&id).map(|(versions, _)| *versions);
        let versions = if id == self.node.id() { Some(self.facts.versions) } else { reported() };
        let versions = versions.ok_or(Refusal::UnknownVersions { id })?;
        if versions.contains(version) { Ok(()) } else { Err(Refusal::UnsupportedVersion { id, version }) }
    }
}

/// A report is valid for this number of election timeouts.
const REPORT_TIMEOUTS: u64 = 3;

/// Non-members with ever new ids must not fill the memory.
const REPORTS_MAX: usize = 256;
