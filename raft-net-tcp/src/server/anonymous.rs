//! The budget of a port for connections that are not authenticated yet.
//!
//! Anybody can open such connections, and each holds a file descriptor. Refusing new ones at a limit would let an
//! attacker lock out everybody, so old ones are closed instead (fault N14).

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};

use tokio::task::AbortHandle;

/// Limits the number of tasks that serve connections of unknown clients. The ports of a server use it, and so can a
/// port of your own.
///
/// A new connection is always accepted. At the limit, the IP address with the most connections loses its oldest one.
/// So idle connections lock out nobody, and a flood from one IP address does not affect others.
#[derive(Debug)]
pub struct AnonymousConnections {
    max: usize,
    /// Oldest first.
    tasks: VecDeque<(IpAddr, AbortHandle)>,
}

impl AnonymousConnections {
    /// A budget of `max` connections.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { max, tasks: VecDeque::new() }
    }

    /// Counts a task until it ends, and aborts another one if necessary. Returns `true` if more than half of the budget
    /// is used: yield then, so that the tasks can finish before new ones displace them.
    pub fn insert(&mut self, from: IpAddr, task: AbortHandle) -> bool {
        self.tasks.retain(|(_, task)| !task.is_finished());
        if self.tasks.len() >= self.max {
            self.evict_one();
        }
        self.tasks.push_back((client_ip(from), task));
        self.tasks.len() > self.max / 2
    }

    /// Aborts the oldest task of the IP addresses with the most tasks.
    fn evict_one(&mut self) {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (ip, _) in &self.tasks {
            *counts.entry(*ip).or_default() += 1;
        }
        let most = counts.values().max();
        let Some(oldest) = self.tasks.iter().position(|(ip, _)| counts.get(ip) == most) else { return };
        if let Some((_, task)) = self.tasks.remove(oldest) {
            task.abort();
        }
    }
}

/// Returns the address that identifies a remote machine. In IPv6 that is its /64 network, because one machine can use
/// all addresses of it.
pub(super) fn client_ip(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn n14_a_flood_from_one_ip_displaces_only_its_own_connections() {
        let mut connections = AnonymousConnections::new(3);
        let ips = ["10.0.0.1", "fd00::1", "fd00::2", "fd00::3", "fd00::4"];
        let tasks = ips.map(|ip| {
            let (finish, finished) = tokio::sync::oneshot::channel::<()>();
            let task = tokio::spawn(finished);
            connections.insert(ip.parse().unwrap(), task.abort_handle());
            (finish, task)
        });
        let mut aborted = Vec::new();
        for (finish, task) in tasks {
            drop(finish);
            aborted.push(task.await.is_err());
        }
        assert_eq!(aborted, [false, true, true, false, false]);
    }
}
