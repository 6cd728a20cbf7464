//! Flow control: every limit is enforced, and released again.

use bytes::Bytes;
use raft_core::storage::WriteId;
use raft_core::{Action, Event, LogIndex, Storage as _};
use raft_suite::internals::ClusterStorage as _;

use crate::support::cluster::Cluster;

fn propose(cluster: &mut Cluster, bytes: usize) -> Vec<Action> {
    cluster.step(1, Event::Propose(vec![Bytes::from(vec![7; bytes])]))
}

/// Makes all writes of node 1 durable without reporting them.
fn sync(cluster: &mut Cluster) -> WriteId {
    let disk = cluster.node_mut(1).storage_mut();
    disk.sync(usize::MAX);
    disk.persisted().unwrap()
}

#[test]
fn committed_entries_do_not_count_towards_the_limit_of_uncommitted_bytes() {
    let mut cluster = Cluster::with_config(3, |config| config.max_uncommitted_bytes = 1000);
    cluster.elect(1);
    cluster.isolate(3);
    propose(&mut cluster, 900);
    cluster.isolate(1);
    cluster.settle();
    cluster.reconnect();
    cluster.run(60);
    let leader = cluster.leaders()[0];
    assert_eq!(cluster.node(leader).status().uncommitted_bytes, 0, "all entries are committed");
}

#[test]
fn each_apply_action_is_limited_in_bytes() {
    for limit in [100, 128] {
        let mut cluster = Cluster::with_config(1, |config| config.max_apply_bytes = limit);
        cluster.elect(1);
        let payloads = (0..10).map(|_| Bytes::from(vec![7; 40])).collect();
        cluster.sync = false;
        cluster.step(1, Event::Propose(payloads));
        let persisted = sync(&mut cluster);
        let applies = |actions: &[Action]| -> Vec<(u64, u64)> {
            let range = |action: &Action| match action {
                Action::Apply { first, last } => Some((first.0, last.0)),
                _ => None,
            };
            actions.iter().filter_map(range).collect()
        };
        let mut actions = cluster.node_mut(1).step(Event::Persisted(persisted));
        let mut next = 2;
        while next <= 11 {
            let [(first, last)] = applies(&actions)[..] else { panic!("expected one range: {actions:?}") };
            assert_eq!((first, last), (next, next + 1), "each entry costs 64 bytes, so two reach the limit");
            actions = cluster.node_mut(1).step(Event::Applied(LogIndex(last)));
            next = last + 1;
        }
        assert_eq!(applies(&actions), []);
    }
}

#[test]
fn an_apply_action_ends_at_the_limit_or_at_the_commit_index() {
    let mut cluster = Cluster::with_config(3, |config| config.max_apply_bytes = 128);
    cluster.elect(1);
    for _ in 0..3 {
        propose(&mut cluster, 40);
    }
    let mut seen = Vec::new();
    while !cluster.network.is_empty() {
        let message = cluster.network.remove(0);
        let actions = cluster.step(message.to.0, message);
        seen.extend(actions.into_iter().filter_map(|action| match action {
            Action::Apply { first, last } => Some(last.0 - first.0 + 1),
            _ => None,
        }));
    }
    assert!(seen.iter().all(|entries| *entries <= 2), "each entry costs 64 bytes: {seen:?}");
    assert!((1..=3).all(|id| cluster.node(id).last_applied() <= cluster.node(1).commit_index()));
}
