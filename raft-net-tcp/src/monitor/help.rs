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
    ("raft_disk_repairs_total", "The number of times this server has repaired damaged files."),
    ("raft_disk_resets_total", "The number of times this server has reset its log or rejoined with an empty disk."),
    ("raft_network_peer_sent_failures_total", "Messages to the peer that were dropped."),
    ("raft_server_leader_changes_seen_total", "The number of terms in which this server has had a leader."),
    ("raft_server_proposals_failed_total", "Writes that timed out, found the server unavailable or were abandoned."),
];

const GAUGES: &[(&str, &str)] = &[
    ("raft_disk_is_full", "1 if this server's disk has no room for writes that add data."),
    ("raft_disks_lost", "The number of members that have lost their disks."),
    ("raft_follower_has_responded", "1 if the follower has responded to this leader within an election timeout."),
    ("raft_follower_lag", "How many of this leader's entries the follower is missing."),
    ("raft_growth_is_refused", "1 if writes that add data are being refused, for any reason."),
    ("raft_host_led_groups", "The number of groups that this host leads."),
    ("raft_host_missing_groups", "The number of groups that count this host as a member, but that it doesn't have."),
    ("raft_host_open_groups", "The number of groups that are open on this host."),
    ("raft_host_unready_groups", "The number of groups on this host that aren't ready."),
    ("raft_log_durable_index", "The index of the last entry that is durable on this server's disk."),
    ("raft_log_last_index", "The index of the last entry in the log."),
    ("raft_network_client_connections", "Open client connections on the Raft port."),
    ("raft_network_peer_clock_offset_seconds", "How far ahead the peer's clock is (negative if it's behind)."),
    ("raft_server_has_leader", "1 if this server has a leader."),
    ("raft_server_is_halted", "1 if this server has halted after a fault."),
    ("raft_server_is_leader", "1 if this server is the leader."),
    ("raft_server_is_ready", "1 if this server is a member, has a leader, has caught up and takes part in writes."),
    ("raft_server_proposals_applied_total", "The index of the last applied entry."),
    ("raft_server_proposals_committed_total", "The index of the last committed entry."),
    ("raft_server_term", "The current term."),
    ("raft_server_uncommitted_bytes", "The total size of the entries that this leader hasn't committed yet."),
    ("raft_snapshot_index", "The index of the last entry that the snapshot covers."),
    ("raft_state_bytes", "The size of the state, as counted towards the quota."),
    ("raft_state_quota_bytes", "The state size at which writes that add data are refused."),
    ("raft_tls_expiry_timestamp_seconds", "The Unix time at which a certificate or its CA expires."),
    ("raft_voters", "The number of voting members."),
];

const HISTOGRAMS: &[(&str, &str)] = &[
    ("raft_disk_snapshot_fsync_duration_seconds", "How long it takes to sync a snapshot to disk."),
    ("raft_disk_wal_fsync_duration_seconds", "How long it takes to sync the log to disk."),
    ("raft_network_peer_round_trip_time_seconds", "The round-trip time to the peer."),
    ("raft_server_commit_duration_seconds", "The time from appending an entry to committing it."),
];
