//! One transport for all groups of a host.
//!
//! A `Replica` expects a `Transport` of its own, but the groups of a host share their connections. So each replica gets
//! an `Outbox`, which only records its calls. After each step of the group, the event loop replays them on the
//! `SharedTransport`, which wraps the user's `HostTransport`:
//!
//! ```text
//!   Replica ──> Outbox ──> SharedTransport ──> HostTransport
//!   (one per group)        (one per host)
//! ```
//!
//! A server with one group may bring a plain `Transport` instead, which `WithoutGroup` adapts.

use std::collections::BTreeMap;

use raft_core::config::{AddressSource, PeerAddress};
use raft_core::storage::Incarnation;
use raft_core::{GroupId, Message, NodeId, Transport};

/// Sends the messages of all groups of a [`Host`](crate::Host). The receiving side passes each message with its group
/// to [`HostInbox::receive`](crate::HostInbox::receive).
///
/// The contract of [`Transport`] applies. Serve the groups round-robin on a connection, so that the data of one delays
/// no other.
pub trait HostTransport {
    /// Sends `message` to this group on the server `message.to`, or drops it.
    fn send(&mut self, group: GroupId, message: Message);

    /// Sends the messages that the transport has collected, if it collects any. The host calls this after it has polled
    /// all groups that had work. Default: does nothing.
    fn flush(&mut self) {}

    /// Like [`Transport::discard_data`], for the data of one group. Default: does nothing.
    fn discard_data(&mut self, group: GroupId) {
        let _ = group;
    }

    /// Like [`Transport::set_peers`], for one group. A group that closes has no peers. Groups may have different
    /// addresses for a server. Default: does nothing.
    fn set_peers(&mut self, group: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        let _ = (group, peers);
    }

    /// See [`Transport::address`].
    fn address(&self) -> Option<String> {
        None
    }

    /// Like [`Transport::confirm_address`], for the address and the disk of `peer` in one group. Default: `false`.
    fn confirm_address(&mut self, group: GroupId, peer: NodeId, disk: Incarnation) -> bool {
        let _ = (group, peer, disk);
        false
    }
}

/// Makes a [`Transport`] that of a host with only one group.
pub(crate) struct WithoutGroup<T>(pub(crate) T);

/// The transport of a replica. It only records the calls, so that the replica can move between threads.
#[derive(Default)]
pub(crate) struct Outbox {
    calls: Vec<Call>,
    /// The disk that the transport has confirmed for each peer, until it denies that.
    confirmed: BTreeMap<NodeId, Incarnation>,
}

/// A recorded call of a [`Transport`] method.
enum Call {
    Send(Message),
    DiscardData,
    SetPeers(BTreeMap<NodeId, PeerAddress>),
    ConfirmAddress(NodeId, Incarnation),
}

/// The transport of a host, with the peers of its groups.
pub(crate) struct SharedTransport {
    transport: Box<dyn HostTransport>,
    /// The addresses that the transport last got for each group. A group without peers has no entry.
    peers: BTreeMap<GroupId, BTreeMap<NodeId, PeerAddress>>,
    /// Whether a group has used the transport since the last flush.
    needs_flush: bool,
}

impl SharedTransport {
    pub(crate) fn new(transport: Box<dyn HostTransport>) -> Self {
        Self { transport, peers: BTreeMap::new(), needs_flush: false }
    }

    /// Replays the calls in the outbox of a group, and empties it.
    pub(crate) fn send(&mut self, group: GroupId, outbox: &mut Outbox) {
        self.needs_flush |= !outbox.calls.is_empty();
        for call in outbox.calls.drain(..) {
            match call {
                Call::Send(message) => self.transport.send(group, message),
                // This server has stopped leading, or has halted. While its queued entries still arrive, the followers
                // take them for a sign of life, and elect no new leader.
                Call::DiscardData => self.transport.discard_data(group),
                Call::SetPeers(peers) => self.set_peers(group, peers),
                Call::ConfirmAddress(peer, disk) => {
                    let is_confirmed = self.transport.confirm_address(group, peer, disk);
                    if is_confirmed {
                        outbox.confirmed.insert(peer, disk);
                    } else if outbox.confirmed.get(&peer) == Some(&disk) {
                        outbox.confirmed.remove(&peer);
                    }
                }
            }
        }
    }

    /// Sends a response on behalf of a group that has no replica. `listed` is the address of the receiver in the
    /// options of the host.
    pub(crate) fn respond(&mut self, group: GroupId, response: Message, listed: Option<&str>) {
        // Some transports can only send to a peer whose address they have, and no replica has reported one.
        let has_address = self.peers.get(&group).is_some_and(|peers| peers.contains_key(&response.to));
        if !has_address {
            // Prefer the address that another group uses: the server may have moved since the list was written.
            let in_use = self.peers.values().find_map(|peers| peers.get(&response.to)).cloned();
            let listed = listed.map(|address| PeerAddress { address: address.into(), source: AddressSource::List });
            let mut peers = self.peers.remove(&group).unwrap_or_default();
            if let Some(address) = in_use.or(listed) {
                peers.insert(response.to, address);
            }
            self.set_peers(group, peers);
        }
        self.transport.send(group, response);
        self.needs_flush = true;
    }

    /// Forgets the peers of the groups that are not open. Only [responses](Self::respond) have needed them.
    pub(crate) fn keep_peers_of(&mut self, is_open: impl Fn(GroupId) -> bool) {
        for (group, _) in self.peers.extract_if(.., |group, _| !is_open(*group)) {
            self.transport.set_peers(group, &BTreeMap::new());
        }
    }

    /// Flushes the transport, if it was used since the last flush.
    pub(crate) fn flush(&mut self) {
        if self.needs_flush {
            self.needs_flush = false;
            self.transport.flush();
        }
    }

    /// Replaces the peers of a group, here and in the transport.
    pub(crate) fn set_peers(&mut self, group: GroupId, peers: BTreeMap<NodeId, PeerAddress>) {
        self.transport.set_peers(group, &peers);
        if peers.is_empty() {
            self.peers.remove(&group);
        } else {
            self.peers.insert(group, peers);
        }
    }
}

impl Outbox {
    /// The messages that wait to be sent.
    pub(crate) fn messages(&self) -> impl Iterator<Item = &Message> {
        self.calls.iter().filter_map(|call| if let Call::Send(message) = call { Some(message) } else { None })
    }
}

impl Transport for Outbox {
    fn send(&mut self, message: Message) {
        self.calls.push(Call::Send(message));
    }

    fn discard_data(&mut self) {
        self.calls.push(Call::DiscardData);
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.calls.push(Call::SetPeers(peers.clone()));
    }

    /// Returns the result of the previous call, because this one reaches the transport only after the step. That result
    /// may be old, but each step of a rejoin needs two confirmations in a row.
    fn confirm_address(&mut self, peer: NodeId, disk: Incarnation) -> bool {
        // Several requests can arrive together. A transport that uses each answer once would deny all but the first of
        // their calls, and only the last result is kept.
        let is_asked =
            self.calls.iter().any(|call| matches!(*call, Call::ConfirmAddress(id, it) if (id, it) == (peer, disk)));
        if !is_asked {
            self.calls.push(Call::ConfirmAddress(peer, disk));
        }
        self.confirmed.get(&peer) == Some(&disk)
    }
}

impl<T: Transport> HostTransport for WithoutGroup<T> {
    fn send(&mut self, _: GroupId, message: Message) {
        self.0.send(message);
    }

    fn flush(&mut self) {
        self.0.flush();
    }

    fn discard_data(&mut self, _: GroupId) {
        self.0.discard_data();
    }

    fn set_peers(&mut self, _: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.0.set_peers(peers);
    }

    fn confirm_address(&mut self, _: GroupId, peer: NodeId, disk: Incarnation) -> bool {
        self.0.confirm_address(peer, disk)
    }

    fn address(&self) -> Option<String> {
        self.0.address()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has a single answer, and uses it up.
    struct ConfirmsOnce(bool);

    impl HostTransport for ConfirmsOnce {
        fn send(&mut self, _: GroupId, _: Message) {}

        fn confirm_address(&mut self, _: GroupId, _: NodeId, _: Incarnation) -> bool {
            std::mem::take(&mut self.0)
        }
    }

    #[test]
    fn m10_requests_that_arrive_together_share_one_confirmation() {
        let mut transport = SharedTransport::new(Box::new(ConfirmsOnce(true)));
        let mut outbox = Outbox::default();
        for expected in [false, true, false] {
            assert_eq!([(); 2].map(|()| outbox.confirm_address(NodeId(3), Incarnation(33))), [expected; 2]);
            transport.send(GroupId(0), &mut outbox);
        }
    }
}
