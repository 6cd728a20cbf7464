//! An operator creates a cluster with `init`, usually of servers that all wait to join one.

use raft_core::error::InitRefusal;
use raft_core::internals::{InitialState, InitialStep};
use raft_core::message::Body;
use raft_core::replica::Outcome;
use raft_core::status::Notice;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Configuration, Event, LogIndex, MemStorage, Message, NodeId, Storage as _};

use crate::support::cluster::{ELECTION_TIMEOUT, HEARTBEAT_INTERVAL};
use crate::support::servers::{Servers, address, transfer};
use crate::support::single_node::{SingleNode, config, install, meta};
use crate::support::sum::Sum;

/// Long enough for a founding, and for the report of an obstacle.
const LONG_WAIT: u32 = 200;

fn new_disk(number: u64) -> MemStorage {
    MemStorage::new(Configuration::new([]), Incarnation(number))
}

/// Servers 1 to 3, which list each other. Each has the disk with the number of its id.
fn waiting() -> Servers {
    let mut servers = Servers::stopped(|_| Sum::default());
    (1..=3).for_each(|id| servers.start(id, Some(new_disk(id)), |_| ()));
    servers.run(1);
    servers
}

/// Servers that only have their own addresses.
fn waiting_without_lists(count: u64) -> Servers {
    let mut servers = Servers::stopped(|_| Sum::default());
    servers.configure = Box::new(|config, _| {
        let own = config.id;
        config.addresses.retain(|id, _| *id == own);
    });
    (1..=count).for_each(|id| servers.start(id, Some(new_disk(id)), |_| ()));
    servers
}

fn list(ids: &[u64]) -> Configuration {
    let members = Configuration::new(ids.iter().copied().map(NodeId));
    ids.iter().fold(members, |members, id| members.with_address(NodeId(*id), address(*id)))
}

/// Calls `init` at each tick while the refusal is a temporary one, but only for a few election timeouts.
fn init_with(servers: &mut Servers, on: u64, members: Option<&Configuration>) -> Result<(), InitRefusal> {
    for _ in 0..4 * ELECTION_TIMEOUT {
        match servers[on].init(members) {
            Err(InitRefusal::Silent(_) | InitRefusal::Unsettled(_)) => servers.run(1),
            result => return result,
        }
    }
    servers[on].init(members)
}

fn init(servers: &mut Servers, on: u64) -> Result<(), InitRefusal> {
    init_with(servers, on, None)
}

/// The servers that have written the first entry of a cluster.
fn founders(servers: &Servers) -> Vec<u64> {
    servers.running.keys().copied().filter(|id| servers[*id].status().last_index > LogIndex(0)).collect()
}

#[track_caller]
fn assert_nothing_is_promised(servers: &mut Servers) {
    servers.run(LONG_WAIT);
    assert!(founders(servers).is_empty());
    for (id, server) in &servers.running {
        assert_eq!(server.node().storage().hard_state().unwrap().promise(), None, "server {id}");
    }
}

/// Delivers one message. Returns `false` if there is none.
fn deliver_one(servers: &mut Servers) -> bool {
    let mut messages = servers.withhold(|_| true).into_iter();
    let Some(first) = messages.next() else { return false };
    servers.deliver(first);
    servers.in_flight.extend(messages);
    true
}

#[test]
fn one_init_on_any_server_creates_the_cluster_and_elects_a_leader_without_a_tick() {
    for on in 1..=3 {
        let mut servers = waiting();
        assert_eq!(init(&mut servers, on), Ok(()));
        servers.settle();
        assert_eq!(founders(&servers), [1, 2, 3]);
        assert_eq!(servers.increment(servers.leader(), 1), 1);
    }
}

#[test]
fn m12_concurrent_and_delayed_inits_create_one_cluster() {
    let mut servers = waiting();
    for on in [1, 2] {
        assert!(matches!(servers[on].init(None), Err(InitRefusal::Silent(_))));
    }
    servers.run(HEARTBEAT_INTERVAL);
    assert_eq!([1, 2].map(|on| servers[on].init(None)), [Ok(()); 2]);
    let delayed = servers.withhold(|message| message.to == NodeId(3));
    delayed.iter().for_each(|message| servers.deliver(message.clone()));
    servers.converge();
    assert_eq!(servers.increment(servers.leader(), 1), 1);
    assert_eq!(servers[3].init(None), Err(InitRefusal::NotEmpty(NodeId(3))));

    // A repeated call and the outdated proposals reach a new disk.
    servers.converge();
    servers.start(3, Some(new_disk(33)), |_| ());
    delayed.into_iter().for_each(|message| servers.deliver(message));
    assert_eq!(init(&mut servers, 3), Err(InitRefusal::NotEmpty(NodeId(1))));
    servers.run(LONG_WAIT);
    assert_eq!(servers[3].node().commit_index(), LogIndex(0));
    assert_eq!(servers.increment(servers.leader(), 1), 2);
}

#[test]
fn m12_of_two_inits_with_overlapping_lists_only_one_creates_a_cluster() {
    let lists = [(2, list(&[1, 2, 3])), (4, list(&[1, 3, 4]))];
    for order in [[0, 1], [1, 0]] {
        let mut servers = waiting_without_lists(4);
        for _ in 0..ELECTION_TIMEOUT {
            let results = order.map(|at| servers[lists[at].0].init(Some(&lists[at].1)));
            if results == [Ok(()); 2] {
                break;
            }
            servers.run(1);
        }
        servers.run(LONG_WAIT);
        let (winner, loser) = if founders(&servers) == [1, 2, 3] { (2, 4) } else { (4, 2) };
        let mut expected = [1, 3, winner];
        expected.sort_unstable();
        assert_eq!(founders(&servers), expected);
        assert_eq!(servers[loser].node().storage().hard_state().unwrap().promise(), None);
        assert_eq!(servers.increment(servers.leader(), 1), 1);
    }
}

#[test]
fn an_init_survives_a_crash_after_each_write() {
    for deliveries in (0..).step_by(raft_suite::internals::stride()) {
        let mut servers = waiting();
        init(&mut servers, 2).unwrap();
        let is_interrupted = (0..deliveries).all(|_| deliver_one(&mut servers));
        servers.in_flight.clear();
        (1..=3).for_each(|id| servers.restart(id));
        // After the first entry, no further request is needed. Before it, any server can repeat the request.
        if founders(&servers).is_empty() {
            assert_eq!(init(&mut servers, 3), Ok(()), "after {deliveries} messages");
        } else {
            servers.run(LONG_WAIT);
        }
        servers.converge();
        assert_eq!(servers.increment(servers.leader(), 1), 1);
        if !is_interrupted {
            return;
        }
    }
}

#[test]
fn an_init_with_the_list_of_its_caller_brings_along_the_addresses() {
    for on in 1..=3 {
        let mut servers = waiting_without_lists(3);
        assert_eq!(init_with(&mut servers, on, Some(&list(&[1, 2, 3]))), Ok(()));
        servers.converge();

        // The addresses are in the log.
        (1..=3).for_each(|id| servers.restart(id));
        servers.converge();
        assert_eq!(servers.increment(servers.leader(), 1), 1);
        assert_eq!(servers[2].node().configuration().address(NodeId(3)), Some(&*address(3)));
    }
}

#[test]
fn m12_a_repeated_init_on_a_wiped_server_finds_the_cluster() {
    let members = list(&[1, 2, 3]);
    let mut servers = waiting_without_lists(3);
    init_with(&mut servers, 1, Some(&members)).unwrap();
    servers.converge();
    servers.start(1, Some(new_disk(11)), |_| ());
    assert_eq!(init_with(&mut servers, 1, Some(&members)), Err(InitRefusal::NotEmpty(NodeId(2))));
}

#[test]
fn m12_a_server_that_joins_only_promises_a_proposal_from_init() {
    let mut servers = Servers::stopped(|_| Sum::default());
    (1..=2).for_each(|id| servers.start(id, None, |_| ()));
    servers.join(3);
    assert_nothing_is_promised(&mut servers);
    assert_eq!(servers.count(1, &Notice::FoundingBlocked(InitRefusal::AwaitsInit(NodeId(3)))), 1);

    assert_eq!(init(&mut servers, 2), Ok(()));
    servers.converge();
    assert_eq!(founders(&servers), [1, 2, 3]);
}

#[test]
fn m12_an_init_needs_all_listed_servers_to_wait_for_it() {
    let mut servers = waiting();
    servers.stop(3);
    assert_eq!(init(&mut servers, 1), Err(InitRefusal::Silent(NodeId(3))));
    servers.start(3, Some(new_disk(3)), |config| config.addresses.retain(|id, _| *id != NodeId(2)));
    assert_eq!(init(&mut servers, 1), Err(InitRefusal::OtherList(NodeId(3))));
    assert_nothing_is_promised(&mut servers);
}

#[test]
fn m12_a_server_whose_list_names_others_refuses_a_different_list() {
    for ids in [&[1][..], &[1, 2], &[2, 3]] {
        let mut servers = waiting();
        assert_eq!(init_with(&mut servers, 1, Some(&list(ids))), Err(InitRefusal::OtherList(NodeId(1))), "{ids:?}");
        assert_nothing_is_promised(&mut servers);
    }

    let mut servers = waiting();
    servers.start(1, Some(new_disk(1)), |config| config.addresses.retain(|id, _| *id == NodeId(1)));
    assert_eq!(init_with(&mut servers, 1, Some(&list(&[1, 2]))), Err(InitRefusal::OtherList(NodeId(2))));
    assert_nothing_is_promised(&mut servers);
}

#[test]
fn m12_an_init_names_a_silent_server_before_it_advises_deleting_directories() {
    let mut servers = waiting();
    init(&mut servers, 1).unwrap();
    servers.withhold(|message| matches!(message.body, Body::Greeting(_)));
    servers.restart(1);
    servers.start(3, Some(new_disk(33)), |_| ());
    let disk = servers.stop(2);
    assert_eq!(init(&mut servers, 3), Err(InitRefusal::Silent(NodeId(2))));
    servers.start(2, Some(disk), |_| ());
    servers.run(ELECTION_TIMEOUT / 2);
    assert_eq!(servers[3].init(None), Err(InitRefusal::Unsettled(NodeId(1))));
    assert_eq!(init(&mut servers, 3), Err(InitRefusal::OtherPromise(NodeId(1))));
}

#[test]
fn m12_an_empty_server_that_has_found_a_cluster_prevents_an_init() {
    let mut servers = Servers::new();
    servers.stop(2);
    servers.start(3, Some(new_disk(33)), |_| ());
    servers.run_until(|servers| servers[3].node().lineage().is_known());
    // A restart ends its requests to rejoin, from which server 1 would adopt the lineage too.
    servers.restart(3);
    (1..=2).for_each(|id| servers.start(id, Some(new_disk(30 + id)), |_| ()));
    assert_eq!(init(&mut servers, 1), Err(InitRefusal::OtherLineage(NodeId(3))));
}

#[test]
fn m12_a_server_that_was_reset_prevents_an_init() {
    let mut servers = Servers::new();
    servers.reset(3, true);
    (1..=2).for_each(|id| servers.start(id, Some(new_disk(30 + id)), |_| ()));
    assert_eq!([3, 1].map(|on| init(&mut servers, on)), [Err(InitRefusal::NotEmpty(NodeId(3))); 2]);
}

#[test]
fn m12_a_server_that_receives_a_snapshot_prevents_an_init() {
    let mut servers = waiting();
    let settings = servers[1].node().settings_digest();
    servers.deliver(Message { settings, lineage: LineageId(77), ..install(&meta(5, 2), 0, "stat", false) });
    assert_eq!(servers[1].status().last_index, LogIndex(0));
    assert_eq!(servers[1].init(None), Err(InitRefusal::NotEmpty(NodeId(1))));
}

#[test]
fn a_server_that_has_halted_or_has_no_incarnation_prevents_an_init() {
    let mut servers = waiting();
    servers[2].storage_mut().poisoned = true;
    servers.start(3, Some(new_disk(0)), |_| ());
    servers.run(1);
    assert_eq!([2, 3].map(|on| servers[on].init(None)), [2, 3].map(|id| Err(InitRefusal::Unusable(NodeId(id)))));
}

#[test]
fn m12_a_node_checks_an_init_by_itself() {
    let mut solo = SingleNode::new(config(1), new_disk(1));
    solo.step(Event::Init(Some(Box::new(list(&[1, 2])))));
    assert_eq!(
        (solo.node.status().last_index, solo.node.storage().hard_state().unwrap().promise()),
        (LogIndex(0), None)
    );
}

#[test]
fn n10_only_servers_with_the_initial_state_of_a_majority_write_it() {
    let writers = |servers: &Servers, has_requests| {
        let step = |id| InitialState::new(Some("state".into())).next_step(&servers[id], || Some(true), has_requests);
        Vec::from_iter((1..=3).filter(|id| matches!(step(*id), InitialStep::Write(_))))
    };
    let mut servers = Servers::new();
    let storage = servers.stop(3);
    servers.start(3, Some(storage), |config| config.initial_state_hash = 3);
    servers.run(ELECTION_TIMEOUT);
    assert_eq!((writers(&servers, true), writers(&servers, false)), (vec![1, 2], vec![1]));

    // The followers take over from a leader with another state.
    assert_eq!(servers.call(1, transfer(Some(3))), Outcome::Done);
    servers.converge();
    assert_eq!(writers(&servers, false), [1, 2]);
}
