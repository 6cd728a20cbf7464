//! The table of the connections to other servers, and the sending side of each.
//!
//! The event loop calls `send` and `flush`. The tasks in `dialing.rs` add connections and report what arrives, and a
//! timer calls `keep_alive`. All groups share the connections, and send round-robin (`backlog.rs`).
//!
//! # Two lanes
//!
//! Two servers have a *main* connection for all messages. While it may have a backlog, heartbeats, votes and responses
//! use a *control* connection instead, so that they do not wait behind data (fault N12). At other times they share
//! their system calls with the entries. A priority queue on one connection would not do, because it cannot reorder the
//! bytes in the operating system.
//!
//! # Several processes per id
//!
//! Connections belong to a *process*, because the old machine of a replaced server may run beside the new one. Which of
//! them is the member differs from group to group, so each process gets all messages for its id, and the replicas
//! ignore those for another disk. The exception is a message that [introduces a member](Message::introduces_member): it
//! goes to the process at the member's address (`address_checks.rs`, fault M10).
//!
//! A new connection replaces the old one of its process: if that still worked, the process would not have dialed.
//!
//! # Other rules
//!
//! A server is *wanted* if an open group lists it as a peer. A few other servers may connect too, because this server's
//! configuration may be outdated. The replica decides what their messages may cause (fault N6).
//!
//! Messages that exceed the byte budget of a connection, or have no connection, are dropped. The loss is reported to
//! their group, which then sends them again sooner.

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::{Duration, Instant, SystemTime};

use metrics::{Counter, counter, histogram};
use raft_core::config::{AddressSource, PeerAddress};
use raft_core::internals::Body;
use raft_core::message::MessageKind;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, LogIndex, Message, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;
use tracing::info;

use super::address_checks::AddressChecks;
use super::backlog::{Backlog, QUANTUM_BYTES};
use super::connection::{AfterFlush, OpenConnection};
use super::options::ConnectionLimits;
use super::peer_clock::{PeerClock, least_offset};
use crate::link::Link;
use crate::wire::frame::FrameKind;
use crate::wire::handshake::{Lane, PROTOCOL_OF_RELEASE_0_1, Role};
use crate::wire::protocol::CloseReason;

/// The connections of this server to all others.
#[derive(Debug)]
pub(super) struct Peers {
    /// The links with a simulated failure (`link.rs`).
    pub(super) cut_links: BTreeSet<Link>,
    /// Wakes the task that continues a flush, and starts the checks of addresses.
    pub(super) waker: Waker,
    pub(super) checks: AddressChecks,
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

/// The body of a ping between servers. It keeps a connection alive, and measures the round trip and the other clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Ping {
    /// The time since the start of the sender.
    Request(Duration),
    /// The time from the request, and the Unix time of the responding server.
    Response(Duration, Duration),
}

/// One run of a server's program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessId {
    pub(super) server: NodeId,
    /// From its [hello](crate::wire::handshake::Hello::process).
    pub(super) number: u64,
}

/// The state for one server id.
#[derive(Debug, Default)]
struct Peer {
    /// The connected processes with this id, the oldest first. There is usually one.
    processes: Vec<Process>,
    /// The process that the last handshake has found at each address, until it disconnects.
    process_at: BTreeMap<String, u64>,
    /// The losses that are not reported to the groups yet.
    lost: BTreeSet<Loss>,
    /// The number of messages for this server, including the lost ones.
    sent: BTreeMap<MessageKind, u64>,
    clock: PeerClock,
}

/// The connections to one process. The control connection exists only beside a main one.
#[derive(Debug)]
struct Process {
    number: u64,
    main: PeerConnection,
    control: Option<PeerConnection>,
    /// The main connection may have a backlog for this number of calls to `keep_alive`. Most of a backlog is in the
    /// operating system and in the network, where it cannot be seen.
    busy_checks: u8,
}

/// The groups whose messages to a server were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    AllGroups,
    Group(GroupId),
}

/// The sending side of one connection to a process.
#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) open: OpenConnection,
    pub(super) backlog: Backlog,
    /// The protocol version from the handshake.
    pub(super) version: u32,
    /// The task that reads from it. It is aborted with the connection, unless it has closed it itself.
    pub(super) reader: Option<AbortHandle>,
}

impl Peers {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let start = Instant::now();
        Self {
            cut_links: BTreeSet::new(),
            waker: Waker::noop().clone(),
            checks: AddressChecks::default(),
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
        // The process may have sent this address itself, so reaching it there would prove nothing.
        if address.source == AddressSource::Peer {
            return false;
        }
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
            info!("one of the processes with id {} is disconnected", id.server);
        } else if *reason == CloseReason::ShuttingDown {
            info!("server {} is disconnected: one side shuts down", id.server);
        } else {
            info!("server {} is disconnected: {reason}", id.server);
        }
    }

    /// Restarts the idle timeout of a connection on which bytes have arrived.
    pub(super) fn mark_received(&mut self, id: ProcessId, lane: Lane, now: Instant) {
        if let Some(connection) = self.connection(id, lane) {
            connection.open.mark_received(now);
        }
    }

    /// Handles the report of a process that parts of a large message are arriving there. The main connection is then
    /// not stalled, but still has a backlog.
    pub(super) fn mark_arriving(&mut self, id: ProcessId, now: Instant) {
        if let Some(process) = self.process(id) {
            process.main.open.mark_arriving(now);
            process.busy_checks = BUSY_CHECKS;
        }
    }

    /// Responds to a ping, or records the round trip and the clock offset from a response.
    pub(super) fn receive_ping(&mut self, id: ProcessId, lane: Lane, ping: Ping) {
        let Some(connection) = self.connection(id, lane) else { return };
        match ping {
            Ping::Request(sent) => {
                connection.open.push(FrameKind::Ping, &Ping::Response(sent, unix_time()));
                self.waker.wake_by_ref();
            }
            // Only the control connection is measured, because on the main one the time would include the backlog.
            // Servers that are not wanted get no metrics.
            Ping::Response(sent, their_time) if lane == Lane::Control && self.wanted.contains(&id.server) => {
                let round_trip = self.start.elapsed().saturating_sub(sent);
                let peer = id.server.to_string();
                histogram!("raft_network_peer_round_trip_time_seconds", "peer" => peer).record(round_trip);
                // An old machine with this id must not change what is reported about the member.
                if let Some(peer) = self.peers.get_mut(&id.server)
                    && peer.processes.len() == 1
                {
                    peer.clock.record(id.server, least_offset(their_time, unix_time(), round_trip));
                }
            }
            Ping::Response(..) => {}
        }
    }

    /// Returns a line for each server whose wall clock differs much from this one's.
    pub(super) fn clock_remarks(&self) -> impl Iterator<Item = String> {
        self.peers.iter().filter_map(|(id, peer)| peer.clock.remark(*id))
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
            // `discard` drops all kinds of messages. Recent votes and responses must survive, and they are off the main
            // connection only while the control connection is in use.
            let uses_control = process.busy_checks > 0 && process.control.is_some();
            if uses_control {
                process.main.discard(|queued| queued == group);
            }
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

    /// Drops the connections that have timed out, and queues pings on the others. A timer calls this every 100 ms.
    pub(super) fn keep_alive(&mut self, now: Instant) {
        // A long gap between two calls means that this process was paused. The messages of the peers may then be
        // waiting in the sockets, so their silence is no reason to disconnect them.
        let was_stopped = now.saturating_duration_since(self.last_check) > PING_INTERVAL;
        self.last_check = now;
        let is_ping_due = now.saturating_duration_since(self.last_ping) >= PING_INTERVAL;
        if is_ping_due {
            self.last_ping = now;
        }
        let ping = Ping::Request(now.saturating_duration_since(self.start));

        let ConnectionLimits { peer_idle_max, stall_max, .. } = self.limits;
        self.poll_connections(|PeerConnection { open, .. }, _| {
            if was_stopped {
                open.mark_received(now);
            }
            let timed_out = open.timed_out(now, peer_idle_max, stall_max);
            if timed_out.is_none() && is_ping_due {
                open.push(FrameKind::Ping, &ping);
            }
            timed_out
        });
        for process in self.peers.values_mut().flat_map(|peer| &mut peer.processes) {
            process.busy_checks = process.busy_checks.saturating_sub(1);
        }
        self.peers.retain(|id, peer| self.wanted.contains(id) || !peer.processes.is_empty());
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

impl Peer {
    /// Queues a message for each process with this id. Returns `false` if none has taken it.
    fn send_to_all(&mut self, group: GroupId, message: Message) -> bool {
        // The last process gets the original, so the usual case of one process needs no clone.
        let Some((newest, others)) = self.processes.split_last_mut() else { return false };
        let mut is_queued = false;
        for process in others {
            is_queued |= process.send(group, message.clone());
        }
        is_queued |= newest.send(group, message);
        is_queued
    }

    /// Queues a message for the process that was `found` at the member's address. Returns `false` if it is lost.
    fn introduce(&mut self, found: Option<u64>, source: AddressSource, group: GroupId, message: Message) -> bool {
        match self.processes.iter_mut().find(|process| Some(process.number) == found) {
            Some(process) => process.send(group, message),
            // The address is from the log, so an operator has named this machine in an `add`. No other one may become
            // the member, even while that one is down.
            None if matches!(source, AddressSource::Log(_)) => false,
            // The address is only from this server's list. Any process will do, so that a cluster can begin even if
            // only one of two servers can dial the other.
            None => self.send_to_all(group, message),
        }
    }

    /// Adds a process with its main connection. This replaces the earlier connections of that process.
    fn connect(&mut self, number: u64, main: PeerConnection) {
        self.remove(number);
        if self.processes.len() >= PROCESSES_MAX {
            // Evict the oldest process that is not at a known address, because one that is there is the most likely
            // member. `false` sorts first, and `min_by_key` returns the first of equals.
            let is_at_address = |number: &u64| self.process_at.values().any(|found| found == number);
            let evicted = self.processes.iter().map(|process| process.number).min_by_key(is_at_address);
            if let Some(evicted) = evicted {
                self.processes.retain(|process| process.number != evicted);
            }
        }
        self.processes.push(Process { number, main, control: None, busy_checks: 0 });
    }

    /// Drops the connections of a process, and records the loss of their messages. Returns whether it was connected.
    fn remove(&mut self, number: u64) -> bool {
        let was_connected = self.processes.extract_if(.., |process| process.number == number).count() > 0;
        // An old machine that comes and goes must not make the member look unreachable.
        let may_be_member = self.processes.is_empty() || self.process_at.values().any(|found| *found == number);
        if was_connected && may_be_member {
            self.lost.insert(Loss::AllGroups);
        }
        was_connected
    }

    fn connections(&mut self) -> impl Iterator<Item = &mut PeerConnection> {
        self.processes.iter_mut().flat_map(|process| process.control.iter_mut().chain([&mut process.main]))
    }
}

impl Process {
    /// Chooses the lane for a message, and queues it there. Returns `false` if the message is lost.
    fn send(&mut self, group: GroupId, message: Message) -> bool {
        // The peer would close the connection. No loss is reported, because the peer is reachable, and the request
        // that needs this message waits for its upgrade.
        if self.main.version == PROTOCOL_OF_RELEASE_0_1
            && matches!(&message.body, Body::Cluster(body) if body.needs_release_0_2())
        {
            return true;
        }

        let carries_data = message.carries_data();
        // Data must keep its order, so only the other messages may overtake a backlog.
        let should_overtake = self.busy_checks > 0 && !carries_data;
        if should_overtake && let Some(control) = &mut self.control {
            return control.push(group, message);
        }

        let is_queued = self.main.push(group, message);
        // The heartbeats of many groups alone are no backlog while the socket accepts them, so they share one write.
        let may_cause_backlog = carries_data || self.main.open.is_stalled();
        if may_cause_backlog && self.main.open.queued_bytes() > BUSY_BYTES_MIN {
            self.busy_checks = BUSY_CHECKS;
        }
        is_queued
    }

    const fn connection(&mut self, lane: Lane) -> Option<&mut PeerConnection> {
        match lane {
            Lane::Main => Some(&mut self.main),
            Lane::Control => self.control.as_mut(),
        }
    }
}

impl PeerConnection {
    /// Queues a message. Returns `false` if it is dropped.
    fn push(&mut self, group: GroupId, message: Message) -> bool {
        // The send queue has a fixed order, so it takes only about one quantum: the bytes that a group may send before
        // the next one. Further messages wait in the backlog, where the groups are served round-robin. No message may
        // overtake those.
        if self.backlog.is_empty() && self.open.ready_bytes() < QUANTUM_BYTES {
            self.open.push_message(group, &message)
        } else {
            self.backlog.push(group, message)
        }
    }

    /// Sends until the socket is full or the backlog is empty.
    fn flush(&mut self, lost: &mut BTreeSet<Loss>, context: &mut Context<'_>, now: Instant) -> AfterFlush {
        let Self { open, backlog, .. } = self;
        loop {
            let after = open.flush(context, now);
            if backlog.is_empty() || open.is_stalled() || matches!(after, AfterFlush::Remove(_)) {
                return after;
            }

            // The socket has accepted all that was ready, so refill the send queue.
            while open.ready_bytes() < QUANTUM_BYTES
                && let Some((group, message)) = backlog.pop()
            {
                let is_queued = open.push_message(group, &message);
                if !is_queued {
                    lost.insert(Loss::Group(group));
                    sent_failures(message.to).increment(1);
                }
            }
        }
    }

    /// Drops the unsent messages of the groups that `is_discarded` selects.
    fn discard(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        self.open.discard_unsent(&is_discarded);
        self.backlog.discard(is_discarded);
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

fn sent_failures(peer: NodeId) -> Counter {
    counter!("raft_network_peer_sent_failures_total", "peer" => peer.to_string())
}

/// The control connection is first, because its messages are urgent.
const LANES: [Lane; 2] = [Lane::Control, Lane::Main];

/// More queued bytes than this may cause a backlog. A lower value protects heartbeats on narrower links, but they then
/// need a write of their own more often.
const BUSY_BYTES_MIN: usize = 4 << 10;

/// The calls of `keep_alive` for which a backlog is assumed: about a second. The reports of the receiver prolong it.
const BUSY_CHECKS: u8 = 10;

/// A sixth of the default `peer_idle_max`, so that a few late pings do not end a connection.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The limit of connected servers that are not wanted. It bounds their sockets and queues.
const NON_MEMBERS_MAX: usize = 16;

/// The limit of processes per id: the member, its last run before that connection times out, and old machines.
const PROCESSES_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use raft_core::internals::{Body, Heartbeat};
    use raft_core::{Entry, Payload, Term};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::server::output::SendQueue;
    use crate::tls::Socket;
    use crate::wire::frame::{FrameReader, PEER_FRAME_BYTES_MAX};

    const PEER: NodeId = NodeId(2);
    const PROCESS: ProcessId = ProcessId { server: PEER, number: 1 };
    const GROUP: GroupId = GroupId(7);
    const OTHER: GroupId = GroupId(8);
    const BUDGET: usize = 1 << 20;

    fn message(bytes: usize) -> Message {
        let payload = Payload::Command(vec![7; bytes].into());
        let entries = [Entry { index: LogIndex(1), term: Term(1), payload }].into();
        let prev_log_index = LogIndex(0);
        let prev_log_term = Term(0);
        let leader_commit = LogIndex(0);
        let append = raft_core::internals::AppendEntries {
            prev_log_index,
            prev_log_term,
            prev_log_hash: None,
            leader_commit,
            entries,
        };
        Message::new(NodeId(1), PEER, Term(1), Body::AppendEntries(append))
    }

    fn peers() -> Peers {
        let mut peers = Peers::new(ConnectionLimits::default());
        peers.set_wanted([PEER].into());
        peers
    }

    async fn connect(peers: &mut Peers, lane: Lane) -> TcpStream {
        peers.set_process_at("here", PROCESS);
        connect_process(peers, PROCESS, lane).await
    }

    fn lacks(peers: &Peers, lane: Lane) -> bool {
        peers.role_to_dial(PEER, "here", lane).is_some()
    }

    async fn connect_process(peers: &mut Peers, id: ProcessId, lane: Lane) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let (reading, writing) = tokio::io::split::<Socket>(Box::new(near));
        std::mem::forget(reading);
        let queue = SendQueue::new(Duration::ZERO, PEER_FRAME_BYTES_MAX, BUDGET);
        let open = OpenConnection::new(writing, queue, Instant::now());
        peers.connect(
            id,
            lane,
            PeerConnection {
                open,
                backlog: Backlog::new(2 * BUDGET),
                version: crate::wire::handshake::PROTOCOL_VERSION,
                reader: None,
            },
        );
        far
    }

    async fn connected() -> (Peers, TcpStream) {
        let mut peers = peers();
        let far = connect(&mut peers, Lane::Main).await;
        (peers, far)
    }

    fn queued_bytes(peers: &mut Peers) -> usize {
        peers.process(PROCESS).unwrap().main.open.queued_bytes()
    }

    async fn flush(peers: &mut Peers, now: Instant) {
        poll_fn(|context| Poll::Ready(peers.flush(context, now))).await;
    }

    /// Sends all messages, and returns their groups in the order of arrival.
    async fn deliver(mut peers: Peers, mut far: TcpStream) -> Vec<GroupId> {
        tokio::spawn(poll_fn(move |context| {
            let flushed = peers.process(PROCESS).map(|it| it.main.flush(&mut BTreeSet::new(), context, Instant::now()));
            if matches!(flushed, Some(AfterFlush::Done)) {
                peers.close(&CloseReason::ShuttingDown);
                peers.flush(context, Instant::now());
            }
            Poll::<()>::Pending
        }));
        let mut frames = FrameReader::new(PEER_FRAME_BYTES_MAX);
        let mut groups = Vec::new();
        loop {
            match frames.next_frame().unwrap() {
                Some(frame) if frame.kind == FrameKind::Goodbye => return groups,
                Some(frame) => groups.push(frame.group),
                None => assert!(far.read_buf(frames.read_buffer()).await.unwrap() > 0),
            }
        }
    }

    #[tokio::test]
    async fn n5_groups_send_round_robin_and_none_uses_the_whole_budget() {
        let (mut peers, far) = connected().await;
        (0..20).for_each(|_| peers.send(GROUP, message(QUANTUM_BYTES)));
        (0..3).for_each(|_| peers.send(OTHER, message(QUANTUM_BYTES / 2)));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::Group(GROUP))), None));
        assert_eq!(deliver(peers, far).await, [GROUP, GROUP, OTHER, OTHER, GROUP, OTHER, GROUP]);
    }

    #[tokio::test]
    async fn n12_a_group_discards_only_its_own_data() {
        let (mut peers, far) = connected().await;
        let _control = connect(&mut peers, Lane::Control).await;
        for group in [GROUP, OTHER].repeat(3) {
            peers.send(group, message(QUANTUM_BYTES / 2));
        }
        peers.discard_data(GROUP);
        assert_eq!(deliver(peers, far).await, [OTHER; 3]);
    }

    #[tokio::test]
    async fn the_heartbeats_of_all_groups_share_one_write() {
        let (mut peers, _main) = connected().await;
        let _control = connect(&mut peers, Lane::Control).await;
        let body = Body::Heartbeat(Heartbeat { leader_commit: LogIndex(1), round: 1 });
        let heartbeat = Message { body, ..message(0) };
        peers.send(GroupId(0), heartbeat.clone());
        let frame_bytes = queued_bytes(&mut peers);
        (1..1024).for_each(|group| peers.send(GroupId(group), heartbeat.clone()));
        assert_eq!(queued_bytes(&mut peers), 1024 * frame_bytes);
    }

    #[tokio::test]
    async fn n5_a_server_that_does_not_read_uses_its_budget_and_is_disconnected() {
        let (mut peers, _far) = connected().await;
        let now = Instant::now();
        let mut rounds = 0;
        while peers.next_lost().is_none() {
            peers.send(GROUP, message(100_000));
            flush(&mut peers, now).await;
            assert!(!lacks(&peers, Lane::Main));
            rounds += 1;
            assert!(rounds < 1000, "the socket and the budget have no limit");
        }
        let backlog = &mut peers.process(PROCESS).unwrap().main.backlog;
        let queued = std::iter::from_fn(|| backlog.pop()).count() * 100_000;
        assert!(queued_bytes(&mut peers) < 2 * QUANTUM_BYTES);
        assert!((BUDGET / 2..=BUDGET).contains(&queued), "{queued}");
        let later = now + ConnectionLimits::default().stall_max + Duration::from_secs(1);
        peers.keep_alive(later);
        assert!(lacks(&peers, Lane::Main));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::AllGroups)), None));
    }

    #[tokio::test]
    async fn n12_small_messages_overtake_data_while_there_may_be_a_backlog() {
        let (mut peers, _main) = connected().await;
        assert!(lacks(&peers, Lane::Control));
        let _control = connect(&mut peers, Lane::Control).await;
        let small = Message { body: Body::TimeoutNow, ..message(0) };
        let overtakes = |peers: &mut Peers, message: &Message| {
            let before = queued_bytes(peers);
            peers.send(GROUP, message.clone());
            queued_bytes(peers) == before
        };
        let sent = [&message(10), &small, &message(40_000), &small, &message(10)];
        assert_eq!(sent.map(|message| overtakes(&mut peers, message)), [false, false, false, true, false]);
        peers.discard_data(GROUP);
        assert_eq!(queued_bytes(&mut peers), 0);
        (0..BUSY_CHECKS).for_each(|_| peers.keep_alive(Instant::now()));
        assert!(!overtakes(&mut peers, &small));
        peers.mark_arriving(PROCESS, Instant::now());
        assert!(overtakes(&mut peers, &small));
        peers.disconnect(PROCESS, Lane::Control, &CloseReason::Idle);
        assert!(!overtakes(&mut peers, &small) && peers.next_lost().is_none());
    }

    #[tokio::test]
    async fn queued_messages_are_discarded_when_a_link_is_cut() {
        let (mut peers, _far) = connected().await;
        peers.send(GROUP, message(10));
        assert!(peers.cut(Link::Server(PEER)));
        peers.send(GROUP, message(10));
        assert_eq!(queued_bytes(&mut peers), 0);
        assert_eq!(peers.next_lost(), None, "the Raft node must not notice a cut link");
    }

    #[tokio::test]
    async fn m10_only_the_process_at_its_address_becomes_a_new_member() {
        let mut peers = peers();
        let added = PeerAddress { address: "here".into(), source: AddressSource::Log(LogIndex(5)) };
        peers.set_addresses(GROUP, &[(PEER, added)].into());
        let old = ProcessId { server: PEER, number: 2 };
        let _old = connect_process(&mut peers, old, Lane::Main).await;
        let queued_for_old = |peers: &mut Peers| peers.process(old).unwrap().main.open.queued_bytes();
        let introduction = Message { from_incarnation: Incarnation(1), ..message(10) };
        peers.send(GROUP, introduction.clone());
        assert_eq!((queued_for_old(&mut peers), peers.next_lost()), (0, Some((PEER, Loss::Group(GROUP)))));
        assert_eq!(peers.role_to_dial(PEER, "here", Lane::Main), Some(Role::Probe));

        peers.set_process_at("here", old);
        peers.send(GROUP, introduction.clone());
        assert_eq!(queued_for_old(&mut peers), 0, "the name may have moved since that handshake");

        peers.checks.record_probe(PEER, "here", Some(PROCESS.number));
        peers.set_process_at("here", PROCESS);
        assert_eq!(peers.role_to_dial(PEER, "here", Lane::Main), Some(Role::Server));
        let _new = connect(&mut peers, Lane::Main).await;
        peers.send(GROUP, introduction);
        assert!(queued_bytes(&mut peers) > 0 && queued_for_old(&mut peers) == 0);
        peers.send(OTHER, message(10));
        assert!(queued_for_old(&mut peers) > 0, "it may still be the member of another group");
    }

    #[test]
    fn m10_an_address_is_confirmed_only_for_the_disk_that_a_running_check_has_found() {
        const PROCESSES: [u64; 2] = [1, 2];
        let mut peers = peers();
        let listed = PeerAddress { address: "here".into(), source: AddressSource::List };
        peers.set_addresses(GROUP, &[(PEER, listed.clone())].into());
        // Each process sends a message from a disk of its own.
        let confirmed = |peers: &mut Peers| {
            PROCESSES.map(|process| {
                peers.checks.record_disk(PEER, process, GROUP, Incarnation(process));
                peers.confirm_address(GROUP, PEER, Incarnation(process))
            })
        };
        assert_eq!(confirmed(&mut peers), [false, false]);
        assert_eq!([peers.checks.next_unstarted(), peers.checks.next_unstarted()], [Some((PEER, listed)), None]);

        for found in [Some(1), Some(2), None, Some(1)] {
            peers.checks.record_probe(PEER, "here", found);
            assert_eq!(confirmed(&mut peers), PROCESSES.map(|process| Some(process) == found));
        }

        assert!(!peers.checks.end_if_idle(PEER, "here", Duration::MAX));
        assert!(peers.checks.end_if_idle(PEER, "here", Duration::ZERO));
        assert_eq!(confirmed(&mut peers), [false, false]);
    }

    #[tokio::test]
    async fn m10_further_processes_do_not_displace_the_one_at_the_address() {
        let (mut peers, _far) = connected().await;
        for number in 2..10 {
            connect_process(&mut peers, ProcessId { server: PEER, number }, Lane::Main).await;
        }
        assert_eq!(peers.peers[&PEER].processes.iter().map(|it| it.number).collect::<Vec<_>>(), [1, 7, 8, 9]);
    }

    #[test]
    fn a_message_without_a_connection_is_reported_as_lost() {
        let mut peers = peers();
        peers.send(GROUP, message(10));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::Group(GROUP))), None));
    }

    #[tokio::test]
    async fn n6_a_non_member_is_forgotten_when_it_disconnects() {
        let (mut peers, _far) = connected().await;
        peers.set_wanted([NodeId(3)].into());
        peers.keep_alive(Instant::now());
        assert_eq!(peers.connected().collect::<Vec<_>>(), [PEER]);
        peers.disconnect(PROCESS, Lane::Main, &CloseReason::Idle);
        peers.keep_alive(Instant::now());
        peers.send(GROUP, message(10));
        assert_eq!(peers.next_lost(), None, "messages to non-members are not reported");
    }
}
