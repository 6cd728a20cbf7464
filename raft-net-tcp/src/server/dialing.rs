//! Dials the other servers, and reads their messages.
//!
//! Two servers share their connections (`peers.rs`). The server with the higher id dials. The other one dials only if that takes too
//! long, because the first may not know its address yet.
//!
//! A connection that the other side has dialed may come from an old machine with the same id. So the receiver *probes* the address: it
//! makes a handshake only to learn which process is there. If that is another one, it connects to it too (fault M10).

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use raft_core::config::PeerAddress;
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
use super::peers::{PeerConnection, ProcessId};
use super::{Endpoint, discard, malformed};
use crate::link::Link;
use crate::sync::lock;
use crate::time::Backoff;
use crate::tls::Socket;
use crate::wire::frame::{FrameKind, FrameReader, PEER_FRAME_BYTES_MAX};
use crate::wire::handshake::{
    self, HandshakeError, HandshakePolicy, HandshakeRefusal, Hello, Lane, PROTOCOL_VERSION, Role, ServerConnection,
};
use crate::wire::message;
use crate::wire::protocol::CloseReason;

impl Endpoint {
    /// Keeps a connection to the process at one address.
    pub(super) async fn dial(self, peer: NodeId, lane: Lane, address: PeerAddress) {
        let HandshakePolicy { cluster, this, process } = self.policy;
        let needed_role = || lock(&self.tcp.peers).role_to_dial(peer, &address.address, lane);
        let mut backoff = Backoff::new(REDIAL_MIN, REDIAL_MAX);
        let mut reported = None;
        loop {
            if peer > this && needed_role().is_some_and(|role| role != Role::Probe) {
                sleep(REDIAL_MAX.saturating_mul(2)).await;
            }
            let Some(role) = needed_role() else {
                sleep(REDIAL_MAX).await;
                continue;
            };
            let sender = u64::from(this.0);
            let receiver = Some(u64::from(peer.0));
            let hello =
                Hello { version: PROTOCOL_VERSION, cluster, sender, receiver, role, group: GroupId(0), process };
            let connecting = handshake::connect(&address.address, Some(peer), self.tcp.options.tls.as_ref(), hello);
            // If both servers completed slow handshakes, each could keep the connection that the other one closes (fault N13).
            let superseded = async {
                while peer < this || needed_role() == Some(role) {
                    sleep(REDIAL_MIN).await;
                }
            };
            match tokio::select! { connected = connecting => connected, () = superseded => continue } {
                Ok(connection) => {
                    reported = None;
                    backoff.reset();
                    let found = ProcessId { server: peer, number: connection.process };
                    lock(&self.tcp.peers).set_process_at(&address.address, found);
                    if role != Role::Probe {
                        drop(self.serve_peer(lane, connection).await);
                    }
                }
                // The main connection reports the reason, and carries all messages meanwhile.
                Err(_) if lane == Lane::Control => {}
                Err(error) => {
                    let reason = error.to_string();
                    if reported.replace(reason.clone()) != Some(reason) {
                        info!("cannot connect to server {peer} at {address}: {error}");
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
    pub(super) fn serve_peer(&self, lane: Lane, connection: ServerConnection) -> JoinHandle<()> {
        let ServerConnection { socket, mut frames, server, process, .. } = connection;
        let peer = ProcessId { server, number: process };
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

    /// A new connection to the same process aborts this task.
    async fn read(self, peer: ProcessId, lane: Lane, mut socket: ReadHalf<Socket>, mut frames: FrameReader) {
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

    fn receive_frames(&self, peer: ProcessId, lane: Lane, frames: &mut FrameReader) -> Result<(), CloseReason> {
        let is_cut = {
            let mut peers = lock(&self.tcp.peers);
            peers.mark_received(peer, lane, Instant::now());
            peers.cut_links.contains(&Link::Server(peer.server))
        };
        while let Some(frame) = frames.next_frame().map_err(malformed)? {
            match frame.kind {
                FrameKind::Message if !is_cut => {
                    let group = frame.group;
                    let mut message = message::read(frame).map_err(malformed)?;
                    // The sender is the server that the handshake has identified, whatever the message contains.
                    message.from = peer.server;
                    if matches!(message.body, Body::Receiving) {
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
            self.host.receiving(group, peer.server);
        }
        Ok(())
    }
}

/// The budget of one group on a connection, and half of that of all groups. Messages that do not fit are dropped; Raft sends them again.
const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;

const REDIAL_MIN: Duration = Duration::from_millis(20);

/// Below half an election timeout, so that a restarted server receives heartbeats before it starts an election.
const REDIAL_MAX: Duration = Duration::from_millis(150);
