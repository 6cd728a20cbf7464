//! Opens and closes the connections of servers and clients.

use std::time::Instant;

use raft_core::{NodeId, StateMachine, Storage};
use tokio::io::WriteHalf;

use super::Hub;
use crate::clients::ClosedClient;
use crate::connection::{ConnectionId, OpenConnection};
use crate::frame::{CLIENT_FRAME_BYTES_MAX, PEER_FRAME_BYTES_MAX};
use crate::handshake::{PeerIdentity, Role};
use crate::notice::Notice;
use crate::output::SendQueue;
use crate::protocol::CloseReason;
use crate::tls::Socket;

impl<S: Storage, M: StateMachine> Hub<S, M> {
    pub(crate) fn connect(&mut self, peer: PeerIdentity, socket: WriteHalf<Socket>) -> ConnectionId {
        let limits = &self.config.connections;
        let (frame_bytes_max, budget_bytes) = match peer {
            PeerIdentity::Server(_) => (PEER_FRAME_BYTES_MAX, limits.peer_queue_bytes_max),
            PeerIdentity::Client { .. } | PeerIdentity::Admin(_) => {
                (CLIENT_FRAME_BYTES_MAX, limits.client_queue_bytes_max)
            }
        };
        let queue = SendQueue::new(self.config.delay, frame_bytes_max, budget_bytes);
        self.last_connection = self.last_connection.saturating_add(1);
        let id = ConnectionId { number: self.last_connection, slot: self.clients.next_slot() };
        let connection = OpenConnection::new(id, socket, queue, Instant::now());
        match peer {
            PeerIdentity::Server(server) => {
                self.replica.transport_mut().connect(server, connection);
                self.notice(Notice::PeerConnected(server));
            }
            PeerIdentity::Client { id, .. } => self.clients.connect(id, Role::Client, connection, self.buffers.share()),
            PeerIdentity::Admin(client) => self.clients.connect(client, Role::Admin, connection, self.buffers.share()),
        }
        self.waker.wake();
        id
    }

    pub(crate) fn connection_mut(&mut self, peer: PeerIdentity, id: ConnectionId) -> Option<&mut OpenConnection> {
        match peer {
            PeerIdentity::Server(server) => self.replica.transport_mut().connection_mut(server, id),
            PeerIdentity::Client { .. } | PeerIdentity::Admin(_) => self.clients.connection_mut(id),
        }
    }

    pub(crate) fn disconnect(&mut self, peer: PeerIdentity, id: ConnectionId, reason: CloseReason) {
        match peer {
            PeerIdentity::Server(server) => {
                if self.replica.transport_mut().disconnect(server, id) {
                    self.notice(Notice::PeerLost(server, reason));
                }
            }
            PeerIdentity::Client { .. } | PeerIdentity::Admin(_) => self.clients.disconnect(id),
        }
        self.waker.wake();
    }

    pub(crate) fn close(&mut self, peer: PeerIdentity, id: ConnectionId, reason: &CloseReason) {
        match peer {
            PeerIdentity::Server(server) => {
                if let Some(connection) = self.replica.transport_mut().connection_mut(server, id) {
                    connection.close(reason);
                }
            }
            PeerIdentity::Client { .. } | PeerIdentity::Admin(_) => {
                let closed = self.clients.close(id, reason);
                self.notice_closed(closed);
            }
        }
        self.waker.wake();
    }

    pub(crate) fn close_all(&mut self) {
        self.replica.transport_mut().close(&CloseReason::ShuttingDown);
        self.clients.close_all(&CloseReason::ShuttingDown);
        self.waker.wake();
    }

    pub(crate) fn transfer_leadership(&mut self) {
        self.replica.resign_leadership();
        self.waker.wake();
    }

    pub(crate) fn is_transferring_leadership(&self) -> bool {
        self.replica.status().transfer.is_some()
    }

    pub(crate) fn has_no_connections(&mut self) -> bool {
        self.clients.is_empty() && self.replica.transport_mut().connected().next().is_none()
    }

    pub(super) fn notice_closed(&mut self, closed: impl IntoIterator<Item = ClosedClient>) {
        for (client, reason) in closed {
            self.notice(Notice::ClientClosed(client, reason));
        }
    }

    pub(super) fn notice_lost(&mut self, lost: Vec<(NodeId, CloseReason)>) {
        for (peer, reason) in lost {
            self.notice(Notice::PeerLost(peer, reason));
        }
    }
}
