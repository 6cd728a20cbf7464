//! Retries a request until it reaches the leader.
//!
//! The search visits all servers in rounds, in the order of their ids. A server that was named as the leader is visited
//! out of order, but only once per round, and not if it failed last time. Outdated hints therefore cannot keep the
//! client from the actual leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raft_core::{NodeId, Refusal};
use tokio::time::sleep;

use super::{AttemptError, Client, ClientError, Delivery};
use crate::backoff::Backoff;
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};
use crate::wire::protocol::{RequestBody, ResponseBody};

pub(super) struct LeaderSearch {
    pub(super) deadline: Instant,
    backoff: Backoff,
    pub(super) outcome_unknown: bool,
    pub(super) last_error: ClientError,
    /// Doubles after each attempt without a response, because all servers may just be slow.
    pub(super) attempt_timeout: Duration,
    last_in_order: Option<NodeId>,
    followed_hints: BTreeSet<NodeId>,
    failed: BTreeSet<NodeId>,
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
            if self.servers.len() == 1 && self.servers.contains_key(&Self::ANY_SERVER) {
                // The status contains the addresses of the members.
                drop(self.status_before(Self::ANY_SERVER, search.deadline).await);
            }
            let is_over = Instant::now() >= search.deadline;
            self.target = self.target.or_else(|| self.servers.keys().next().copied());
            let Some(server) = self.target.filter(|_| !is_over) else { return Err(search.final_error()) };
            search.start_at(server);
            let body = match body {
                RequestBody::Submit(command) if server == Self::ANY_SERVER => RequestBody::Forward(command),
                body => body,
            };
            let result = self.attempt(server, body, search.attempt_timeout, search.deadline).await;
            search.record(server, result.is_ok());
            match result {
                Ok(
                    done @ (ResponseBody::Applied { .. }
                    | ResponseBody::Answered { .. }
                    | ResponseBody::ChangeBegun { .. }
                    | ResponseBody::Done),
                ) => {
                    return Ok((server, done));
                }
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
                Err(AttemptError::NotSent(error)) => search.on_not_sent(server, &error)?,
                Err(AttemptError::CheckFailed(reason)) => {
                    search.last_error = ClientError::CheckFailed { reason };
                    if !search.outcome_unknown && self.check.as_ref().is_some_and(|check| check.is_final()) {
                        return Err(search.final_error());
                    }
                }
            }
            self.target = search.next_server(&self.servers);
            search.pause().await;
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
                    drop(self.status_before(server, search.deadline).await);
                }
                // The reason of a leader that rejects connections is more useful than "no leader".
                if !matches!(search.last_error, ClientError::Rejected { server, .. } if leader == Some(server)) {
                    search.last_error = ClientError::NoLeader;
                }
                if leader.is_some_and(|leader| leader != server && self.follow_hint(leader, search)) {
                    return Ok(());
                }
                self.target = search.next_server(&self.servers);
            }
            Refusal::Halted => {
                search.last_error = ClientError::NoLeader;
                self.target = search.next_server(&self.servers);
            }
            Refusal::LeadershipLost | Refusal::Cancelled => search.last_error = ClientError::NoLeader,
            Refusal::Overloaded
            | Refusal::DiskFull
            | Refusal::ChangeInProgress
            | Refusal::NoCommitInTerm
            | Refusal::UnknownVersions { .. }
            | Refusal::VoterUnreachable { .. } => search.last_error = ClientError::Refused(refusal),
            Refusal::TransferInProgress { target } => {
                search.last_error = ClientError::NoLeader;
                self.follow_hint(target, search);
            }
            refusal => return Err(ClientError::Refused(refusal)),
        }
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
            last_in_order: None,
            followed_hints: BTreeSet::new(),
            failed: BTreeSet::new(),
        }
    }

    fn start_at(&mut self, server: NodeId) {
        self.last_in_order = self.last_in_order.or(Some(server));
    }

    fn record(&mut self, server: NodeId, has_responded: bool) {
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
        if let HandshakeError::Refused(refusal) = error {
            // This server runs and may be the leader, so its reason takes precedence.
            self.last_error = ClientError::Rejected { server, refusal: *refusal };
        } else if matches!(self.last_error, ClientError::Unreachable { .. }) {
            self.last_error = ClientError::Unreachable { reason: format!("server {server}: {error}") };
        }
        Ok(())
    }

    fn accepts_hint(&mut self, leader: NodeId) -> bool {
        !self.failed.contains(&leader) && self.followed_hints.insert(leader)
    }

    fn next_server<A>(&mut self, servers: &BTreeMap<NodeId, A>) -> Option<NodeId> {
        let next = self.last_in_order.and_then(|last| servers.keys().find(|id| **id > last));
        if next.is_none() {
            self.followed_hints.clear();
        }
        self.last_in_order = next.or_else(|| servers.keys().next()).copied();
        self.last_in_order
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

const PAUSE_MIN: Duration = Duration::from_millis(10);

const PAUSE_MAX: Duration = Duration::from_millis(200);
