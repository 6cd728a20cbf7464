//! Counts the connections of clients, and chooses the one that is closed if there are too many (fault N7).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use metrics::gauge;
use raft_runtime::StopGuard;
use tracing::info;

use super::log_limit::LogLimit;
use super::options::ConnectionLimits;
use super::{GroupEndpoint, TcpState};
use crate::sync::lock;
use crate::wire::handshake::{ClientIdentity, HandshakeRefusal};
use crate::wire::protocol::CloseReason;

/// The open connections, by a number that is never reused.
#[derive(Debug, Default)]
pub(super) struct OpenClients {
    connections: BTreeMap<u64, (ClientIdentity, Arc<Mutex<Usage>>)>,
    last_number: u64,
    log_limit: LogLimit,
}

/// Counts as an open connection until it is dropped.
pub(super) struct ClientPlace {
    tcp: Arc<TcpState>,
    number: u64,
}

/// The part of a connection that other tasks see.
#[derive(Debug)]
pub(super) struct Usage {
    pub(super) last_received: Instant,
    has_requests: bool,
    order: Option<Order>,
    waker: Waker,
}

/// Tells the task of a connection to close it.
#[derive(Debug)]
pub(super) enum Order {
    /// At once, because a new connection has taken its place.
    MakeRoom,
    /// After its last responses.
    ShutDown(StopGuard),
}

impl OpenClients {
    /// If there are too many connections, closes one of the client with the most, unless `new` would then have as many.
    /// Otherwise only an idle connection is closed. So no client locks out others (fault N7).
    pub(super) fn make_room(
        &mut self,
        new: ClientIdentity,
        limits: &ConnectionLimits,
        now: Instant,
    ) -> Result<(), HandshakeRefusal> {
        let max = if new.is_admin { limits.admins_max } else { limits.clients_max };
        if max == 0 {
            return Err(HandshakeRefusal::RoleNotAllowed);
        }
        let in_role = || self.connections.iter().filter(|(_, (client, _))| client.is_admin == new.is_admin);
        if self.connections.len() < max || in_role().count() < max {
            return Ok(());
        }
        let stride = max.div_ceil(SAMPLE_MAX);
        let sample = in_role().skip(rand::random_range(0..stride)).step_by(stride).collect::<Vec<_>>();
        let mut counts = BTreeMap::<u64, usize>::new();
        sample.iter().for_each(|(_, (client, _))| *counts.entry(client.id).or_default() += 1);
        let count = |client: u64| counts.get(&client).copied().unwrap_or(0);
        let closable = sample.iter().filter_map(|(number, (client, usage))| {
            let usage = lock(usage);
            let of_owner = count(client.id);
            let of_new = count(new.id);
            let idle_for = now.saturating_duration_since(usage.last_received);
            let is_idle = !usage.has_requests && idle_for >= IDLE_MIN;
            (is_idle && of_owner >= of_new || of_owner > of_new.saturating_add(1))
                .then_some((of_owner, idle_for, **number))
        });
        let (.., number) = closable.max().ok_or(HandshakeRefusal::TooManyConnections)?;
        self.remove(number).inspect(|usage| lock(usage).give(Order::MakeRoom));
        Ok(())
    }

    pub(super) fn close_all(&mut self, stop: &StopGuard) {
        self.connections.values().for_each(|(_, usage)| lock(usage).give(Order::ShutDown(stop.clone())));
    }

    fn insert(&mut self, client: ClientIdentity, usage: Arc<Mutex<Usage>>) -> u64 {
        self.last_number = self.last_number.saturating_add(1);
        self.connections.insert(self.last_number, (client, usage));
        self.record_number();
        self.last_number
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Mutex<Usage>>> {
        let (_, usage) = self.connections.remove(&number)?;
        self.record_number();
        Some(usage)
    }

    fn record_number(&self) {
        gauge!("raft_network_client_connections").set(u32::try_from(self.connections.len()).unwrap_or(u32::MAX));
    }
}

impl Drop for ClientPlace {
    fn drop(&mut self) {
        lock(&self.tcp.clients).remove(self.number);
    }
}

impl Usage {
    pub(super) fn new() -> Arc<Mutex<Self>> {
        let last_received = Instant::now();
        let waker = Waker::noop().clone();
        Arc::new(Mutex::new(Self { last_received, has_requests: false, order: None, waker }))
    }

    /// Returns the order for the connection, if there is one.
    pub(super) fn update(
        &mut self,
        context: &Context<'_>,
        has_requests: bool,
        received: Option<Instant>,
    ) -> Option<Order> {
        self.waker.clone_from(context.waker());
        self.has_requests = has_requests;
        self.last_received = received.unwrap_or(self.last_received);
        self.order.take()
    }

    pub(super) fn give(&mut self, order: Order) {
        self.order = Some(order);
        self.waker.wake_by_ref();
    }
}

impl GroupEndpoint {
    pub(super) fn reserve_client(
        &self,
        client: ClientIdentity,
        usage: &Arc<Mutex<Usage>>,
    ) -> Result<ClientPlace, HandshakeRefusal> {
        lock(&self.tcp.clients).make_room(client, &self.tcp.options.connections, Instant::now())?;
        Ok(self.count_client(client, usage))
    }

    pub(super) fn count_client(&self, client: ClientIdentity, usage: &Arc<Mutex<Usage>>) -> ClientPlace {
        ClientPlace { tcp: self.tcp.clone(), number: lock(&self.tcp.clients).insert(client, usage.clone()) }
    }

    pub(super) fn log_closed(&self, client: ClientIdentity, reason: &CloseReason) {
        let line = format_args!("closed the connection of client {}: {reason}", client.id);
        if let Some(line) = lock(&self.tcp.clients).log_limit.admit(line) {
            info!("{line}");
        }
    }
}

/// Only this number of connections is compared for a new one, so that many handshakes do not block the loop (fault P4).
const SAMPLE_MAX: usize = 256;

/// A connection that is used more often than this is not closed for a new one.
const IDLE_MIN: Duration = Duration::from_secs(1);
