//! Short explorations for every test run, and long ones on demand:
//! `.ci/long model`
//!
//! These figures for a membership change, on two busy cores, show the order of magnitude. Each test prints its current ones.
//!
//! | exploration | states | steps | depth | time |
//! |---|---|---|---|---|
//! | `{1,2}` to `{2,3}`, one term (in every test run) | 11,243 | 41,789 | 33 | 0.7 s |
//! | `{1}` to `{2}`, two terms, a crash (in every test run) | 3,425 | 7,514 | 29 | 0.3 s |
//! | the same with late writes and a duplicated message | 337,199 | 1,315,434 | 49 | 15 s |
//! | the same in three terms, without the duplicated message | 391,001 | 1,371,784 | 49 | 23 s |
//! | `{1,2,3}` to `{1}`, one term | 42,068 | 150,337 | 29 | 3.7 s |
//! | `{1,2}` to `{2,3}`, two terms | 1,212,926 | 5,615,988 | 44 | 110 s |
//!
//! `{1,2,3}` to `{1}` in two terms with a crash has too many states. The search stops after a minute; it then has
//! covered the 1,364,125 states that can be reached within about 15 steps.

use std::num::NonZero;
use std::time::{Duration, Instant};

use crate::{Bounds, COMMIT_EVIDENCE, CONSECUTIVE_QUORUMS, ClusterModel, Defect, ELECTION_SAFETY, LEADER_COMPLETENESS};
use stateright::{Checker, HasDiscoveries, Model};

const ONE_TERM: Bounds = Bounds {
    max_term: 1,
    campaigns: 1,
    proposals: 0,
    changes: 0,
    crashes: 0,
    repeats: 0,
    ticks: 0,
    late_writes: false,
    pre_votes: false,
    leader_stickiness: true,
};

const TWO_TERMS: Bounds = Bounds { max_term: 2, campaigns: 2, ..ONE_TERM };

const SAME: ClusterModel =
    ClusterModel { bounds: ONE_TERM, initial_voters: &[1, 2, 3], target_voters: &[], defect: Defect::None };

const REPLACE: ClusterModel = ClusterModel { bounds: CHANGE, initial_voters: &[1, 2], target_voters: &[2, 3], ..SAME };

/// The quorums before and after the change are disjoint.
const MOVE: ClusterModel = ClusterModel { initial_voters: &[1], target_voters: &[2], ..REPLACE };

/// A majority of `{1,2,3}` need not overlap with `{1}`.
const SHRINK: ClusterModel = ClusterModel { initial_voters: &[1, 2, 3], target_voters: &[1], ..REPLACE };

const CHANGE: Bounds = Bounds { changes: 1, ..ONE_TERM };

const CHANGE_AND_LEADER: Bounds = Bounds { changes: 1, leader_stickiness: false, ..TWO_TERMS };

/// Returns whether all states were explored within `limit`.
fn explore(name: &str, cluster: ClusterModel, limit: Duration) -> bool {
    let started = Instant::now();
    let threads = std::thread::available_parallelism().map_or(1, NonZero::get);
    let checker = cluster.checker().threads(threads).timeout(limit);
    let checker = checker.spawn_bfs().join();
    let seconds = started.elapsed();
    let states = checker.unique_state_count();
    let steps = checker.state_count();
    let depth = checker.max_depth();
    let all = seconds < limit;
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
    assert!(explore(name, cluster, Duration::from_secs(900)), "{name}: the exploration took too long");
}

const fn same(bounds: Bounds) -> ClusterModel {
    ClusterModel { bounds, ..SAME }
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
fn a_membership_change_that_replaces_a_voter() {
    explore_all("a membership change that replaces a voter", REPLACE);
}

#[test]
fn a_membership_change_and_a_crash() {
    let bounds = Bounds { crashes: 1, ..CHANGE_AND_LEADER };
    explore_all("a membership change and a crash", ClusterModel { bounds, ..MOVE });
}

#[test]
#[ignore = "takes seconds in release mode"]
fn a_membership_change_from_three_voters_to_one() {
    explore_all("a membership change from three voters to one", SHRINK);
}

#[test]
#[ignore = "takes minutes in release mode"]
fn a_membership_change_and_a_new_leader() {
    let late = Bounds { crashes: 1, late_writes: true, ..CHANGE_AND_LEADER };
    let repeat = Bounds { repeats: 1, ..late };
    let three_terms = Bounds { max_term: 3, campaigns: 3, ..late };
    explore_all("{1} to {2}, a crash, late writes, a repeat", ClusterModel { bounds: repeat, ..MOVE });
    explore_all("{1} to {2}, a crash, late writes, three terms", ClusterModel { bounds: three_terms, ..MOVE });
    explore_all("{1,2} to {2,3}, two terms", ClusterModel { bounds: CHANGE_AND_LEADER, ..REPLACE });
}

#[test]
#[ignore = "takes a minute in release mode and stops early"]
fn a_membership_change_from_three_voters_and_a_new_leader() {
    let bounds = Bounds { crashes: 1, ..CHANGE_AND_LEADER };
    explore("{1,2,3} to {1}, two terms, a crash", ClusterModel { bounds, ..SHRINK }, Duration::from_secs(60));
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
#[ignore = "takes five minutes in release mode and stops early"]
fn everything_at_once() {
    let all = Bounds { campaigns: 3, proposals: 2, crashes: 1, repeats: 1, ticks: 1, late_writes: true, ..TWO_TERMS };
    explore("everything at once", same(all), Duration::from_secs(300));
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
fn a_lost_configuration_is_found() {
    let bounds = Bounds { campaigns: 3, crashes: 1, ..CHANGE_AND_LEADER };
    finds(Defect::ForgetsConfigurations, ELECTION_SAFETY, ClusterModel { bounds, ..MOVE });
}
