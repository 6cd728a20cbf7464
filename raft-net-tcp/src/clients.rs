//! All connections of clients, and their pending requests.

use std::collections::BTreeMap;
use std::task::Context;
use std::time::{Duration, Instant};

use raft_core::{Refusal, RequestId};
use slab::Slab;

use crate::buffer_budget::BufferShare;
use crate::config::ConnectionLimits;
use crate::connection::{AfterFlush, ConnectionId, OpenConnection};
use crate::frame::FrameKind;
use crate::handshake::{HandshakeRefusal, Role};
use crate::links::{Link, LinkFaults};
use crate::protocol::{CloseReason, Response, ResponseBody};

mod slots;

use slots::ConnectionSlots;

#[derive(Debug)]
pub(crate) struct ConnectedClients {
    connections: ConnectionSlots,
    /// The connection and the client's number of each pending request, by [`RequestId`]. An id can be reused, because the
    /// replica replies exactly once.
    requests: Slab<(ConnectionId, u64)>,
    to_flush: Vec<ConnectionId>,
    limits: ConnectionLimits,
}

#[derive(Debug)]
struct ConnectedClient {
    client: u64,
    role: Role,
    connection: OpenConnection,
    /// The responses that the socket has not accepted.
    unsent: BufferShare,
    pending_requests: usize,
    is_flushing: bool,
}

pub(crate) type ClosedClient = (u64, CloseReason);

impl ConnectedClients {
    pub(crate) fn new(limits: ConnectionLimits) -> Self {
        Self { connections: ConnectionSlots::default(), requests: Slab::new(), to_flush: Vec::new(), limits }
    }

    /// If there are too many connections, closes one of the client with the most, unless this `client` would then have as many.
    /// Otherwise only an idle connection is closed. So no client locks out others (fault N7).
    pub(crate) fn make_room(&mut self, client: u64, role: Role, now: Instant) -> Result<(), HandshakeRefusal> {
        let max = match role {
            Role::Client => self.limits.clients_max,
            Role::Admin => self.limits.admins_max,
            Role::Server => 0,
        };
        if max == 0 {
            return Err(HandshakeRefusal::RoleNotAllowed);
        }
        let in_role = || self.connections.iter().filter(|client| client.role == role);
        if in_role().count() < max {
            return Ok(());
        }
        let stride = max.div_ceil(SAMPLE_MAX);
        let sample = in_role().skip(rand::random_range(0..stride)).step_by(stride).collect::<Vec<_>>();
        let mut counts = BTreeMap::<u64, usize>::new();
        sample.iter().for_each(|open| *counts.entry(open.client).or_default() += 1);
        let count = |client: u64| counts.get(&client).copied().unwrap_or(0);
        let closable = sample.iter().filter(|open| {
            let is_idle = open.pending_requests == 0 && open.connection.idle_for(now) >= IDLE_MIN;
            let (its, own) = (count(open.client), count(client));
            is_idle && its >= own || its > own.saturating_add(1)
        });
        let closed = closable.max_by_key(|open| (count(open.client), open.connection.idle_for(now)));
        let id = closed.map(|open| open.connection.id).ok_or(HandshakeRefusal::TooManyConnections)?;
        self.connections.remove(id);
        Ok(())
    }

    pub(crate) fn next_slot(&self) -> usize {
        self.connections.next_slot()
    }

    pub(crate) fn connect(&mut self, client: u64, role: Role, connection: OpenConnection, unsent: BufferShare) {
        let (pending_requests, is_flushing) = (0, false);
        self.connections.insert(ConnectedClient { client, role, connection, unsent, pending_requests, is_flushing });
    }

    pub(crate) fn connection_mut(&mut self, id: ConnectionId) -> Option<&mut OpenConnection> {
        self.connections.get_mut(id).map(|client| &mut client.connection)
    }

    pub(crate) fn disconnect(&mut self, id: ConnectionId) {
        self.connections.remove(id);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.connections.iter().next().is_none()
    }

    pub(crate) fn link(&self, id: ConnectionId) -> Option<Link> {
        self.connections.get(id).map(|client| Link::Client(client.client))
    }

    pub(crate) fn begin(&mut self, id: ConnectionId, number: u64) -> Option<RequestId> {
        let max = self.limits.requests_max;
        let client = self.connections.get_mut(id).filter(|client| client.pending_requests < max)?;
        client.pending_requests = client.pending_requests.saturating_add(1);
        Some(RequestId(self.requests.insert((id, number)) as u64))
    }

    pub(crate) fn awaits(&self, request: RequestId) -> bool {
        let pending = usize::try_from(request.0).ok().and_then(|slot| self.requests.get(slot));
        pending.is_some_and(|(id, _)| self.connections.get(*id).is_some())
    }

    pub(crate) fn finish(
        &mut self,
        request: RequestId,
        body: ResponseBody,
        links: &LinkFaults,
    ) -> Option<ClosedClient> {
        let (id, number) = self.requests.try_remove(usize::try_from(request.0).ok()?)?;
        let client = self.connections.get_mut(id)?;
        client.pending_requests = client.pending_requests.saturating_sub(1);
        self.respond(id, number, body, links)
    }

    /// A query whose response does not fit is refused, because the client can repeat it.
    pub(crate) fn respond(
        &mut self,
        id: ConnectionId,
        number: u64,
        body: ResponseBody,
        links: &LinkFaults,
    ) -> Option<ClosedClient> {
        let client = self.connections.get_mut(id).filter(|client| !links.is_cut(Link::Client(client.client)))?;
        if client.connection.is_closing() {
            return None;
        }
        let is_query = matches!(body, ResponseBody::Answered { .. });
        let overloaded = || Response { number, body: ResponseBody::Refused(Refusal::Overloaded) };
        if client.connection.push(FrameKind::Response, &Response { number, body })
            || is_query && client.connection.push(FrameKind::Response, &overloaded())
        {
            client.schedule_flush(&mut self.to_flush);
            return None;
        }
        let client = client.client;
        self.connections.remove(id);
        Some((client, CloseReason::TooSlow))
    }

    pub(crate) fn close(&mut self, id: ConnectionId, reason: &CloseReason) -> Option<ClosedClient> {
        let client = self.connections.get_mut(id)?;
        client.connection.close(reason);
        client.schedule_flush(&mut self.to_flush);
        Some((client.client, reason.clone()))
    }

    pub(crate) fn close_all(&mut self, reason: &CloseReason) {
        for client in self.connections.iter_mut() {
            client.connection.close(reason);
            client.schedule_flush(&mut self.to_flush);
        }
    }

    pub(crate) fn discard_for_cut_links(&mut self, links: &LinkFaults) {
        for client in self.connections.iter_mut().filter(|client| links.is_cut(Link::Client(client.client))) {
            client.connection.discard_unsent();
        }
    }

    pub(crate) fn flush(&mut self, context: &mut Context<'_>, now: Instant) -> (Option<Instant>, Vec<ClosedClient>) {
        let (mut due, mut closed) = (None, Vec::new());
        let connections = &mut self.connections;
        self.to_flush.retain(|id| {
            let Some(client) = connections.get_mut(*id) else { return false };
            match client.connection.flush(context, now) {
                AfterFlush::Done => client.is_flushing = false,
                AfterFlush::Continue(next) => due = [due, next].into_iter().flatten().min(),
                AfterFlush::Remove(_) => {
                    connections.remove(*id);
                    return false;
                }
            }
            if !client.unsent.resize(client.connection.queued_bytes()) {
                closed.push((client.client, CloseReason::TooSlow));
                connections.remove(*id);
                return false;
            }
            client.is_flushing
        });
        (due, closed)
    }

    pub(crate) fn expire(&mut self, now: Instant) -> Vec<ClosedClient> {
        let (mut ids, mut closed) = (Vec::new(), Vec::new());
        for ConnectedClient { client, connection, .. } in self.connections.iter() {
            if let Some(reason) = connection.timed_out(now, self.limits.client_idle_max, self.limits.stall_max) {
                ids.push(connection.id);
                closed.push((*client, reason));
            }
        }
        ids.into_iter().for_each(|id| self.connections.remove(id));
        closed
    }
}

impl ConnectedClient {
    fn schedule_flush(&mut self, to_flush: &mut Vec<ConnectionId>) {
        if !core::mem::replace(&mut self.is_flushing, true) {
            to_flush.push(self.connection.id);
        }
    }
}

/// Only this number of connections is compared for a new one, so that many handshakes do not block the loop (fault P4).
const SAMPLE_MAX: usize = 256;

/// A connection that is used more often than this is not closed for a new one.
pub(crate) const IDLE_MIN: Duration = Duration::from_secs(1);
