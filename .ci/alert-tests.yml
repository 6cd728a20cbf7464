# Tests of the alerts: .ci/full deployment. A series has one value per minute. Each check lists all alerts that fire.
rule_files: [../docs/deploy/alerts.yml]
tests:
  - name: a healthy cluster raises no alert
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'up{job="raft"}', values: 1x90}
      - {series: 'raft_server_is_leader{instance="1"}', values: 1x90}
      - {series: 'raft_server_is_leader{instance="2"}', values: 0x90}
      - {series: 'raft_voters{instance="1"}', values: 3x90}
      - {series: 'raft_server_is_ready', values: 1x90}
      - {series: 'raft_server_is_halted', values: 0x90}
      - {series: 'raft_follower_has_responded{peer="2"}', values: 1x90}
      - {series: 'raft_follower_has_responded{peer="4"}', values: NaN NaN NaN NaN}
      - {series: 'raft_disk_repairs_total', values: 0x90}
      - {series: 'raft_disk_resets_total', values: 0x90}
    promql_expr_test:
      - {eval_time: 3m, expr: &firing 'count by (alertname) (ALERTS{alertstate="firing"})', exp_samples: []}
      - {eval_time: 20m, expr: *firing, exp_samples: []}

  - name: a dead voter that is no target is reported, also across a change of the leader
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_follower_has_responded{instance="1", peer="3"}', values: 1 0 0 NaN NaN}
      - {series: 'raft_follower_has_responded{instance="2", peer="3"}', values: _ _ _ 0 1}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing, exp_samples: []}
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="MemberSilent"}', value: 1}
      - eval_time: 3m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="MemberSilent"}', value: 1}
      - {eval_time: 4m, expr: *firing, exp_samples: []}

  - name: a lost disk is only reported if the server does not become a voter again
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_server_is_leader', values: 1x90}
      - {series: 'raft_disks_lost', values: 1x6 0x20}
      - {series: 'raft_voters', values: 2x20 3}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="DiskLost"}', value: 1}
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="OnlyTwoVoters"}', value: 1}
      - {eval_time: 21m, expr: *firing, exp_samples: []}

  - name: repairs and resets are reported for an hour, also those before the first scrape
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_disk_repairs_total', values: 1x90}
      - {series: 'raft_disk_resets_total', values: 0x9 1x80}
    promql_expr_test:
      - eval_time: 1m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="FilesRepaired"}', value: 1}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="FilesRepaired"}', value: 1}
          - {labels: '{alertname="ServerReset"}', value: 1}
      - eval_time: 65m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="ServerReset"}', value: 1}
      - {eval_time: 75m, expr: *firing, exp_samples: []}

  - name: a reset at each start is reported each time
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_disk_resets_total', values: 1x90}
      - {series: 'process_start_time_seconds', values: 0x79 4800x10}
    promql_expr_test:
      - {eval_time: 75m, expr: *firing, exp_samples: []}
      - eval_time: 85m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="ServerReset"}', value: 1}

  - name: the leader commits nothing
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x9}
      - {series: 'raft_server_is_leader', values: 1x9}
      - {series: 'raft_server_is_ready', values: 0x9}
    promql_expr_test:
      - eval_time: 1m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="LeaderNotReady"}', value: 1}

  - name: the majority fails, and then the last server
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 0x6 stale}
      - {series: 'raft_server_is_ready', values: 0x6 stale}
      - {series: 'up{job="raft"}', values: 0x6 stale}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="NoLeader"}', value: 1}
          - {labels: '{alertname="ServerDown"}', value: 1}
          - {labels: '{alertname="ServerNotReady"}', value: 1}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="NoLeader"}', value: 1}

  - name: two leaders are only reported if both stay
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_server_is_leader{instance="1"}', values: 1x9}
      - {series: 'raft_server_is_leader{instance="2"}', values: 1x9}
    promql_expr_test:
      - {eval_time: 1m, expr: *firing, exp_samples: []}
      - eval_time: 2m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="SeveralLeaders"}', value: 1}

  - name: the store fills up
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_state_bytes', values: 90x20}
      - {series: 'raft_state_quota_bytes', values: 100x20}
      - {series: 'raft_growth_is_refused', values: 0x6 1x9}
      - {series: 'raft_store_history_lost_early_total', values: 0x6 1x9}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="QuotaNearlyReached"}', value: 1}
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="QuotaNearlyReached"}', value: 1}
          - {labels: '{alertname="WritesRefused"}', value: 1}
          - {labels: '{alertname="HistoryTooShort"}', value: 1}

  - name: machines have faults
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_server_is_halted', values: 1x20}
      - {series: 'raft_follower_lag', values: 20000x20}
      - {series: 'raft_network_peer_clock_offset_seconds', values: -2x20}
      - {series: 'raft_disk_wal_fsync_duration_seconds_bucket{le="0.128"}', values: 0x20}
      - {series: 'raft_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}', values: 0+10x20}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="ServerHalted"}', value: 1}
          - {labels: '{alertname="FollowerBehind"}', value: 1}
          - {labels: '{alertname="ClockDiffers"}', value: 1}
          - {labels: '{alertname="SlowDisk"}', value: 1}

  - name: a certificate expires in a week and five minutes
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_tls_expiry_timestamp_seconds', values: 605100x9}
    promql_expr_test:
      - {eval_time: 4m, expr: *firing, exp_samples: []}
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="CertificateExpires"}', value: 1}

  - name: an election per minute is frequent, but a rolling restart and the groups of a host are not
    interval: 1m
    input_series:
      - {series: 'raft_server_has_leader', values: 1x90}
      - {series: 'raft_server_leader_changes_seen_total{instance="1"}', values: 1x20 2 1 2 3x20 4+1x20}
      - {series: 'raft_server_leader_changes_seen_total{instance="2"}', values: 0+16x60}
      - {series: 'raft_host_open_groups{instance="2"}', values: 100x60}
    promql_expr_test:
      - {eval_time: 30m, expr: *firing, exp_samples: []}
      - eval_time: 55m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="FrequentElections"}', value: 1}
