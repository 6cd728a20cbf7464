//! Connects a client to a member that it cannot reach itself, for example from behind a load balancer (fault C8).
//!
//! The client asks for such a *tunnel* in its hello. This server then connects to the member, and only copies bytes
//! between the *near* socket (the client) and the *far* one (the member). The client runs TLS and the handshake with
//! the member inside the tunnel, so the member checks its rights as usual. If the service authenticates the streams
//! instead, the member only sees this server's identity, so this server checks the client's hello for it.
//!
//! Forwarding each request would not do: statuses, snapshots and backups concern one particular server.

use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Instant;

use raft_core::NodeId;
use tokio::io::{copy, split};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::GroupEndpoint;
use super::open_connections::ConnectionPlace;
use super::thread_choice::ThreadPlace;
use crate::address::connect_tcp;
use crate::identity::CertificateOwner;
use crate::link::Link;
use crate::time::deadline_after;
use crate::tls::Socket;
use crate::wire::frame::{FrameKind, FrameReader, HANDSHAKE_FRAME_BYTES_MAX};
use crate::wire::handshake::{self, ClientIdentity, HandshakeError, HandshakeRefusal, Hello, Role};

impl GroupEndpoint {
    /// Responds to the hello, and starts the task that copies the bytes.
    pub(super) async fn open_tunnel(
        &self,
        client: ClientIdentity,
        server: NodeId,
        mut socket: Socket,
        thread: ThreadPlace,
        hello: Hello,
    ) -> Result<(), HandshakeError> {
        let unreachable = HandshakeRefusal::NoTunnel { id: server };
        let Some(address) = self.tunnel_address(server) else {
            // This is normal while a server is down, so it is not logged.
            drop(handshake::refuse::<()>(&mut socket, unreachable).await);
            return Ok(());
        };

        // A tunnel has two sockets, so it counts as two connections.
        let admit = || self.tcp.admit_client(client);
        let places = match admit().and_then(|first| Ok([first, admit()?])) {
            Ok(places) => places,
            Err(refusal) => return handshake::refuse(&mut socket, refusal).await,
        };

        let Ok(mut far) = self.open_far_socket(&address, server).await else {
            return handshake::refuse(&mut socket, unreachable).await;
        };
        handshake::send(&mut socket, FrameKind::Hello, &hello.response(self.policy.this, self.policy.process)).await?;
        if let (Some(owner), None) = (client.owner, &self.tcp.options.tls) {
            relay_hello(owner, &mut socket, &mut far).await?;
        }
        let endpoint = self.clone();
        let links = [client.link, Link::Server(server)];
        spawn_local(async move {
            endpoint.copy_both_ways(socket, far, links, &places).await;
            drop(thread);
        });
        Ok(())
    }

    /// Returns the address of `server` if a tunnel may lead there. Tunnels lead only to members that are connected to
    /// this server, and to this server itself.
    fn tunnel_address(&self, server: NodeId) -> Option<String> {
        if server == self.policy.this {
            let bound = self.tcp.address.get().map(ToString::to_string);
            return bound.or_else(|| self.inbox.options().own_address().map(String::from));
        }
        let address = self.member_address(server)?;
        let is_connected = self.tcp.peers.lock().connected().any(|id| id == server);
        // A tunnel must not bypass a simulated network failure (`link.rs`).
        if is_connected && !self.tcp.is_cut(Link::Server(server)) { Some(address) } else { None }
    }

    async fn open_far_socket(&self, address: &str, server: NodeId) -> io::Result<Socket> {
        let options = &self.tcp.options;
        Ok(match &options.streams {
            Some(streams) => streams.connect(address, Some(server), options.tls.is_some()).await?.0,
            // The empty list excludes none of the member's IP addresses.
            None => Box::new(connect_tcp(address, &[]).await?.0),
        })
    }

    fn member_address(&self, server: NodeId) -> Option<String> {
        let status = self.status.borrow();
        let member = status.as_ref()?.members.iter().find(|member| member.id == server)?;
        member.address.clone()
    }

    /// Copies bytes until one side closes, the tunnel is idle for too long, one of its links is cut, or one of its
    /// places gets an order to close.
    async fn copy_both_ways(&self, near: Socket, far: Socket, links: [Link; 2], places: &[ConnectionPlace]) {
        let (mut near_input, mut near_output) = split(near);
        let (mut far_input, mut far_output) = split(far);
        let mut copying = pin!(async {
            tokio::select! {
                _ = copy(&mut near_input, &mut far_output) => {}
                _ = copy(&mut far_input, &mut near_output) => {}
            }
        });

        let idle_max = self.tcp.options.connections.client_idle_max;
        let mut timer = pin!(sleep(idle_max));
        poll_fn(|context| {
            let is_cut = links.iter().any(|link| self.tcp.is_cut(*link));
            if is_cut || timer.is_elapsed() || places.iter().any(|place| place.poll_order(context).is_ready()) {
                return Poll::Ready(());
            }
            // Apart from the timer and an order, only traffic wakes this task. So the idle time begins again.
            places.iter().for_each(|place| place.set_idle_since(Some(Instant::now())));
            timer.as_mut().reset(deadline_after(idle_max).into());
            if timer.as_mut().poll(context).is_ready() { Poll::Ready(()) } else { copying.as_mut().poll(context) }
        })
        .await;
    }
}

/// Passes the client's hello on to the member, unless it claims more than `owner` may, or asks for another tunnel.
async fn relay_hello(owner: CertificateOwner, near: &mut Socket, far: &mut Socket) -> Result<(), HandshakeError> {
    let hello = handshake::receive_hello(near, &mut FrameReader::new(HANDSHAKE_FRAME_BYTES_MAX)).await?;
    if !matches!(hello.role, Role::Client | Role::Admin) || !owner.allows(&hello) {
        return handshake::refuse(near, HandshakeRefusal::NotCertified).await;
    }
    Ok(handshake::send(far, FrameKind::Hello, &hello).await?)
}
