//! An operator creates a cluster of servers that all wait to join one.

use raft_core::error::{InitRefusal, StorageError};
use raft_core::internals::EmptyServer;
use raft_core::storage::{HardState, Incarnation, Write, WriteId, WriteOp};
use raft_core::{Configuration, Event, LogIndex, MemStorage, Message, NodeId, Storage as _, Term};

use crate::support::servers::Servers;
use crate::support::single_node::{SingleNode, config, install, meta};
use crate::support::sum::Sum;

fn new_disk(number: u32) -> MemStorage {
    MemStorage::new(Configuration::new([]), Incarnation(number.into()))
}

/// Servers 1 to 3. Each has the disk with the number of its id.
fn waiting() -> Servers {
    let mut servers = Servers::stopped(|_| Sum::default());
    (1..=3).for_each(|id| servers.start(id, Some(new_disk(id)), |_| ()));
    servers.run(1);
    servers
}

/// The reports that server `on` collects.
fn reports(servers: &Servers, on: u32) -> Vec<EmptyServer> {
    (1..=3).filter(|id| *id != on).map(|id| servers[id].node().report_empty().unwrap()).collect()
}

fn init(servers: &mut Servers, on: u32) -> Result<(), InitRefusal> {
    let reports = reports(servers, on);
    servers[on].init(reports)
}

#[test]
fn m12_concurrent_and_delayed_inits_create_one_cluster() {
    let mut servers = waiting();
    let [first, concurrent, delayed] = [1, 2, 3].map(|on| reports(&servers, on));
    servers[1].init(first).unwrap();
    servers[2].init(concurrent).unwrap();
    servers.converge();
    assert_eq!(servers.increment(servers.leader(), 1), 1);
    assert_eq!(servers[3].init(delayed.clone()), Err(InitRefusal::NotEmpty(NodeId(3))));

    // The outdated reports reach a new disk. The others do not vote for it.
    servers.converge();
    servers.start(3, Some(new_disk(33)), |_| ());
    servers[3].init(delayed).unwrap();
    servers.run(200);
    assert_eq!(servers[3].node().commit_index(), LogIndex(0));
    assert_eq!(servers.increment(servers.leader(), 1), 2);
}

#[test]
fn an_init_survives_a_crash_after_each_write() {
    // After the entries, no further request is needed.
    let mut servers = waiting();
    init(&mut servers, 1).unwrap();
    servers.settle();
    (1..=3).for_each(|id| servers.restart(id));
    servers.converge();
    let lineage = servers[1].node().lineage();

    // After only the hard state, any server can repeat the request.
    for on in [1, 2] {
        let mut disk = new_disk(1);
        let hard_state = HardState { current_term: Term(1), voted_for: None, lineage, has_joined: true };
        disk.write(Write { id: WriteId(1), op: WriteOp::HardState(hard_state) }).unwrap();
        let mut servers = waiting();
        servers.start(1, Some(disk.reopen()), |_| ());
        init(&mut servers, on).unwrap();
        servers.converge();
    }
}

#[test]
fn m12_an_init_needs_all_listed_servers_to_wait_for_it() {
    let mut servers = waiting();
    assert_eq!(servers[1].init(Vec::new()), Err(InitRefusal::OtherList(NodeId(1))));
    servers.start(3, Some(new_disk(3)), |config| config.addresses.retain(|id, _| *id != NodeId(2)));
    assert_eq!(init(&mut servers, 1), Err(InitRefusal::OtherList(NodeId(3))));
    servers.start(3, None, |_| ());
    assert_eq!(servers[3].node().report_empty(), Err(InitRefusal::NotJoining(NodeId(3))));
}

#[test]
fn m12_an_empty_server_that_has_found_a_cluster_prevents_an_init() {
    let mut servers = Servers::new();
    servers.stop(2);
    servers.start(3, Some(new_disk(33)), |_| ());
    servers.run_until(|servers| servers[3].node().lineage().is_known());
    (1..=2).for_each(|id| servers.start(id, Some(new_disk(30 + id)), |_| ()));
    assert_eq!(init(&mut servers, 1), Err(InitRefusal::OtherLineage(NodeId(3))));
}

#[test]
fn m12_a_server_that_was_reset_prevents_an_init() {
    let mut servers = Servers::new();
    servers.reset(3, true);
    assert_eq!(servers[3].node().report_empty(), Err(InitRefusal::NotEmpty(NodeId(3))));
}

#[test]
fn m12_a_server_that_receives_a_snapshot_prevents_an_init() {
    let mut solo = SingleNode::new(config(1), new_disk(1));
    let settings = solo.node.settings_digest();
    solo.step(Message { settings, ..install(&meta(5, 2), 0, "stat", false) });
    assert_eq!(solo.node.status().last_index, LogIndex(0));
    assert_eq!(solo.node.report_empty(), Err(InitRefusal::NotEmpty(NodeId(1))));
}

#[test]
fn a_server_that_has_halted_or_has_no_incarnation_prevents_an_init() {
    let mut halted = SingleNode::new(config(1), new_disk(1));
    halted.step(Event::WriteFailed(StorageError::Io { what: "gone".into() }));
    let without_incarnation = SingleNode::new(config(1), new_disk(0));
    for solo in [halted, without_incarnation] {
        assert_eq!(solo.node.report_empty(), Err(InitRefusal::Unusable(NodeId(1))));
    }
}

#[test]
fn m12_a_node_checks_an_init_by_itself() {
    let mut solo = SingleNode::new(config(1), new_disk(1));
    solo.step(Event::Init(Vec::new()));
    assert_eq!(solo.node.status().last_index, LogIndex(0));
}
