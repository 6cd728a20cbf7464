//! The transport of the servers in `servers.rs`.

use std::ops::{Deref, DerefMut};

use raft_core::storage::Incarnation;
use raft_core::{Message, NodeId, Transport};

/// Collects messages like a `Vec<Message>`, and can also confirm addresses.
#[derive(Debug, Default)]
pub struct Outbox {
    messages: Vec<Message>,
    /// The result of [`Transport::confirm_address`].
    pub confirms_addresses: bool,
}

impl Transport for Outbox {
    fn send(&mut self, message: Message) {
        self.messages.push(message);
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
