//! Retries a request until it reaches the leader.
//!
//! The search tries all servers in rounds, in the order of their ids. A server that was named as the leader is tried
//! out of order, but only once per round, and not if it failed last time. Outdated hints therefore cannot keep the
//! client from the actual leader.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::status::Readiness;
use tokio::time::sleep;
use tracing::info;

use super::attempt::AttemptError;
use super::error::about;
use super::routes::{Need, PendingConnections};
use super::{Client, ClientError, Delivery};
use crate::time::Backoff;
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};
use crate::wire::protocol::{RequestBody, ResponseBody};

pub(super) struct LeaderSearch {
    pub(super) deadline: Instant,
    backoff: Backoff,
    pub(super) outcome_unknown: bool,
    pub(super) last_error: ClientError,
    /// Doubles after each attempt without a response, because all servers may just be slow.
    pub(super) attempt_timeout: Duration,
    /// The same for the requests that set up a new connection.
    pub(super) setup_timeout: Duration,
    last_in_order: Option<NodeId>,
    followed_hints: BTreeSet<NodeId>,
    failed: BTreeSet<NodeId>,
    /// The servers that did not have the group at their last attempt.
    without_group: BTreeSet<NodeId>,
    pub(super) connections: PendingConnections,
    /// The number of attempts whose transfer has postponed the deadline.
    long_transfers: u32,
    started: Instant,
    has_failed_to_connect: bool,
    has_logged_wait: bool,
}

impl Client {
    /// Returns the server that has executed the request, and its response.
    pub(super) async fn send_with_retries(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<(NodeId, ResponseBody), ClientError> {
        loop {
            let is_over = Instant::now() >= search.deadline;
            self.target = self.target.or_else(|| self.search_order().next());
            let Some(server) = self.target.filter(|_| !is_over) else { return Err(search.final_error()) };
            search.start_at(server);
            let copy = match body {
                RequestBody::Submit(command) if self.has_address_without_id() => RequestBody::Forward(command),
                _ => body.clone(),
            };
            let mut deadline = search.deadline;
            let result =
                self.attempt(server, copy, Need::AnyServer, search.attempt_timeout, search, &mut deadline).await;
            search.record(server, result.is_ok(), deadline);
            let reached = result.as_ref().map_or(server, |(reached, _)| *reached);
            match result.map(|(_, response)| response) {
                Ok(
                    done @ (ResponseBody::Applied { .. }
                    | ResponseBody::Answered { .. }
                    | ResponseBody::Changed(_)
                    | ResponseBody::ChangeTimedOut(_)
                    | ResponseBody::ChangeInterrupted
                    | ResponseBody::Blocked(_)
                    | ResponseBody::Done),
                ) => {
                    if !search.failed.contains(&Self::ANY_SERVER) {
                        self.leave_tunnel(server);
                    }
                    return Ok((reached, done));
                }
                Ok(ResponseBody::Denied(reason)) => return Err(ClientError::Denied { reason }),
                Ok(ResponseBody::Panicked(message)) => return Err(ClientError::Panicked { message }),
                Ok(ResponseBody::Refused(refusal)) => {
                    self.on_refusal(server, refusal, search).await?;
                    continue;
                }
                Ok(_) | Err(AttemptError::NoResponse) => {
                    search.attempt_timeout = search.attempt_timeout.saturating_mul(2);
                    search.outcome_unknown |=
                        !matches!(body, RequestBody::Query(_) | RequestBody::CheckStoppable { .. });
                    search.last_error = ClientError::Timeout { unknown: false };
                    if search.outcome_unknown && delivery == Delivery::AtMostOnce {
                        return Err(search.final_error());
                    }
                }
                Err(AttemptError::NotSent(error)) => {
                    search.on_not_sent(server, &error)?;
                    self.check_group_exists(server, &error, search)?;
                }
            }
            self.move_on_from(server, search);
            search.log_long_wait();
            search.pause().await;
        }
    }

    /// Fails once all servers have denied the group. An address without an id may lead to any number of further servers.
    fn check_group_exists(
        &self,
        server: NodeId,
        error: &HandshakeError,
        search: &mut LeaderSearch,
    ) -> Result<(), ClientError> {
        let HandshakeError::Refused(refusal @ HandshakeRefusal::UnknownGroup { .. }) = *error else { return Ok(()) };
        search.without_group.insert(server);
        if self.has_address_without_id() || self.servers.keys().any(|id| !search.without_group.contains(id)) {
            return Ok(());
        }
        Err(search.unless_unknown(ClientError::Rejected { server, refusal }))
    }

    fn search_order(&self) -> impl Iterator<Item = NodeId> + Clone {
        self.has_address_without_id().then_some(Self::ANY_SERVER).into_iter().chain(self.servers.keys().copied())
    }

    fn move_on_from(&mut self, server: NodeId, search: &mut LeaderSearch) {
        if server == Self::ANY_SERVER {
            // A new connection may reach another server.
            self.connections.remove(&server);
        }
        self.target = search.next_server(self.search_order());
    }

    /// Every server forwards writes, so the next request needs no tunnel.
    fn leave_tunnel(&mut self, server: NodeId) {
        if self.has_address_without_id() && self.connections.get(&server).is_some_and(|it| it.info.is_tunnel) {
            self.target = Some(Self::ANY_SERVER);
        }
    }

    async fn on_refusal(
        &mut self,
        server: NodeId,
        refusal: Refusal,
        search: &mut LeaderSearch,
    ) -> Result<(), ClientError> {
        match refusal {
            Refusal::NotLeader { leader } | Refusal::ReadTimeout { leader } => {
                if leader.is_some_and(|leader| !self.servers.contains_key(&leader)) {
                    // The status contains the addresses of members that were added later.
                    drop(self.status_before(server, search, search.deadline).await);
                }
                // The reason of a leader that rejects connections is more useful than "no leader".
                if !matches!(search.last_error, ClientError::Rejected { server, .. } if leader == Some(server)) {
                    search.last_error = ClientError::NoLeader;
                }
                if leader.is_some_and(|leader| leader != server && self.follow_hint(leader, search)) {
                    return Ok(());
                }
                self.move_on_from(server, search);
            }
            // A server that has lost its disk says nothing about the others.
            Refusal::Unavailable(Readiness::NoMember) if search.last_error == ClientError::NoLeader => {
                self.move_on_from(server, search);
            }
            Refusal::Unavailable(Readiness::CatchingUp | Readiness::NoMember) => {
                search.last_error = ClientError::Refused(refusal);
                self.move_on_from(server, search);
            }
            Refusal::Halted | Refusal::Unavailable(_) => {
                search.last_error = ClientError::NoLeader;
                self.move_on_from(server, search);
            }
            Refusal::Panicked { .. } => {
                search.last_error = ClientError::Refused(refusal);
                self.move_on_from(server, search);
            }
            Refusal::LeadershipLost | Refusal::Cancelled => search.last_error = ClientError::NoLeader,
            Refusal::Overloaded
            | Refusal::DiskFull
            | Refusal::ChangeInProgress
            | Refusal::NoCommitInTerm
            | Refusal::StatesDiffer { .. }
            | Refusal::UnknownVersions { .. }
            | Refusal::VoterUnreachable { .. } => search.last_error = ClientError::Refused(refusal),
            Refusal::TransferInProgress { target } => {
                search.last_error = ClientError::NoLeader;
                self.follow_hint(target, search);
            }
            refusal => return Err(ClientError::Refused(refusal)),
        }
        search.log_long_wait();
        search.pause().await;
        Ok(())
    }

    fn follow_hint(&mut self, leader: NodeId, search: &mut LeaderSearch) -> bool {
        let follows = self.servers.contains_key(&leader) && search.accepts_hint(leader);
        if follows {
            self.target = Some(leader);
        }
        follows
    }
}

impl LeaderSearch {
    pub(super) fn new(attempt_timeout: Duration, deadline: Instant) -> Self {
        Self {
            deadline,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            outcome_unknown: false,
            last_error: ClientError::Unreachable { reason: "no server is known, or the time is too short".into() },
            attempt_timeout,
            setup_timeout: attempt_timeout / 2,
            last_in_order: None,
            followed_hints: BTreeSet::new(),
            failed: BTreeSet::new(),
            without_group: BTreeSet::new(),
            connections: PendingConnections::default(),
            long_transfers: 0,
            started: Instant::now(),
            has_failed_to_connect: false,
            has_logged_wait: false,
        }
    }

    fn start_at(&mut self, server: NodeId) {
        self.last_in_order = self.last_in_order.or(Some(server));
    }

    fn record(&mut self, server: NodeId, has_responded: bool, deadline: Instant) {
        // Otherwise a large request that all servers refuse would be sent for minutes.
        if deadline > self.deadline && self.long_transfers < LONG_TRANSFERS_MAX {
            self.deadline = deadline;
            self.long_transfers += 1;
        }
        self.without_group.remove(&server);
        if has_responded {
            self.failed.remove(&server);
        } else {
            self.failed.insert(server);
        }
    }

    fn on_not_sent(&mut self, server: NodeId, error: &HandshakeError) -> Result<(), ClientError> {
        if let HandshakeError::Refused(refusal) | HandshakeError::Refusing(refusal) = error
            && matches!(
                refusal,
                HandshakeRefusal::WrongCluster | HandshakeRefusal::WrongVersion { .. } | HandshakeRefusal::NotCertified
            )
            && !self.outcome_unknown
        {
            return Err(ClientError::Rejected { server, refusal: *refusal });
        }
        // The deadline of the request cuts its last attempt short. That timeout must not hide why the earlier attempts failed.
        if std::mem::replace(&mut self.has_failed_to_connect, true) && self.remaining().is_zero() {
            return Ok(());
        }
        let has_reached_none = matches!(self.last_error, ClientError::Unreachable { .. });
        if let HandshakeError::Refused(refusal) = error
            && !matches!(refusal, HandshakeRefusal::NoTunnel { .. })
            && (has_reached_none || !matches!(refusal, HandshakeRefusal::UnknownGroup { .. }))
        {
            // This server runs and may be the leader, so its reason takes precedence.
            self.last_error = ClientError::Rejected { server, refusal: *refusal };
        } else if has_reached_none {
            self.last_error = ClientError::Unreachable { reason: about(server, error) };
        }
        Ok(())
    }

    fn accepts_hint(&mut self, leader: NodeId) -> bool {
        !self.failed.contains(&leader) && self.followed_hints.insert(leader)
    }

    fn next_server(&mut self, mut servers: impl Iterator<Item = NodeId> + Clone) -> Option<NodeId> {
        let next = self.last_in_order.and_then(|last| servers.clone().find(|id| *id > last));
        if next.is_none() {
            self.followed_hints.clear();
        }
        self.last_in_order = next.or_else(|| servers.next());
        self.last_in_order
    }

    /// Logs once why the request takes long.
    pub(super) fn log_long_wait(&mut self) {
        let is_due = self.started.elapsed() >= LONG_WAIT && !self.remaining().is_zero();
        if !is_due || std::mem::replace(&mut self.has_logged_wait, true) {
            return;
        }
        match &self.last_error {
            ClientError::NoLeader => info!("waiting for a leader: a majority of the servers must run and be connected"),
            ClientError::Unreachable { reason } if self.has_failed_to_connect => {
                info!("waiting for a connection to a server: {reason}")
            }
            ClientError::Unreachable { .. } | ClientError::Timeout { .. } => info!("waiting for a response"),
            error => info!("waiting: {error}"),
        }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(super) fn share_deadline(&self, servers: usize) -> Instant {
        let servers = u32::try_from(servers).unwrap_or(u32::MAX).max(1);
        let share = self.remaining().checked_div(servers).unwrap_or_default();
        Instant::now().checked_add(share).unwrap_or(self.deadline)
    }

    pub(super) async fn pause(&mut self) {
        let remaining = self.remaining();
        sleep(self.backoff.pause().min(remaining)).await;
    }

    pub(super) fn final_error(&self) -> ClientError {
        self.unless_unknown(self.last_error.clone())
    }

    /// An error concerns only the last copy of a request. An earlier one may have been applied.
    pub(super) fn unless_unknown(&self, error: ClientError) -> ClientError {
        if self.outcome_unknown { ClientError::Timeout { unknown: true } } else { error }
    }
}

const LONG_WAIT: Duration = Duration::from_secs(1);

const LONG_TRANSFERS_MAX: u32 = 3;

const PAUSE_MIN: Duration = Duration::from_millis(10);

const PAUSE_MAX: Duration = Duration::from_millis(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_time_does_not_hide_why_connections_failed() {
        let mut search = LeaderSearch::new(LONG_WAIT, Instant::now());
        search.on_not_sent(NodeId(1), &HandshakeError::Io(std::io::ErrorKind::InvalidData.into())).unwrap();
        search.on_not_sent(NodeId(2), &HandshakeError::Deadline).unwrap();
        assert!(search.final_error().to_string().contains("same authority"));
    }
}
