//! The connections to the other servers. All groups share them, and take turns (`backlog.rs`).
//!
//! Two servers have a *main* connection for all messages. While it may have a backlog, heartbeats, votes and responses use a
//! *control* connection instead, so that they do not wait behind data (fault N12). At other times they share their system
//! calls with the entries.
//!
//! A priority queue on one connection would not do, because it cannot reorder the bytes in the operating system.
//!
//! A new connection replaces the old one: if the old one still worked, the other server would not have dialed. A few servers
//! that are not members may connect too, because this server's configuration may be outdated. The replica decides what
//! their messages may cause (fault N6).
//!
//! Messages that exceed the byte budget of a connection, or have no connection, are dropped and reported to their
//! group (fault N5).

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use metrics::{Counter, counter, histogram};
use raft_core::message::MessageKind;
use raft_core::{GroupId, Message, NodeId};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;
use tracing::info;

use super::backlog::{Backlog, TURN_BYTES};
use super::connection::{AfterFlush, OpenConnection};
use super::options::ConnectionLimits;
use crate::link::Link;
use crate::wire::frame::FrameKind;
use crate::wire::handshake::Lane;
use crate::wire::protocol::CloseReason;

#[derive(Debug)]
pub(super) struct Peers {
    pub(super) cut_links: BTreeSet<Link>,
    /// Wakes the task that continues a flush.
    pub(super) waker: Waker,
    /// The wanted servers, and others while they are connected.
    peers: BTreeMap<NodeId, Peer>,
    wanted: BTreeSet<NodeId>,
    limits: ConnectionLimits,
    start: Instant,
    last_check: Instant,
    last_ping: Instant,
}

/// The response repeats the time of the request, which counts from the start of its sender.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Ping {
    Request(Duration),
    Response(Duration),
}

/// Invariant: there is no control connection without a main one.
#[derive(Debug, Default)]
struct Peer {
    main: Option<PeerConnection>,
    control: Option<PeerConnection>,
    /// The main connection may have a backlog for this number of calls to `keep_alive`. Most of a backlog is in the operating
    /// system and in the network, where it cannot be seen.
    busy_checks: u8,
    lost: BTreeSet<Loss>,
    sent: BTreeMap<MessageKind, u64>,
}

/// The groups whose messages to a server were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Loss {
    AllGroups,
    Group(GroupId),
}

#[derive(Debug)]
pub(super) struct PeerConnection {
    pub(super) open: OpenConnection,
    pub(super) backlog: Backlog,
    /// The task that reads from it. It is aborted with the connection, unless it has closed it itself.
    pub(super) reader: Option<AbortHandle>,
}

impl Peers {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let (cut_links, peers, wanted) = Default::default();
        let start = Instant::now();
        Self {
            cut_links,
            waker: Waker::noop().clone(),
            peers,
            wanted,
            limits,
            start,
            last_check: start,
            last_ping: start,
        }
    }

    pub(super) fn send(&mut self, group: GroupId, message: Message) {
        let to = message.to;
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let sent = peer.sent.entry(message.body.kind()).or_default();
        *sent = sent.saturating_add(1);
        if !self.cut_links.contains(&Link::Server(to)) && !peer.send(group, message) {
            peer.lost.insert(Loss::Group(group));
            sent_failures(to).increment(1);
        }
    }

    pub(super) fn set_wanted(&mut self, wanted: BTreeSet<NodeId>) {
        for id in &wanted {
            self.peers.entry(*id).or_default();
            sent_failures(*id).increment(0);
        }
        self.wanted = wanted;
    }

    pub(super) fn has_room_for(&self, id: NodeId, lane: Lane) -> bool {
        if lane == Lane::Control {
            return self.connected().any(|connected| connected == id);
        }
        self.wanted.contains(&id) || self.connected().filter(|id| !self.wanted.contains(id)).count() < NON_MEMBERS_MAX
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.main.is_some()).map(|(id, _)| *id)
    }

    /// Whether this connection should be dialed.
    pub(super) fn lacks(&self, id: NodeId, lane: Lane) -> bool {
        match (lane, self.peers.get(&id)) {
            (Lane::Main, peer) => peer.is_none_or(|peer| peer.main.is_none()),
            (Lane::Control, peer) => peer.is_some_and(|peer| peer.main.is_some() && peer.control.is_none()),
        }
    }

    pub(super) fn sent(&self) -> impl Iterator<Item = ((NodeId, MessageKind), u64)> {
        self.peers.iter().flat_map(|(id, peer)| peer.sent.iter().map(|(kind, count)| ((*id, *kind), *count)))
    }

    pub(super) fn connect(&mut self, id: NodeId, lane: Lane, connection: PeerConnection) {
        let peer = self.peers.entry(id).or_default();
        if lane == Lane::Main {
            peer.remove(lane);
            peer.main = Some(connection);
            info!("server {id} is connected");
        } else if peer.main.is_some() {
            peer.control = Some(connection);
        }
    }

    pub(super) fn disconnect(&mut self, id: NodeId, lane: Lane, reason: &CloseReason) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.disconnect(id, lane, reason);
        }
    }

    pub(super) fn mark_received(&mut self, id: NodeId, lane: Lane, now: Instant) {
        if let Some(connection) = self.peers.get_mut(&id).and_then(|peer| peer.open(lane)) {
            connection.mark_received(now);
        }
    }

    /// The server has reported that it receives parts of a message.
    pub(super) fn mark_arriving(&mut self, id: NodeId, now: Instant) {
        if let Some(Peer { main: Some(main), busy_checks, .. }) = self.peers.get_mut(&id) {
            main.open.mark_arriving(now);
            *busy_checks = BUSY_CHECKS;
        }
    }

    pub(super) fn receive_ping(&mut self, id: NodeId, lane: Lane, ping: Ping) {
        let Some(connection) = self.peers.get_mut(&id).and_then(|peer| peer.open(lane)) else { return };
        match ping {
            Ping::Request(sent) => {
                connection.push(FrameKind::Ping, &Ping::Response(sent));
                self.waker.wake_by_ref();
            }
            // On the main connection, the time would include the backlog.
            Ping::Response(sent) if lane == Lane::Control && self.wanted.contains(&id) => {
                let round_trip = self.start.elapsed().saturating_sub(sent);
                histogram!("raft_network_peer_round_trip_time_seconds", "peer" => id.to_string()).record(round_trip);
            }
            Ping::Response(_) => {}
        }
    }

    pub(super) fn next_lost(&mut self) -> Option<(NodeId, Loss)> {
        self.peers.iter_mut().find_map(|(id, peer)| Some((*id, peer.lost.pop_first()?)))
    }

    /// Also drops the messages that are queued for the link.
    pub(super) fn cut(&mut self, link: Link) -> bool {
        if let Link::Server(id) = link
            && let Some(peer) = self.peers.get_mut(&id)
        {
            peer.connections().for_each(|connection| connection.discard(|_| true));
        }
        self.cut_links.insert(link)
    }

    /// Only while the control connection is in use does the main one have no other recent messages.
    pub(super) fn discard_data(&mut self, group: GroupId) {
        let busy = self.peers.values_mut().filter(|peer| peer.busy_checks > 0 && peer.control.is_some());
        busy.filter_map(|peer| peer.main.as_mut()).for_each(|main| main.discard(|its| its == group));
    }

    /// Returns the time at which a delayed message is due.
    pub(super) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> Option<Instant> {
        let mut due = None;
        for (id, peer) in &mut self.peers {
            for lane in LANES {
                match peer.flush(lane, context, now) {
                    None | Some(AfterFlush::Done) => {}
                    Some(AfterFlush::Continue(next)) => due = [due, next].into_iter().flatten().min(),
                    Some(AfterFlush::Remove(reason)) => peer.disconnect(*id, lane, &reason),
                }
            }
        }
        due
    }

    pub(super) fn keep_alive(&mut self, now: Instant) {
        // If this process was stopped, messages of the peers may be waiting in the sockets.
        let was_stopped = now.saturating_duration_since(std::mem::replace(&mut self.last_check, now)) > PING_INTERVAL;
        let is_ping_due = now.saturating_duration_since(self.last_ping) >= PING_INTERVAL;
        if is_ping_due {
            self.last_ping = now;
        }
        for (id, peer) in &mut self.peers {
            peer.busy_checks = peer.busy_checks.saturating_sub(1);
            for lane in LANES {
                let Some(connection) = peer.open(lane) else { continue };
                if was_stopped {
                    connection.mark_received(now);
                }
                if let Some(reason) = connection.timed_out(now, self.limits.peer_idle_max, self.limits.stall_max) {
                    peer.disconnect(*id, lane, &reason);
                } else if is_ping_due {
                    connection.push(FrameKind::Ping, &Ping::Request(now.saturating_duration_since(self.start)));
                }
            }
        }
        self.peers.retain(|id, peer| self.wanted.contains(id) || peer.main.is_some());
    }

    /// The reading task calls this, and then continues until the other side has received the reason.
    pub(super) fn close_one(&mut self, id: NodeId, lane: Lane, reason: &CloseReason) {
        if let Some(connection) = self.peers.get_mut(&id).and_then(|peer| peer.slot(lane).as_mut()) {
            connection.open.close(reason);
            connection.reader = None;
            self.waker.wake_by_ref();
        }
    }

    pub(super) fn close(&mut self, reason: &CloseReason) {
        self.peers.values_mut().flat_map(Peer::connections).for_each(|connection| connection.open.close(reason));
    }
}

impl Peer {
    /// Returns `false` if the message is lost.
    fn send(&mut self, group: GroupId, message: Message) -> bool {
        let Some(main) = &mut self.main else { return false };
        let carries_data = message.body.carries_data();
        match &mut self.control {
            Some(control) if self.busy_checks > 0 && !carries_data => control.push(group, message),
            _ => {
                let is_queued = main.push(group, message);
                // The heartbeats of many groups alone are no backlog, so they share one write.
                if (carries_data || main.open.is_stalled()) && main.open.queued_bytes() > BUSY_BYTES_MIN {
                    self.busy_checks = BUSY_CHECKS;
                }
                is_queued
            }
        }
    }

    /// Sends until the socket is full or the backlog is empty.
    fn flush(&mut self, lane: Lane, context: &mut Context<'_>, now: Instant) -> Option<AfterFlush> {
        let connection = if lane == Lane::Main { &mut self.main } else { &mut self.control };
        let PeerConnection { open, backlog, .. } = connection.as_mut()?;
        loop {
            let after = open.flush(context, now);
            if backlog.is_empty() || open.is_stalled() || matches!(after, AfterFlush::Remove(_)) {
                return Some(after);
            }
            while open.ready_bytes() < TURN_BYTES
                && let Some((group, message)) = backlog.pop()
            {
                if !open.push_message(group, &message) {
                    self.lost.insert(Loss::Group(group));
                    sent_failures(message.to).increment(1);
                }
            }
        }
    }

    const fn slot(&mut self, lane: Lane) -> &mut Option<PeerConnection> {
        match lane {
            Lane::Main => &mut self.main,
            Lane::Control => &mut self.control,
        }
    }

    fn open(&mut self, lane: Lane) -> Option<&mut OpenConnection> {
        self.slot(lane).as_mut().map(|connection| &mut connection.open)
    }

    fn connections(&mut self) -> impl Iterator<Item = &mut PeerConnection> {
        self.main.iter_mut().chain(&mut self.control)
    }

    /// Returns whether a main connection was removed. Raft repeats the messages of a control connection by itself.
    fn remove(&mut self, lane: Lane) -> bool {
        self.control = None;
        let was_connected = self.main.take_if(|_| lane == Lane::Main).is_some();
        self.lost.extend(was_connected.then_some(Loss::AllGroups));
        was_connected
    }

    fn disconnect(&mut self, id: NodeId, lane: Lane, reason: &CloseReason) {
        match reason {
            _ if !self.remove(lane) => {}
            CloseReason::ShuttingDown => info!("server {id} is disconnected: one side shuts down"),
            reason => info!("server {id} is disconnected: {reason}"),
        }
    }
}

impl PeerConnection {
    fn push(&mut self, group: GroupId, message: Message) -> bool {
        if self.backlog.is_empty() && self.open.ready_bytes() < TURN_BYTES {
            self.open.push_message(group, &message)
        } else {
            self.backlog.push(group, message)
        }
    }

    fn discard(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        self.open.discard_unsent(&is_discarded);
        self.backlog.discard(is_discarded);
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.reader.as_ref().inspect(|reader| reader.abort());
    }
}

fn sent_failures(peer: NodeId) -> Counter {
    counter!("raft_network_peer_sent_failures_total", "peer" => peer.to_string())
}

/// The control connection is first, because its messages are urgent.
const LANES: [Lane; 2] = [Lane::Control, Lane::Main];

/// Sending this number of bytes at once may cause a backlog.
const BUSY_BYTES_MIN: usize = 4 << 10;

/// About a second. The reports of the receiver prolong it.
const BUSY_CHECKS: u8 = 10;

const PING_INTERVAL: Duration = Duration::from_millis(500);

const NON_MEMBERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use raft_core::message::{Body, Heartbeat};
    use raft_core::{Entry, LogIndex, Payload, Term};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::server::output::SendQueue;
    use crate::tls::Socket;
    use crate::wire::frame::{FrameReader, PEER_FRAME_BYTES_MAX};

    const PEER: NodeId = NodeId(2);
    const GROUP: GroupId = GroupId(7);
    const OTHER: GroupId = GroupId(8);
    const BUDGET: usize = 1 << 20;

    fn message(bytes: usize) -> Message {
        let payload = Payload::Command(vec![7; bytes].into());
        let entries = [Entry { index: LogIndex(1), term: Term(1), payload }].into();
        let prev_log_index = LogIndex(0);
        let prev_log_term = Term(0);
        let leader_commit = LogIndex(0);
        let append = raft_core::message::AppendEntries {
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
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let (reading, writing) = tokio::io::split::<Socket>(Box::new(near));
        std::mem::forget(reading);
        let queue = SendQueue::new(Duration::ZERO, PEER_FRAME_BYTES_MAX, BUDGET);
        let open = OpenConnection::new(writing, queue, Instant::now());
        peers.connect(PEER, lane, PeerConnection { open, backlog: Backlog::new(2 * BUDGET), reader: None });
        far
    }

    async fn connected() -> (Peers, TcpStream) {
        let mut peers = peers();
        let far = connect(&mut peers, Lane::Main).await;
        (peers, far)
    }

    fn queued_bytes(peers: &mut Peers) -> usize {
        peers.peers.get_mut(&PEER).unwrap().open(Lane::Main).unwrap().queued_bytes()
    }

    async fn flush(peers: &mut Peers, now: Instant) {
        poll_fn(|context| Poll::Ready(peers.flush(context, now))).await;
    }

    /// Sends all messages, and returns their groups in the order of arrival.
    async fn deliver(mut peers: Peers, mut far: TcpStream) -> Vec<GroupId> {
        tokio::spawn(poll_fn(move |context| {
            let peer = peers.peers.get_mut(&PEER).unwrap();
            if matches!(peer.flush(Lane::Main, context, Instant::now()), Some(AfterFlush::Done)) {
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
    async fn n5_groups_take_turns_and_none_uses_the_whole_budget() {
        let (mut peers, far) = connected().await;
        (0..20).for_each(|_| peers.send(GROUP, message(TURN_BYTES)));
        (0..3).for_each(|_| peers.send(OTHER, message(TURN_BYTES / 2)));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::Group(GROUP))), None));
        assert_eq!(deliver(peers, far).await, [GROUP, GROUP, OTHER, OTHER, GROUP, OTHER, GROUP]);
    }

    #[tokio::test]
    async fn n12_a_group_discards_only_its_own_data() {
        let (mut peers, far) = connected().await;
        let _control = connect(&mut peers, Lane::Control).await;
        for group in [GROUP, OTHER].repeat(3) {
            peers.send(group, message(TURN_BYTES / 2));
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
            assert!(!peers.lacks(PEER, Lane::Main));
            rounds += 1;
            assert!(rounds < 1000, "the socket and the budget have no limit");
        }
        let backlog = &mut peers.peers.get_mut(&PEER).unwrap().main.as_mut().unwrap().backlog;
        let queued = std::iter::from_fn(|| backlog.pop()).count() * 100_000;
        assert!(queued_bytes(&mut peers) < 2 * TURN_BYTES);
        assert!((BUDGET / 2..=BUDGET).contains(&queued), "{queued}");
        let later = now + ConnectionLimits::default().stall_max + Duration::from_secs(1);
        peers.keep_alive(later);
        assert!(peers.lacks(PEER, Lane::Main));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some((PEER, Loss::AllGroups)), None));
    }

    #[tokio::test]
    async fn n12_small_messages_overtake_data_while_there_may_be_a_backlog() {
        let (mut peers, _main) = connected().await;
        assert!(peers.lacks(PEER, Lane::Control));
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
        peers.mark_arriving(PEER, Instant::now());
        assert!(overtakes(&mut peers, &small));
        peers.disconnect(PEER, Lane::Control, &CloseReason::Idle);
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
        peers.disconnect(PEER, Lane::Main, &CloseReason::Idle);
        peers.keep_alive(Instant::now());
        peers.send(GROUP, message(10));
        assert_eq!(peers.next_lost(), None, "messages to non-members are not reported");
    }
}
