//! Keeps what a request has found out if its caller drops it, as `timeout` and `select!` do.
//!
//! A request leaves a silent server after `attempt_max`, and may need several round trips to connect. A caller with a
//! shorter limit would drop each request before that, and the next one would begin in the same way. So a dropped
//! request passes on the connections that it was opening, and records how long its server was silent. Clones of a
//! client share that record, because a service often makes one clone per request.

use std::collections::BTreeMap;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_core::NodeId;

use super::Client;
use super::leader_search::LeaderSearch;

/// For each server: the period in which requests have waited for it, without any response in between.
#[derive(Clone, Debug, Default)]
pub(super) struct Silences(Arc<Mutex<BTreeMap<NodeId, Range<Instant>>>>);

/// A request in progress. Unless it is finished, dropping it passes its state on to the next request.
pub(super) struct RunningRequest<'a> {
    pub(super) client: &'a mut Client,
    pub(super) search: &'a mut LeaderSearch,
    is_finished: bool,
}

impl<'a> RunningRequest<'a> {
    /// Begins a request where the dropped ones have ended.
    pub(super) fn begin(client: &'a mut Client, search: &'a mut LeaderSearch) -> Self {
        if let Some(connections) = client.left_connections.take() {
            // A handshake that hangs must not outlast the deadline of its request.
            search.connections = connections.younger_than(client.options.deadline);
        }
        client.leave_silent_target();
        Self { client, search, is_finished: false }
    }

    pub(super) fn finish(mut self) {
        self.is_finished = true;
    }
}

impl Drop for RunningRequest<'_> {
    fn drop(&mut self) {
        let Self { client, search, is_finished: false } = self else { return };
        client.left_connections = Some(take(&mut search.connections));
        if let Some((server, sent)) = search.running_attempt {
            client.record_silence(server, sent);
            client.leave_silent_target();
        }
    }
}

impl Silences {
    /// Records that `server` has responded.
    pub(super) fn end(&self, server: NodeId) {
        self.0.lock().remove(&server);
    }
}

impl Client {
    /// Records that `server` has not responded to an attempt from the time `sent`.
    pub(super) fn record_silence(&self, server: NodeId, sent: Instant) {
        let mut silences = self.silences.0.lock();
        let silence = silences.entry(server).or_insert(sent..sent);
        silence.end = Instant::now();
        // A server that transfers a large request or response is not silent.
        if let Some(connection) = self.connections.get(&server) {
            let last_transfer = connection.info.activity.lock().last_transfer;
            if last_transfer > connection.last_response {
                silence.start = silence.start.max(last_transfer);
            }
        }
    }

    /// Chooses another target if the current one has been silent for `attempt_max`. A hint may still lead back to it.
    fn leave_silent_target(&mut self) {
        let silences = self.silences.0.lock();
        let attempt_max = self.options.attempt_max;
        let last_silent = |server: &NodeId| {
            let Range { start, end } = *silences.get(server)?;
            if end - start >= attempt_max && end.elapsed() < AVOID_SILENT_FOR { Some(end) } else { None }
        };
        let target = self.target.or_else(|| self.search_order().next());
        let Some(silent) = target.filter(|target| last_silent(target).is_some()) else { return };

        // Take the next server that is not silent. If all are, take the one that has had the most time to recover.
        let later = self.search_order().filter(|server| *server > silent);
        self.target = later.chain(self.search_order()).min_by_key(last_silent);
        // Only the connection may be broken. A new one may take another route, or reach another server.
        self.connections.retain(|server, it| *server != silent || it.last_response.elapsed() < attempt_max);
    }
}

/// After this time, a request may begin with a silent server again. If that is still silent, this costs one request.
const AVOID_SILENT_FOR: Duration = Duration::from_secs(10);
