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
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::NodeId;
use raft_typed::internals::SessionWriter;
use tokio::runtime::Handle;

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
}

impl Spares {
    fn add(&self, spare: Spare) {
        let mut spares = self.0.lock();
        spares.push_back(spare);
        let oldest = if spares.len() > SPARES_MAX { spares.pop_front() } else { None };
        // Closing its sockets must not delay the other clients.
        drop(spares);
        drop(oldest);
    }

    /// Removes the newest spare that works on the current runtime. A connection only makes progress while the runtime
    /// that has opened it runs.
    fn take(&self) -> Option<Spare> {
        let runtime = Handle::try_current().ok()?.id();
        let mut spares = self.0.lock();
        let newest = spares.iter().rposition(|spare| spare.connections.values().all(|it| it.runtime == runtime))?;
        spares.remove(newest)
    }
}

impl Client {
    /// Continues where a dropped clone has ended, if this is the first request of this client.
    pub(super) fn take_spare(&mut self) {
        if replace(&mut self.is_used, true) {
            return;
        }
        let Some(Spare { session, mut connections, servers, target }) = self.spares.take() else { return };
        connections.retain(|_, connection| connection.last_response.elapsed() < IDLE_MAX);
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
        self.spares.add(Spare { session, connections, servers: take(&mut self.servers), target: self.target });
    }
}

/// The spares that the clones of one client keep. A server that runs out of connections closes idle ones first.
const SPARES_MAX: usize = 256;

/// An older connection isn't used again. A firewall may have forgotten it, and a request would then wait for its timeout.
const IDLE_MAX: Duration = Duration::from_secs(30);
