//! Random scripts: lost, duplicated and reordered messages, cut links, slow disks, crashes, log compaction and
//! snapshots. Each cluster checks the safety properties after every step. Its disks have incarnations, as those of real
//! servers do.
//!
//! A failing script is minimized and printed. Paste it into a file in `tests/scripts` to keep it as a test.

use std::fmt;

use proptest::prelude::*;
use proptest::test_runner::{TestError, TestRunner};
use raft_script::Interpreter;

use crate::support::cluster::assert_disks_are_recorded;
use crate::support::fewer_cases;

/// A random script. It ends with a check that the cluster recovers.
struct RandomScript(String);

impl RandomScript {
    fn run(&self) {
        let mut interpreter = Interpreter::new(false);
        interpreter.execute_all(&self.0);
        assert_disks_are_recorded(&interpreter.cluster);
    }
}

impl fmt::Debug for RandomScript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a script:\n\n{}", self.0)
    }
}

/// Scripts with slow disks. The position of each event replaces its `$`, so that commands and reads are unique.
fn script(
    start: impl Strategy<Value = String>,
    event: impl Strategy<Value = String>,
) -> impl Strategy<Value = RandomScript> {
    (start, prop::collection::vec(event, 1..250)).prop_map(|(start, events)| {
        let events: Vec<_> = events.iter().zip(0..).map(|(event, at)| event.replace('$', &at.to_string())).collect();
        RandomScript(format!("{start}\nsync off\n{}\nexpect recovery\n", events.join("\n")))
    })
}

/// The first commands: empty nodes, which must not campaign before they have founded their cluster.
fn empty_nodes(nodes: u64, voters: u64, seed: u64, limits: &str) -> String {
    let setup = format!("nodes {nodes} voters {voters}\nseed {seed}\nincarnations\nlimits discovery=30 {limits}");
    setup + "\ncampaign 1\nexpect not sent 1->2 t0 PreVote"
}

/// Like [`empty_nodes`]. The nodes then found their cluster, and elect node 1.
fn start(nodes: u64, voters: u64, seed: u64, limits: &str) -> String {
    empty_nodes(nodes, voters, seed, limits) + "\nrun 1\nelect 1"
}

const LIMITS: &str = "chunk=8 tail=1";

/// Like [`start`]. Node 3 lags behind, and will receive snapshots in chunks of three bytes.
fn start_with_lag(nodes: u64) -> impl Strategy<Value = String> {
    (any::<u64>(), 0..3)
        .prop_map(move |(seed, tail)| start(nodes, 3, seed, &format!("chunk=3 tail={tail}")) + "\nisolate 3")
}

fn event(nodes: u64) -> impl Strategy<Value = String> {
    let node = move || 1..=nodes;
    let payloads = prop::sample::select(&["$.0", "$.0 $.1", "$.0 $.1 $.2"][..]);
    prop_oneof![
        6 => (node(), 1..8).prop_map(|(node, times)| format!("tick {node} {times}")),
        24 => (0..100).prop_map(|at| format!("deliver #{at}")),
        2 => (0..100).prop_map(|at| format!("drop #{at}")),
        2 => (0..100).prop_map(|at| format!("duplicate #{at}")),
        4 => (node(), payloads).prop_map(|(node, payloads)| format!("propose {node} {payloads}")),
        2 => node().prop_map(|node| format!("read {node} r$")),
        10 => (node(), 1..6).prop_map(|(node, writes)| format!("persist {node} {writes}")),
        1 => (node(), 0..40).prop_map(|(node, write)| format!("report {node} {write}")),
        2 => node().prop_map(|node| format!("campaign {node}")),
        1 => (node(), node()).prop_map(|(node, to)| format!("transfer {node} {to}")),
        1 => (node(), node()).prop_map(|(node, peer)| format!("unreachable {node} {peer}")),
        2 => (node(), node()).prop_map(|(node, peer)| format!("stopped {node} {peer}")),
        1 => (node(), 0..3).prop_map(|(node, surviving)| format!("restart {node} {surviving}")),
        1 => (node(), 0..3).prop_map(|(node, surviving)| format!("crash {node} {surviving}")),
        1 => (node(), node()).prop_map(|(from, to)| format!("cut {from}->{to}")),
        2 => node().prop_map(|node| format!("snapshot {node}")),
        1 => Just("heal".to_owned()),
        1 => Just("settle".to_owned()),
    ]
}

/// Like [`event`], with membership changes.
fn event_or_change(nodes: u64) -> impl Strategy<Value = String> {
    let list = |ids: Vec<String>| if ids.is_empty() { "none".to_owned() } else { ids.join(",") };
    let ids = move |count| prop::collection::vec((1..=nodes).prop_map(|id| id.to_string()), count).prop_map(list);
    let change = (1..=nodes, ids(0..5), ids(0..3), any::<bool>()).prop_map(|(node, voters, learners, catch_up)| {
        format!("change {node} voters {voters} learners {learners}{}", if catch_up { " catch-up" } else { "" })
    });
    prop_oneof![60 => event(nodes), 4 => change, 1 => (1..=nodes).prop_map(|node| format!("resign {node}"))]
}

fn three_nodes() -> impl Strategy<Value = RandomScript> {
    // The founding uses up many events, so half of the scripts begin after it.
    let start =
        (any::<u64>(), 0..=1).prop_map(|(seed, ticks)| format!("{}\nrun {ticks}", empty_nodes(3, 3, seed, LIMITS)));
    script(start, event(3))
}

fn an_established_leader() -> impl Strategy<Value = RandomScript> {
    let start = |nodes| any::<u64>().prop_map(move |seed| start(nodes, nodes, seed, LIMITS));
    (1_u64..=5).prop_flat_map(move |nodes| script(start(nodes), event(nodes)))
}

/// Entries leave the cache early, so the leader reads them from the storage. Appends are small and limited in number.
fn small_limits() -> impl Strategy<Value = RandomScript> {
    let start = (any::<u64>(), 0..120, 1..120, 1..4).prop_map(|(seed, cache, append, inflight)| {
        start(3, 3, seed, &format!("cache={cache} append={append} inflight={inflight} chunk=3 tail=0"))
    });
    script(start, event(3))
}

/// The log is compacted often.
fn compaction() -> impl Strategy<Value = RandomScript> {
    let event = prop_oneof![
        20 => event(3),
        3 => (1..=3).prop_map(|node| format!("snapshot {node}")),
        2 => (1..=3).prop_map(|node| format!("propose {node} $.0 $.1")),
        2 => Just("settle".to_owned()),
    ];
    script(start_with_lag(3), event)
}

/// Random changes of three voters and three other servers.
fn membership_changes() -> impl Strategy<Value = RandomScript> {
    script(any::<u64>().prop_map(|seed| start(6, 3, seed, LIMITS)), event_or_change(6))
}

/// State machines apply entries and restore snapshots with a delay. Meanwhile, leaders, members and logs change.
fn slow_state_machines() -> impl Strategy<Value = RandomScript> {
    // A node hands out committed entries in up to three parts: those already handed out, those in the storage, and
    // those in the cache.
    let apply_all = |node: u64| format!("applied {node}\n").repeat(3);
    let event = prop_oneof![
        30 => event_or_change(4).prop_filter("snapshots are created below", |event| !event.starts_with("snapshot")),
        2 => (1..=4).prop_map(|node| format!("applied {node}")),
        1 => (1..=4).prop_map(|node| format!("restored {node}")),
        2 => (1_u64..=4).prop_map(move |node| format!("{}snapshot {node}", apply_all(node))),
        1 => Just("settle".to_owned()),
    ];
    // The state machines catch up before the cluster has to recover.
    let catch_up = [1, 2, 3, 4].map(|node| format!("restored {node}\n{}", apply_all(node))).concat();
    let end = format!("apply on\n{catch_up}expect recovery");
    script(start_with_lag(4).prop_map(|start| start + "\napply off"), event)
        .prop_map(move |script| RandomScript(script.0.replace("expect recovery", &end)))
}

proptest! {
    #![proptest_config(fewer_cases(8))]

    #[test]
    fn safety_holds_with_slow_state_machines(script in slow_state_machines()) {
        script.run();
    }

    #[test]
    fn safety_holds_during_log_compaction(script in compaction()) {
        script.run();
    }

    #[test]
    fn safety_holds_without_an_initial_leader(script in three_nodes()) {
        script.run();
    }

    #[test]
    fn safety_holds_with_an_initial_leader(script in an_established_leader()) {
        script.run();
    }

    #[test]
    fn safety_holds_with_small_limits(script in small_limits()) {
        script.run();
    }

    #[test]
    fn safety_holds_during_membership_changes(script in membership_changes()) {
        script.run();
    }
}

#[test]
fn a_failing_script_is_minimized_and_printed() {
    // Independent of the environment variables that configure the other tests.
    let config = ProptestConfig { cases: 256, max_shrink_iters: 1_024, ..ProptestConfig::default() };
    let mut runner = TestRunner::new(ProptestConfig { failure_persistence: None, ..config });
    let result = runner.run(&membership_changes(), |script| {
        prop_assert!(!script.0.contains("resign"));
        Ok(())
    });
    let Err(TestError::Fail(_, shortest)) = result else { panic!("no script transfers leadership: {result:?}") };
    let expected = start(6, 3, 0, LIMITS) + "\nsync off\nresign 1\nexpect recovery\n";
    assert_eq!(format!("{shortest:?}"), format!("a script:\n\n{expected}"));
}
