//! Counts the connections of clients, and chooses the one that is closed if there are too many.
//!
//! File descriptors are limited, but refusing all new connections at the limit would let one client lock out the others
//! (faults N7, N14). So the task of each connection holds a *place* in a shared table, and records there whether it is
//! idle. To evict a connection, the table leaves an *order* in its place and wakes its task, which then closes the
//! socket.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use metrics::gauge;
use parking_lot::Mutex;
use raft_runtime::internals::StopGuard;

/// A budget of connections. All ports of a server use one, and so can a port of your own. Clones share the budget.
///
/// If it is used up, a new connection takes the place of the first of these:
///
/// 1. the oldest connection that is not authenticated;
/// 2. a connection of the client with the most, if that one is idle or the client has at least two more than the new
///    one. Among equals, the one that has been idle for longest is closed.
///
/// Otherwise the new connection is refused. So no client locks out the others, and two clients never displace each
/// other repeatedly.
#[derive(Clone, Debug)]
pub struct OpenConnections(Arc<Mutex<Table>>);

/// Counts as an open connection until it is dropped or [evicted](Self::evicted).
#[derive(Debug)]
pub struct ConnectionPlace {
    table: OpenConnections,
    number: u64,
    usage: Arc<Mutex<Usage>>,
}

/// The connections of one budget.
#[derive(Debug)]
struct Table {
    max: usize,
    /// The name of the metric that counts the connections.
    gauge: &'static str,
    /// The client and the usage of each connection, by a number that grows with each new one.
    connections: BTreeMap<u64, (u64, Arc<Mutex<Usage>>)>,
    /// Invariant: a subset of `connections`.
    unauthenticated: BTreeSet<u64>,
    last_number: u64,
}

/// The part of a connection that other tasks see.
#[derive(Debug)]
struct Usage {
    /// `None` while the connection is busy.
    idle_since: Option<Instant>,
    order: Option<Order>,
    /// Wakes the task of the connection when it gets an order.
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

impl OpenConnections {
    /// A budget of `max` connections. The metric `gauge` counts them.
    #[must_use]
    pub fn new(max: usize, gauge: &'static str) -> Self {
        let table =
            Table { max, gauge, connections: BTreeMap::new(), unauthenticated: BTreeSet::new(), last_number: 0 };
        Self(Arc::new(Mutex::new(table)))
    }

    /// Counts a new connection of this client, which is idle so far. Returns `None` if it is refused. If your protocol
    /// does not identify its clients, give each connection another number.
    #[must_use]
    pub fn admit(&self, client: u64, is_authenticated: bool) -> Option<ConnectionPlace> {
        let now = Instant::now();
        let mut table = self.0.lock();
        if table.connections.len() >= table.max {
            let evicted = table.choose_evicted(client, now)?;
            if let Some(usage) = table.remove(evicted) {
                usage.lock().give(Order::MakeRoom);
            }
        }
        let usage = Arc::new(Mutex::new(Usage { idle_since: Some(now), order: None, waker: Waker::noop().clone() }));
        table.last_number += 1;
        let number = table.last_number;
        table.connections.insert(number, (client, usage.clone()));
        if !is_authenticated {
            table.unauthenticated.insert(number);
        }
        gauge!(table.gauge).increment(1);
        Some(ConnectionPlace { table: self.clone(), number, usage })
    }

    /// The number of open connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.lock().connections.len()
    }

    /// Orders all connections to close after their last responses. The server waits for them through `stop`.
    pub(super) fn close_all(&self, stop: &StopGuard) {
        self.0.lock().connections.values().for_each(|(_, usage)| usage.lock().give(Order::ShutDown(stop.clone())));
    }
}

impl ConnectionPlace {
    /// Records since when the connection has waited for input. `None` means that it has a request or an unsent
    /// response.
    pub fn set_idle_since(&self, since: Option<Instant>) {
        self.usage.lock().idle_since = since;
    }

    /// Records that the client has authenticated itself. Its connection is then no longer among the first to be
    /// evicted.
    pub fn authenticate(&self) {
        self.table.0.lock().unauthenticated.remove(&self.number);
    }

    /// Completes once a new connection has taken this place. Close the connection then. Only one task may wait for
    /// this.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let usage = self.usage.clone();
        poll_fn(move |context| usage.lock().poll_order(context).map(drop))
    }

    /// Takes the order for this connection. If there is none, the next one wakes `context`.
    pub(super) fn poll_order(&self, context: &Context<'_>) -> Poll<Order> {
        self.usage.lock().poll_order(context)
    }

    /// Returns a function that closes the connection after its last responses.
    pub(super) fn closer(&self) -> impl FnOnce(StopGuard) + use<> {
        let usage = self.usage.clone();
        move |stop| usage.lock().give(Order::ShutDown(stop))
    }
}

impl Drop for ConnectionPlace {
    fn drop(&mut self) {
        self.table.0.lock().remove(self.number);
    }
}

impl Table {
    /// Returns the number of the connection that makes room for one of `new_client`, or `None` if the new one must be
    /// refused. [`OpenConnections`] describes the rules.
    fn choose_evicted(&self, new_client: u64, now: Instant) -> Option<u64> {
        if let Some(oldest) = self.unauthenticated.first() {
            return Some(*oldest);
        }

        // In a large table, compare only evenly spaced connections, from a random start.
        let stride = self.connections.len().div_ceil(SAMPLE_MAX).max(1);
        let sample: Vec<_> = self.connections.iter().skip(rand::random_range(0..stride)).step_by(stride).collect();
        let mut counts = BTreeMap::<u64, usize>::new();
        for (_, (client, _)) in &sample {
            *counts.entry(*client).or_default() += 1;
        }
        let count = |client: u64| counts.get(&client).copied().unwrap_or(0);

        let new_client_count = count(new_client);
        let closable = sample.iter().filter_map(|(number, (client, usage))| {
            let idle_for = usage.lock().idle_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
            let owner_count = count(*client);
            // A busy connection is closed only if its client then still has as many as the new one. Otherwise the two
            // clients would evict each other again and again.
            let needed = if idle_for >= IDLE_MIN { new_client_count } else { new_client_count + 2 };
            if owner_count >= needed { Some((owner_count, idle_for, **number)) } else { None }
        });
        // The tuples compare by the connections of the client first, and then by the idle time.
        closable.max().map(|(.., number)| number)
    }

    /// Stops counting a connection. Returns `None` if it was evicted before.
    fn remove(&mut self, number: u64) -> Option<Arc<Mutex<Usage>>> {
        let (_, usage) = self.connections.remove(&number)?;
        self.unauthenticated.remove(&number);
        gauge!(self.gauge).decrement(1);
        Some(usage)
    }
}

impl Usage {
    fn poll_order(&mut self, context: &Context<'_>) -> Poll<Order> {
        self.waker.clone_from(context.waker());
        self.order.take().map_or(Poll::Pending, Poll::Ready)
    }

    fn give(&mut self, order: Order) {
        self.order = Some(order);
        self.waker.wake_by_ref();
    }
}

/// Only this number of connections is compared for a new one, so that many handshakes do not block the other clients
/// (fault P4). With the default limits, these are all connections of a further port.
const SAMPLE_MAX: usize = 512;

/// A connection that is used more often than this does not count as idle.
const IDLE_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn is_evicted(place: &ConnectionPlace) -> bool {
        place.evicted().now_or_never().is_some()
    }

    #[test]
    fn n7_the_connection_that_is_idle_for_longest_makes_room_for_a_new_one() {
        let open = OpenConnections::new(3, "test");
        let places = [1, 2, 3].map(|client| open.admit(client, true).unwrap());
        places.iter().for_each(|place| place.set_idle_since(None));
        assert!(open.admit(4, true).is_none(), "all are busy");
        places[1].set_idle_since(Some(Instant::now() - 2 * IDLE_MIN));
        places[2].set_idle_since(Some(Instant::now() - 3 * IDLE_MIN));
        assert!(open.admit(4, true).is_some());
        assert_eq!(places.each_ref().map(is_evicted), [false, false, true]);
    }

    #[test]
    fn n14_an_unauthenticated_connection_is_closed_before_any_idle_one() {
        let open = OpenConnections::new(4 * SAMPLE_MAX, "test");
        let mut places: Vec<_> = (0..4 * SAMPLE_MAX as u64).map(|client| open.admit(client, false).unwrap()).collect();
        let unauthenticated = places.swap_remove(700);
        for place in &places {
            place.authenticate();
            place.set_idle_since(Some(Instant::now() - 2 * IDLE_MIN));
        }
        assert!(open.admit(9999, false).is_some() && is_evicted(&unauthenticated));
    }

    proptest! {
        /// Each step opens a busy connection of a client, and may first close an earlier one.
        #[test]
        fn n7_no_client_is_locked_out_and_no_place_leaks(
            steps in vec((0..3_u64, any::<bool>(), proptest::option::of(any::<prop::sample::Index>())), 0..60),
        ) {
            let open = OpenConnections::new(4, "test");
            let mut places: Vec<(u64, ConnectionPlace)> = Vec::new();
            for (client, is_authenticated, closed) in steps {
                if let Some(closed) = closed.filter(|_| !places.is_empty()) {
                    places.swap_remove(closed.index(places.len()));
                }
                let place = open.admit(client, is_authenticated).inspect(|place| place.set_idle_since(None));
                places.extend(place.map(|place| (client, place)));
                places.retain(|(_, place)| !is_evicted(place));
                prop_assert!(places.iter().any(|(owner, _)| *owner == client), "client {client} is locked out");
                prop_assert!(open.count() == places.len() && places.len() <= 4);
            }
            drop(places);
            prop_assert!(open.count() == 0 && open.0.lock().unauthenticated.is_empty());
        }
    }
}
