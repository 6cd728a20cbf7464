//! The methods of `Storage` that let the simulator observe each step of a node.

use raft_core::error::StorageError;
use raft_core::message::ReadId;
use raft_core::storage::WriteId;
use raft_core::{Config, Event, Node, NodeId};

use crate::support::cluster::storage;
use crate::support::controlled_storage::ControlledStorage;

#[test]
fn a_storage_receives_the_event_and_the_actions_of_each_step() {
    let mut node = Node::new(Config::new(NodeId(1)), ControlledStorage::new(storage(1, &[], 0))).unwrap();
    let failed = Event::WriteFailed(StorageError::Io { what: "no space".into() });
    let events = [Event::Tick, Event::Campaign, Event::Persisted(WriteId(1)), failed, Event::Read(ReadId(7))];
    let mut expected = Vec::new();
    let mut all = Vec::new();
    for event in events {
        let before = all.len();
        node.step_into(event.clone(), &mut all);
        expected.push((event, Some(all[before..].to_vec())));
    }
    assert!(node.is_halted() && expected[1..].iter().all(|(_, actions)| *actions != Some(Vec::new())));
    assert_eq!(node.storage().steps, expected);
}
