//! Chooses the client thread of a new connection.
//!
//! A connection stays on its thread, often for days. Round-robin would let short connections, such as health checks,
//! put the few lasting ones on the same thread. So a new connection goes to the thread with the fewest open ones.

use std::sync::Arc;

/// The open connections per client thread. Each holds a reference to the item of its thread.
#[derive(Debug)]
pub(super) struct ThreadCounts(Vec<Arc<()>>);

/// The client thread of a connection. It counts there until this value is dropped.
#[derive(Debug, Default)]
pub(super) struct ThreadPlace {
    pub(super) number: usize,
    _counted: [Arc<()>; 2],
}

impl ThreadCounts {
    pub(super) fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| Arc::new(())).collect())
    }
}

impl ThreadPlace {
    /// Takes a place on the thread with the fewest connections of this port. The other ports only break a tie, because
    /// their connections may all be idle. Among equals, the first thread wins, so that the others can sleep.
    pub(super) fn choose(port: &ThreadCounts, all_ports: &ThreadCounts) -> Self {
        let counts = port.0.iter().zip(&all_ports.0).map(<[_; 2]>::from);
        let fewest = counts.enumerate().min_by_key(|(_, counts)| counts.map(Arc::strong_count));
        // A host has at least one thread.
        fewest.map_or_else(Self::default, |(number, counts)| Self { number, _counted: counts.map(Arc::clone) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_short_connections_nor_other_ports_make_a_port_uneven() {
        let [etcd, redis, all] = [2; 3].map(ThreadCounts::new);
        let first = ThreadPlace::choose(&etcd, &all);
        let health_check = ThreadPlace::choose(&etcd, &all);
        drop(health_check);
        let of_redis = ThreadPlace::choose(&redis, &all);
        let second = ThreadPlace::choose(&etcd, &all);
        assert_eq!([first.number, of_redis.number, second.number], [0, 1, 1]);
    }
}
