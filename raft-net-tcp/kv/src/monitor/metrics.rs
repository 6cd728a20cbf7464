//! Formats metrics as text for Prometheus, for the path `/metrics` of the monitor.
//!
//! The runtime records most metrics itself, with the crate `metrics`. This file adds those that come from the status of
//! the server and of the store. It also repeats some under etcd's names, so that alerts for etcd work unchanged.

use metrics::{describe_gauge, gauge};
use raft_core::NodeId;
use raft_kv::store::StoreStatus;
use raft_net_tcp::ServerStatus;

/// Returns the metrics that the runtime does not record. `store` has the status of the store and the number of its
/// leases, or is `None` if the state machine could not be read.
pub(super) fn of_status(status: &ServerStatus, store: Option<(StoreStatus, usize)>) -> String {
    let mut text = String::new();
    // Appends one metric. Each of its values comes with its labels.
    let mut add = |name: &str, kind: &str, help: &str, values: Vec<(String, u64)>| {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        text.extend(values.iter().map(|(labels, value)| format!("{name}{labels} {value}\n")));
    };
    let one = |value: u64| vec![(String::new(), value)];

    let release = status.details.iter().map(|details| (format!("{{release=\"{}\"}}", details.release), 1));
    add("raft_server_info", "gauge", "Always 1. The label shows this server's release.", release.collect());
    let commands = one(status.applied_commands);
    add("raft_server_commands_applied_total", "counter", "The number of commands applied.", commands);

    if let Some((StoreStatus { revision, keys, history_bytes, revisions_lost_early, .. }, leases)) = store {
        add("raft_store_keys", "gauge", "The number of keys.", one(keys));
        add("raft_store_leases", "gauge", "The number of leases.", one(leases as u64));
        add("raft_store_revision", "counter", "The revision of the last change.", one(revision));
        add("raft_store_history_bytes", "gauge", "The memory used by the history.", one(history_bytes));
        let lost = one(revisions_lost_early);
        add("raft_store_history_lost_early_total", "counter", "Revisions dropped early for lack of space.", lost);
    }

    let label = |id: &NodeId| format!("{{peer=\"{id}\"}}");
    let peers = status.members.iter().filter(|member| member.id != status.id);
    let active = peers.map(|member| (label(&member.id), status.connected.contains(&member.id).into()));
    add("raft_network_active_peers", "gauge", "1 if the peer is connected.", active.collect());
    let sent =
        status.sent.iter().map(|((id, kind), count)| (format!("{{peer=\"{id}\",kind=\"{}\"}}", kind.name()), *count));
    add("raft_network_peer_sent_messages_total", "counter", "Messages sent to the peer.", sent.collect());
    text
}

/// Gives the help texts of the store's gauges to the recorder that is installed.
pub(super) fn describe_recorded_metrics() {
    describe_gauge!("raft_network_etcd_connections", "Open connections to the etcd port.");
    describe_gauge!("raft_network_redis_connections", "Open connections to the Redis port.");
    describe_gauge!("raft_store_watches", "Open watches on this server, including those used to wait for locks.");
    // A recorder would omit it until the first watch.
    gauge!("raft_store_watches").increment(0);
}

/// Returns `text`, followed by copies of some metrics under the names and labels that the alerts for etcd use.
pub(super) fn with_names_of_etcd(text: &str) -> String {
    let copies = NAMES_IN_ETCD.iter().flat_map(|(ours, theirs)| {
        let lines = text.split_inclusive('\n').filter(move |line| line.contains(ours));
        lines.map(move |line| line.replace(ours, theirs).replace("{peer=", "{To="))
    });
    [text.to_owned()].into_iter().chain(copies).collect()
}

/// Pairs of our name and etcd's. Lines are selected by substring, so none of our names here may be a part of the name
/// of another metric.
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
