//! The connections to the other servers.
//!
//! A new connection replaces the old one: if the old one still worked, the other server would not have dialed. A few servers
//! that are not members may connect too, because this server's configuration may be outdated. The replica decides what
//! their messages may cause (fault N6).
//!
//! Messages that exceed the byte budget of a connection, or have no connection, are dropped and reported to the Raft
//! node (fault N5).

use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use raft_core::{Message, NodeId};
use tokio::task::AbortHandle;
use tracing::info;

use super::connection::{AfterFlush, OpenConnection};
use super::links::Link;
use super::options::ConnectionLimits;
use crate::wire::frame::FrameKind;
use crate::wire::protocol::CloseReason;
use crate::wire::status::{SentMessages, count_sent};

#[derive(Debug)]
pub(super) struct Peers {
    pub(super) cut_links: BTreeSet<Link>,
    /// Wakes the task that continues a flush.
    pub(super) waker: Waker,
    /// The wanted servers, and others while they are connected.
    peers: BTreeMap<NodeId, Peer>,
    wanted: BTreeSet<NodeId>,
    limits: ConnectionLimits,
    last_check: Instant,
}

#[derive(Debug, Default)]
struct Peer {
    /// With the task that reads from it. That task is aborted with the connection, unless it has closed it itself.
    connection: Option<(OpenConnection, Option<AbortHandle>)>,
    has_lost_messages: bool,
    sent: SentMessages,
}

impl Peers {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        let (cut_links, peers, wanted) = Default::default();
        Self { cut_links, waker: Waker::noop().clone(), peers, wanted, limits, last_check: Instant::now() }
    }

    pub(super) fn send(&mut self, message: &Message) {
        let Some(peer) = self.peers.get_mut(&message.to) else { return };
        count_sent(&mut peer.sent, &message.body);
        if !self.cut_links.contains(&Link::Server(message.to)) {
            peer.has_lost_messages |= peer.open().is_none_or(|connection| !connection.push_message(message));
        }
    }

    pub(super) fn set_wanted(&mut self, wanted: BTreeSet<NodeId>) {
        for id in &wanted {
            self.peers.entry(*id).or_default();
        }
        self.wanted = wanted;
    }

    pub(super) fn has_room_for(&self, id: NodeId) -> bool {
        self.wanted.contains(&id) || self.connected().filter(|id| !self.wanted.contains(id)).count() < NON_MEMBERS_MAX
    }

    pub(super) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.connection.is_some()).map(|(id, _)| *id)
    }

    pub(super) fn is_connected(&self, id: NodeId) -> bool {
        self.connected().any(|connected| connected == id)
    }

    pub(super) fn sent(&self) -> impl Iterator<Item = (NodeId, SentMessages)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.sent))
    }

    pub(super) fn connect(&mut self, id: NodeId, connection: OpenConnection, reader: AbortHandle) {
        let peer = self.peers.entry(id).or_default();
        peer.remove_connection();
        peer.connection = Some((connection, Some(reader)));
        info!("server {id} is connected");
    }

    pub(super) fn disconnect(&mut self, id: NodeId, reason: &CloseReason) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.disconnect(id, reason);
        }
    }

    pub(super) fn mark_received(&mut self, id: NodeId, now: Instant) {
        if let Some(connection) = self.peers.get_mut(&id).and_then(Peer::open) {
            connection.mark_received(now);
        }
    }

    pub(super) fn next_lost(&mut self) -> Option<NodeId> {
        self.peers.iter_mut().find_map(|(id, peer)| core::mem::take(&mut peer.has_lost_messages).then_some(*id))
    }

    /// Also drops the messages that are queued for the link.
    pub(super) fn cut(&mut self, link: Link) -> bool {
        if let Link::Server(id) = link
            && let Some(connection) = self.peers.get_mut(&id).and_then(Peer::open)
        {
            connection.discard_unsent();
        }
        self.cut_links.insert(link)
    }

    /// Returns the time at which a delayed message is due.
    pub(super) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> Option<Instant> {
        let mut due = None;
        for (id, peer) in &mut self.peers {
            match peer.open().map(|connection| connection.flush(context, now)) {
                None | Some(AfterFlush::Done) => {}
                Some(AfterFlush::Continue(next)) => due = [due, next].into_iter().flatten().min(),
                Some(AfterFlush::Remove(reason)) => peer.disconnect(*id, &reason),
            }
        }
        due
    }

    pub(super) fn keep_alive(&mut self, now: Instant) {
        // If this process was stopped, messages of the peers may be waiting in the sockets.
        let was_stopped = now.saturating_duration_since(std::mem::replace(&mut self.last_check, now)) > PING_INTERVAL;
        for (id, peer) in &mut self.peers {
            let Some(connection) = peer.open() else { continue };
            if was_stopped {
                connection.mark_received(now);
            }
            if let Some(reason) = connection.timed_out(now, self.limits.peer_idle_max, self.limits.stall_max) {
                peer.disconnect(*id, &reason);
            } else if connection.needs_ping(now, PING_INTERVAL) {
                connection.push(FrameKind::Ping, &());
            }
        }
        self.peers.retain(|id, peer| self.wanted.contains(id) || peer.connection.is_some());
    }

    /// The reading task calls this, and then continues until the other side has received the reason.
    pub(super) fn close_one(&mut self, id: NodeId, reason: &CloseReason) {
        if let Some((connection, reader)) = self.peers.get_mut(&id).and_then(|peer| peer.connection.as_mut()) {
            connection.close(reason);
            *reader = None;
            self.waker.wake_by_ref();
        }
    }

    pub(super) fn close(&mut self, reason: &CloseReason) {
        self.peers.values_mut().filter_map(Peer::open).for_each(|connection| connection.close(reason));
    }
}

impl Peer {
    fn open(&mut self) -> Option<&mut OpenConnection> {
        self.connection.as_mut().map(|(connection, _)| connection)
    }

    fn remove_connection(&mut self) -> bool {
        let Some((_, reader)) = self.connection.take() else { return false };
        reader.inspect(AbortHandle::abort);
        self.has_lost_messages = true;
        true
    }

    fn disconnect(&mut self, id: NodeId, reason: &CloseReason) {
        match reason {
            _ if !self.remove_connection() => {}
            CloseReason::ShuttingDown => info!("server {id} is disconnected: one side shuts down"),
            reason => info!("server {id} is disconnected: {reason}"),
        }
    }
}

/// A ping is sent to a server after this time without other messages.
const PING_INTERVAL: Duration = Duration::from_millis(500);

const NON_MEMBERS_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use raft_core::{Body, Entry, LogIndex, Payload, Term};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::server::output::SendQueue;
    use crate::tls::Socket;
    use crate::wire::frame::PEER_FRAME_BYTES_MAX;

    const PEER: NodeId = NodeId(2);
    const BUDGET: usize = 1 << 20;

    fn message(bytes: usize) -> Message {
        let payload = Payload::Command(vec![7; bytes].into());
        let entries = [Entry { index: LogIndex(1), term: Term(1), payload }].into();
        let (prev_log_index, prev_log_term, leader_commit) = (LogIndex(0), Term(0), LogIndex(0));
        let append =
            raft_core::AppendEntries { prev_log_index, prev_log_term, prev_log_hash: None, leader_commit, entries };
        Message::new(NodeId(1), PEER, Term(1), Body::AppendEntries(append))
    }

    fn peers() -> Peers {
        let mut peers = Peers::new(ConnectionLimits::default());
        peers.set_wanted([PEER].into());
        peers
    }

    async fn connected() -> (Peers, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        let (reading, writing) = tokio::io::split::<Socket>(Box::new(near));
        std::mem::forget(reading);
        let queue = SendQueue::new(Duration::ZERO, PEER_FRAME_BYTES_MAX, BUDGET);
        let mut peers = peers();
        peers.connect(PEER, OpenConnection::new(writing, queue, Instant::now()), tokio::spawn(async {}).abort_handle());
        (peers, far)
    }

    fn queued_bytes(peers: &mut Peers) -> usize {
        peers.peers.get_mut(&PEER).unwrap().connection.as_mut().unwrap().0.queued_bytes()
    }

    async fn flush(peers: &mut Peers, now: Instant) {
        poll_fn(|context| Poll::Ready(peers.flush(context, now))).await;
    }

    #[tokio::test]
    async fn n5_a_server_that_does_not_read_uses_its_budget_and_is_disconnected() {
        let (mut peers, _far) = connected().await;
        let now = Instant::now();
        let mut rounds = 0;
        while peers.next_lost().is_none() {
            peers.send(&message(100_000));
            flush(&mut peers, now).await;
            assert!(peers.is_connected(PEER));
            rounds += 1;
            assert!(rounds < 1000, "the socket and the budget have no limit");
        }
        let queued = queued_bytes(&mut peers);
        assert!((BUDGET / 2..=BUDGET).contains(&queued), "{queued}");
        let later = now + ConnectionLimits::default().stall_max + Duration::from_secs(1);
        peers.keep_alive(later);
        assert!(!peers.is_connected(PEER));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some(PEER), None));
    }

    #[tokio::test]
    async fn queued_messages_are_discarded_when_a_link_is_cut() {
        let (mut peers, _far) = connected().await;
        peers.send(&message(10));
        assert!(peers.cut(Link::Server(PEER)));
        peers.send(&message(10));
        assert_eq!(queued_bytes(&mut peers), 0);
        assert_eq!(peers.next_lost(), None, "the Raft node must not notice a cut link");
    }

    #[test]
    fn a_message_without_a_connection_is_reported_as_lost() {
        let mut peers = peers();
        peers.send(&message(10));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some(PEER), None));
    }

    #[tokio::test]
    async fn n6_a_non_member_is_forgotten_when_it_disconnects() {
        let (mut peers, _far) = connected().await;
        peers.set_wanted([NodeId(3)].into());
        peers.keep_alive(Instant::now());
        assert_eq!(peers.connected().collect::<Vec<_>>(), [PEER]);
        peers.disconnect(PEER, &CloseReason::Idle);
        peers.keep_alive(Instant::now());
        peers.send(&message(10));
        assert_eq!(peers.next_lost(), None, "messages to non-members are not reported");
    }
}
