//! One transport for all groups of a host.

use std::collections::BTreeMap;
use std::mem::take;

use raft_core::config::{AddressSource, PeerAddress};
use raft_core::{GroupId, Message, NodeId, Transport};

/// Sends the messages of all groups of a [`Host`](crate::Host). The receiving side passes each message with its group to
/// [`HostInbox::receive`](crate::HostInbox::receive).
///
/// The contract of [`Transport`] applies. Let the groups take turns on a connection, so that the data of one delays no other.
pub trait HostTransport {
    /// Sends `message` to this group on the server `message.to`, or drops it.
    fn send(&mut self, group: GroupId, message: Message);

    /// The host has polled all groups that had work. A transport that collects messages sends them here. Default: does nothing.
    fn flush(&mut self) {}

    /// Like [`Transport::discard_data`], for the data of one group. Default: does nothing.
    fn discard_data(&mut self, group: GroupId) {
        let _ = group;
    }

    /// Like [`Transport::set_peers`], for one group. A group that closes has no peers. Groups may have different addresses for a server.
    /// Default: does nothing.
    fn set_peers(&mut self, group: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        let _ = (group, peers);
    }

    /// See [`Transport::address`].
    fn address(&self) -> Option<String> {
        None
    }
}

/// Makes a [`HostTransport`] the [`Transport`] of group 0, for [`Builder::transport`](crate::Builder::transport).
#[derive(Debug)]
pub struct OneGroup<T>(pub T);

/// The reverse of [`OneGroup`], for a host with only one group.
pub(crate) struct WithoutGroup<T>(pub(crate) T);

/// The transport of a replica. It only records the calls, so that the replica can move between threads.
#[derive(Default)]
pub(crate) struct Outbox(Vec<Call>);

enum Call {
    Send(Message),
    DiscardData,
    SetPeers(BTreeMap<NodeId, PeerAddress>),
}

/// The transport of a host, with the peers of its groups.
pub(crate) struct SharedTransport {
    transport: Box<dyn HostTransport>,
    peers: BTreeMap<GroupId, BTreeMap<NodeId, PeerAddress>>,
    needs_flush: bool,
}

impl SharedTransport {
    pub(crate) fn new(transport: Box<dyn HostTransport>) -> Self {
        Self { transport, peers: BTreeMap::new(), needs_flush: false }
    }

    pub(crate) fn send(&mut self, group: GroupId, outbox: &mut Outbox) {
        self.needs_flush |= !outbox.0.is_empty();
        // A replica reports its peers after the step that has changed them. But the first message to a new member needs its address.
        for call in &outbox.0 {
            if let Call::SetPeers(newer) = call {
                let mut peers = self.peers.remove(&group).unwrap_or_default();
                peers.extend(newer.clone());
                self.set_peers(group, peers);
            }
        }
        for call in outbox.0.drain(..) {
            match call {
                Call::Send(message) => self.transport.send(group, message),
                Call::DiscardData => self.transport.discard_data(group),
                Call::SetPeers(peers) => self.set_peers(group, peers),
            }
        }
    }

    /// Responds for a group without a replica. Some transports need an address of the receiver for that, such as the `listed` one.
    pub(crate) fn respond(&mut self, group: GroupId, response: Message, listed: Option<&str>) {
        if !self.peers.get(&group).is_some_and(|peers| peers.contains_key(&response.to)) {
            // An open group may know of a move that the list lacks.
            let in_use = self.peers.values().find_map(|peers| peers.get(&response.to)).cloned();
            let listed = listed.map(|address| PeerAddress { address: address.into(), source: AddressSource::List });
            let mut peers = self.peers.remove(&group).unwrap_or_default();
            peers.extend(in_use.or(listed).map(|address| (response.to, address)));
            self.set_peers(group, peers);
        }
        self.transport.send(group, response);
        self.needs_flush = true;
    }

    /// Forgets the peers that only [responses](Self::respond) have needed.
    pub(crate) fn keep_peers_of(&mut self, is_open: impl Fn(GroupId) -> bool) {
        for (group, _) in self.peers.extract_if(.., |group, _| !is_open(*group)) {
            self.transport.set_peers(group, &BTreeMap::new());
        }
    }

    pub(crate) fn flush(&mut self) {
        if take(&mut self.needs_flush) {
            self.transport.flush();
        }
    }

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
        self.0.iter().filter_map(|call| if let Call::Send(message) = call { Some(message) } else { None })
    }
}

impl Transport for Outbox {
    fn send(&mut self, message: Message) {
        self.0.push(Call::Send(message));
    }

    fn discard_data(&mut self) {
        self.0.push(Call::DiscardData);
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.0.push(Call::SetPeers(peers.clone()));
    }
}

impl<T: HostTransport> Transport for OneGroup<T> {
    fn send(&mut self, message: Message) {
        self.0.send(GroupId(0), message);
    }

    fn flush(&mut self) {
        self.0.flush();
    }

    fn discard_data(&mut self) {
        self.0.discard_data(GroupId(0));
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.0.set_peers(GroupId(0), peers);
    }

    fn address(&self) -> Option<String> {
        self.0.address()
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

    fn address(&self) -> Option<String> {
        self.0.address()
    }
}
