//! A cluster compares the order of lists from its beginning, or from an activation if it began with release 0.4.0
//! (fault A2).

use raft_core::message::Body;
use raft_core::replica::{ClusterRequest, Limits, Outcome};
use raft_core::storage::{HardState, Incarnation, LineageId};
use raft_core::{Config, Configuration, Entry, LogIndex, NodeId, Payload, StateMachine as _, Term};
use raft_typed::{Application, Typed, encode};
use serde::{Deserialize, Serialize};

use crate::support::servers::{Servers, empty_storage, transfer};

/// Each server has these jobs in another order. The migration to version 3 sorts them.
#[derive(Clone, Serialize, Deserialize)]
struct Queue<const VERSION: u32>(Vec<u32>);

impl<const VERSION: u32> Application for Queue<VERSION> {
    type Command = u32;
    type Reply = ();
    const VERSION: u32 = VERSION;

    fn apply(&mut self, job: u32) {
        self.0.push(job);
    }
    fn version_of(_: &u32) -> u32 {
        1
    }
    fn migrate(&mut self, version: u32) {
        if version == 3 {
            self.0.sort_unstable();
        }
    }
}

type Queues<const VERSION: u32> = Servers<Typed<Queue<VERSION>>>;

fn stopped<const VERSION: u32>() -> Queues<VERSION> {
    Servers::stopped(|id| Typed::new(Queue((id..id + 3).map(|job| job as u32 % 3).collect())))
}

/// Restarts all servers with another release. The `older` ones have release 0.4.0 of the library.
fn install<const FROM: u32, const TO: u32>(mut from: Queues<FROM>, older: &[u64]) -> Queues<TO> {
    let mut to = Servers { counter: from.counter, older: older.into(), ..stopped() };
    (1..=3).for_each(|id| to.start(id, Some(from.stop(id)), |_| ()));
    to.converge();
    // An older server only greets like release 0.4.0, so it can't stand in for a leader of that release.
    if older.contains(&to.leader()) && !older.contains(&1) {
        assert_eq!(to.call(1, transfer(Some(1))), Outcome::Done);
        to.converge();
    }
    to
}

/// Writes a command, waits for the comparison that follows it, and returns whether that has found different states.
fn finds_difference<const VERSION: u32>(servers: &mut Queues<VERSION>) -> bool {
    servers.write(1, &encode(&7).unwrap());
    servers.run(COMPARISON_TICKS);
    assert!(servers.running.values().all(|server| server.status().fault.is_none()));
    servers[1].dispute().is_some()
}

fn activate<const VERSION: u32>(servers: &mut Queues<VERSION>) {
    assert_eq!(servers.call(1, ClusterRequest::Activate { version: VERSION }), Outcome::Done);
}

/// A cluster that began while one of its members ran release 0.4.0.
fn existing() -> Queues<1> {
    let mut servers = install::<1, 1>(stopped().started(), &[3]);
    assert!(!finds_difference(&mut servers));
    servers
}

#[test]
fn a2_a_new_cluster_compares_the_order_of_lists() {
    assert!(finds_difference(&mut stopped::<1>().started()));
}

#[test]
fn a2_an_existing_cluster_compares_the_order_of_lists_from_its_next_activation() {
    let mut servers = install::<1, 1>(existing(), &[]);
    assert!(!finds_difference(&mut servers), "after a replay by this release");
    servers[2].create_snapshot();
    let mut servers = install::<1, 2>(servers, &[]);
    assert!(!finds_difference(&mut servers), "before the activation");
    let mut servers = install::<2, 1>(servers, &[1, 2, 3]);
    assert!(!finds_difference(&mut servers), "after a rollback");

    let mut servers = install::<1, 2>(servers, &[]);
    activate(&mut servers);
    assert!(finds_difference(&mut servers));
}

#[test]
fn a2_a_migration_can_sort_the_lists_that_differ() {
    let mut servers = install::<1, 3>(existing(), &[]);
    activate(&mut servers);
    assert!(!finds_difference(&mut servers));
    assert!(!finds_difference(&mut install::<3, 3>(servers, &[])), "after a replay of the activation");
}

#[test]
fn a2_an_activation_compares_the_order_only_if_no_member_runs_release_0_4() {
    let mut mixed = install::<1, 2>(existing(), &[3]);
    activate(&mut mixed);
    assert!(!finds_difference(&mut mixed));
    assert!(!finds_difference(&mut install::<2, 2>(mixed, &[])), "after a replay of the activation");

    // The leader has last been greeted by the older release.
    let mut upgraded = install::<1, 2>(existing(), &[3]);
    upgraded.older.clear();
    activate(&mut upgraded);
    assert!(finds_difference(&mut upgraded));
}

#[test]
fn a2_a_cluster_that_release_0_4_has_founded_keeps_the_old_rules_at_its_first_write() {
    let ids = [1, 2, 3].map(NodeId);
    let record = |members: Configuration, id: NodeId| members.with_incarnation(id, Incarnation(id.0));
    let members = ids.into_iter().fold(Configuration::new(ids), record);
    let payloads = [Payload::Noop, Payload::Configuration(members.to_bytes().into())];
    let entries: Vec<Entry> =
        (1..).zip(payloads).map(|(index, payload)| Entry { index: LogIndex(index), term: Term(1), payload }).collect();
    let hard_state = HardState { current_term: Term(1), lineage: LineageId(1), ..HardState::default() };

    let mut servers = stopped::<1>();
    for id in 1..=3 {
        servers.start(id, Some(empty_storage(id).with_log(hard_state, entries.clone()).unwrap()), |_| ());
    }
    servers.converge();
    assert!(!finds_difference(&mut servers));

    let mut servers = install::<1, 2>(servers, &[]);
    activate(&mut servers);
    assert!(finds_difference(&mut servers));
}

#[test]
fn a2_a_cluster_with_an_older_initial_version_keeps_the_old_rules_until_its_activation() {
    let configure = Box::new(|config: &mut Config, _: &mut Limits| config.initial_version = Some(1));
    let mut servers = Servers { configure, ..stopped::<2>() }.started();
    assert!(!finds_difference(&mut servers));
    activate(&mut servers);
    assert!(finds_difference(&mut servers));
}

#[test]
fn a2_an_activation_waits_for_the_protocols_of_the_members() {
    for compares_states in [false, true] {
        let mut servers = Servers { counter: 100, older: vec![3], ..stopped::<2>() };
        if !compares_states {
            servers.configure = Box::new(|_, limits| limits.state_digest_every = None);
        }
        let mut old = existing();
        (1..=3).for_each(|id| servers.start(id, Some(old.stop(id)), |_| ()));
        servers.converge();

        servers.older.clear();
        servers.is_lost = |message| matches!(message.body, Body::Greeting(_));
        let request = servers.request(1, ClusterRequest::Activate { version: 2 });
        servers.run(10);
        assert_eq!(servers.outcomes.get(&request), None);
        servers.is_lost = |_| false;
        assert_eq!(servers.outcome(request), Outcome::Done);
        servers.converge();
        assert_ne!(servers[1].machine().unwrap().digest(), servers[2].machine().unwrap().digest());
    }
}

/// Ten election timeouts. A comparison begins three after the last write.
const COMPARISON_TICKS: u32 = 150;
