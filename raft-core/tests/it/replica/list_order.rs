//! A cluster compares the order of lists from its beginning, or from an activation if its log began with the old rules
//! (fault A2).

use raft_core::replica::{ClusterRequest, Limits, Outcome};
use raft_core::{Config, LogIndex, Payload, Storage as _};
use raft_typed::{Application, Typed, encode};
use serde::{Deserialize, Serialize};

use crate::support::servers::{Servers, empty_storage};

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

/// Restarts all servers with another release.
fn install<const FROM: u32, const TO: u32>(mut from: Queues<FROM>) -> Queues<TO> {
    let mut to = Servers { counter: from.counter, ..stopped() };
    (1..=3).for_each(|id| to.start(id, Some(from.stop(id)), |_| ()));
    to.converge();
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

/// A cluster whose first batch doesn't adopt the new rules.
fn existing() -> Queues<1> {
    /// The offset of the stamp's flags in a batch.
    const FLAGS: usize = 56;
    let mut new = stopped::<1>().started();
    new.write(1, &encode(&7).unwrap());
    let storage = new.stop(1);
    let mut entries = storage.entries(LogIndex(1), storage.last_index(), usize::MAX).unwrap();
    for entry in &mut entries {
        if let Payload::Command(batch) = &mut entry.payload {
            *batch = [&batch[..FLAGS], &[0], &batch[FLAGS + 1..]].concat().into();
        }
    }

    let mut servers = Servers { counter: new.counter, ..stopped() };
    for id in 1..=3 {
        let disk = empty_storage(id).with_log(storage.hard_state().unwrap(), entries.clone()).unwrap();
        servers.start(id, Some(disk), |_| ());
    }
    servers.converge();
    assert!(!finds_difference(&mut servers));
    servers
}

#[test]
fn a2_a_new_cluster_compares_the_order_of_lists() {
    assert!(finds_difference(&mut stopped::<1>().started()));
}

#[test]
fn a2_an_existing_cluster_compares_the_order_of_lists_from_its_next_activation() {
    let mut servers = install::<1, 1>(existing());
    assert!(!finds_difference(&mut servers), "after a replay by this release");
    servers[2].create_snapshot();
    let mut servers = install::<1, 2>(servers);
    assert!(!finds_difference(&mut servers), "before the activation");
    let mut servers = install::<2, 1>(servers);
    assert!(!finds_difference(&mut servers), "after a rollback");

    let mut servers = install::<1, 2>(servers);
    activate(&mut servers);
    assert!(finds_difference(&mut servers));
}

#[test]
fn a2_a_migration_can_sort_the_lists_that_differ() {
    let mut servers = install::<1, 3>(existing());
    activate(&mut servers);
    assert!(!finds_difference(&mut servers));
    assert!(!finds_difference(&mut install::<3, 3>(servers)), "after a replay of the activation");
}

#[test]
fn a2_a_cluster_with_an_older_initial_version_compares_the_order_too() {
    let configure = Box::new(|config: &mut Config, _: &mut Limits| config.initial_version = Some(1));
    let servers = Servers { configure, ..stopped::<2>() }.started();
    // A release only compares whole states while its own version is active.
    assert!(finds_difference(&mut install::<2, 1>(servers)));
}

/// Ten election timeouts. A comparison begins three after the last write.
const COMPARISON_TICKS: u32 = 150;
