//! The cluster of the tests and the playground, which checks the safety properties after each step, and short
//! constructors.

use raft_core::config::MembershipChange;
use raft_core::storage::{HardState, Incarnation};
use raft_core::{
    Bytes, Config, Configuration, Digest, Entry, Event, LogIndex, MemStorage, NodeId, Payload, Storage as _, Term,
};
use raft_suite::internals::BufferedStorage;
pub use raft_suite::internals::{ClusterStep as Step, all_entries, snapshot_chunks, state_digest};

use crate::safety::Safety;

pub type Cluster = raft_suite::internals::Cluster<BufferedStorage, Safety>;

pub const ELECTION_TIMEOUT: u32 = 15;
pub const HEARTBEAT_INTERVAL: u32 = 3;

/// A cluster whose node 1 has just become the leader of term 1.
pub fn elected(voters: u64) -> Cluster {
    elected_with_spares(voters, voters)
}

/// Like [`elected`], but only the first nodes are members.
pub fn elected_with_spares(voters: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::with_spares(voters, nodes, 0);
    cluster.elect(1);
    cluster
}

/// Like [`elected_with_spares`]. The disks have the incarnations 10, 20, 30, …, and those of the voters are recorded.
/// The founding takes term 1, so node 1 leads in term 2.
pub fn started(voters: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::with_incarnations(voters, nodes, 0);
    cluster.elect(1);
    cluster.run(6);
    cluster
}

/// A cluster with one [`storage`] per log.
pub fn with_logs(logs: &[&[u64]], term: u64) -> Cluster {
    let mut cluster = Cluster::empty();
    for (terms, id) in logs.iter().zip(1..) {
        let storage = storage(logs.len() as u64, terms, term);
        let mut config = Config::new(NodeId(id));
        config.max_inflight = 4;
        config.boot_id = Some(1);
        cluster.add(config, storage);
    }
    cluster
}

/// A storage with entries of these terms. Its current term is that of its last entry, and at least `term`.
pub fn storage(voters: u64, terms: &[u64], term: u64) -> MemStorage {
    storage_on(Incarnation::UNKNOWN, voters, terms, term)
}

/// Like [`storage`], on this disk.
pub fn storage_on(disk: Incarnation, voters: u64, terms: &[u64], term: u64) -> MemStorage {
    let hard_state =
        HardState { current_term: Term(terms.last().copied().unwrap_or(0).max(term)), ..HardState::default() };
    MemStorage::new(Configuration::new((1..=voters).map(NodeId)), disk).with_log(hard_state, entries(terms)).unwrap()
}

/// The active configuration of a node.
pub fn configuration(cluster: &Cluster, id: u64) -> Configuration {
    cluster.node(id).status().configuration
}

/// The configurations in the log of a node.
pub fn configurations(cluster: &Cluster, id: u64) -> Vec<Configuration> {
    cluster.node(id).storage().configurations().unwrap().into_iter().map(|(_, configuration)| configuration).collect()
}

/// Asserts that all members have the leader's lineage, and that the leader has recorded their disks.
pub fn assert_disks_are_recorded(cluster: &Cluster) {
    let leader = cluster.node(newest_leader(cluster).expect("there is no leader"));
    assert!(leader.lineage().is_known(), "the leader has no lineage");
    for id in leader.configuration().members() {
        let member = cluster.node(id.0);
        assert_eq!(member.lineage(), leader.lineage(), "the lineage of node {id}");
        assert_eq!(leader.configuration().incarnation(id), member.storage().incarnation(), "the disk of node {id}");
    }
}

/// Node 1 commits a command that is durable only on these nodes. Later writes stay pending too.
pub fn commit_on(cluster: &mut Cluster, durable: [u64; 2]) {
    cluster.sync = false;
    cluster.propose(1, "x");
    cluster.settle();
    durable.into_iter().for_each(|id| cluster.persist(id, usize::MAX));
    cluster.settle();
}

/// The leader with the highest term.
pub fn newest_leader(cluster: &Cluster) -> Option<u64> {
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

/// A membership change without addresses.
pub fn change(voters: &[u64], learners: &[u64], catch_up: bool) -> Event {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let voters = ids(voters);
    let learners = ids(learners);
    Event::ChangeMembership(MembershipChange { voters, learners, catch_up, addresses: Vec::new() })
}

/// The digest of a state in these tests: its first 32 bytes.
pub fn digest(state: impl AsRef<[u8]>) -> Digest {
    Digest(std::array::from_fn(|at| state.as_ref().get(at).copied().unwrap_or(0)))
}
