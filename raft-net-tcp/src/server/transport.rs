//! The [`HostTransport`] that the event loop calls, and the tasks that run beside it on the same thread.
//!
//! One task takes over the connections of other servers, two per address dial them, and one continues to send while the
//! event loop is idle. All of them share the table in `peers.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, Message, NodeId};
use raft_runtime::HostTransport;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

use super::Endpoint;
use super::incoming::Source;
use super::peers::{CHECK_INTERVAL, Loss, Peers};
use crate::wire::handshake::Lane;
use crate::wire::protocol::CloseReason;

/// The transport that the event loop owns. Dropping it closes the port and all connections.
pub(crate) struct TcpTransport {
    endpoint: Endpoint,
    accepting: JoinHandle<()>,
    /// The dialing tasks by server and address. Groups may have different addresses for one server.
    dialing: BTreeMap<(NodeId, String), Dialing>,
}

/// The tasks that dial one address, as long as a group uses it.
struct Dialing {
    groups: BTreeSet<GroupId>,
    /// One for the main connection, and one for the control connection.
    tasks: [JoinHandle<()>; 2],
}

impl TcpTransport {
    /// Begins to accept connections. It dials once a group has named its peers.
    pub(super) fn start(endpoint: Endpoint, source: Source) -> Self {
        spawn_local(endpoint.clone().maintain_peers());
        let accepting = spawn_local(endpoint.clone().accept(source));
        Self { accepting, endpoint, dialing: BTreeMap::new() }
    }
}

/// For a server that a user builds with [`Tcp::open`](super::Tcp::open).
impl raft_core::Transport for TcpTransport {
    fn send(&mut self, message: Message) {
        HostTransport::send(self, GroupId(0), message);
    }

    fn flush(&mut self) {
        HostTransport::flush(self);
    }

    fn discard_data(&mut self) {
        HostTransport::discard_data(self, GroupId(0));
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        HostTransport::set_peers(self, GroupId(0), peers);
    }

    fn confirm_address(&mut self, peer: NodeId, disk: Incarnation) -> bool {
        HostTransport::confirm_address(self, GroupId(0), peer, disk)
    }

    fn address(&self) -> Option<String> {
        HostTransport::address(self)
    }
}

impl HostTransport for TcpTransport {
    fn send(&mut self, group: GroupId, message: Message) {
        self.endpoint.tcp.peers.lock().send(group, message);
    }

    fn flush(&mut self) {
        let mut peers = self.endpoint.tcp.peers.lock();
        let due = self.endpoint.flush_peers(&mut peers, Instant::now());
        // `maintain_peers` must set its timer for the delayed message.
        if due.is_some() {
            peers.waker.wake_by_ref();
        }
    }

    fn discard_data(&mut self, group: GroupId) {
        self.endpoint.tcp.peers.lock().discard_data(group);
    }

    fn set_peers(&mut self, group: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        // Move the group from its old addresses to the new ones. The tasks for an address that stays keep running.
        for dialing in self.dialing.values_mut() {
            dialing.groups.remove(&group);
        }
        for (peer, address) in peers {
            let dial = |lane| spawn_local(self.endpoint.clone().dial(*peer, lane, address.clone()));
            let begin = || Dialing { groups: BTreeSet::new(), tasks: [Lane::Main, Lane::Control].map(dial) };
            let dialing = self.dialing.entry((*peer, address.address.clone())).or_insert_with(begin);
            dialing.groups.insert(group);
        }
        // Dropping an entry aborts its tasks.
        self.dialing.retain(|_, dialing| !dialing.groups.is_empty());

        let mut connections = self.endpoint.tcp.peers.lock();
        connections.set_addresses(group, peers);
        connections.set_wanted(self.dialing.keys().map(|(peer, _)| *peer).collect());
    }

    fn confirm_address(&mut self, group: GroupId, peer: NodeId, disk: Incarnation) -> bool {
        self.endpoint.tcp.peers.lock().confirm_address(group, peer, disk)
    }

    /// Returns the address of this server if the configuration does not have it: the configured one with port 0
    /// replaced by the actual port, or the bound one if none is configured.
    fn address(&self) -> Option<String> {
        let bound = self.endpoint.tcp.address.get()?;
        match self.endpoint.host.options().own_address() {
            Some(own) => own.strip_suffix(":0").map(|host| format!("{host}:{}", bound.port())),
            None => Some(bound.to_string()),
        }
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        self.accepting.abort();
        self.dialing.clear();

        let stop = self.endpoint.host.stop_guard();
        self.endpoint.tcp.clients.close_all(&stop);
        self.endpoint.tcp.admins.close_all(&stop);
        self.endpoint.tcp.peers.lock().close(&CloseReason::ShuttingDown);
        self.flush();
    }
}

impl Drop for Dialing {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Endpoint {
    /// Does the work on the connections to servers that the event loop does not trigger. It continues to send when a
    /// full socket accepts more bytes or a delayed message is due, and it sends pings and checks the timeouts. It also
    /// starts the checks of addresses, and the probes of servers that may have stopped.
    async fn maintain_peers(self) {
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut next_check = Instant::now();
        poll_fn(|context| {
            loop {
                let mut peers = self.tcp.peers.lock();
                let now = Instant::now();
                peers.waker.clone_from(context.waker());
                while let Some((peer, address)) = peers.checks.next_unstarted() {
                    spawn_local(self.clone().check_address(peer, address));
                }
                if now >= next_check {
                    peers.keep_alive(now);
                    next_check = now + CHECK_INTERVAL;
                }

                let due = self.flush_peers(&mut peers, now);
                while let Some((peer, address)) = peers.next_suspected() {
                    spawn_local(self.clone().report_if_stopped(peer, address));
                }
                let wake_at = due.map_or(next_check, |due| due.min(next_check));
                timer.as_mut().reset(wake_at.into());
                // A timer that has expired already will not wake this task, so the loop continues in that case.
                if timer.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Writes to the sockets of all servers, and reports lost messages to their groups. Returns the time at which a
    /// delayed message is due.
    fn flush_peers(&self, peers: &mut Peers, now: Instant) -> Option<Instant> {
        // A full socket must wake `maintain_peers`, not the task that calls this.
        let waker = peers.waker.clone();
        let due = peers.flush(&mut Context::from_waker(&waker), now);

        while let Some((peer, loss)) = peers.next_lost() {
            match loss {
                Loss::Group(group) => self.host.unreachable(group, peer),
                Loss::AllGroups => self.host.groups().iter().for_each(|inbox| inbox.unreachable(peer)),
            }
        }
        due
    }
}
