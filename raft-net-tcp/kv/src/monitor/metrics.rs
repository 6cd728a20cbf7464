//! The text for Prometheus.

use metrics::{counter, histogram};
use raft_core::NodeId;
use raft_core::status::{MemberRole, Readiness, RoleName, Status};
use raft_kv::store::StoreStatus;
use raft_net_tcp::ServerStatus;

pub(super) fn of_status(
    status: &ServerStatus,
    raft: &Status,
    store: Option<StoreStatus>,
    quota: Option<u64>,
) -> String {
    let mut text = String::new();
    let mut add = |name: &str, kind: &str, help: &str, values: Vec<(String, u64)>| {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        text.extend(values.iter().map(|(labels, value)| format!("{name}{labels} {value}\n")));
    };
    let one = |value: u64| vec![(String::new(), value)];
    add("raft_server_has_leader", "gauge", "1 if there is a leader.", one(status.leader.is_some().into()));
    let is_leader = status.role == RoleName::Leader;
    add("raft_server_is_leader", "gauge", "1 if this server leads.", one(is_leader.into()));
    add("raft_server_is_halted", "gauge", "1 if a fault has stopped this server.", one(status.fault.is_some().into()));
    add("raft_server_term", "counter", "The current term.", one(status.term.0));
    add("raft_server_proposals_committed_total", "counter", "The last committed block.", one(status.commit_index.0));
    add("raft_server_proposals_applied_total", "counter", "The last applied block.", one(status.last_applied.0));
    let commands = one(status.applied_commands);
    add("raft_server_commands_applied_total", "counter", "Applied commands since the start.", commands);
    let is_ready = one((raft.readiness == Readiness::Ready).into());
    add("raft_server_is_ready", "gauge", "1 if this server has a leader and has caught up.", is_ready);
    add("raft_snapshot_index", "counter", "The last block of the snapshot.", one(raft.snapshot_index.0));
    let uncommitted = one(raft.uncommitted_bytes as u64);
    add("raft_server_uncommitted_bytes", "gauge", "On a leader: proposals that are not committed.", uncommitted);
    if let Status { state_bytes: Some(bytes), growth_refusal, .. } = raft {
        add("raft_state_bytes", "gauge", "The memory of the keys and values.", one(*bytes));
        add("raft_state_quota_bytes", "gauge", "This server's quota for it.", quota.map(one).unwrap_or_default());
        let is_refused = one(growth_refusal.is_some().into());
        add("raft_growth_is_refused", "gauge", "1 if writes that add data are refused.", is_refused);
    }
    if let Some(StoreStatus { revision, history_bytes, revisions_lost_early, .. }) = store {
        add("raft_store_revision", "counter", "The revision of the last change.", one(revision));
        add("raft_store_history_bytes", "gauge", "The memory of the history.", one(history_bytes));
        let lost = one(revisions_lost_early);
        add("raft_store_history_lost_early_total", "counter", "Revisions that were removed for lack of space.", lost);
    }
    add("raft_log_last_index", "counter", "The last block in the log.", one(status.last_index.0));
    add("raft_log_durable_index", "counter", "The last durable block.", one(status.persisted_index.0));
    let is_full = !status.has_free_space;
    add("raft_disk_is_full", "gauge", "1 if writes are refused for lack of space.", one(is_full.into()));
    add(
        "raft_disks_lost",
        "gauge",
        "Known members that have lost their disks.",
        one(status.members.iter().filter(|member| member.role == MemberRole::Replaced).count() as u64),
    );
    let label = |id: &NodeId| format!("{{peer=\"{id}\"}}");
    let responded = status.followers.iter().map(|(id, match_index)| (label(id), match_index.is_some().into()));
    add(
        "raft_follower_has_responded",
        "gauge",
        "On a leader: 1 if a follower has responded to it.",
        responded.collect(),
    );
    let lag = status.followers.iter().filter_map(|(id, match_index)| {
        match_index.map(|index| (label(id), status.last_index.0.saturating_sub(index.0)))
    });
    add("raft_follower_lag", "gauge", "On a leader: blocks that a follower lacks, if it has responded.", lag.collect());
    let peers = status.members.iter().filter(|member| member.id != status.id);
    let active = peers.map(|member| (label(&member.id), status.connected.contains(&member.id).into()));
    add("raft_network_active_peers", "gauge", "1 if the member is connected.", active.collect());
    let sent =
        status.sent.iter().map(|((id, kind), count)| (format!("{{peer=\"{id}\",kind=\"{}\"}}", kind.name()), *count));
    add("raft_network_peer_sent_messages_total", "counter", "Messages sent to a server.", sent.collect());
    text
}

/// A recorder would omit these metrics until their first event, and an alert on their rate would miss that event.
pub(super) fn register_rare_events() {
    counter!("raft_server_leader_changes_seen_total").increment(0);
    counter!("raft_server_proposals_failed_total").increment(0);
    drop(histogram!("raft_disk_wal_fsync_duration_seconds"));
    drop(histogram!("raft_disk_snapshot_fsync_duration_seconds"));
}

/// Repeats some metrics under the names and labels that the alerts for etcd use.
pub(super) fn with_names_of_etcd(text: &str) -> String {
    let copies = NAMES_IN_ETCD.iter().flat_map(|(ours, theirs)| {
        let lines = text.split_inclusive('\n').filter(move |line| line.contains(ours));
        lines.map(move |line| line.replace(ours, theirs).replace("{peer=", "{To="))
    });
    [text.to_owned()].into_iter().chain(copies).collect()
}

/// None of our names here may be a part of the name of another metric.
const NAMES_IN_ETCD: [(&str, &str); 13] = [
    ("raft_server_has_leader", "etcd_server_has_leader"),
    ("raft_server_is_leader", "etcd_server_is_leader"),
    ("raft_server_leader_changes_seen_total", "etcd_server_leader_changes_seen_total"),
    ("raft_server_proposals_committed_total", "etcd_server_proposals_committed_total"),
    ("raft_server_proposals_applied_total", "etcd_server_proposals_applied_total"),
    ("raft_server_proposals_failed_total", "etcd_server_proposals_failed_total"),
    ("raft_network_peer_round_trip_time_seconds", "etcd_network_peer_round_trip_time_seconds"),
    ("raft_network_peer_sent_failures_total", "etcd_network_peer_sent_failures_total"),
    ("raft_disk_wal_fsync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("raft_disk_snapshot_fsync_duration_seconds", "etcd_disk_backend_commit_duration_seconds"),
    ("raft_state_quota_bytes", "etcd_server_quota_backend_bytes"),
    ("raft_state_bytes", "etcd_mvcc_db_total_size_in_bytes"),
    ("raft_state_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"),
];
