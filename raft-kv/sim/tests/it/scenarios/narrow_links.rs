//! Large commands and snapshots on narrow links. A steady run checks by itself that there is no election, and that all servers
//! catch up.

use std::collections::BTreeSet;

use raft_core::NodeId;
use raft_kv_sim::internals::TraceEvent;
use raft_kv_sim::plan::{InjectedFault, RunPlan};
use raft_kv_sim::{Time, kv_simulation};

use super::{ObservedRun, number, run, server};

fn short() -> RunPlan {
    let mut plan = RunPlan::steady(17, 3);
    plan.shape.duration = Time::secs(20);
    plan
}

/// How often a message with this text is sent to a server that got the same one before.
fn repeats(observed: &ObservedRun, name: &str, text: &str) -> usize {
    let mut seen = BTreeSet::new();
    let is_repeated = |what: &&TraceEvent| match what {
        TraceEvent::Sent { from, to, words, .. } if words.starts_with(name) && words.contains(text) => {
            !seen.insert((*from, *to, words.split(", commit").next().map(String::from)))
        }
        _ => false,
    };
    let settled = observed.between(Time::secs(2), observed.report.plan.shape.duration);
    settled.map(|entry| &entry.event).filter(is_repeated).count()
}

#[test]
fn n12_a_command_that_needs_longer_than_an_election_timeout_causes_no_election_and_is_sent_once() {
    for has_control_lane in [true, false] {
        let mut plan = short();
        plan.shape.network.has_control_lane = has_control_lane;
        let observed = run(plan);
        assert!(observed.sent_to(observed.leader_at(Time::secs(5)), "Receiving").len() > 100);
        assert_eq!(repeats(&observed, "AppendEntries ", ": entr"), 0);
    }
}

#[test]
fn n12_the_check_of_progress_fails_if_a_transport_neither_reports_parts_nor_has_a_control_lane() {
    let mut plan = short();
    plan.shape.network.is_stream = false;
    plan.shape.network.has_control_lane = false;
    assert_eq!(kv_simulation().run_plan(plan, false).failure.map(|failure| failure.rule), Some("progress"));
}

#[test]
fn s14_a_snapshot_crosses_a_narrow_link_once_while_writes_go_on() {
    let leader = run(short()).leader_at(Time::secs(5));
    let away = NodeId(leader.0 % 3 + 1);
    let crash = InjectedFault::Crash { target: server(number(away)), down: Time::secs(15) };
    let mut plan = RunPlan::steady(17, 3).with(Time::secs(6), crash);
    plan.shape.duration = Time::secs(50);
    let observed = run(plan);
    assert_eq!(observed.notices(away, "SnapshotReceived").len(), 1);
    let mut chunks = observed.sent_to(away, "InstallSnapshot ");
    chunks.retain(|(_, words)| !words.contains(" 0 bytes"));
    assert_eq!(chunks.len(), 3, "600 kB in chunks of 256 KiB: {chunks:?}");
}
