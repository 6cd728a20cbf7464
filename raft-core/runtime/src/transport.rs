//! One transport for all groups of a host.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use raft_core::{GroupId, Message, NodeId, Transport};

/// Sends the messages of all groups of a [`Host`](crate::Host). The receiving side passes each message with its group to
/// [`HostInbox::receive`](crate::HostInbox::receive).
///
/// The contract of [`Transport`] applies. Let the groups take turns on a connection, so that the data of one delays no other.
pub trait HostTransport {
    /// Sends `message` to this group on the server `message.to`, or drops it.
    fn send(&mut self, group: GroupId, message: Message);

    /// The host has visited all groups that had work. A transport that collects messages sends them here. Default: does nothing.
    fn flush(&mut self) {}

    /// Like [`Transport::discard_data`], for the data of one group. Default: does nothing.
    fn discard_data(&mut self, group: GroupId) {
        let _ = group;
    }

    /// Reports the other servers of all groups, after each change. The groups may have different addresses for a server that has
    /// moved, so try all of them. Default: does nothing.
    fn set_peers(&mut self, peers: &BTreeMap<NodeId, BTreeSet<String>>) {
        let _ = peers;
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
    SetPeers(BTreeMap<NodeId, String>),
}

/// The transport of a host, with the peers of its groups.
pub(crate) struct SharedTransport {
    transport: Box<dyn HostTransport>,
    /// The groups that use each address. No set is empty.
    users: BTreeMap<(NodeId, String), BTreeSet<GroupId>>,
    needs_flush: bool,
}

impl SharedTransport {
    pub(crate) fn new(transport: Box<dyn HostTransport>) -> Self {
        Self { transport, users: BTreeMap::new(), needs_flush: false }
    }

    pub(crate) fn send(&mut self, group: GroupId, outbox: &mut Outbox) {
        self.needs_flush |= !outbox.0.is_empty();
        for call in outbox.0.drain(..) {
            match call {
                Call::Send(message) => self.transport.send(group, message),
                Call::DiscardData => self.transport.discard_data(group),
                Call::SetPeers(peers) => self.set_peers(group, peers),
            }
        }
    }

    /// Responds for a group without a replica. Some transports need the `address` of the receiver for that.
    pub(crate) fn respond(&mut self, group: GroupId, response: Message, address: Option<&str>) {
        if let Some(address) = address.filter(|_| self.users.keys().all(|(peer, _)| *peer != response.to)) {
            self.users.insert((response.to, address.into()), [group].into());
            self.report_peers();
        }
        self.transport.send(group, response);
        self.needs_flush = true;
    }

    pub(crate) fn flush(&mut self) {
        if take(&mut self.needs_flush) {
            self.transport.flush();
        }
    }

    pub(crate) fn set_peers(&mut self, group: GroupId, peers: BTreeMap<NodeId, String>) {
        let known = self.users.len();
        for groups in self.users.values_mut() {
            groups.remove(&group);
        }
        for peer in peers {
            self.users.entry(peer).or_default().insert(group);
        }
        let unused = self.users.extract_if(.., |_, groups| groups.is_empty()).count();
        if unused > 0 || self.users.len() > known {
            self.report_peers();
        }
    }

    fn report_peers(&mut self) {
        let mut peers = BTreeMap::<NodeId, BTreeSet<String>>::new();
        for (peer, address) in self.users.keys() {
            peers.entry(*peer).or_default().insert(address.clone());
        }
        self.transport.set_peers(&peers);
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

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, String>) {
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

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, String>) {
        self.0.set_peers(&peers.iter().map(|(peer, address)| (*peer, [address.clone()].into())).collect());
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

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, BTreeSet<String>>) {
        self.0.set_peers(&peers.iter().filter_map(|(peer, all)| Some((*peer, all.first()?.clone()))).collect());
    }

    fn address(&self) -> Option<String> {
        self.0.address()
    }
}
