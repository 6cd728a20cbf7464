//! The cluster of these tests, which checks the safety properties after each step, and short constructors.

use raft_core::suite::BufferedStorage;
pub use raft_core::suite::{ClusterStep as Step, all_entries, snapshot_chunks, state_digest};
use raft_core::{
    Action, Body, Bytes, Config, Configuration, Entry, Event, HardState, LogIndex, MemStorage, MembershipChange,
    Message, NodeId, Payload, Term,
};

use crate::safety::Safety;

pub type Cluster = raft_core::suite::Cluster<BufferedStorage, Safety>;

/// A cluster with one [`storage`] per log.
pub fn with_logs(logs: &[&[u64]], term: u64) -> Cluster {
    let mut cluster = Cluster::empty();
    for (terms, id) in logs.iter().zip(1..) {
        let storage = storage(logs.len() as u32, terms, term);
        cluster.add(Config { max_inflight: 4, boot_id: Some(1), ..Config::new(NodeId(id)) }, storage);
    }
    cluster
}

/// A storage with entries of these terms. Its current term is that of its last entry, and at least `term`.
pub fn storage(voters: u32, terms: &[u64], term: u64) -> MemStorage {
    let hard_state = HardState { current_term: Term(terms.last().copied().unwrap_or(0).max(term)), voted_for: None };
    MemStorage::with_log(Configuration::new((1..=voters).map(NodeId)), hard_state, entries(terms)).unwrap()
}

/// The leader with the highest term.
pub fn newest_leader(cluster: &Cluster) -> Option<u32> {
    cluster.leaders().into_iter().max_by_key(|leader| cluster.term(*leader))
}

/// Commands `c1`, `c2`, … with these terms, from index 1.
pub fn entries(terms: &[u64]) -> Vec<Entry> {
    let command = |index: u64| Payload::Command(Bytes::from(format!("c{index}")));
    terms
        .iter()
        .zip(1..)
        .map(|(term, index)| Entry { index: LogIndex(index), term: Term(*term), payload: command(index) })
        .collect()
}

pub fn message(from: u32, to: u32, term: u64, body: Body) -> Message {
    Message { from: NodeId(from), to: NodeId(to), term: Term(term), body }
}

/// The messages among these actions that go to `to`.
pub fn sent_to(actions: &[Action], to: u32) -> Vec<Body> {
    let sent = |action: &Action| match action {
        Action::Send(message) if message.to == NodeId(to) => Some(message.body.clone()),
        _ => None,
    };
    actions.iter().filter_map(sent).collect()
}

/// A membership change without addresses.
pub fn change(voters: &[u32], learners: &[u32], catch_up: bool) -> Event {
    let ids = |ids: &[u32]| ids.iter().copied().map(NodeId).collect();
    let (voters, learners) = (ids(voters), ids(learners));
    Event::ChangeMembership(MembershipChange { voters, learners, catch_up, addresses: Vec::new() })
}
