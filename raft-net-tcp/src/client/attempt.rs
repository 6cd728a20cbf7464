//! One attempt of a request: connects to one server if necessary, sends the request, and waits for the response.
//!
//! `leader_search.rs` calls this for each server that it tries, and `client.rs` for a request to one particular server.
//! An error tells them whether the request may have been sent, because only then can it have taken effect.

use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_core::replica::ClusterRequest;

use super::leader_search::LeaderSearch;
use super::routes::Need;
use super::{Client, ClientError, Token};
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};
use crate::wire::protocol::{RequestBody, ResponseBody};

/// Why an attempt has no response.
pub(super) enum AttemptError {
    /// There was no connection, so the request has had no effect.
    NotSent(HandshakeError),
    /// The connection broke, or the time ran out. The request may have taken effect.
    NoResponse,
}

impl Client {
    /// Sends `body` to `server` once, and returns the id of the server that has responded, and its response. That id
    /// differs from `server` only for [`ANY_SERVER`](Self::ANY_SERVER).
    ///
    /// Gives up after `timeout` without progress, or at `deadline`. A long transfer postpones `deadline`.
    pub(super) async fn attempt(
        &mut self,
        server: NodeId,
        mut body: RequestBody<'_>,
        need: Need,
        timeout: Duration,
        search: &mut LeaderSearch,
        deadline: &mut Instant,
    ) -> Result<(NodeId, ResponseBody), AttemptError> {
        // The server would close the connection, which looks like a lost response.
        if !body.is_for_clients()
            && let Err(error) = self.check_operator()
        {
            let reached = self.connections.get(&server).map_or(server, |connection| connection.info.server);
            return Ok((reached, ResponseBody::Denied(error.to_string())));
        }
        let now = self.connect(server, need, search, *deadline).await?;

        let connection = self.connections.get_mut(&server).ok_or(AttemptError::NoResponse)?;
        let mut response_deadline;
        let deadline = if let RequestBody::Change { request, timeout } = &mut body {
            // Only the server can tell why a change of the cluster is not complete. So the server gives up at the
            // deadline, and the client waits a little longer for the response with that reason.
            *timeout = deadline.saturating_duration_since(now).min(wait_max(request));
            response_deadline = deadline.checked_add(self.options.attempt_max / 2).unwrap_or(*deadline);
            &mut response_deadline
        } else {
            deadline
        };

        let reached = connection.info.server;
        let response = connection.request(body, now, timeout, deadline).await;
        // The connection is broken or hangs, so the next attempt opens a new one.
        if response.is_none() {
            self.connections.remove(&server);
        }
        Ok((reached, response.ok_or(AttemptError::NoResponse)?))
    }

    /// Makes sure that there is an open connection to `server`. Returns the current time, so that the caller need not
    /// read the clock again.
    pub(super) async fn connect(
        &mut self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<Instant, AttemptError> {
        let now = Instant::now();
        if let Some(connection) = self.connections.get_mut(&server) {
            if !connection.is_open(now).await {
                self.connections.remove(&server);
            } else if connection.is_set_up {
                return Ok(now);
            }
        }

        // This case is rare and its future is large. The box keeps it out of the future of every request.
        Box::pin(self.reconnect(server, need, search, deadline)).await.map(|()| Instant::now())
    }

    /// Opens a connection to `server` if there is none, and sets it up.
    async fn reconnect(
        &mut self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        // The connection is stored before its setup, so that it survives if the caller drops the request.
        if !self.connections.contains_key(&server) {
            let connection = self.open(server, need, search, deadline).await.map_err(AttemptError::NotSent)?;
            self.connections.insert(server, connection);
        }

        // The caller's request has not been sent during the setup, so a failure here is `NotSent`. The server may just
        // be slow, so the next setup gets twice the time.
        if self.set_up(server, search.setup_timeout, deadline).await.is_none() {
            self.connections.remove(&server);
            search.setup_timeout = search.setup_timeout.saturating_mul(2);
            return Err(AttemptError::NotSent(HandshakeError::Deadline));
        }
        Ok(())
    }

    /// Sends the requests that begin the connection to `server`. Returns `None` if one of them fails.
    async fn set_up(&mut self, server: NodeId, timeout: Duration, mut deadline: Instant) -> Option<()> {
        let connection = self.connections.get_mut(&server)?;
        // A dropped request may have opened it a while ago.
        if !connection.is_open(Instant::now()).await {
            return None;
        }

        // A server keeps a token only for the connection on which it has arrived.
        if let Some(Token(token)) = &self.token {
            let response =
                connection.request(RequestBody::Token(token), Instant::now(), timeout, &mut deadline).await?;
            if response != ResponseBody::Done {
                return None;
            }
        }

        // This address may be all that the client has. It needs the members to follow a hint, and to continue if this
        // server fails.
        if server == Self::ANY_SERVER {
            let response = connection.request(RequestBody::Status, Instant::now(), timeout, &mut deadline).await?;
            if let Some(status) = response.into_status() {
                self.discover_from(&status);
            }
        }
        self.connections.get_mut(&server)?.is_set_up = true;
        Some(())
    }
}

impl AttemptError {
    /// Converts this into the error of a request that was meant only for `server`.
    pub(super) fn at(self, server: NodeId) -> ClientError {
        match self {
            // This refusal comes from the server that should have opened the tunnel, not from `server`.
            Self::NotSent(HandshakeError::Refused(refusal @ HandshakeRefusal::NoTunnel { .. })) => {
                ClientError::Unreachable { reason: refusal.to_string() }
            }
            // The server runs, but refuses this client, or the versions differ, whichever side has noticed that.
            Self::NotSent(
                HandshakeError::Refused(refusal)
                | HandshakeError::Refusing(refusal @ HandshakeRefusal::WrongVersion { .. }),
            ) => ClientError::Rejected { server, refusal },
            Self::NotSent(error) => ClientError::Unreachable { reason: error.to_string() },
            Self::NoResponse => ClientError::Timeout { unknown: false },
        }
    }
}

/// Returns how long a server may wait before it responds to a change, even if the client's deadline is later.
const fn wait_max(request: &ClusterRequest) -> Duration {
    if matches!(request, ClusterRequest::Skip(_)) { SKIP_TIME_MAX } else { Duration::MAX }
}

/// How long the leader may wait for new reports from the members before it refuses a skip. It asks for them once per
/// election timeout, so the ones that it has may be out of date.
const SKIP_TIME_MAX: Duration = Duration::from_secs(3);
