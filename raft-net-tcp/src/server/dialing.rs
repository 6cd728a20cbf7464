//! Opens the connections to the other servers, and reads the messages that arrive on them. `peers.rs` does the sending.
//!
//! Two servers share two connections, called *lanes*: a main one, and a control one on which small messages overtake
//! data. The transport (`transport.rs`) runs one `dial` task per address and lane. Each connection, dialed or accepted,
//! then gets a `read` task.
//!
//! Both servers may dial, but one connection per lane is enough. So the server with the higher id dials first. The
//! other one dials only if that takes too long, because the first may not know its address yet. If both do, they keep
//! the connection that the higher id has dialed (fault N13): that server refuses the other's, and the other gives its
//! own up, whichever handshake ends first.
//!
//! An id does not identify a process: after a server is replaced, its old machine may still run and dial with the same
//! id. So a server that has only accepted a connection *probes* the address of that id: it makes a handshake only to
//! learn which process is there. If that is another process, it connects to that one too (fault M10).

use std::io::ErrorKind;
use std::pin::pin;
use std::time::{Duration, Instant};

use raft_core::config::PeerAddress;
use raft_core::message::Body;
use raft_core::{GroupId, Message, NodeId};
use raft_runtime::Inbox;
use raft_typed::codec;
use tokio::io::{AsyncReadExt, ReadHalf, split};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::backlog::Backlog;
use super::connection::OpenConnection;
use super::output::SendQueue;
use super::peers::{Dialer, PeerConnection, ProcessId};
use super::{Endpoint, TcpOptions, discard, malformed};
use crate::address::refresh;
use crate::link::Link;
use crate::time::Backoff;
use crate::tls::Socket;
use crate::wire::frame::{FrameKind, FrameReader, PEER_FRAME_BYTES_MAX};
use crate::wire::handshake::{
    self, HandshakeError, HandshakePolicy, HandshakeRefusal, Hello, Lane, PROTOCOL_VERSION, Role, ServerConnection,
};
use crate::wire::message;
use crate::wire::protocol::CloseReason;

/// The connection that one `dial` task maintains.
struct Target {
    peer: NodeId,
    lane: Lane,
    address: PeerAddress,
}

impl Endpoint {
    /// Keeps one lane connected to the process at `address`. Runs until the transport aborts it.
    pub(super) async fn dial(self, peer: NodeId, lane: Lane, address: PeerAddress) {
        let target = Target { peer, lane, address };
        let mut backoff = Backoff::new(REDIAL_MIN, REDIAL_MAX);
        let mut logged_reason = None;
        let mut was_port_closed = false;
        loop {
            let needed = self.wait_until_needed(&target).await;
            // A server that starts dials at once, and its connection would replace ours. So its head start begins only
            // when a probe has found it running.
            let awaits_start = was_port_closed && needed == Role::Server && self.peer_dials_first(&target);
            let role = if awaits_start { Role::Probe } else { needed };
            let Some(attempt) = self.connect_unless_superseded(&target, needed, role).await else { continue };
            was_port_closed = attempt.as_ref().is_err_and(HandshakeError::is_port_closed);

            match attempt {
                Ok(connection) => {
                    logged_reason = None;
                    backoff.reset();
                    self.use_connection(&target, role, connection).await;
                }
                // The task of the main lane reports why the server is unreachable. That lane can carry all messages.
                Err(_) if lane == Lane::Control => {}
                // The other server will soon notice that its connection has ended.
                Err(HandshakeError::Refused(HandshakeRefusal::AlreadyConnected)) => {}
                Err(error) => self.report_failure(&target, &error, &mut logged_reason),
            }
            sleep(backoff.pause()).await;
        }
    }

    /// Probes an address repeatedly, until its check ends (`address_checks.rs`).
    pub(super) async fn check_address(self, peer: NodeId, address: PeerAddress) {
        let target = Target { peer, lane: Lane::Main, address };
        let address = &target.address.address;
        let idle_max = self.host.options().election_timeout.saturating_mul(CHECK_IDLE_TIMEOUTS);
        let mut logged_reason = None;
        loop {
            let probed = self.probe_after_lookup(&target).await;
            self.tcp.peers.lock().checks.record_probe(peer, address, probed.as_ref().ok().copied());
            match probed {
                // If this is a new process, the `dial` tasks now connect to it.
                Ok(number) => self.tcp.peers.lock().set_process_at(address, ProcessId { server: peer, number }),
                // The `dial` task tries this address too, and reports the failure.
                Err(_) if self.needed_role(&target).is_some() => {}
                Err(error) => self.report_failure(&target, &error, &mut logged_reason),
            }

            sleep(PROBE_PAUSE).await;
            let has_ended = self.tcp.peers.lock().checks.end_if_idle(peer, address, idle_max);
            if has_ended {
                return;
            }
        }
    }

    /// Returns the process at the address. Fails while the name server does, because the previous IP addresses may be
    /// those of an old machine.
    async fn probe_after_lookup(&self, target: &Target) -> Result<u64, HandshakeError> {
        // The service resolves the address for each of its streams.
        if self.tcp.options.streams.is_none() {
            refresh(&target.address.address).await?;
        }
        self.probe(target.peer, &target.address).await
    }

    /// Returns the process at an address of `peer`.
    pub(super) async fn probe(&self, peer: NodeId, address: &PeerAddress) -> Result<u64, HandshakeError> {
        let target = Target { peer, lane: Lane::Main, address: address.clone() };
        Ok(self.connect_as(&target, Role::Probe).await?.process)
    }

    /// Waits until this server should dial, and returns the role for its hello.
    async fn wait_until_needed(&self, target: &Target) -> Role {
        loop {
            // Let the other server dial first. A probe need not wait, because it replaces no connection.
            if self.peer_dials_first(target) && self.needed_role(target).is_some_and(|role| role != Role::Probe) {
                sleep(HEAD_START).await;
            }
            // Check again: the other server may have connected during the pause.
            match self.needed_role(target) {
                Some(role) => return role,
                None => sleep(REDIAL_MAX).await,
            }
        }
    }

    /// Dials in this `role`. The server with the lower id gives up once it no longer has the `needed` one, usually
    /// because the other server has connected.
    async fn connect_unless_superseded(
        &self,
        target: &Target,
        needed: Role,
        role: Role,
    ) -> Option<Result<ServerConnection, HandshakeError>> {
        let is_superseded = || self.peer_dials_first(target) && self.needed_role(target) != Some(needed);
        let mut attempt = pin!(self.connect_as(target, role));
        loop {
            let ended = timeout(REDIAL_MIN, &mut attempt).await.ok();
            if is_superseded() {
                return None;
            }
            if ended.is_some() {
                return ended;
            }
        }
    }

    fn peer_dials_first(&self, target: &Target) -> bool {
        target.peer > self.policy.this
    }

    /// Returns the role in which to dial now, or `None` if there is nothing to dial.
    fn needed_role(&self, target: &Target) -> Option<Role> {
        self.tcp.peers.lock().role_to_dial(target.peer, &target.address.address, target.lane)
    }

    /// Opens a connection, and runs the handshake in this role.
    async fn connect_as(&self, target: &Target, role: Role) -> Result<ServerConnection, HandshakeError> {
        let HandshakePolicy { cluster, this, process } = self.policy;
        let sender = this.0;
        let receiver = Some(target.peer.0);
        // Servers always name group 0, because all groups share their connections.
        let hello = Hello { version: PROTOCOL_VERSION, cluster, sender, receiver, role, group: GroupId(0), process };
        let TcpOptions { tls, streams, .. } = &self.tcp.options;
        let address = &target.address.address;
        let connection = handshake::connect(address, Some(target.peer), tls.as_ref(), streams.as_ref(), hello).await?;
        // A probe carries no data, and its other side closes it at once.
        if role != Role::Probe && self.is_from_other_user(&connection.socket, 0).await? {
            return Err(HandshakeError::Refusing(HandshakeRefusal::OtherUser));
        }
        Ok(connection)
    }

    /// Records which process has responded at the address, and serves the connection. Returns when that ends, or
    /// when the address must be dialed again.
    async fn use_connection(&self, target: &Target, role: Role, connection: ServerConnection) {
        let found = ProcessId { server: target.peer, number: connection.process };
        self.tcp.peers.lock().set_process_at(&target.address.address, found);

        // A probe is complete with its handshake.
        if role != Role::Probe {
            let reader = self.serve_peer(target.lane, connection, Dialer::This);
            tokio::select! {
                // The task is aborted if its connection is replaced or times out, so an error is normal here.
                _ = reader => {}
                // A check has found another process at the address. The old one may be a member of other groups, so its
                // connection stays open.
                _ = self.wait_until_needed(target) => {}
            }
        }
    }

    /// Reports a failed attempt. `logged_reason` is the last reason that was logged since the last success.
    fn report_failure(&self, target: &Target, error: &HandshakeError, logged_reason: &mut Option<String>) {
        // A server that is down fails several attempts per second, so only a new reason is logged.
        let reason = error.to_string();
        if logged_reason.as_ref() != Some(&reason) {
            info!("cannot connect to server {} at {}: {error}", target.peer, target.address);
            *logged_reason = Some(reason);
        }

        // A server of another release may have data, but cannot report that. An empty server must not take it for
        // absent and create a new cluster (fault M12).
        if matches!(error, HandshakeError::Refused(HandshakeRefusal::WrongVersion { .. })) {
            self.host.groups().iter().for_each(Inbox::peer_cannot_greet);
        }
    }

    /// Starts to use a dialed or accepted connection after its handshake: gives its sending half to `Peers`, and spawns
    /// a task that reads from it. Returns that task.
    pub(super) fn serve_peer(&self, lane: Lane, connection: ServerConnection, dialer: Dialer) -> JoinHandle<()> {
        let ServerConnection { socket, mut frames, server, process, .. } = connection;
        let peer = ProcessId { server, number: process };
        frames.set_length_max(PEER_FRAME_BYTES_MAX);
        let (reading, writing) = split(socket);
        let reader = spawn_local(self.clone().read(peer, lane, reading, frames));

        let queue = SendQueue::new(self.tcp.options.delay, PEER_FRAME_BYTES_MAX, PEER_QUEUE_BYTES_MAX);
        let sending = PeerConnection {
            open: OpenConnection::new(writing, queue, Instant::now()),
            backlog: Backlog::new(2 * PEER_QUEUE_BYTES_MAX),
            reader: Some(reader.abort_handle()),
            dialer,
        };
        self.tcp.peers.lock().connect(peer, lane, sending);
        reader
    }

    /// Receives frames until the connection ends. `Peers` aborts this task when it drops the connection, for example
    /// for a new one to the same process.
    async fn read(self, peer: ProcessId, lane: Lane, mut socket: ReadHalf<Socket>, mut frames: FrameReader) {
        let what = loop {
            // Handle frames before the first read: the handshake may have read more than the hello.
            if let Err(reason) = self.receive_frames(peer, lane, &mut frames) {
                self.tcp.peers.lock().close_one(peer, lane, &reason);
                // Unread input would reset the connection before the other side has received the reason.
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
        self.tcp.peers.lock().disconnect(peer, lane, &CloseReason::Closed { what });
    }

    /// Handles all complete frames in `frames`. An error is the reason to close the connection.
    fn receive_frames(&self, peer: ProcessId, lane: Lane, frames: &mut FrameReader) -> Result<(), CloseReason> {
        // A *cut* link simulates a network failure (`link.rs`): it drops messages, but the connection stays alive.
        let (is_cut, has_checks) = {
            let mut peers = self.tcp.peers.lock();
            peers.mark_received(peer, lane, Instant::now());
            (peers.cut_links.contains(&Link::Server(peer.server)), !peers.checks.is_empty())
        };

        while let Some(frame) = frames.next_frame().map_err(malformed)? {
            match frame.kind {
                FrameKind::Message if is_cut => {}
                FrameKind::Message => {
                    let group = frame.group;
                    let message = message::read(frame).map_err(malformed)?;
                    let disk = message.from_incarnation;
                    // Only open groups count, so that a peer cannot fill the memory with the ids of others.
                    if has_checks && disk.is_known() && self.host.group(group).is_some() {
                        self.tcp.peers.lock().checks.record_disk(peer.server, peer.number, group, disk);
                    }
                    self.deliver(peer, group, message);
                }
                FrameKind::Ping => {
                    self.tcp.peers.lock().receive_ping(peer, lane, codec::decode(frame.body).map_err(malformed)?)
                }
                // The other side closes the connection, and the body is its reason.
                FrameKind::Goodbye => return Err(codec::decode(frame.body).map_err(malformed)?),
                // The remaining kinds belong to the handshake or to clients.
                _ => return Err(CloseReason::NotAllowed),
            }
        }

        // On a narrow link, one large message may take longer than an election timeout. Report that a part of it has
        // arrived, so that its group does not take the sender for failed (fault N12).
        if !is_cut && let Some(group) = frames.arriving_data() {
            self.host.receiving(group, peer.server);
        }
        Ok(())
    }

    /// Passes a received message to its group.
    fn deliver(&self, peer: ProcessId, group: GroupId, mut message: Message) {
        // Use the id that the handshake has checked, so that no server can send in the name of another one.
        message.from = peer.server;
        // The peer reports that our data is still arriving there, so our connection is slow but not stalled.
        if matches!(message.body, Body::Receiving) {
            self.tcp.peers.lock().mark_arriving(peer, Instant::now());
        }
        self.host.receive(group, message);
    }
}

/// The bytes that one group may queue on a connection; all groups together get twice as much. This is four of the
/// largest frames. Messages that do not fit are dropped, and Raft sends them again.
const PEER_QUEUE_BYTES_MAX: usize = 32 << 20;

/// The first pause after a failure, and the interval at which a running attempt is checked. One tick by default.
const REDIAL_MIN: Duration = Duration::from_millis(20);

/// The longest pause between attempts. It is half of the default election timeout, so that a restarted server receives
/// heartbeats before it starts an election.
const REDIAL_MAX: Duration = Duration::from_millis(150);

/// The pause between two probes of a check. A shorter one would notice a moved name sooner, but each probe costs the
/// event loop a handshake.
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// A check ends after this number of election timeouts without a question. A leader asks once per heartbeat, so a few
/// lost messages do not end it.
const CHECK_IDLE_TIMEOUTS: u32 = 3;

/// The server with the lower id waits this long before it dials. The other one has time for two attempts meanwhile.
const HEAD_START: Duration = REDIAL_MAX.saturating_mul(2);
