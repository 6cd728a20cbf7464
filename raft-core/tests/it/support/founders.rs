//! Clusters of nodes whose disks have incarnations. Unlike those of `cluster.rs`, they check no safety properties, so
//! they may have servers of several lineages.

use raft_core::internals::{EmptyServer, ListSource, Proposal};
use raft_core::message::{Body, PreVote};
use raft_core::status::Notice;
use raft_core::storage::{HardState, Incarnation};
use raft_core::{Action, Config, Configuration, LogIndex, MemStorage, Message, NodeId, Term};
use raft_suite::internals::Cluster;

use crate::support::messages::{message, pre_vote_response, request_vote};

pub const DISCOVERY_TICKS: u32 = 100;

pub fn config(id: u64) -> Config {
    let mut config = Config::new(NodeId(id));
    config.discovery_ticks = DISCOVERY_TICKS;
    config
}

/// An empty disk with the initial members 1 to `voters`.
pub fn disk(voters: u64, incarnation: u64) -> MemStorage {
    MemStorage::new(Configuration::new((1..=voters).map(NodeId)), Incarnation(incarnation))
}

/// Three new servers. Each has the disk with the number of its id.
pub fn new_cluster(modify: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::empty();
    for id in 1..=3 {
        let mut config = config(id);
        modify(&mut config);
        cluster.add(config, disk(3, id));
    }
    cluster
}

/// Server 1 leads in term 2, and all servers have applied `x`, which is entry 3.
pub fn with_data() -> Cluster {
    let mut cluster = new_cluster(|_| ());
    cluster.run(1);
    cluster.elect(1);
    cluster.propose(1, "x");
    cluster.run(3);
    assert_eq!(cluster.applied, [["x"]; 3]);
    cluster
}

pub fn wipe(cluster: &mut Cluster, id: u64, incarnation: u64) {
    cluster.restart(id, disk(3, incarnation).into());
}

/// The report of an unused disk whose server lists the servers 1 to 3.
pub fn report(id: u64, disk: u64) -> EmptyServer {
    EmptyServer::new(NodeId(id), Incarnation(disk), HardState::default(), [1, 2, 3].map(NodeId).into()).unwrap()
}

/// The proposal that the servers 1 to 3 found a cluster with these disks.
pub fn proposal(disks: [u64; 3]) -> Proposal {
    let reports: Vec<EmptyServer> = (1..).zip(disks).map(|(id, disk)| report(id, disk)).collect();
    Proposal::new(Configuration::new([1, 2, 3].map(NodeId)), ListSource::InitialMembers, &reports).unwrap()
}

/// An empty disk that has promised to found a cluster with disks that no test has.
pub fn promised_disk(incarnation: u64) -> MemStorage {
    let promise = proposal([incarnation, 998, 999]).promise_of(&report(1, incarnation)).unwrap();
    disk(3, incarnation).with_log(promise, Vec::new()).unwrap()
}

/// The notices of a server for which `is_wanted` holds.
pub fn notices(cluster: &Cluster, id: u64, is_wanted: impl Fn(&Notice) -> bool) -> Vec<Notice> {
    let wanted = |(by, action): &(u64, Action)| match action {
        Action::Notice(notice) if *by == id && is_wanted(notice) => Some(notice.clone()),
        _ => None,
    };
    cluster.notices.iter().filter_map(wanted).collect()
}

/// Asks server 3 for its pre-vote and its vote in term 9, and returns whether it grants each of them. The candidate is
/// server 2, whose last entry is (term, index), and which expects the disk `named`.
pub fn votes_of_3(cluster: &mut Cluster, named: u64, last @ (term, index): (u64, u64)) -> [bool; 2] {
    let candidate = cluster.node(2);
    let request = |term, body| Message {
        lineage: candidate.lineage(),
        settings: candidate.settings_digest(),
        from_incarnation: candidate.status().incarnation,
        to_incarnation: Incarnation(named),
        ..message(2, 3, term, body)
    };
    let pre_vote = PreVote { next_term: Term(9), last_log_index: LogIndex(index), last_log_term: Term(term) };
    let pre_vote = request(8, Body::PreVote(pre_vote));
    let vote = request(9, request_vote(last));

    cluster.network.clear();
    cluster.step(3, pre_vote);
    let grants_pre_vote = cluster.network.iter().any(|sent| sent.body == pre_vote_response(9, true));
    cluster.step(3, vote);
    [grants_pre_vote, cluster.node(3).voted_for() == Some(NodeId(2))]
}
