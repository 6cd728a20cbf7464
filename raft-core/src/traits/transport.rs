//! The trait through which a `Replica` sends messages to other servers.
//!
//! Raft tolerates lost, repeated and reordered messages, so a transport needs neither acknowledgements nor retries.
//! Only `send` is required, but most transports also need `set_peers` and `confirm_address`. `raft-net-tcp` has an
//! implementation over TCP and TLS, and `examples/http_transport.rs` is a smaller one to copy.

use alloc::collections::BTreeMap;
use alloc::string::String;

use crate::types::address_book::PeerAddress;
use crate::types::message::Message;
use crate::types::{Incarnation, NodeId};

/// Sends messages to other servers. Delivery is best effort, because Raft retries.
///
/// Received messages go to a replica as an [`Input::Message`](crate::replica::Input::Message), or to
/// [`Node::step`](crate::Node::step) in your own loop.
///
/// # Contract
///
/// 1. `send` returns immediately and never fails. It drops messages that cannot be sent.
/// 2. Messages may be lost, delayed, duplicated and reordered. They are never modified, and reach only the server in
///    their `to` field.
/// 3. The receiving side sets `from` to the peer that it has authenticated, whatever the message contains.
/// 4. A message goes to the process at the receiver's [address](Self::set_peers). It may also go to other processes
///    with that id, unless it [introduces a member](Message::introduces_member).
///
/// A server that has lost its disk only rejoins by itself if you implement [`confirm_address`](Self::confirm_address).
///
/// # Message size
///
/// The receiving side must accept messages of [`max_message_bytes`](crate::replica::Limits::max_message_bytes), which
/// is 5 MiB with the default limits. The leader repeats an entry until it arrives, so a transport that always drops a
/// large message stops all later writes too.
///
/// # Narrow links
///
/// If a message may need longer than an election timeout, report its parts with
/// [`Input::Receiving`](crate::replica::Input::Receiving). Also let other messages overtake those that
/// [carry data](Message::carries_data), so that reads and elections do not wait for them (fault N12).
pub trait Transport {
    /// Sends `message` to the server `message.to`, or drops it.
    fn send(&mut self, message: Message);

    /// Reports that no more messages follow for now: at the end of each [`Replica::poll`](crate::Replica::poll). A
    /// transport that collects messages sends them here. Default: does nothing.
    fn flush(&mut self) {}

    /// Reports that this server no longer leads, so its queued [data](Message::carries_data) is useless. A
    /// transport with long queues should drop it: as long as it arrives, the followers take it for a sign of life, and
    /// elect no new leader. Default: does nothing.
    fn discard_data(&mut self) {}

    /// Reports the other servers and their addresses: at the start, and after each change. Messages that were sent
    /// before should still arrive, because a server learns of its removal from the last one. Default: does nothing.
    ///
    /// The first addresses come from [`Config::addresses`](crate::Config::addresses), so list the servers there.
    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        let _ = peers;
    }

    /// Returns the address under which the others reach this server, if it differs from the configured one, for example
    /// because the operating system has chosen the port. Default: `None`.
    fn address(&self) -> Option<String> {
        None
    }

    /// Returns whether a new connection to the address of `peer` has just reached a process with this `disk`, which is
    /// the [`incarnation`](crate::status::Status::incarnation) in that server's status.
    ///
    /// The leader asks this before it lets an empty disk take the place of a silent member, because the disk could
    /// belong to a second machine with the same id. The call must not block. The leader repeats it at every heartbeat
    /// interval, so start a check in the background each time, and return the answer of one that has just finished. The
    /// rejoin advances whenever two confirmations come within an election timeout of each other.
    ///
    /// Resolve the address again and open a new, authenticated connection for each check, because a pooled connection
    /// may still reach the old machine. For the same reason, never reuse an earlier check's answer. You can simply
    /// return `true` only if two processes can never have the same id, as in a test.
    ///
    /// Default: `false`. That's safe, but an operator then has to remove the member and add it again.
    fn confirm_address(&mut self, peer: NodeId, disk: Incarnation) -> bool {
        let _ = (peer, disk);
        false
    }
}

/// Collects messages, for tests and for loops that deliver them by hand.
impl Transport for alloc::vec::Vec<Message> {
    fn send(&mut self, message: Message) {
        self.push(message);
    }
}
