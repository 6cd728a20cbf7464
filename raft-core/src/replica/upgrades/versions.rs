//! The versions of the state machine that the members support, and the leader's decisions that depend on them.
//!
//! Each release supports a range of versions, and all servers apply entries under the one *active* version. An operator
//! first upgrades every server, and then *activates* the new version with an entry in the log. A member that lacks the
//! active version cannot continue (fault V2). So the leader checks the members before an activation, and checks each
//! server before it adds it.
//!
//! Every cluster message carries the versions of its sender, which the receiver keeps as a *report* for a while. A
//! server that supports a newer version than the active one asks all members regularly. So it can show which of them
//! block an activation, and there are no such messages between upgrades.
//!
//! A report cannot prevent an operator from starting an old release a moment later. That server then stops, and keeps
//! its files.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use super::Upgrades;
use crate::node::Node;
use crate::replica::effects::Effects;
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::entry::batch::Batch;
use crate::types::error::Refusal;
use crate::types::message::cluster_request::{ClusterRequest, Content};
use crate::types::notice::Notice;
use crate::types::version::{PendingUpgrade, Versions};
use crate::types::{Entry, LogIndex, NodeId};

/// The versions that other servers have reported.
#[derive(Debug, Default)]
pub(super) struct VersionReports {
    /// The versions of each server, with the tick at which they were received.
    reports: BTreeMap<NodeId, (Versions, u64)>,
    /// The servers that are to be added, and have not responded, with the ticks of the first and the last question.
    asked: BTreeMap<NodeId, Range<u64>>,
    /// The index of the last activation that this server has appended in its current term as the leader, or 0.
    activation: LogIndex,
    /// The tick of the last change of the leader.
    leader_changed: u64,
}

impl Upgrades {
    /// Returns the version that the leader puts on a batch: the active one.
    ///
    /// The first batch of a new cluster sets the active version. It has the configured or else the newest one, unless a
    /// member is known to lack it.
    pub(in crate::replica) fn version_for_stamp(&self, node: &Node<impl Storage>, state: &ApplyState) -> u32 {
        if state.version() > 0 {
            return state.version();
        }

        let own = self.supported;
        let mut version = node.config().initial_version.unwrap_or(own.newest).min(own.newest);
        for (id, (versions, _)) in &self.versions.reports {
            if node.configuration().is_member(*id) {
                version = version.min(versions.newest);
            }
        }
        // This server must be able to apply the batch itself.
        version.max(own.oldest)
    }

    /// Returns the newer version that this release could activate, and the members that block it, for the status.
    pub(in crate::replica) fn pending_upgrade(
        &self,
        node: &Node<impl Storage>,
        state: &ApplyState,
    ) -> Option<PendingUpgrade> {
        let version = self.supported.newest;
        // Version 0 means that the cluster has no version yet, so there is nothing to upgrade.
        let is_older_active = (1..version).contains(&state.version());
        if !is_older_active {
            return None;
        }

        let mut blocked_by = node.configuration().members();
        blocked_by.retain(|id| self.check_support(node, *id, version).is_err());
        Some(PendingUpgrade { version, blocked_by })
    }

    /// Reacts to a change of the leader: begins a new wait for the reports that are missing, and asks for them.
    pub(in crate::replica) fn on_leader_changed(
        &mut self,
        node: &Node<impl Storage>,
        state: &ApplyState,
        effects: &mut Effects,
    ) {
        self.versions.activation = LogIndex(0);
        self.versions.leader_changed = node.now();
        if self.awaits_versions(node, state) {
            self.ask_for_versions(node, effects);
        }
    }

    /// Drops the report of an unreachable peer if it runs an older release. Writes must not wait for their trial on a
    /// server that has stopped (`writes/trials.rs`).
    pub(in crate::replica) fn forget_older_release(&mut self, peer: NodeId) {
        let own = self.supported;
        self.versions.reports.retain(|id, (versions, _)| *id != peer || versions.newest >= own.newest);
    }

    /// Returns the members that must decode a batch before it enters the log (`writes/trials.rs`).
    ///
    /// Of the members that have reported an older release than this server's, these have the oldest one that still
    /// supports the active version.
    pub(in crate::replica) fn members_with_oldest_release(
        &self,
        node: &Node<impl Storage>,
        state: &ApplyState,
    ) -> Vec<NodeId> {
        if !self.may_activate(state) {
            return Vec::new();
        }

        // A release is identified by the newest version that it supports.
        let older_versions = state.active_version()..self.supported.newest;
        let releases = self.versions.reports.iter().map(|(id, (versions, _))| (*id, versions.newest));
        let older =
            releases.filter(|(id, newest)| older_versions.contains(newest) && node.configuration().is_member(*id));
        let oldest = older.clone().map(|(_, newest)| newest).min();
        older.filter(|(_, newest)| Some(*newest) == oldest).map(|(id, _)| id).collect()
    }

    /// Whether writes wait because a member without a report may run an older release.
    ///
    /// After a start or a partition, this server lacks reports. It waits for them for an election timeout, once it has
    /// a leader.
    pub(in crate::replica) fn awaits_versions(&self, node: &Node<impl Storage>, state: &ApplyState) -> bool {
        let VersionReports { reports, leader_changed, .. } = &self.versions;
        self.may_activate(state)
            && node.now().saturating_sub(*leader_changed) < node.election_timeouts(1)
            && node.configuration().members().iter().any(|id| *id != node.id() && !reports.contains_key(id))
    }

    /// Records the versions in a cluster message. The limit of reports does not apply to members.
    pub(in crate::replica) fn record_versions(&mut self, node: &Node<impl Storage>, from: NodeId, versions: Versions) {
        self.versions.asked.remove(&from);
        let reports = &mut self.versions.reports;
        if reports.len() < REPORTS_MAX || node.configuration().is_member(from) {
            reports.insert(from, (versions, node.now()));
        }
    }

    /// Drops expired reports, and asks for new ones during an upgrade.
    pub(in crate::replica) fn tick(&mut self, node: &Node<impl Storage>, state: &ApplyState, effects: &mut Effects) {
        let now = node.now();
        let lifetime = node.election_timeouts(REPORT_TIMEOUTS);
        self.versions.reports.retain(|_, (_, received)| now.saturating_sub(*received) < lifetime);
        // Without a recent question, the request to add a server has ended. A later request restarts the wait.
        self.versions.asked.retain(|_, asked| now.saturating_sub(asked.end) < lifetime);

        // The first tick after the start asks, and then one per election timeout. While writes wait for a report, every
        // heartbeat does.
        let is_due = self.may_activate(state) && now.saturating_sub(1).is_multiple_of(node.election_timeouts(1));
        if is_due || (self.awaits_versions(node, state) && node.is_heartbeat_due()) {
            self.ask_for_versions(node, effects);
        }
    }

    fn ask_for_versions(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        let id = node.id();
        for to in node.configuration().members().into_iter().filter(|to| *to != id) {
            effects.send_with_address(to, id, Content::AskVersions);
        }
    }

    /// Whether an upgrade is in progress: this release supports several versions, and its newest one is not active yet.
    fn may_activate(&self, state: &ApplyState) -> bool {
        let Versions { oldest, newest } = self.supported;
        newest > state.active_version().max(oldest)
    }

    /// Checks on the leader that all members support `version`, and have the same state. `has_date` is whether
    /// it can stamp an entry.
    pub(in crate::replica) fn check_activation(
        &self,
        node: &Node<impl Storage>,
        version: u32,
        state: &ApplyState,
        has_date: bool,
    ) -> Result<(), Refusal> {
        if version <= state.active_version() {
            return Err(Refusal::Unchanged);
        }
        self.check_no_activation(node, state)?;
        // The leader comes first. If it lacks the version itself, the refusal names it and not a silent member.
        self.check_support(node, node.id(), version)?;
        node.configuration().members().into_iter().try_for_each(|id| self.check_support(node, id, version))?;
        if !node.has_free_space() {
            return Err(Refusal::DiskFull);
        }
        self.check_equal_states(node, version)?;

        // The entry has a date. This refusal makes the origin ask again.
        if !has_date {
            return Err(Refusal::NoCommitInTerm);
        }

        // The node must accept the entry, which is an empty batch. The proposal itself is not empty (`false`).
        let entry_bytes = Entry::counted_bytes_of(&[0; Batch::HEADER_LEN]);
        node.proposal_refusal(false, entry_bytes).map_or(Ok(()), Err)
    }

    /// Records that the next entry of this leader's log activates `version`.
    pub(in crate::replica) fn begin_activation(
        &mut self,
        node: &Node<impl Storage>,
        version: u32,
        effects: &mut Effects,
    ) {
        self.versions.activation = node.log().last().index.next();
        effects.notice(Notice::Activating { version });
    }

    /// Checks on the leader that a new member supports the active version. A server can be added before it runs: at
    /// once with version 1, for which no release is too old, and otherwise after it has not responded for
    /// [`discovery_ticks`](crate::Config::discovery_ticks), in which the transport can connect.
    pub(in crate::replica) fn check_new_member(
        &self,
        node: &Node<impl Storage>,
        id: NodeId,
        state: &ApplyState,
    ) -> Result<(), Refusal> {
        self.check_no_activation(node, state)?;
        let waited = self.versions.asked.get(&id).map(|asked| node.now().saturating_sub(asked.start));
        let is_silent = waited.is_some_and(|ticks| ticks >= node.config().discovery_ticks.into());
        match self.check_support(node, id, state.active_version()) {
            Err(Refusal::UnknownVersions { .. }) if state.active_version() == 1 || is_silent => Ok(()),
            result => result,
        }
    }

    /// Makes sure that the retry of a request finds a new report, if the request was refused for the versions or the
    /// state of a server. Returns the servers that it has asked and that the request adds, with their addresses.
    pub(in crate::replica) fn ask_again(
        &mut self,
        node: &Node<impl Storage>,
        request: &ClusterRequest,
        refusal: Refusal,
        effects: &mut Effects,
    ) -> Vec<(NodeId, String)> {
        let mut newcomers = Vec::new();
        match refusal {
            // The operator may upgrade the new member before its report expires.
            Refusal::UnsupportedVersion { id, .. } if request.address_of_added(id).is_some() => {
                self.versions.reports.remove(&id);
            }
            // The refusal names only the first of the new servers. The waits for all of them must run together.
            Refusal::UnknownVersions { .. } if let ClusterRequest::SetMembers(change) = request => {
                for id in change.voters.iter().chain(&change.learners) {
                    if !node.configuration().is_member(*id) {
                        newcomers.extend(self.ask_for_versions_of(node, *id, request, effects));
                    }
                }
            }
            Refusal::UnknownVersions { id } => newcomers.extend(self.ask_for_versions_of(node, id, request, effects)),
            Refusal::UnknownState { .. } => self.ask_for_whole_digests(node, effects),
            _ => {}
        }
        newcomers
    }

    /// Asks a member, or a server that `request` adds. Returns the latter with its address, which only the request has.
    fn ask_for_versions_of(
        &mut self,
        node: &Node<impl Storage>,
        id: NodeId,
        request: &ClusterRequest,
        effects: &mut Effects,
    ) -> Option<(NodeId, String)> {
        effects.send_with_address(id, node.id(), Content::AskVersions);
        let address = request.address_of_added(id)?;
        // The time of the first question tells `check_new_member` when to stop waiting.
        let now = node.now();
        let asked = &mut self.versions.asked;
        if asked.len() < REPORTS_MAX || asked.contains_key(&id) {
            asked.entry(id).or_insert(now..now).end = now;
        }
        Some((id, address))
    }

    /// Checks that the active version is certain. It is not while the log may have an activation that is not applied
    /// yet.
    fn check_no_activation(&self, node: &Node<impl Storage>, state: &ApplyState) -> Result<(), Refusal> {
        let is_certain = !self.may_activate(state) || node.has_applied_as_leader(self.versions.activation);
        if is_certain { Ok(()) } else { Err(Refusal::ChangeInProgress) }
    }

    /// Checks that server `id` supports `version`, by its last report.
    fn check_support(&self, node: &Node<impl Storage>, id: NodeId, version: u32) -> Result<(), Refusal> {
        let reported = || self.versions.reports.get(&id).map(|(versions, _)| *versions);
        let versions = if id == node.id() { Some(self.supported) } else { reported() };
        let versions = versions.ok_or(Refusal::UnknownVersions { id })?;
        if versions.contains(version) { Ok(()) } else { Err(Refusal::UnsupportedVersion { id, version }) }
    }
}

/// A report is valid for this number of election timeouts. It is renewed once per timeout, so one lost message does not
/// let it expire.
const REPORT_TIMEOUTS: u64 = 3;

/// The limit of reports, and of servers that were asked. Non-members with ever new ids must not fill the memory.
const REPORTS_MAX: usize = 256;
