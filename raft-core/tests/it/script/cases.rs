//! One test per script.

use std::collections::BTreeSet;
use std::fs;

use super::{folder, run};

macro_rules! scripts {
    ($($name:ident)*) => {
        pub const LISTED: &[&str] = &[$(stringify!($name)),*];

        $(
            #[test]
            fn $name() {
                run(stringify!($name));
            }
        )*
    };
}

scripts! {
    a_candidate_with_a_higher_term_deposes_the_leader_only_once
    a_change_completes_after_its_leader_is_cut_off
    a_lagging_follower_receives_several_appends_at_once
    a_leader_prefers_to_transfer_leadership_to_a_remaining_voter
    a_learner_can_replace_the_only_voter
    a_new_voter_has_an_election_timeout_to_respond
    a_read_of_a_removed_server_fails_after_an_election_timeout
    a_rejected_append_returns_a_hint_that_skips_a_whole_term
    a_removed_server_campaigns_until_its_removal_commits
    a_removed_voter_is_not_needed_for_later_commits
    a_vote_requires_an_up_to_date_log
    an_acknowledgement_of_entries_ends_a_snapshot_transfer
    an_unreachable_follower_is_probed_until_it_responds
    d3_a_node_halts_after_a_failed_write
    diverged_logs_are_detected_by_their_digests
    e10_a_node_that_receives_nothing_does_not_raise_the_term
    e11_a_removed_server_cannot_depose_the_leader
    e12_a_leader_ignores_a_request_to_campaign
    e13_a_leadership_transfer_completes_or_times_out
    e14_a_leader_whose_disk_hangs_steps_down
    e15_a_pause_of_all_disks_causes_no_election
    e1_a_node_keeps_its_vote_when_it_steps_down
    e2_a_vote_is_sent_only_when_it_is_durable
    e3_only_current_voters_in_the_current_term_are_counted
    e4_a_refused_pre_vote_returns_the_term_to_campaign_from
    e5_a_joint_configuration_with_unequal_logs_elects_a_leader
    e6_a_pre_candidate_forgets_its_leader
    e7_late_pre_votes_start_no_second_election
    e8_a_partial_mesh_has_a_stable_leader
    e9_a_leader_that_reaches_only_one_node_steps_down
    installing_a_snapshot_follows_figure_13
    l10_writes_of_replaced_entries_do_not_count
    l11_a_new_learner_of_a_compacted_leader_receives_a_snapshot
    l12_the_count_of_uncommitted_bytes_returns_to_zero
    l13_a_leader_counts_its_own_entries_only_when_durable
    l1_entries_of_earlier_terms_are_not_committed_by_counting_replicas
    l2_a_late_append_does_not_truncate_the_log
    l3_the_commit_index_does_not_pass_the_verified_entries
    l4_an_acknowledgement_covers_only_verified_entries
    l5_a_late_acknowledgement_of_an_earlier_term_does_not_count
    l6_a_late_rejection_does_not_reset_the_progress
    l7_a_follower_that_needs_compacted_entries_receives_a_snapshot
    l8_an_append_from_before_the_snapshot_adds_only_new_entries
    lesson_01_why
    lesson_02_election
    lesson_03_split_vote
    lesson_04_write
    lesson_05_cut_off_leader
    lesson_06_pre_vote
    lesson_07_figure_7
    lesson_08_figure_8_replaced
    lesson_09_figure_8_committed
    lesson_10_members
    lesson_11_three_servers
    lesson_12_five_servers
    lesson_13_two_leaders
    lesson_14_split_the_vote
    lesson_15_lose_an_entry
    lesson_16_get
    m10_a_node_with_a_new_disk_does_not_count_as_a_voter
    m1_a_new_leader_commits_an_entry_before_it_changes_members
    m2_a_configuration_is_active_while_its_entry_is_in_the_log
    m3_a_joint_configuration_is_left_exactly_once
    m4_only_one_membership_change_at_a_time_is_accepted
    m5_a_promoted_learner_votes_before_it_knows_of_its_promotion
    m6_a_learner_neither_campaigns_nor_counts
    m7_a_removed_leader_commits_its_removal_and_transfers_leadership
    m8_a_snapshot_has_the_configuration_of_its_last_entry
    m9_a_snapshot_replaces_the_active_configuration
    malformed_messages_are_rejected
    new_voters_first_catch_up_as_learners
    one_membership_change_can_add_remove_and_demote_nodes
    playground
    pre_votes_are_refused_while_the_leader_is_alive
    r1_a_new_leader_serves_reads_after_its_first_commit
    r1_a_request_waits_for_the_first_commit_of_its_leader
    r2_a_request_confirms_its_leader_for_no_other_read
    r2_only_responses_to_the_current_round_confirm_a_read
    r3_a_deposed_leader_and_a_stale_follower_serve_no_read
    r3_a_read_waits_for_the_confirmation_and_for_the_state_machine
    r3_a_request_must_confirm_both_halves_of_a_joint_configuration
    r3_the_request_of_a_learner_does_not_confirm_its_leader
    r4_a_lease_begins_when_the_heartbeat_is_sent
    r5_a_leadership_transfer_ends_the_lease
    reads_and_progress_survive_a_membership_change
    refused_requests_return_a_reason
    replication_pauses_at_the_limit_of_appends_in_flight
    s1_an_old_snapshot_is_ignored
    s2_a_conflicting_snapshot_replaces_the_whole_log
    s3_a_snapshot_is_installed_completely_or_not_at_all
    s4_chunks_of_different_snapshots_are_not_mixed
    s5_a_snapshot_whose_state_has_another_digest_is_rejected
    s6_a_snapshot_replaces_the_state
}

#[test]
fn the_list_of_scripts_is_complete() {
    let names = fs::read_dir(folder()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let files: BTreeSet<String> = names.filter_map(|name| name.strip_suffix(".script").map(str::to_owned)).collect();
    let listed: BTreeSet<String> = LISTED.iter().copied().map(str::to_owned).collect();
    assert_eq!(listed, files, "left: tests/it/script/cases.rs; right: files in tests/scripts");
}
