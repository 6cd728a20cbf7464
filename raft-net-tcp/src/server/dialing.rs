//! Dials the other servers, and reads their messages.
//!
//! Two servers share their connections (`peers.rs`). The server with the higher id dials. The other one dials only if that takes too
//! long, because the first may not know its address yet.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use raft_core::message::Body;
use raft_core::{GroupId, NodeId};
use raft_runtime::Inbox;
use raft_typed::codec;
use tokio::io::{AsyncReadExt, ReadHalf, split};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;
use tracing::info;

use super::backlog::Backlog;
use super::connection::OpenConnection;
use super::output::SendQueue;
use super::peers::PeerConnection;
use super::{Endpoint, discard, malformed};
use crate::link::Link;
use crate::sync::lock;
use crate::time::Backoff;
use crate::tls::Socket;
use crate::wire::frame::{FrameKind, FrameReader, PEER_FRAME_BYTES_MAX};
use crate::wire::handshake::{
    self, HandshakeError, HandshakeRefusal, Hello, Lane, PROTOCOL_VERSION, Role, ServerConnection,
};
use crate::wire::message;
use crate::wire::protocol::CloseReason;

impl Endpoint {
    /// Groups may have different addresses of a server, so each failure leads to the next one. In a race, two handshakes could
    /// succeed, and each side could keep another connection.
    pub(super) async fn dial(self, peer: NodeId, lane: Lane, addresses: BTreeSet<String>) {
        let this = self.policy.this;
        let options = &self.tcp.options;
        let sender = u64::from(this.0);
        let receiver = Some(u64::from(peer.0));
        let role = if lane == Lane::Main { Role::Server } else { Role::Control };
        let hello = Hello {
            version: PROTOCOL_VERSION,
            cluster: self.policy.cluster,
            sender,
            receiver,
            role,
            group: GroupId(0),
        };
        let is_needed = || lock(&self.tcp.peers).lacks(peer, lane);
        let mut backoff = Backoff::new(REDIAL_MIN, REDIAL_MAX);
        let mut reported = BTreeMap::new();
        let mut addresses = addresses.iter().cycle().peekable();
        while let Some(&address) = addresses.peek() {
            if is_needed() && peer > this {
                sleep(REDIAL_MAX.saturating_mul(2)).await;
            }
            if !is_needed() {
                sleep(REDIAL_MAX).await;
                continue;
            }
            let connecting = handshake::connect(address, Some(peer), options.tls.as_ref(), hello);
            // If both servers completed slow handshakes, each could keep the connection that the other one closes (fault N13).
            let superseded = async {
                while peer < this || is_needed() {
                    sleep(REDIAL_MIN).await;
                }
            };
            let connected = tokio::select! { connected = connecting => connected, () = superseded => continue };
            addresses.next_if(|_| connected.is_err());
            match connected {
                Ok(connection) => {
                    reported.clear();
                    backoff.reset();
                    drop(self.serve_peer(peer, lane, connection).await);
                }
                // The main connection reports the reason, and carries all messages meanwhile.
                Err(_) if lane == Lane::Control => {}
                Err(error) => {
                    let reason = error.to_string();
                    if reported.insert(address, reason.clone()) != Some(reason) {
                        info!("cannot connect to server {peer}: {error}");
                    }
                    if matches!(error, HandshakeError::Refused(HandshakeRefusal::WrongVersion { .. })) {
                        self.host.groups().iter().for_each(Inbox::peer_cannot_greet);
                    }
                }
            }
            sleep(backoff.pause()).await;
        }
    }

    /// Returns the task that reads from the connection.
    pub(super) fn serve_peer(&self, peer: NodeId, lane: Lane, connection: ServerConnection) -> JoinHandle<()> {
        let ServerConnection { socket, mut frames, .. } = connection;
        frames.set_length_max(PEER_FRAME_BYTES_MAX);
        let (reading, writing) = split(socket);
        let options = &self.tcp.options;
        let queue = SendQueue::new(options.delay, PEER_FRAME_BYTES_MAX, PEER_QUEUE_BYTES_MAX);
        let reader = spawn_local(self.clone().read(peer, lane, reading, frames));
        let open = OpenConnection::new(writing, queue, Instant::now());
        let backlog = Backlog::new(2 * PEER_QUEUE_BYTES_MAX);
        lock(&self.tcp.peers).connect(
            peer,
            lane,
            PeerConnection { open, backlog, reader: Some(reader.abort_handle()) },
        );
        reader
    }

    /// A new connection to the same server aborts this task.
    async fn read(self, peer: NodeId, lane: Lane, mut socket: ReadHalf<Socket>, mut frames: FrameReader) {
        let what = loop {
            // Handle frames before the first read: the handshake may have read more than the hello.
            if let Err(reason) = self.receive_frames(peer, lane, &mut frames) {
                lock(&self.tcp.peers).close_one(peer, lane, &reason);
                return discard(socket).await;
            }
            match socket.read_buf(frames.read_buffer()).await {
                Ok(0) => break "by the other side".into(),
                Ok(_) => {}
                // The other side has closed a TLS connection without `close_notify`.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break "by the other side".into(),
                Err(error) => break error.to_string(),
            }
        };
        lock(&self.tcp.peers).disconnect(peer, lane, &CloseReason::Closed { what });
    }

    fn receive_frames(&self, peer: NodeId, lane: Lane, frames: &mut FrameReader) -> Result<(), CloseReason> {
        let is_cut = {
            let mut peers = lock(&self.tcp.peers);
            peers.mark_received(peer, lane, Instant::now());
            peers.cut_links.contains(&Link::Server(peer))
        };
        while let Some(frame) = frames.next_frame().map_err(malformed)? {
            match frame.kind {
                FrameKind::Message if !is_cut => {
                    let group = frame.group;
                    let mut message = message::read(frame).map_err(malformed)?;
                    // The sender is the server that the handshake has identified, whatever the message contains.
                    message.from = peer;
                    if matches!(message.body, Body::Receiving(_)) {
                        lock(&self.tcp.peers).mark_arriving(peer, Instant::now());
                    }
                    self.host.receive(group, message);
                }
                FrameKind::Message => {}
                FrameKind::Ping => {
                    lock(&self.tcp.peers).receive_ping(peer, lane, codec::decode(frame.body).map_err(malformed)?)
                }
                FrameKind::Goodbye => return Err(codec::decode(frame.body).map_err(malformed)?),
                _ => return Err(CloseReason::NotAllowed),
            }
        }
        if !is_cut && let Some(group) = frames.arriving_data() {
            self.host.receiving(group, peer);
        }
        Ok(())
    }
}

/// The budget of one group on a connection, and half of that of all groups. Messages that do not fit are dropped; Raft sends them again.
const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;

const REDIAL_MIN: Duration = Duration::from_millis(20);

/// Below half an election timeout, so that a restarted server receives heartbeats before it starts an election.
const REDIAL_MAX: Duration = Duration::from_millis(150);
