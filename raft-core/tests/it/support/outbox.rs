//! The transport of the servers in `servers.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{Message, NodeId, Transport};

/// Collects messages like a `Vec<Message>`, and can also confirm addresses.
#[derive(Debug, Default)]
pub struct Outbox {
    messages: Vec<Message>,
    /// The result of [`Transport::confirm_address`].
    pub confirms_addresses: bool,
    peers: BTreeSet<NodeId>,
    /// The receivers of messages that a real transport would have dropped, because it had no address.
    pub unaddressed: BTreeSet<NodeId>,
}

impl Transport for Outbox {
    fn send(&mut self, message: Message) {
        if !self.peers.contains(&message.to) {
            self.unaddressed.insert(message.to);
        }
        self.messages.push(message);
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.peers = peers.keys().copied().collect();
    }

    fn confirm_address(&mut self, _: NodeId, _: Incarnation) -> bool {
        self.confirms_addresses
    }
}

impl Deref for Outbox {
    type Target = Vec<Message>;

    fn deref(&self) -> &Vec<Message> {
        &self.messages
    }
}

impl DerefMut for Outbox {
    fn deref_mut(&mut self) -> &mut Vec<Message> {
        &mut self.messages
    }
}
