//! Connections of clients. Each id contains an index, so no map is needed.

use metrics::gauge;
use slab::Slab;

use super::ConnectedClient;
use crate::connection::ConnectionId;

/// Slots are reused, but connection ids are not.
#[derive(Debug, Default)]
pub(super) struct ConnectionSlots {
    slots: Slab<ConnectedClient>,
}

impl ConnectionSlots {
    pub(super) fn next_slot(&self) -> usize {
        self.slots.vacant_key()
    }

    pub(super) fn insert(&mut self, client: ConnectedClient) {
        debug_assert_eq!(client.connection.id.slot, self.next_slot(), "the id contains another slot");
        self.slots.insert(client);
        self.record_number();
    }

    pub(super) fn get(&self, id: ConnectionId) -> Option<&ConnectedClient> {
        self.slots.get(id.slot).filter(|client| client.connection.id == id)
    }

    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut ConnectedClient> {
        self.slots.get_mut(id.slot).filter(|client| client.connection.id == id)
    }

    pub(super) fn remove(&mut self, id: ConnectionId) {
        if self.get(id).is_some() {
            self.slots.try_remove(id.slot);
            self.record_number();
        }
    }

    fn record_number(&self) {
        gauge!("raft_network_client_connections").set(u32::try_from(self.slots.len()).unwrap_or(u32::MAX));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ConnectedClient> {
        self.slots.iter().map(|(_, client)| client)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ConnectedClient> {
        self.slots.iter_mut().map(|(_, client)| client)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::connection::OpenConnection;
    use crate::frame::CLIENT_FRAME_BYTES_MAX;
    use crate::handshake::Role;
    use crate::output::SendQueue;
    use crate::tls::Socket;

    fn client(id: ConnectionId) -> ConnectedClient {
        let (_, socket) = tokio::io::split::<Socket>(Box::new(tokio::io::empty()));
        let queue = SendQueue::new(Duration::ZERO, CLIENT_FRAME_BYTES_MAX, 1 << 20);
        let connection = OpenConnection::new(id, socket, queue, Instant::now());
        let (client, role) = (id.number, Role::Client);
        let unsent = crate::buffer_budget::BufferBudget::new(0).share();
        ConnectedClient { client, role, connection, unsent, pending_requests: 0, is_flushing: false }
    }

    #[test]
    fn a_slot_is_reused_and_does_not_match_the_old_id() {
        let mut connections = ConnectionSlots::default();
        let mut ids = Vec::new();
        for number in 0..3 {
            ids.push(ConnectionId { number, slot: connections.next_slot() });
            connections.insert(client(ids[ids.len() - 1]));
        }
        connections.remove(ids[1]);
        let reused = ConnectionId { number: 3, slot: connections.next_slot() };
        assert_eq!(reused.slot, ids[1].slot);
        connections.insert(client(reused));
        connections.remove(ids[1]);
        assert!(connections.get(ids[1]).is_none() && connections.get_mut(ids[1]).is_none());
        assert_eq!(connections.iter().map(|client| client.client).collect::<Vec<_>>(), [0, 3, 2]);
        assert_eq!(connections.next_slot(), 3);
    }
}
