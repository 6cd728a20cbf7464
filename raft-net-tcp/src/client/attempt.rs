//! One attempt of a request: the connection to one server, and its response.

use std::time::{Duration, Instant};

use raft_core::NodeId;

use super::leader_search::LeaderSearch;
use super::routes::Need;
use super::{Client, ClientError, Token};
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};
use crate::wire::protocol::{RequestBody, ResponseBody};

pub(super) enum AttemptError {
    NotSent(HandshakeError),
    NoResponse,
}

impl Client {
    /// Returns the server that has responded, and its response. A long transfer postpones `deadline`.
    pub(super) async fn attempt(
        &mut self,
        server: NodeId,
        mut body: RequestBody<'_>,
        need: Need,
        timeout: Duration,
        search: &mut LeaderSearch,
        deadline: &mut Instant,
    ) -> Result<(NodeId, ResponseBody), AttemptError> {
        let now = self.connect(server, need, search, *deadline).await?;
        let mut response_deadline;
        let deadline = if let RequestBody::Change { timeout, .. } = &mut body {
            // The server gives up at the deadline, and its response gives the reason.
            *timeout = deadline.saturating_duration_since(now).min(*timeout);
            response_deadline = deadline.checked_add(self.options.attempt_max / 2).unwrap_or(*deadline);
            &mut response_deadline
        } else {
            deadline
        };
        let connection = self.connections.get_mut(&server).ok_or(AttemptError::NoResponse)?;
        let reached = connection.info.server;
        let response = connection.request(body, now, timeout, deadline).await;
        if response.is_none() {
            self.connections.remove(&server);
        }
        Ok((reached, response.ok_or(AttemptError::NoResponse)?))
    }

    /// Makes sure that there is an open connection. Returns the current time.
    pub(super) async fn connect(
        &mut self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        deadline: Instant,
    ) -> Result<Instant, AttemptError> {
        let now = Instant::now();
        if let Some(connection) = self.connections.get_mut(&server)
            && connection.is_open(now).await
        {
            return Ok(now);
        }
        self.connections.remove(&server);
        Box::pin(self.reconnect(server, need, search, deadline)).await.map(|()| Instant::now())
    }

    async fn reconnect(
        &mut self,
        server: NodeId,
        need: Need,
        search: &mut LeaderSearch,
        mut deadline: Instant,
    ) -> Result<(), AttemptError> {
        let mut connection = self.open(server, need, search, deadline).await.map_err(AttemptError::NotSent)?;
        let timeout = search.setup_timeout;
        let mut no_response = || {
            search.setup_timeout = timeout.saturating_mul(2);
            AttemptError::NotSent(HandshakeError::Deadline)
        };
        if let Some(Token(token)) = &self.token {
            let response = connection.request(RequestBody::Token(token), Instant::now(), timeout, &mut deadline).await;
            response.filter(|response| *response == ResponseBody::Done).ok_or_else(&mut no_response)?;
        }
        if server == Self::ANY_SERVER {
            let response = connection.request(RequestBody::Status, Instant::now(), timeout, &mut deadline).await;
            if let ResponseBody::Status(status) = response.ok_or_else(&mut no_response)? {
                self.discover_from(&status);
            }
        }
        self.connections.insert(server, connection);
        Ok(())
    }
}

impl AttemptError {
    pub(super) fn at(self, server: NodeId) -> ClientError {
        match self {
            Self::NotSent(HandshakeError::Refused(refusal @ HandshakeRefusal::NoTunnel { .. })) => {
                ClientError::Unreachable { reason: refusal.to_string() }
            }
            Self::NotSent(
                HandshakeError::Refused(refusal)
                | HandshakeError::Refusing(refusal @ HandshakeRefusal::WrongVersion { .. }),
            ) => ClientError::Rejected { server, refusal },
            Self::NotSent(error) => ClientError::Unreachable { reason: error.to_string() },
            Self::NoResponse => ClientError::Timeout { unknown: false },
        }
    }
}
