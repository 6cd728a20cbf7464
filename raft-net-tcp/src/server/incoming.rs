//! Decides after each handshake on the server's port or streams who serves the connection.
//!
//! The client threads run the handshakes of all connections, so that clients do not delay heartbeats. A client stays on
//! its thread. The connection of a server moves to the thread of the event loop.

use std::io;
use std::time::Duration;

use raft_core::GroupId;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::handshakes::{Handshakes, Remote};
use super::listener::Listener;
use super::peers::{CHECK_INTERVAL, Dialer, ProcessId};
use super::thread_choice::ThreadPlace;
use super::{Endpoint, GroupEndpoint};
use crate::streams::{AcceptedStream, OtherSide};
use crate::tls::{self, PeerCertificate};
use crate::wire::frame::{FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
use crate::wire::handshake::{
    self, HandshakeError, HandshakeRefusal, Hello, Lane, PeerIdentity, Role, ServerConnection,
};

/// Where the connections of a server come from.
pub(super) enum Source {
    Port(Listener),
    Streams(mpsc::Receiver<AcceptedStream>),
}

/// A connection of another server on its way to the event loop. Its hello is valid, and has no response yet.
struct IncomingPeer {
    lane: Lane,
    connection: ServerConnection,
    response: Hello,
    /// Returns the result to the listener, which logs failures.
    done: oneshot::Sender<Result<(), HandshakeError>>,
}

impl Endpoint {
    /// Accepts connections on a client thread, and takes over those of servers. Aborting this task closes the port.
    pub(super) async fn accept(self, source: Source) {
        // Further connections wait in the tasks of their handshakes, whose number is limited.
        let (event_loop, mut incoming) = mpsc::channel(1);
        let endpoint = self.clone();
        self.host.spawn(async move || {
            tokio::select! {
                () = endpoint.start_handshakes(source, event_loop.clone()) => {}
                () = event_loop.closed() => {}
            }
        });
        while let Some(IncomingPeer { lane, connection, response, done }) = incoming.recv().await {
            let accepted = timeout(RESPONSE_TIME_MAX, self.accept_peer(lane, connection, response)).await;
            drop(done.send(accepted.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()))));
        }
    }

    async fn start_handshakes(self, source: Source, event_loop: mpsc::Sender<IncomingPeer>) {
        let Self { tcp, host, .. } = self.clone();
        let mut handshakes = Handshakes::new(&host, tcp.thread_counts(&host), tcp.options.connections);
        let identify = move |accepted, thread| self.clone().identify(accepted, thread, event_loop.clone());
        match source {
            Source::Port(listener) => {
                let identify = move |socket: TcpStream, thread| {
                    let from = socket.peer_addr().ok();
                    // Without TLS, the options only allow a port that trusted machines can reach.
                    identify(AcceptedStream { socket: Box::new(socket), other_side: OtherSide::Trusted, from }, thread)
                };
                listener.accept(handshakes, identify).await;
            }
            Source::Streams(mut streams) => {
                while let Some(accepted) = streams.recv().await {
                    let identify = identify.clone();
                    handshakes.start(Remote(accepted.from), move |thread| identify(accepted, thread)).await;
                }
            }
        }
    }

    /// Receives the hello of a new connection, and passes the connection to the task that serves it.
    async fn identify(
        self,
        AcceptedStream { socket, other_side, from }: AcceptedStream,
        thread: ThreadPlace,
        event_loop: mpsc::Sender<IncomingPeer>,
    ) -> Result<(), HandshakeError> {
        let (mut socket, certificate, verified) = match &self.tcp.options.tls {
            Some(tls) => tls.accept(socket).await.map(|(socket, certificate)| (socket, Some(certificate), None))?,
            None => (socket, None, other_side.owner()?),
        };
        let mut frames = FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX);
        let hello = handshake::receive_hello(&mut socket, &mut frames).await?;
        if self.is_from_other_user(&socket, thread.number).await? {
            return handshake::refuse(&mut socket, HandshakeRefusal::OtherUser).await;
        }
        let certificate = certificate.or(verified.map(|owner| PeerCertificate::of_verified(owner, &hello)));
        let response = hello.response(self.policy.this, self.policy.process);

        match self.policy.admit(&hello, certificate) {
            Ok(PeerIdentity::Server(server, lane)) => {
                // Only the dialer measures the round trip.
                let round_trip = Duration::ZERO;
                let connection = ServerConnection { socket, frames, server, process: hello.process, round_trip };
                let (done, result) = oneshot::channel();
                // Both channels fail only while this server stops.
                drop(event_loop.send(IncomingPeer { lane, connection, response, done }).await);
                return result.await.unwrap_or(Ok(()));
            }
            // Our hello names this process, which is all that a probe asks for.
            Ok(PeerIdentity::Probe) => handshake::send(&mut socket, FrameKind::Hello, &response).await?,
            Ok(PeerIdentity::Host(request)) => return self.serve_host_request(request, socket, response).await,
            Ok(PeerIdentity::Client(client)) => {
                // A cut link delays the response until it is restored, so that the client tries its other routes.
                while self.tcp.is_cut(client.link) {
                    let has_client_left = timeout(CHECK_INTERVAL, socket.read_u8()).await.is_ok();
                    if has_client_left {
                        return Ok(());
                    }
                }
                let group = match self.group(hello.group) {
                    Ok(group) => group,
                    Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
                };
                // The client cannot reach `server` itself, and asks this one to relay its bytes.
                if let Role::Tunnel(server) = hello.role {
                    return group.open_tunnel(client, server, socket, thread, hello).await;
                }
                let place = match self.tcp.admit_client(client) {
                    Ok(place) => place,
                    Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
                };
                handshake::send(&mut socket, FrameKind::Hello, &response).await?;
                group.serve_client(client, Remote(from), place, thread, socket, frames);
            }
            Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
        }
        Ok(())
    }

    /// Completes the handshake of a server on the event loop, if there is room for it. The response fits into the buffer
    /// of a new socket, but a service's stream may wait for the other side.
    async fn accept_peer(
        &self,
        lane: Lane,
        mut connection: ServerConnection,
        response: Hello,
    ) -> Result<(), HandshakeError> {
        tls::move_to_this_thread(&mut connection.socket);
        let process = ProcessId { server: connection.server, number: connection.process };
        if process.server < self.policy.this && self.tcp.peers.lock().dialer(process, lane) == Some(Dialer::This) {
            // Both servers have dialed, which is no fault.
            drop(handshake::refuse::<()>(&mut connection.socket, HandshakeRefusal::AlreadyConnected).await);
            return Ok(());
        }
        let has_room = self.tcp.peers.lock().has_room_for(process, lane);
        // The main connection has just ended, which is no fault of this one. The other server dials both again.
        if !has_room && lane == Lane::Control {
            return Ok(());
        }
        if !has_room {
            return handshake::refuse(&mut connection.socket, HandshakeRefusal::TooManyConnections).await;
        }
        handshake::send(&mut connection.socket, FrameKind::Hello, &response).await?;
        // Dropping the handle lets the reading task run on its own.
        drop(self.serve_peer(lane, connection, Dialer::Other));
        Ok(())
    }

    /// Returns the endpoint of the group that a client has named, if that group can serve clients now.
    fn group(&self, group: GroupId) -> Result<GroupEndpoint, HandshakeRefusal> {
        let Some(inbox) = self.host.group(group) else {
            // A stored group may be opened soon, so the client should retry. An unknown one may be a wrong id.
            return Err(if self.host.is_stored(group) {
                HandshakeRefusal::ClosedGroup { group }
            } else {
                HandshakeRefusal::UnknownGroup { group }
            });
        };

        // A group has no status while it opens or repairs its storage.
        let status = inbox.status();
        if status.borrow().is_none() {
            return Err(HandshakeRefusal::Repairing);
        }
        Ok(GroupEndpoint { tcp: self.tcp.clone(), inbox, status, policy: self.policy })
    }
}

/// The longest time for which one stream that doesn't take its response may delay the handshakes of other servers.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);
