//! The conformance suites accept correct implementations.

use std::collections::VecDeque;

use raft_core::storage::Incarnation;
use raft_core::{Configuration, MemStorage, Message, NodeId, Transport};
use raft_suite::{StorageHarness, TransportHarness, check_storage, check_transport};

use crate::support::faulty_storage::{FaultyHarness, StorageFault};

#[test]
fn mem_storage_conforms() {
    raft_suite::storage(MemStorage::new);
}

/// Writes of a `MemStorage` are durable immediately, so a crash loses nothing.
struct ReopenedMemStorage;

impl StorageHarness for ReopenedMemStorage {
    type Storage = MemStorage;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> MemStorage {
        MemStorage::new(genesis, incarnation)
    }

    fn crash_points(&self, _: &MemStorage) -> u64 {
        1
    }

    fn crash(&mut self, storage: MemStorage, _: u64) -> Result<MemStorage, String> {
        Ok(storage.reopen())
    }
}

#[test]
fn mem_storage_conforms_after_crashes() {
    raft_suite::storage(ReopenedMemStorage);
}

#[test]
fn a_correct_storage_with_slow_writes_and_failures_conforms() {
    for links in [false, true] {
        assert_eq!(check_storage(FaultyHarness { fault: StorageFault::NoFault, links }), Ok(()));
    }
}

/// Servers 1 to 3 in one process. The network can lose, duplicate and reorder messages.
#[derive(Default)]
struct MemoryNetwork {
    in_flight: VecDeque<Message>,
    unreliable: bool,
    count: u64,
}

impl TransportHarness for MemoryNetwork {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        [(1, 2), (2, 1), (1, 3), (3, 2)].map(|(from, to)| (NodeId(from), NodeId(to))).into()
    }

    fn send(&mut self, by: NodeId, message: Message) {
        self.count += 1;
        let message = Message { from: by, ..message };
        if !self.unreliable || !self.count.is_multiple_of(3) {
            self.in_flight.push_back(message.clone());
        }
        if self.unreliable && self.count.is_multiple_of(5) {
            self.in_flight.push_front(message);
        }
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        let now = if self.unreliable { self.in_flight.len().div_ceil(2) } else { self.in_flight.len() };
        let arrived = self.in_flight.drain(..now).rev();
        arrived.map(|message| (message.to, message)).filter(|(to, _)| to.0 <= 3).collect()
    }

    fn unknown_server(&self) -> Option<NodeId> {
        Some(NodeId(9))
    }
}

#[test]
fn a_reliable_network_conforms() {
    raft_suite::transport(MemoryNetwork::default());
}

#[test]
fn a_network_that_loses_duplicates_and_reorders_messages_conforms() {
    assert_eq!(check_transport(MemoryNetwork { unreliable: true, ..MemoryNetwork::default() }), Ok(()));
}

/// The transport of one server, which only collects messages.
#[derive(Default)]
struct MessageList(Vec<Message>);

impl TransportHarness for MessageList {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        vec![(NodeId(1), NodeId(2))]
    }

    fn send(&mut self, _: NodeId, message: Message) {
        Transport::send(&mut self.0, message);
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        self.0.drain(..).map(|message| (message.to, message)).collect()
    }

    fn can_forge_sender(&self) -> bool {
        false
    }
}

#[test]
fn a_list_of_messages_conforms() {
    raft_suite::transport(MessageList::default());
}
