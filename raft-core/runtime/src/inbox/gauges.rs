//! Records the status of a group as gauges, on which the alerts in `docs/deploy/alerts.yml` depend.
//!
//! A client thread does this periodically (`availability.rs`). If the event loop did, it could hang and leave the
//! server reported as ready.
//!
//! A recorder of metrics cannot forget a gauge. So one that no longer applies, such as the lag of a removed follower,
//! gets the value NaN, which meets the condition of no alert.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metrics::{Label, gauge};
use raft_core::NodeId;
use raft_core::status::{MemberRole, Readiness, RoleName, Status};

use super::host::HostKind;
use super::{ServerState, Shared};
use crate::error::ServerError;
use crate::options::RaftOptions;

/// The state from which the gauges of a group were last set.
#[derive(Default)]
pub(super) struct Recorded {
    status: Option<Arc<Option<Status>>>,
    is_available: bool,
    /// The gauges that have a value.
    gauges: BTreeSet<GaugeId>,
}

/// The name of a gauge, and the follower that it describes.
type GaugeId = (&'static str, Option<NodeId>);

impl Shared {
    /// Sets the gauges of this group from its last published status.
    pub(crate) fn record_gauges(&self) {
        let is_available = self.refusal().is_none();
        // The status is read under this lock, so that an older one never replaces a newer one.
        let mut recorded = self.gauges.lock();
        let published = self.status.borrow().clone();
        let is_same = recorded.status.as_ref().is_some_and(|status| Arc::ptr_eq(status, &published));
        let values = match &*published {
            // An idle group publishes no new status, and so costs almost nothing.
            Some(_) if is_same && recorded.is_available == is_available => return,
            Some(status) => of_status(status, is_available, &self.options),
            None => without_status(&self.state.borrow()),
        };

        // These gauges had a value last time, and no longer apply.
        for id in recorded.gauges.iter().filter(|id| !values.contains_key(id)) {
            self.set_gauge(*id, f64::NAN);
        }
        for (id, value) in &values {
            self.set_gauge(*id, *value as f64);
        }
        *recorded = Recorded { status: Some(published), is_available, gauges: values.into_keys().collect() };
    }

    /// Sets one gauge, with labels for its group and its follower where they are needed.
    fn set_gauge(&self, (name, peer): GaugeId, value: f64) {
        let mut labels = Vec::new();
        if self.host.kind == HostKind::ManyGroups {
            labels.push(Label::new("group", self.options.group.to_string()));
        }
        labels.extend(peer.map(|peer| Label::new("peer", peer.to_string())));
        gauge!(name, labels).set(value);
    }
}

/// Returns the gauges of a group that has a status.
fn of_status(status: &Status, is_available: bool, options: &RaftOptions) -> BTreeMap<GaugeId, u64> {
    let is_halted = status.fault.is_some() || status.readiness == Readiness::Halted;
    let members_with = |role| status.members.iter().filter(|member| member.role == role).count() as u64;
    let always = [
        (HAS_LEADER, status.leader.is_some().into()),
        (IS_READY, (status.readiness == Readiness::Ready && is_available).into()),
        (IS_HALTED, is_halted.into()),
        ("raft_server_is_leader", (status.role == RoleName::Leader).into()),
        ("raft_server_term", status.term.0),
        ("raft_server_proposals_committed_total", status.commit_index.0),
        ("raft_server_proposals_applied_total", status.last_applied.0),
        ("raft_server_uncommitted_bytes", status.uncommitted_bytes as u64),
        ("raft_log_last_index", status.last_index.0),
        ("raft_log_durable_index", status.persisted_index.0),
        ("raft_snapshot_index", status.snapshot_index.0),
        ("raft_disk_is_full", (!status.has_free_space).into()),
        ("raft_disks_lost", members_with(MemberRole::Replaced)),
        ("raft_voters", members_with(MemberRole::Voter)),
        ("raft_growth_is_refused", status.growth_refusal.is_some().into()),
    ];
    let mut values = BTreeMap::from(always.map(|(name, value)| ((name, None), value)));

    if let Some(bytes) = status.state_bytes {
        values.insert(("raft_state_bytes", None), bytes);
    }
    if let Some(bytes) = options.limits.max_state_bytes {
        values.insert(("raft_state_quota_bytes", None), bytes);
    }
    for (follower, silence) in &status.since_response {
        let has_responded = silence.is_some_and(|silence| silence <= options.election_timeout);
        values.insert(("raft_follower_has_responded", Some(*follower)), has_responded.into());
    }
    for (follower, progress) in &status.followers {
        // The lag, in entries, is unknown until the follower has responded.
        let lag = progress.known_match_index().map(|index| status.last_index.0.saturating_sub(index.0));
        if let Some(lag) = lag {
            values.insert(("raft_follower_lag", Some(*follower)), lag);
        }
    }
    values
}

/// Returns the gauges of a group that starts, is being repaired, or has stopped.
fn without_status(state: &ServerState) -> BTreeMap<GaugeId, u64> {
    let is_halted = match state {
        // A planned end is no reason for an alert.
        ServerState::Stopped(ServerError::ShutDown | ServerError::Removed | ServerError::Replaced) => {
            return BTreeMap::new();
        }
        state => matches!(state, ServerState::Halted(_) | ServerState::Stopped(_)),
    };
    [((HAS_LEADER, None), 0), ((IS_READY, None), 0), ((IS_HALTED, None), is_halted.into())].into()
}

const HAS_LEADER: &str = "raft_server_has_leader";
const IS_READY: &str = "raft_server_is_ready";
const IS_HALTED: &str = "raft_server_is_halted";
