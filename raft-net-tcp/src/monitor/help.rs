//! The help texts of the metrics that the server, its storage and its port record with the crate `metrics`.

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, histogram};

/// Gives the help texts to the recorder that is installed.
pub(super) fn describe_recorded_metrics() {
    for &(name, help) in COUNTERS {
        describe_counter!(name, help);
    }
    for &(name, help) in GAUGES {
        describe_gauge!(name, help);
    }
    for &(name, help) in HISTOGRAMS {
        describe_histogram!(name, help);
    }
}

/// Registers the metrics of rare events. A recorder would omit them until their first event, and an alert on their rate
/// would miss that event.
pub(super) fn register_rare_events() {
    counter!("raft_server_leader_changes_seen_total").increment(0);
    counter!("raft_server_proposals_failed_total").increment(0);
    counter!("raft_disk_repairs_total").increment(0);
    counter!("raft_disk_resets_total").increment(0);
    drop(histogram!("raft_disk_wal_fsync_duration_seconds"));
    drop(histogram!("raft_disk_snapshot_fsync_duration_seconds"));
}

const COUNTERS: &[(&str, &str)] = &[
    ("raft_disk_repairs_total", "Repairs of damaged files since the start."),
    ("raft_disk_resets_total", "Losses of the log since the start: resets, and rejoins with an empty disk."),
    ("raft_network_peer_sent_failures_total", "Messages to a server that were dropped."),
    ("raft_server_leader_changes_seen_total", "Terms in which this server has had a leader, since the start."),
    ("raft_server_proposals_failed_total", "Writes that have failed since the start."),
];

const GAUGES: &[(&str, &str)] = &[
    ("raft_disk_is_full", "1 if this disk has no space for writes that add data."),
    ("raft_disks_lost", "The members that have lost their disks."),
    ("raft_follower_has_responded", "1 if the follower has responded to this leader within an election timeout."),
    ("raft_follower_lag", "The entries of this leader that the follower lacks."),
    ("raft_growth_is_refused", "1 if writes that add data are refused."),
    ("raft_host_led_groups", "The groups that this host leads."),
    ("raft_host_open_groups", "The groups that are open on this host."),
    ("raft_host_unready_groups", "The groups that are not ready on this host."),
    ("raft_log_durable_index", "The index of the last entry that is durable on this disk."),
    ("raft_log_last_index", "The index of the last entry in the log."),
    ("raft_network_client_connections", "Open connections of clients to the port of the servers."),
    ("raft_network_peer_clock_offset_seconds", "The difference between the clock of a server and this one."),
    ("raft_server_has_leader", "1 if this server has a leader."),
    ("raft_server_is_halted", "1 if this server has halted after a fault."),
    ("raft_server_is_leader", "1 if this server is the leader."),
    ("raft_server_is_ready", "1 if this server is a member, has a leader, has caught up and takes part in writes."),
    ("raft_server_proposals_applied_total", "The index of the last applied entry."),
    ("raft_server_proposals_committed_total", "The index of the last committed entry."),
    ("raft_server_term", "The current term."),
    ("raft_server_uncommitted_bytes", "The size of the entries that this leader has not committed yet."),
    ("raft_snapshot_index", "The index of the last entry that the snapshot covers."),
    ("raft_state_bytes", "The size of the state, as the quota counts it."),
    ("raft_state_quota_bytes", "The size of the state from which writes that add data are refused."),
    ("raft_tls_expiry_timestamp_seconds", "The Unix time at which a certificate or its authority expires."),
    ("raft_voters", "The members that vote."),
];

const HISTOGRAMS: &[(&str, &str)] = &[
    ("raft_disk_snapshot_fsync_duration_seconds", "The duration of a sync of a snapshot."),
    ("raft_disk_wal_fsync_duration_seconds", "The duration of a sync of the log."),
    ("raft_network_peer_round_trip_time_seconds", "The round-trip time to a server."),
    ("raft_server_commit_duration_seconds", "The time from the append of an entry to its commit."),
];
