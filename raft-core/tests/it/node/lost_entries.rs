//! Disks that lose acknowledged entries, and slow disks (faults D10, D11, E15).

use raft_core::error::Fault;
use raft_core::message::{AppendEntriesResponse, Body};
use raft_core::storage::{Write, WriteId, WriteOp};
use raft_core::{Action, Config, Event, LogIndex, MemStorage, Node, NodeId, Storage as _};

use crate::support::cluster::{Cluster, elected, storage};
use crate::support::messages::{append, diverged, heartbeat_of_round, message, sent_to};

/// Node 2 of three, with entries of these terms.
fn follower(terms: &[u64]) -> Node<MemStorage> {
    Node::new(Config::new(NodeId(2)), storage(3, terms, 0)).unwrap()
}

#[test]
fn d10_a_server_stops_if_the_others_have_replaced_a_committed_entry() {
    let mut node = follower(&[1, 1, 1]);
    node.step(message(1, 2, 1, append((1, 3), &[], 3)));
    assert_eq!(node.commit_index(), LogIndex(3));
    // The leader of term 2 lacks entry 3. Perhaps it soon finds out that it is the only one.
    node.step(message(1, 2, 2, append((1, 2), &[2], 2)));
    let actions = node.step(Event::Persisted(WriteId(1)));
    assert_eq!(sent_to(&actions, 1), [diverged(3)]);
    assert!(!node.is_halted());
    let actions = node.step(message(1, 2, 2, append((1, 2), &[2], 3)));
    assert_eq!(actions.last(), Some(&Action::Halt(Fault::CommittedEntryLost { index: LogIndex(3) })));
    assert_eq!(node.storage().last_index(), LogIndex(3), "the entry is still there");
}

#[test]
fn d11_a_follower_that_has_lost_its_last_entries_receives_them_again() {
    let mut cluster = elected(3);
    ["x", "y"].into_iter().for_each(|command| drop(cluster.propose(1, command)));
    cluster.run(5);
    let mut storage = cluster.node(2).storage().durable().clone();
    let id = storage.persisted().unwrap().next();
    let last = storage.last_index();
    storage.write(Write { id, op: WriteOp::Truncate(last) }).unwrap();
    cluster.restart(2, storage.reopen().into());
    assert_eq!(cluster.node(2).storage().last_index(), last.prev());
    cluster.run(10);
    assert_eq!((cluster.log(2), cluster.leaders()), (cluster.log(1), vec![1]));
}

#[test]
fn d11_a_follower_reports_that_it_lacks_what_it_has_acknowledged() {
    let mut node = follower(&[1, 1]);
    let heartbeat = |commit| message(1, 2, 1, heartbeat_of_round(commit, 7));
    assert_eq!(sent_to(&node.step(heartbeat(2)), 1).len(), 1);
    let lost = AppendEntriesResponse::EntriesLost { last_log_index: LogIndex(2) };
    let sent = sent_to(&node.step(heartbeat(3)), 1);
    assert!(matches!(sent[0], Body::AppendEntriesResponse(answer) if answer == lost), "{sent:?}");
}

/// A cluster whose disks need this number of ticks for each sync. A sync covers the writes that have begun before.
struct SlowCluster {
    cluster: Cluster,
    sync_ticks: u32,
    now: u32,
    /// For each node: the number of writes in the running sync, and the tick at which it ends.
    syncs: Vec<Option<(usize, u32)>>,
}

impl SlowCluster {
    fn new(voters: u64, sync_ticks: u32) -> Self {
        let mut cluster = Cluster::with_seed(voters, u64::from(sync_ticks));
        cluster.sync = false;
        Self { cluster, sync_ticks, now: 0, syncs: vec![None; voters as usize] }
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now += 1;
            for (sync, id) in self.syncs.iter_mut().zip(1..) {
                self.cluster.tick(id, 1);
                if let Some((writes, _)) = sync.take_if(|(_, end)| *end <= self.now) {
                    self.cluster.persist(id, writes);
                }
                let pending = self.cluster.node(id).storage().pending();
                if sync.is_none() && pending > 0 {
                    *sync = Some((pending, self.now + self.sync_ticks));
                }
            }
            self.cluster.settle();
        }
    }
}

#[test]
fn e15_slow_disks_elect_a_leader_which_stays() {
    for voters in [1, 3, 5] {
        for sync_ticks in [5, 14, 15, 20, 30, 45] {
            let mut slow = SlowCluster::new(voters, sync_ticks);
            slow.run(20 * sync_ticks + 100);
            let leaders = slow.cluster.leaders();
            assert_eq!(leaders.len(), 1, "{voters} voters, {sync_ticks} ticks");
            let leader = leaders[0];
            let term = slow.cluster.term(leaders[0]);
            slow.cluster.propose(leader, "slow");
            slow.run(10 * sync_ticks);
            assert_eq!((slow.cluster.leaders(), slow.cluster.term(leader)), (vec![leader], term), "{sync_ticks} ticks");
            let applied = &slow.cluster.applied[leader as usize - 1];
            assert!(applied.iter().any(|command| command == "slow"), "{voters} voters, {sync_ticks} ticks");
        }
    }
}
