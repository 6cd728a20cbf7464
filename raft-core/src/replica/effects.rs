//! The queues through which a part has an effect on anything but its own state.
//!
//! Only `callers.rs` takes anything out of them, namely the replies. The router carries out what they hold as soon as
//! the part returns (`settle.rs`): first the messages, and then the events. Replies and notices wait until the event
//! loop takes the outputs.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::request::{Outcome, Reply, RequestId};
use crate::types::NodeId;
use crate::types::event::Event;
use crate::types::message::cluster_request::{Content, Token};
use crate::types::notice::Notice;

/// The pending effects of all parts.
#[derive(Debug)]
pub(super) struct Effects {
    pub(super) messages: Vec<Outgoing>,
    /// The events that wait for the node.
    pub(super) events: VecDeque<Event>,
    /// Each reply goes to a slot of `callers.rs`.
    pub(super) replies: VecDeque<Reply>,
    pub(super) notices: VecDeque<Notice>,
    last_token: Token,
}

/// A *cluster message*: one that a replica sends to another, outside the Raft protocol. The router adds its header. One
/// for this server itself needs no transport, so a leader can ask all members in the same way.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) to: NodeId,
    /// The server whose address the message carries.
    pub(super) address_of: Option<NodeId>,
    pub(super) content: Content,
}

impl Effects {
    pub(super) const fn new(boot_id: u64) -> Self {
        Self {
            messages: Vec::new(),
            events: VecDeque::new(),
            replies: VecDeque::new(),
            notices: VecDeque::new(),
            last_token: Token { boot_id, sequence: 0 },
        }
    }

    pub(super) fn send(&mut self, to: NodeId, content: Content) {
        self.messages.push(Outgoing { to, address_of: None, content });
    }

    /// Sends a message with the address of the server `address_of`, which the receiver may lack.
    pub(super) fn send_with_address(&mut self, to: NodeId, address_of: NodeId, content: Content) {
        self.messages.push(Outgoing { to, address_of: Some(address_of), content });
    }

    /// Returns a token for a question, which the response repeats. This server has never used it, not even before a
    /// restart.
    pub(super) const fn next_token(&mut self) -> Token {
        self.last_token.sequence = self.last_token.sequence.saturating_add(1);
        self.last_token
    }

    pub(super) fn tell_node(&mut self, event: Event) {
        self.events.push_back(event);
    }

    /// Passes a fault to the node, which must halt before it handles any other event. Earlier faults stay in front,
    /// because they may have caused this one.
    pub(super) fn halt_node(&mut self, fault: impl Into<Event>) {
        let is_fault = |event: &&Event| matches!(event, Event::WriteFailed(_) | Event::MachineFailed(_));
        self.events.insert(self.events.iter().take_while(is_fault).count(), fault.into());
    }

    pub(super) fn reply(&mut self, request: RequestId, outcome: Outcome) {
        self.replies.push_back(Reply { request, outcome });
    }

    /// Tells the operator about an event. Nothing in the replica reacts to that.
    pub(super) fn notice(&mut self, notice: Notice) {
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }
}

/// Bounds the memory if the caller takes no notices. The oldest one is dropped.
const NOTICES_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::error::StorageError;

    #[test]
    fn faults_overtake_other_events_but_not_each_other() {
        let failed = |what: &str| Event::WriteFailed(StorageError::Io { what: what.into() });
        let mut effects = Effects::new(1);
        effects.tell_node(Event::Tick);
        effects.halt_node(failed("the cause"));
        effects.halt_node(failed("the next write"));
        assert_eq!(effects.events, [failed("the cause"), failed("the next write"), Event::Tick]);
    }
}
