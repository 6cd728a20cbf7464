//! Short explorations for every test run, and long ones on demand:
//! `.ci/long model`
//!
//! These figures, from two busy cores, show the order of magnitude. Each test prints its current ones.
//!
//! | exploration | [`Start`] | states | steps | time |
//! |---|---|---|---|---|
//! | a new cluster of two, two terms, a crash | `Empty` | 448,592 | 1,678,000 | 16 s |
//! | a founding of two, a wiped disk, a crash, late writes | `Empty` | 4,643,799 | 20,318,310 | 170 s |
//! | a wiped disk, a command, one more election | `Established` | 1,349,499 | 5,047,338 | 89 s |
//! | a read on a leader and on a follower, one more election | `Established` | 1,203,126 | 5,758,890 | 100 s |
//! | `{1}` to `{2}`, three terms, a crash, late writes | `Established` | 453,995 | 1,597,012 | 11 s |
//! | `{1,2,3}` to `{1}`, one term | `Restarted` | 510,961 | 2,428,980 | 9 s |
//! | `{1,2}` to `{2,3}`, two terms | `Established` | 328,908 | 1,502,295 | 10 s |
//! | `{1,2}` to `{1,3}`, two terms | `Established` | 2,747,108 | 14,003,220 | 98 s |
//!
//! `{1,2,3}` to `{1}` in two terms with a crash has too many states. The search stops early; it then has covered the
//! two million states that can be reached within about 15 steps. A founding of three servers also stops early,
//! because the interleavings of its greetings exceed the limit on states.

use std::num::NonZero;
use std::time::{Duration, Instant};

use crate::{
    Bounds, COMMIT_EVIDENCE, CONSECUTIVE_QUORUMS, ClusterModel, Defect, ELECTION_SAFETY, LEADER_COMPLETENESS,
    NO_STALE_READS, ONE_LINEAGE, Start,
};
use stateright::{Checker, HasDiscoveries, Model};

const ONE_TERM: Bounds = Bounds {
    terms: 1,
    campaigns: 1,
    proposals: 0,
    leader_reads: 0,
    follower_reads: 0,
    changes: 0,
    crashes: 0,
    wipe: false,
    repeats: 0,
    ticks: 0,
    late_writes: false,
    pre_votes: false,
    leader_stickiness: true,
};

const TWO_TERMS: Bounds = Bounds { terms: 2, campaigns: 2, ..ONE_TERM };

const SAME: ClusterModel = ClusterModel {
    start: Start::Restarted,
    bounds: ONE_TERM,
    initial_voters: &[1, 2, 3],
    target_voters: &[],
    defect: Defect::None,
};

const REPLACE: ClusterModel = ClusterModel { bounds: CHANGE, initial_voters: &[1, 2], target_voters: &[2, 3], ..SAME };

/// The quorums before and after the change are disjoint.
const MOVE: ClusterModel = ClusterModel { initial_voters: &[1], target_voters: &[2], ..REPLACE };

/// A majority of `{1,2,3}` need not overlap with `{1}`.
const SHRINK: ClusterModel = ClusterModel { initial_voters: &[1, 2, 3], target_voters: &[1], ..REPLACE };

/// One command, one more election and one lost disk, in any order.
const WIPE: ClusterModel = ClusterModel {
    start: Start::Established,
    bounds: Bounds { proposals: 1, wipe: true, leader_stickiness: false, ..ONE_TERM },
    ..SAME
};

/// Empty servers found a cluster while one of them loses its disk. No election follows.
const FOUNDING: ClusterModel =
    ClusterModel { start: Start::Empty, bounds: Bounds { campaigns: 0, ticks: 2, wipe: true, ..ONE_TERM }, ..SAME };

/// Like [`FOUNDING`], with two servers and a crash.
const FOUNDING_OF_TWO: ClusterModel =
    ClusterModel { bounds: Bounds { crashes: 1, ..FOUNDING.bounds }, initial_voters: &[1, 2], ..FOUNDING };

/// A read on a leader, a read on a follower and an election, in any order.
const READS: Bounds = Bounds { leader_reads: 1, follower_reads: 1, leader_stickiness: false, ..ONE_TERM };

const LEADER_READ: Bounds = Bounds { follower_reads: 0, ..READS };

const FOLLOWER_READ: Bounds = Bounds { leader_reads: 0, ..READS };

const CHANGE: Bounds = Bounds { changes: 1, ..ONE_TERM };

const CHANGE_AND_LEADER: Bounds = Bounds { changes: 1, leader_stickiness: false, ..TWO_TERMS };

/// Returns whether all states were explored within `steps_max` steps. Unlike a time limit, this also bounds the memory.
fn explore(name: &str, cluster: ClusterModel, steps_max: usize) -> bool {
    let started = Instant::now();
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    let checker = cluster.checker().threads(threads).target_state_count(steps_max);
    let checker = checker.spawn_bfs().join();
    let seconds = started.elapsed();
    let states = checker.unique_state_count();
    let steps = checker.state_count();
    let depth = checker.max_depth();
    let all = steps < steps_max;
    println!(
        "{name}: {states} states, {steps} steps, {depth} deep, in {seconds:.1?}, {}",
        if all { "complete" } else { "stopped early" }
    );
    if all {
        checker.assert_properties();
    } else {
        // Required situations may occur later, but no violation may have occurred.
        let always = checker.model().properties().into_iter().filter(|one| one.expectation.discovery_is_failure());
        always.for_each(|property| checker.assert_no_discovery(property.name));
    }
    all
}

fn explore_all(name: &str, cluster: ClusterModel) {
    assert!(explore(name, cluster, 50_000_000), "{name}: there are too many states");
}

const fn same(bounds: Bounds) -> ClusterModel {
    ClusterModel { bounds, ..SAME }
}

/// Begins with a leader, whose term and election the bounds do not count.
const fn established(bounds: Bounds, cluster: ClusterModel) -> ClusterModel {
    ClusterModel { start: Start::Established, bounds, ..cluster }
}

#[test]
fn two_servers_discover_each_other_and_create_a_cluster() {
    let bounds = Bounds { crashes: 1, ..ONE_TERM };
    explore_all("a new cluster of two", ClusterModel { start: Start::Empty, bounds, initial_voters: &[1, 2], ..SAME });
}

#[test]
#[ignore = "takes a minute in release mode and stops early"]
fn three_servers_create_a_cluster() {
    let empty = ClusterModel { start: Start::Empty, ..SAME };
    let bounds = Bounds { crashes: 1, leader_stickiness: false, ..TWO_TERMS };
    explore_all("a new cluster of two, two terms", ClusterModel { bounds, initial_voters: &[1, 2], ..empty });
    explore("a new cluster of three", empty, 12_000_000);
}

#[test]
fn m12_two_servers_found_one_cluster_despite_a_lost_disk() {
    explore_all("a founding of two, a wiped disk", ClusterModel { initial_voters: &[1, 2], ..FOUNDING });
}

#[test]
#[ignore = "takes minutes in release mode and stops early"]
fn m12_a_disk_is_lost_during_the_first_start() {
    let late = Bounds { late_writes: true, ..FOUNDING_OF_TWO.bounds };
    explore_all(
        "a founding of two, a wiped disk, a crash, late writes",
        ClusterModel { bounds: late, ..FOUNDING_OF_TWO },
    );
    let elected = Bounds { ticks: 1, wipe: true, ..ONE_TERM };
    explore_all("a founding of two, a wiped disk, an election", ClusterModel { bounds: elected, ..FOUNDING_OF_TWO });
    explore("a founding of three, a wiped disk", FOUNDING, 6_000_000);
}

#[test]
#[ignore = "takes seconds in release mode"]
fn m10_a_wiped_disk() {
    explore_all("a wiped disk", WIPE);
}

#[test]
fn an_election_with_pre_votes() {
    explore_all("an election with pre-votes", same(Bounds { pre_votes: true, ..ONE_TERM }));
}

#[test]
fn two_candidates_in_a_term() {
    explore_all("two candidates in a term", same(Bounds { campaigns: 2, ..ONE_TERM }));
}

#[test]
fn a_command() {
    explore_all("a command", same(Bounds { proposals: 1, ..ONE_TERM }));
}

#[test]
fn delayed_writes_and_a_crash() {
    explore_all("delayed writes and a crash", same(Bounds { late_writes: true, crashes: 1, ..ONE_TERM }));
}

#[test]
fn a_duplicated_message() {
    explore_all("a duplicated message", same(Bounds { repeats: 1, ..ONE_TERM }));
}

#[test]
fn a_read_and_a_new_leader() {
    explore_all("a read on a leader, one more election", established(LEADER_READ, SAME));
    explore_all("a read on a follower, one more election", established(FOLLOWER_READ, SAME));
}

/// After a restart, the commit index of the new leader is too low until it commits an entry of its term.
#[test]
fn r1_a_read_before_the_first_commit_of_a_leader() {
    explore_all("a restart, a read on the leader", same(LEADER_READ));
    explore_all("a restart, a read on a follower", same(FOLLOWER_READ));
}

/// The command may be committed between the reads, so the response for the first read must not confirm the second.
#[test]
fn r2_two_reads_on_a_follower_and_a_command() {
    let bounds = Bounds { follower_reads: 2, proposals: 1, ..FOLLOWER_READ };
    let two_voters = ClusterModel { initial_voters: &[1, 2], ..SAME };
    explore_all("two voters, two reads on a follower, a command", established(bounds, two_voters));
}

#[test]
#[ignore = "takes a minute in release mode"]
fn reads_on_a_leader_and_a_follower_and_an_election() {
    explore_all("both reads, one more election", established(READS, SAME));
    explore_all("a restart, both reads", same(READS));
}

#[test]
fn a_membership_change_that_replaces_a_voter() {
    explore_all("a membership change that replaces a voter", established(CHANGE, REPLACE));
}

#[test]
fn a_membership_change_and_a_crash() {
    let bounds = Bounds { crashes: 1, ..CHANGE_AND_LEADER };
    explore_all("a membership change and a crash", ClusterModel { start: Start::Empty, bounds, ..MOVE });
}

#[test]
#[ignore = "takes seconds in release mode"]
fn a_membership_change_from_three_voters_to_one() {
    explore_all("a membership change from three voters to one", SHRINK);
}

#[test]
#[ignore = "takes minutes in release mode"]
fn a_membership_change_and_a_new_leader() {
    let two_terms = Bounds { leader_stickiness: false, ..CHANGE };
    let late = Bounds { crashes: 1, late_writes: true, ..two_terms };
    let repeat = Bounds { repeats: 1, ..late };
    let three_terms = Bounds { terms: 2, campaigns: 2, ..late };
    explore_all("{1} to {2}, a crash, late writes, a repeat", established(repeat, MOVE));
    explore_all("{1} to {2}, a crash, late writes, three terms", established(three_terms, MOVE));
    explore_all("{1,2} to {2,3}, two terms", established(two_terms, REPLACE));
    let leader_stays = ClusterModel { target_voters: &[1, 3], ..REPLACE };
    explore_all("{1,2} to {1,3}, two terms", established(two_terms, leader_stays));
}

#[test]
#[ignore = "takes seconds in release mode and stops early"]
fn a_membership_change_from_three_voters_and_a_new_leader() {
    let bounds = Bounds { crashes: 1, ..CHANGE_AND_LEADER };
    explore("{1,2,3} to {1}, two terms, a crash", ClusterModel { bounds, ..SHRINK }, 6_000_000);
}

#[test]
#[ignore = "takes minutes in release mode"]
fn two_terms() {
    explore_all("two terms", same(TWO_TERMS));
    explore_all("two terms, a crash", same(Bounds { crashes: 1, ..TWO_TERMS }));
    explore_all("a repeat, a heartbeat", same(Bounds { repeats: 1, ticks: 1, ..ONE_TERM }));
    explore_all("a command, late writes", same(Bounds { proposals: 1, late_writes: true, ..ONE_TERM }));
    explore_all("a command, a crash, a repeat", same(Bounds { proposals: 1, crashes: 1, repeats: 1, ..ONE_TERM }));
}

#[test]
#[ignore = "takes a minute in release mode and stops early"]
fn everything_at_once() {
    let all = Bounds { campaigns: 3, proposals: 2, crashes: 1, repeats: 1, ticks: 1, late_writes: true, ..TWO_TERMS };
    explore("everything at once", same(all), 15_000_000);
    explore("everything at once, in a new cluster", ClusterModel { start: Start::Empty, ..same(all) }, 3_000_000);
}

fn finds(defect: Defect, property: &'static str, cluster: ClusterModel) {
    let started = Instant::now();
    let checker = ClusterModel { defect, ..cluster }.checker().finish_when(HasDiscoveries::AnyOf([property].into()));
    let checker = checker.timeout(Duration::from_secs(300)).spawn_bfs().join();
    let states = checker.unique_state_count();
    let path = checker.discovery(property).unwrap_or_else(|| panic!("{defect:?}: not found in {states} states"));
    let seconds = started.elapsed();
    let steps = path.into_actions();
    println!("{defect:?} breaks {property}: {states} states in {seconds:.1?}, {} steps: {steps:?}", steps.len());
}

#[test]
fn a_lost_vote_is_found() {
    finds(Defect::ForgetsVote, ELECTION_SAFETY, same(Bounds { campaigns: 2, crashes: 1, ..ONE_TERM }));
}

#[test]
fn m12_a_lost_promise_is_found() {
    finds(Defect::ForgetsPromise, ONE_LINEAGE, FOUNDING_OF_TWO);
}

#[test]
fn a_refused_vote_that_counts_is_found() {
    finds(Defect::GrantsRefusedVotes, ELECTION_SAFETY, same(Bounds { campaigns: 2, ..ONE_TERM }));
}

#[test]
fn an_acknowledgement_that_is_too_high_is_found() {
    finds(Defect::AcceptsOneMore, COMMIT_EVIDENCE, same(Bounds { proposals: 1, ..ONE_TERM }));
    finds(Defect::AcceptsOneMore, LEADER_COMPLETENESS, same(Bounds { proposals: 1, ..TWO_TERMS }));
}

#[test]
fn a_write_that_is_reported_too_early_is_found() {
    finds(Defect::ReportsEarly, LEADER_COMPLETENESS, same(Bounds { crashes: 1, ..TWO_TERMS }));
}

#[test]
fn a_membership_change_without_a_joint_step_is_found() {
    finds(Defect::SkipsJoint, CONSECUTIVE_QUORUMS, SHRINK);
}

#[test]
fn m10_a_new_disk_that_counts_as_the_old_one_is_found() {
    finds(Defect::ReusesIncarnation, LEADER_COMPLETENESS, WIPE);
}

#[test]
fn a_lost_configuration_is_found() {
    let bounds = Bounds { campaigns: 3, crashes: 1, ..CHANGE_AND_LEADER };
    finds(Defect::ForgetsConfigurations, ELECTION_SAFETY, ClusterModel { bounds, ..MOVE });
}

#[test]
fn r3_a_read_without_a_round_is_found() {
    finds(Defect::SkipsReadRound, NO_STALE_READS, established(LEADER_READ, SAME));
}

#[test]
fn a_read_index_that_is_too_low_is_found() {
    finds(Defect::LowersReadIndex, NO_STALE_READS, established(FOLLOWER_READ, SAME));
}
