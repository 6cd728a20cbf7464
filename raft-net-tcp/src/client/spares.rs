//! Passes the session and the idle connections of a dropped client on to a later clone.
//!
//! A service often makes one clone per request. Each would otherwise pay for a handshake, a search for the leader, and a
//! log entry that opens its session. A clone takes a *spare* at its first request, so one that is only copied takes none.
//!
//! A session still has one user at a time. If the last write of the dropped client is unfinished, the first write of the
//! next user ends the time in which it may be applied, as a further write of the same client would.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_core::NodeId;
use raft_typed::internals::SessionWriter;
use tokio::runtime::{self, Handle};

use super::Client;
use super::cached_connection::CachedConnection;

/// The spares of all clients that are clones of each other, and therefore have the same login. The newest is last.
#[derive(Clone, Debug, Default)]
pub(super) struct Spares(Arc<Mutex<VecDeque<Spare>>>);

/// The fields that a dropped [`Client`] leaves behind.
#[derive(Debug)]
struct Spare {
    session: SessionWriter,
    connections: BTreeMap<NodeId, CachedConnection>,
    servers: BTreeMap<NodeId, Option<String>>,
    target: Option<NodeId>,
    since: Instant,
}

impl Spares {
    /// Also discards the spares that nobody has needed for a while, such as those that a burst has left.
    fn add(&self, spare: Spare) {
        let mut spares = self.0.lock();
        let unneeded = spares.iter().take_while(|old| spare.since.duration_since(old.since) >= IDLE_MAX).count();
        spares.push_back(spare);
        let surplus = unneeded.max(spares.len().saturating_sub(SPARES_MAX));
        let discarded: Vec<Spare> = spares.drain(..surplus).collect();
        // Closing their sockets must not delay the other clients.
        drop(spares);
        drop(discarded);
    }

    /// Removes the newest spare of this runtime, or else the oldest one, whose runtime may be gone.
    fn take(&self, runtime: runtime::Id) -> Option<Spare> {
        let mut spares = self.0.lock();
        let newest = spares.iter().rposition(|spare| spare.connections.values().all(|it| it.runtime == runtime));
        spares.remove(newest.unwrap_or(0))
    }
}

impl Client {
    /// Continues where a dropped clone has ended, if this is the first request of this client.
    pub(super) fn take_spare(&mut self) {
        if replace(&mut self.is_used, true) {
            return;
        }
        let Ok(runtime) = Handle::try_current().map(|handle| handle.id()) else { return };
        let Some(Spare { session, mut connections, servers, target, .. }) = self.spares.take(runtime) else { return };
        // A connection only makes progress while the runtime that has opened it runs.
        connections.retain(|_, it| it.runtime == runtime && it.last_response.elapsed() < IDLE_MAX);
        self.session = session;
        self.connections = connections;
        self.target = target.or(self.target);
        for (id, address) in servers {
            self.servers.entry(id).or_insert(address);
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if !self.is_used {
            return;
        }
        let mut connections = take(&mut self.connections);
        // Closing a connection lets the server give up its unanswered requests.
        connections.retain(|_, connection| connection.is_idle());
        let session = replace(&mut self.session, SessionWriter::new(self.identity.client, 0));
        let servers = take(&mut self.servers);
        self.spares.add(Spare { session, connections, servers, target: self.target, since: Instant::now() });
    }
}

/// The spares that the clones of one client keep. A server that runs out of connections closes idle ones first.
const SPARES_MAX: usize = 256;

/// An older connection isn't used again. A firewall may have forgotten it, and a request would then wait for its timeout.
const IDLE_MAX: Duration = Duration::from_secs(30);
