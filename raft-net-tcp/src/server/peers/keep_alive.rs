//! Pings and timeouts between servers.
//!
//! A connection ends if nothing arrives on it, or if it accepts no bytes. Pings keep an idle one open. Their responses
//! also measure the round trip and the other server's clock.

use std::time::{Duration, Instant, SystemTime};

use metrics::histogram;
use serde::{Deserialize, Serialize};

use super::{PeerConnection, Peers, ProcessId};
use crate::server::options::ConnectionLimits;
use crate::server::peer_clock::least_offset;
use crate::wire::frame::FrameKind;
use crate::wire::handshake::Lane;

/// The body of a ping between servers. It keeps a connection alive, and measures the round trip and the other clock.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::server) enum Ping {
    /// The time since the start of the sender.
    Request(Duration),
    /// The time from the request, and the Unix time of the responding server.
    Response(Duration, Duration),
}

impl Peers {
    /// Drops the connections that have timed out, and queues pings on the others. A timer calls this every 100 ms.
    pub(in crate::server) fn keep_alive(&mut self, now: Instant) {
        // A long gap between two calls means that this process was paused. The messages of the peers may then be
        // waiting in the sockets, so their silence is no reason to disconnect them.
        let was_stopped = now.saturating_duration_since(self.last_check) > PING_INTERVAL;
        self.last_check = now;
        let is_ping_due = now.saturating_duration_since(self.last_ping) >= PING_INTERVAL;
        if is_ping_due {
            self.last_ping = now;
        }
        let ping = Ping::Request(now.saturating_duration_since(self.start));

        let ConnectionLimits { peer_idle_max, stall_max, .. } = self.limits;
        self.poll_connections(|PeerConnection { open, .. }, _| {
            if was_stopped {
                open.mark_received(now);
            }
            let timed_out = open.timed_out(now, peer_idle_max, stall_max);
            if timed_out.is_none() && is_ping_due {
                open.push(FrameKind::Ping, &ping);
            }
            timed_out
        });
        for process in self.peers.values_mut().flat_map(|peer| &mut peer.processes) {
            process.count_check();
        }
        self.peers.retain(|id, peer| self.wanted.contains(id) || !peer.processes.is_empty());
    }

    /// Restarts the idle timeout of a connection on which bytes have arrived.
    pub(in crate::server) fn mark_received(&mut self, id: ProcessId, lane: Lane, now: Instant) {
        if let Some(connection) = self.connection(id, lane) {
            connection.open.mark_received(now);
        }
    }

    /// Handles the report of a process that parts of a large message are arriving there.
    pub(in crate::server) fn mark_arriving(&mut self, id: ProcessId, now: Instant) {
        if let Some(process) = self.process(id) {
            process.mark_arriving(now);
        }
    }

    /// Responds to a ping, or records the round trip and the clock offset from a response.
    pub(in crate::server) fn receive_ping(&mut self, id: ProcessId, lane: Lane, ping: Ping) {
        let Some(connection) = self.connection(id, lane) else { return };
        match ping {
            Ping::Request(sent) => {
                connection.open.push(FrameKind::Ping, &Ping::Response(sent, unix_time()));
                self.waker.wake_by_ref();
            }
            // Only the control connection is measured, because on the main one the time would include the backlog.
            // Servers that are not wanted get no metrics.
            Ping::Response(sent, their_time) if lane == Lane::Control && self.wanted.contains(&id.server) => {
                let round_trip = self.start.elapsed().saturating_sub(sent);
                let peer = id.server.to_string();
                histogram!("raft_network_peer_round_trip_time_seconds", "peer" => peer).record(round_trip);
                if let Some(process) = self.process(id) {
                    process.round_trips.record(round_trip);
                }
                // An old machine with this id must not change what is reported about the member.
                if let Some(peer) = self.peers.get_mut(&id.server)
                    && peer.processes.len() == 1
                {
                    peer.clock.record(id.server, least_offset(their_time, unix_time(), round_trip));
                }
            }
            Ping::Response(..) => {}
        }
    }

    /// Returns a line for each server whose wall clock differs much from this one's.
    pub(in crate::server) fn clock_remarks(&self) -> impl Iterator<Item = String> {
        self.peers.iter().filter_map(|(id, peer)| peer.clock.remark(*id))
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The time between two calls of `Peers::keep_alive`, and so the precision of the timeouts between servers.
/// `BUSY_CHECKS` in `process.rs` counts these intervals. A handshake on a cut link polls at this interval too.
pub(in crate::server) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A sixth of the default `peer_idle_max`, so that a few late pings do not end a connection.
const PING_INTERVAL: Duration = Duration::from_millis(500);
