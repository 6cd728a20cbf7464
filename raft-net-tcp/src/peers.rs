//! The connections to the other servers, and the [`Transport`] of the Raft node.
//!
//! Two servers share one connection. The server with the higher id dials. The other one dials only if that takes too
//! long, because the first may not know its address yet. A new connection replaces the old one: if the old one still
//! worked, the other server would not have dialed.
//!
//! Messages that exceed the byte budget of a connection, or have no connection, are dropped and reported to the Raft
//! node (fault N5).

use std::collections::BTreeMap;
use std::task::Context;
use std::time::{Duration, Instant};

use raft_core::{Message, NodeId, Transport};

use crate::config::ConnectionLimits;
use crate::connection::{AfterFlush, ConnectionId, OpenConnection};
use crate::frame::FrameKind;
use crate::links::{Link, LinkFaults};
use crate::protocol::{CloseReason, SentMessages};

/// The connections to the other servers.
#[derive(Debug)]
pub struct Peers {
    links: LinkFaults,
    peers: BTreeMap<NodeId, Peer>,
    limits: ConnectionLimits,
}

#[derive(Debug, Default)]
struct Peer {
    connection: Option<OpenConnection>,
    has_lost_messages: bool,
    sent: SentMessages,
}

impl Transport for Peers {
    fn send(&mut self, message: Message) {
        let Some(peer) = self.peers.get_mut(&message.to) else { return };
        peer.sent.count(&message.body);
        if !self.links.is_cut(Link::Server(message.to)) {
            peer.has_lost_messages |=
                peer.connection.as_mut().is_none_or(|connection| !connection.push_message(&message));
        }
    }
}

impl Peers {
    pub(crate) fn new(limits: ConnectionLimits) -> Self {
        Self { links: LinkFaults::default(), peers: BTreeMap::new(), limits }
    }

    /// Connections of servers outside of `ids` stay open only if `allow_others` is set.
    pub(crate) fn keep(&mut self, ids: &[NodeId], allow_others: bool) -> Vec<NodeId> {
        let closed = self.connected().filter(|id| !allow_others && !ids.contains(id)).collect();
        self.peers.retain(|id, peer| ids.contains(id) || allow_others && peer.connection.is_some());
        for id in ids {
            self.peers.entry(*id).or_default();
        }
        closed
    }

    /// The links that are cut on purpose.
    #[must_use]
    pub const fn links(&self) -> &LinkFaults {
        &self.links
    }

    /// Allows cutting and restoring links.
    pub const fn links_mut(&mut self) -> &mut LinkFaults {
        &mut self.links
    }

    /// The connected servers.
    pub fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.connection.is_some()).map(|(id, _)| *id)
    }

    pub(crate) fn sent(&self) -> impl Iterator<Item = (NodeId, SentMessages)> {
        self.peers.iter().map(|(id, peer)| (*id, peer.sent))
    }

    pub(crate) fn connect(&mut self, id: NodeId, connection: OpenConnection) {
        let peer = self.peers.entry(id).or_default();
        peer.has_lost_messages |= peer.connection.replace(connection).is_some();
    }

    pub(crate) fn connection_mut(&mut self, id: NodeId, connection: ConnectionId) -> Option<&mut OpenConnection> {
        self.peers.get_mut(&id)?.connection.as_mut().filter(|open| open.id == connection)
    }

    pub(crate) fn disconnect(&mut self, id: NodeId, connection: ConnectionId) -> bool {
        self.peers.get_mut(&id).is_some_and(|peer| {
            let was_open = peer.connection.take_if(|open| open.id == connection).is_some();
            peer.has_lost_messages |= was_open;
            was_open
        })
    }

    pub(crate) fn next_lost(&mut self) -> Option<NodeId> {
        self.peers.iter_mut().find_map(|(id, peer)| core::mem::take(&mut peer.has_lost_messages).then_some(*id))
    }

    /// If links were cut since the last call, drops the messages that are queued for them and returns `true`.
    pub(crate) fn discard_for_cut_links(&mut self) -> bool {
        if !core::mem::take(&mut self.links.has_new_cuts) {
            return false;
        }
        for (id, peer) in &mut self.peers {
            if self.links.is_cut(Link::Server(*id))
                && let Some(connection) = &mut peer.connection
            {
                connection.discard_unsent();
            }
        }
        true
    }

    pub(crate) fn flush(
        &mut self,
        context: &mut Context<'_>,
        now: Instant,
    ) -> (Option<Instant>, Vec<(NodeId, CloseReason)>) {
        let (mut due, mut lost) = (None, Vec::new());
        for (id, peer) in &mut self.peers {
            let Some(connection) = &mut peer.connection else { continue };
            match connection.flush(context, now) {
                AfterFlush::Done => {}
                AfterFlush::Continue(next) => due = [due, next].into_iter().flatten().min(),
                AfterFlush::Remove(reason) => {
                    peer.connection = None;
                    peer.has_lost_messages = true;
                    lost.push((*id, reason));
                }
            }
        }
        (due, lost)
    }

    pub(crate) fn keep_alive(&mut self, now: Instant) -> Vec<(NodeId, CloseReason)> {
        let mut lost = Vec::new();
        for (id, peer) in &mut self.peers {
            let Some(connection) = &mut peer.connection else { continue };
            if let Some(reason) = connection.timed_out(now, self.limits.peer_idle_max, self.limits.stall_max) {
                peer.connection = None;
                peer.has_lost_messages = true;
                lost.push((*id, reason));
            } else if connection.needs_ping(now, self.limits.ping_interval) {
                connection.push(FrameKind::Ping, &());
            }
        }
        lost
    }

    pub(crate) fn restart_idle_timeouts(&mut self, now: Instant) {
        for connection in self.peers.values_mut().filter_map(|peer| peer.connection.as_mut()) {
            connection.mark_received(now);
        }
    }

    pub(crate) fn close(&mut self, reason: &CloseReason) {
        for connection in self.peers.values_mut().filter_map(|peer| peer.connection.as_mut()) {
            connection.close(reason);
        }
    }
}

/// Exponential backoff. Each pause is shortened by a random amount of up to half, so that servers do not retry at the
/// same time.
#[derive(Debug)]
pub(crate) struct Backoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, min, max }
    }

    pub(crate) const fn reset(&mut self) {
        self.next = self.min;
    }

    pub(crate) fn pause(&mut self) -> Duration {
        let pause = self.next.mul_f64(rand::random_range(0.5..=1.0));
        self.next = self.next.saturating_mul(2).min(self.max);
        pause
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use raft_core::{Body, Entry, LogIndex, Payload, Term};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::frame::PEER_FRAME_BYTES_MAX;
    use crate::output::SendQueue;
    use crate::tls::Socket;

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
        assert_eq!(peers.keep(&[PEER], false), []);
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
        peers.connect(PEER, OpenConnection::new(ConnectionId { number: 1, slot: 0 }, writing, queue, Instant::now()));
        (peers, far)
    }

    fn queued_bytes(peers: &mut Peers) -> usize {
        peers.peers.get_mut(&PEER).unwrap().connection.as_mut().unwrap().queued_bytes()
    }

    async fn flush(peers: &mut Peers, now: Instant) -> Vec<(NodeId, CloseReason)> {
        poll_fn(|context| Poll::Ready(peers.flush(context, now).1)).await
    }

    #[tokio::test]
    async fn n5_a_server_that_does_not_read_uses_its_budget_and_is_disconnected() {
        let (mut peers, _far) = connected().await;
        let now = Instant::now();
        let mut rounds = 0;
        while peers.next_lost().is_none() {
            peers.send(message(100_000));
            assert!(flush(&mut peers, now).await.is_empty());
            rounds += 1;
            assert!(rounds < 1000, "the socket and the budget have no limit");
        }
        let queued = queued_bytes(&mut peers);
        assert!((BUDGET / 2..=BUDGET).contains(&queued), "{queued}");
        let later = now + ConnectionLimits::default().stall_max + Duration::from_secs(1);
        assert_eq!(peers.keep_alive(later), [(PEER, CloseReason::TooSlow)]);
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some(PEER), None));
    }

    #[tokio::test]
    async fn queued_messages_are_discarded_once_when_a_link_is_cut() {
        let (mut peers, _far) = connected().await;
        peers.send(message(10));
        peers.links_mut().cut(Link::Server(PEER)).unwrap();
        assert!(peers.discard_for_cut_links());
        peers.send(message(10));
        assert_eq!(queued_bytes(&mut peers), 0);
        assert!(!peers.discard_for_cut_links());
        assert_eq!(peers.next_lost(), None, "the Raft node must not notice a cut link");
    }

    #[test]
    fn a_message_without_a_connection_is_reported_as_lost() {
        let mut peers = peers();
        peers.send(message(10));
        assert_eq!((peers.next_lost(), peers.next_lost()), (Some(PEER), None));
    }

    #[tokio::test]
    async fn a_non_member_stays_connected_only_while_that_is_allowed() {
        let (mut peers, _far) = connected().await;
        let other = NodeId(3);
        assert_eq!(peers.keep(&[other], true), []);
        assert_eq!(peers.connected().collect::<Vec<_>>(), [PEER]);
        assert_eq!(peers.keep(&[other], false), [PEER]);
        assert_eq!(peers.connected().count(), 0);
        peers.send(message(10));
        assert_eq!(peers.next_lost(), None, "messages to non-members are not reported");
    }

    #[test]
    fn pauses_double_up_to_the_maximum_and_can_be_reset() {
        let (min, max) = (Duration::from_millis(20), Duration::from_millis(150));
        let mut backoff = Backoff::new(min, max);
        for expected in [20, 40, 80, 150, 150] {
            let (pause, expected) = (backoff.pause(), Duration::from_millis(expected));
            assert!(pause >= expected / 2 && pause <= expected, "{pause:?}");
        }
        backoff.reset();
        assert!(backoff.pause() <= min);
    }
}
