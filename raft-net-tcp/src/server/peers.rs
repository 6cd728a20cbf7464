//! The table of the connections to other servers, and the sending side of each.
//!
//! The event loop calls `send` and `flush`. The tasks in `dialing.rs` add connections and report what arrives, and a
//! timer calls `keep_alive`. All groups share the connections, and send round-robin (`backlog.rs`).
//!
//! The table has a `Peer` per server id (`peer.rs`). That has a `Process` per connected run of the server's program,
//! usually one, with up to two connections (`process.rs`).
//!
//! A server is *wanted* if an open group lists it as a peer. A few other servers may connect too, because this server's
//! configuration may be outdated. The replica decides what their messages may cause (fault N6).
//!
//! Messages that exceed the byte budget of a connection, or have no connection, are dropped. The loss is reported to
//! their group, which then sends them again sooner.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::Instant;

use metrics::{Counter, counter};
use raft_core::config::{AddressSource, PeerAddress};
use raft_core::message::MessageKind;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, LogIndex, Message, NodeId};
use tracing::info;

use super::address_checks::AddressChecks;
use super::connection::AfterFlush;
use super::options::ConnectionLimits;
use crate::link::Link;
use crate::wire::handshake::{Lane, Role};
use crate::wire::protocol::CloseReason;

mod keep_alive;
mod peer;
mod process;
mod round_trips;

pub(super) use keep_alive::CHECK_INTERVAL;
use peer::Peer;
use process::Process;
pub(super) use process::{Dialer, PeerConnection};

/// The connections of this server to all others.
#[derive(Debug)]
pub(super) struct Peers {
    /// The links with a simulated failure (`link.rs`).
    pub(super) cut_links: BTreeSet<Link>,
    /// Wakes the task that continues a flush, and starts the checks of addresses.
    pub(super) waker: Waker,
    pub(super) checks: AddressChecks,
    /// The peer that was last found to have stopped, and when (`stopped_peers.rs`).
    pub(super) last_stop: Option<(NodeId, Instant)>,
    /// The addresses to probe, because the last connection to their server has ended.
    suspected: BTreeMap<(NodeId, String), PeerAddress>,
    /// The wanted servers, and others while they are connected.
    peers: BTreeMap<NodeId, Peer>,
    wanted: BTreeSet<NodeId>,
    /// Where each open group expects its peers.
    addresses: BTreeMap<GroupId, BTreeMap<NodeId, PeerAddress>>,
    limits: ConnectionLimits,
    /// The times in our pings count from here.
    start: Instant,
    /// The last call of `keep_alive`.
    last_check: Instant,
    last_ping: Instant,
}

/// One run of a server's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessId {
    pub(super) server: NodeId,
    /// From its [hello](crate::wire::handshake::Hello::process).
    pub(super) number: u64,
}

/// The groups whose messages to a server were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    AllGroups,
    Group(GroupId),
}

impl Peers {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let start = Instant::now();
        Self {
            cut_links: BTreeSet::new(),
            waker: Waker::noop().clone(),
            checks: AddressChecks::default(),
            last_stop: None,
            suspected: BTreeMap::new(),
            peers: BTreeMap::new(),
            wanted: BTreeSet::new(),
            addresses: BTreeMap::new(),
            limits,
            start,
            last_check: start,
            last_ping: start,
        }
    }

    /// Queues a message for the next flush. If that fails, the loss is recorded for `next_lost`.
    pub(super) fn send(&mut self, group: GroupId, message: Message) {
        let to = message.to;
        // The receiver is neither wanted nor connected, so there is nowhere to record a loss.
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let sent = peer.sent.entry(message.kind()).or_default();
        *sent = sent.saturating_add(1);

        // A cut link reports no loss, like a network that drops packets.
        if self.cut_links.contains(&Link::Server(to)) {
            return;
        }

        // The first process that responds to an introduction becomes the member, so not every process may get it.
        let address = if message.introduces_member() {
            self.addresses.get(&group).and_then(|addresses| addresses.get(&to))
        } else {
            None
        };
        let is_queued = match address {
            Some(address) => {
                // An `add` may replace a machine that is still connected, although its host name has moved.
                let is_added = matches!(address.source, AddressSource::Log(index) if index > LogIndex(0));
                let found = if is_added {
                    self.waker.wake_by_ref();
                    self.checks.ask(to, address).map(|found| found.number)
                } else {
                    peer.process_at.get(&address.address).copied()
                };
                peer.introduce(found, address.source, group, message)
            }
            None => peer.send_to_all(group, message),
        };
        if !is_queued {
            peer.lost.insert(Loss::Group(group));
            sent_failures(to).increment(1);
        }
    }

    /// Returns whether the process at the address of `server` has this disk. The first call only begins the check.
    pub(super) fn confirm_address(&mut self, group: GroupId, server: NodeId, disk: Incarnation) -> bool {
        let Some(address) = self.addresses.get(&group).and_then(|addresses| addresses.get(&server)) else {
            return false;
        };
        self.waker.wake_by_ref();
        self.checks.ask(server, address).is_some_and(|found| found.disks.get(&group) == Some(&disk))
    }

    /// Records where a group expects its peers. A group that closes has none.
    pub(super) fn set_addresses(&mut self, group: GroupId, addresses: &BTreeMap<NodeId, PeerAddress>) {
        if addresses.is_empty() {
            self.addresses.remove(&group);
        } else {
            self.addresses.insert(group, addresses.clone());
        }
    }

    /// Replaces the set of wanted servers. `keep_alive` removes the former ones once they are disconnected.
    pub(super) fn set_wanted(&mut self, wanted: BTreeSet<NodeId>) {
        for id in wanted.difference(&self.wanted) {
            self.peers.entry(*id).or_default();
            // This registers the counter, so that it appears in the metrics before the first failure.
            sent_failures(*id).increment(0);
        }
        self.wanted = wanted;
    }

    /// Returns whether a connection that this process has dialed may be accepted.
    pub(super) fn has_room_for(&mut self, id: ProcessId, lane: Lane) -> bool {
        // A control connection needs the main connection of its process.
        if lane == Lane::Control {
            return self.process(id).is_some();
        }
        if self.wanted.contains(&id.server) {
            return true;
        }
        let non_members = self.connected().filter(|id| !self.wanted.contains(id)).count();
        non_members < NON_MEMBERS_MAX
    }

    /// Returns who has dialed the connection to this process, if there is one on this lane.
    pub(super) fn dialer(&mut self, id: ProcessId, lane: Lane) -> Option<Dialer> {
        self.connection(id, lane).map(|connection| connection.dialer)
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| !peer.processes.is_empty()).map(|(id, _)| *id)
    }

    /// Returns the role in which this address should be dialed now, or `None` if there is nothing to dial on this lane.
    pub(super) fn role_to_dial(&self, server: NodeId, address: &str, lane: Lane) -> Option<Role> {
        let peer = self.peers.get(&server)?;
        let found = peer.process_at.get(address);
        let connected = peer.processes.iter().find(|process| Some(&process.number) == found);
        match (lane, connected) {
            // The control connection follows the main one.
            (Lane::Control, Some(process)) if process.control.is_none() => Some(Role::Control),
            (Lane::Control, _) => None,
            (Lane::Main, Some(_)) => None,
            // A process with this id is connected, and may be the one at the address. A second connection would then
            // replace the first, so only ask which process is there.
            (Lane::Main, None) if found.is_none() && !peer.processes.is_empty() => Some(Role::Probe),
            (Lane::Main, None) => Some(Role::Server),
        }
    }

    /// Records the result of a handshake that this server has dialed.
    pub(super) fn set_process_at(&mut self, address: &str, id: ProcessId) {
        self.peers.entry(id.server).or_default().process_at.insert(address.into(), id.number);
    }

    /// Returns the number of messages so far, by receiver and kind.
    pub(super) fn sent(&self) -> impl Iterator<Item = ((NodeId, MessageKind), u64)> {
        self.peers.iter().flat_map(|(id, peer)| peer.sent.iter().map(|(kind, count)| ((*id, *kind), *count)))
    }

    /// Adds a connection after its handshake. A control connection is dropped if the main one has ended meanwhile.
    pub(super) fn connect(&mut self, id: ProcessId, lane: Lane, connection: PeerConnection) {
        if lane == Lane::Main {
            let was_connected = self.process(id).is_some();
            let peer = self.peers.entry(id.server).or_default();
            peer.connect(id.number, connection);
            match peer.processes.len() {
                _ if was_connected => {}
                1 => info!("server {} is connected", id.server),
                count => info!("server {} is connected: {count} processes have this id", id.server),
            }
        } else if let Some(process) = self.process(id) {
            process.control = Some(connection);
        }
    }

    /// Drops a connection. The end of a main connection also drops the control connection of its process.
    pub(super) fn disconnect(&mut self, id: ProcessId, lane: Lane, reason: &CloseReason) {
        if lane == Lane::Control {
            // No loss is recorded, because Raft repeats the messages of a control connection by itself.
            if let Some(process) = self.process(id) {
                process.control = None;
            }
            return;
        }

        let Some(peer) = self.peers.get_mut(&id.server) else { return };
        let was_connected = peer.remove(id.number);
        if !was_connected {
            return;
        }
        // After a restart, another process is at its address.
        peer.process_at.retain(|_, number| *number != id.number);
        // Reset the offset of a wrong clock. Otherwise the alert would outlast a server that was removed for its clock.
        if peer.processes.is_empty() && peer.clock.remark(id.server).is_some() {
            peer.clock.record(id.server, 0.0);
        }

        if !peer.processes.is_empty() {
            return info!("one of the processes with id {} is disconnected", id.server);
        }
        let addresses = self.addresses.values().filter_map(|addresses| addresses.get(&id.server));
        self.suspected.extend(addresses.map(|found| ((id.server, found.address.clone()), found.clone())));
        self.waker.wake_by_ref();
        if *reason == CloseReason::ShuttingDown {
            info!("server {} is disconnected: one side shuts down", id.server);
        } else {
            info!("server {} is disconnected: {reason}", id.server);
        }
    }

    /// Removes and returns an address at which a server may have stopped.
    pub(super) fn next_suspected(&mut self) -> Option<(NodeId, PeerAddress)> {
        self.suspected.pop_first().map(|((server, _), address)| (server, address))
    }

    /// Records that an address of `server` has refused a connection. Returns the groups for which it has stopped.
    pub(super) fn record_refusal(&mut self, server: NodeId, address: &str) -> Vec<GroupId> {
        if self.connected().any(|id| id == server) {
            return Vec::new();
        }
        self.last_stop = Some((server, Instant::now()));
        let uses_address =
            |addresses: &BTreeMap<NodeId, PeerAddress>| addresses.get(&server).is_some_and(|it| it.address == address);
        self.addresses.iter().filter(|(_, addresses)| uses_address(addresses)).map(|(group, _)| *group).collect()
    }

    /// Removes and returns a loss that must be reported to its groups.
    pub(super) fn next_lost(&mut self) -> Option<(NodeId, Loss)> {
        self.peers.iter_mut().find_map(|(id, peer)| Some((*id, peer.lost.pop_first()?)))
    }

    /// Cuts a link, and drops the messages that are queued for it. Returns `false` if it was cut already.
    pub(super) fn cut(&mut self, link: Link) -> bool {
        if let Link::Server(id) = link
            && let Some(peer) = self.peers.get_mut(&id)
        {
            peer.connections().for_each(|connection| connection.discard(|_| true));
        }
        self.cut_links.insert(link)
    }

    /// Drops the queued data of a group that this server no longer leads. While that data arrives, the followers elect
    /// no new leader.
    pub(super) fn discard_data(&mut self, group: GroupId) {
        for process in self.peers.values_mut().flat_map(|peer| &mut peer.processes) {
            process.discard_data(group);
        }
    }

    /// Writes to all sockets, and drops the connections that have failed or finished closing. Returns the earliest time
    /// at which a message with an artificial delay is due.
    pub(super) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> Option<Instant> {
        let mut due = None;
        self.poll_connections(|connection, lost| match connection.flush(lost, context, now) {
            AfterFlush::Done => None,
            AfterFlush::Continue(next) => {
                due = [due, next].into_iter().flatten().min();
                None
            }
            AfterFlush::Remove(reason) => Some(reason),
        });
        due
    }

    /// Begins to close a connection, with a reason for the other side. Its reading task calls this.
    pub(super) fn close_one(&mut self, id: ProcessId, lane: Lane, reason: &CloseReason) {
        if let Some(connection) = self.connection(id, lane) {
            connection.open.close(reason);
            // That task must outlive the connection: it drains the input until the other side has received the reason.
            connection.reader = None;
            self.waker.wake_by_ref();
        }
    }

    /// Begins to close all connections. The next flush sends the reason.
    pub(super) fn close(&mut self, reason: &CloseReason) {
        // No group is left to learn that a peer has stopped.
        self.addresses.clear();
        self.peers.values_mut().flat_map(Peer::connections).for_each(|connection| connection.open.close(reason));
    }

    /// Calls `poll` with each connection and the losses of its server. Disconnects those for which it returns a reason.
    fn poll_connections(
        &mut self,
        mut poll: impl FnMut(&mut PeerConnection, &mut BTreeSet<Loss>) -> Option<CloseReason>,
    ) {
        let mut ended = Vec::new();
        for (server, Peer { processes, lost, .. }) in &mut self.peers {
            for process in processes {
                let id = ProcessId { server: *server, number: process.number };
                for lane in LANES {
                    let reason = process.connection(lane).and_then(|connection| poll(connection, lost));
                    ended.extend(reason.map(|reason| (id, lane, reason)));
                }
            }
        }
        for (id, lane, reason) in ended {
            self.disconnect(id, lane, &reason);
        }
    }

    fn process(&mut self, id: ProcessId) -> Option<&mut Process> {
        self.peers.get_mut(&id.server)?.processes.iter_mut().find(|process| process.number == id.number)
    }

    fn connection(&mut self, id: ProcessId, lane: Lane) -> Option<&mut PeerConnection> {
        self.process(id)?.connection(lane)
    }
}

fn sent_failures(peer: NodeId) -> Counter {
    counter!("raft_network_peer_sent_failures_total", "peer" => peer.to_string())
}

/// The control connection is first, because its messages are urgent.
const LANES: [Lane; 2] = [Lane::Control, Lane::Main];

/// The limit of connected servers that are not wanted. It bounds their sockets and queues.
const NON_MEMBERS_MAX: usize = 16;

#[cfg(test)]
mod tests;
