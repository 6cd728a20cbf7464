//! Notices that the process of another server has ended, so that its groups needn't wait for an election timeout (fault
//! E16).
//!
//! A peer has *stopped* if no connection to its id remains, and its address refuses a new one. A connection that merely
//! breaks shows nothing, and neither does the exit of an old machine with the same id. Groups may have different
//! addresses for one id, so each address is probed, and only its groups get the report.
//!
//! The clients of a stopped leader arrive during the election. Their refusals wait for its end, so that they can name the
//! new leader.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_core::config::PeerAddress;
use raft_core::error::Refusal;
use tokio::time::{sleep, timeout_at};

use super::{Endpoint, GroupEndpoint};
use crate::address::{lookup, probe_addresses};
use crate::wire::handshake::HandshakeError;

impl Endpoint {
    /// Probes an address of a peer whose last connection has ended, and reports a refusal.
    pub(super) async fn report_if_stopped(self, peer: NodeId, address: PeerAddress) {
        for pause in PROBE_PAUSES_MS.map(Duration::from_millis) {
            // Even an empty sleep would last until the next millisecond.
            if !pause.is_zero() {
                sleep(pause).await;
            }
            match self.probe(peer, &address).await {
                Err(error) if error.is_port_closed() && self.refuses_everywhere(&address.address).await => {
                    let groups = self.tcp.peers.lock().record_refusal(peer, &address.address);
                    return groups.into_iter().for_each(|group| self.host.peer_stopped(group, peer));
                }
                // A process that ends may close its port last, which resets the connections that wait there.
                Err(HandshakeError::Io(_)) => {}
                _ => return,
            }
        }
    }

    /// Confirms a refusal if the name has several IP addresses, because a running server may listen on just one. Streams
    /// follow that rule themselves.
    async fn refuses_everywhere(&self, address: &str) -> bool {
        if self.tcp.options.streams.is_some() {
            return true;
        }
        let Ok(found) = lookup(address).await else { return false };
        found.len() == 1
            || probe_addresses(found).await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }
}

impl GroupEndpoint {
    /// Returns `refusal`, unless it's for the lack of a leader that has just stopped. In that case, waits briefly until
    /// there's a new one to name.
    pub(super) async fn name_successor(&self, refusal: Refusal) -> Refusal {
        let Some((stopped, at)) = self.tcp.peers.lock().last_stop else { return refusal };
        let end = at + SUCCESSION_MAX;
        let lacks_leader = match refusal {
            Refusal::NotLeader { leader } => leader.is_none_or(|leader| leader == stopped),
            refusal => refusal == Refusal::LeadershipLost,
        };
        if !lacks_leader || Instant::now() >= end {
            return refusal;
        }
        let mut status = self.status.clone();
        let successor = async {
            loop {
                let leader = status.borrow_and_update().as_ref()?.leader;
                if leader.is_some_and(|leader| leader != stopped) {
                    return leader;
                }
                status.changed().await.ok()?;
            }
        };
        match timeout_at(end.into(), successor).await {
            Ok(leader @ Some(_)) => Refusal::NotLeader { leader },
            Ok(None) | Err(_) => refusal,
        }
    }
}

/// The pause before each probe.
const PROBE_PAUSES_MS: [u64; 5] = [0, 0, 1, 8, 64];

/// Refusals wait until this time after a stop, which is enough for an election across a continent. It must be short,
/// because a client that gives up meanwhile can't tell that its write was refused.
const SUCCESSION_MAX: Duration = Duration::from_millis(150);
