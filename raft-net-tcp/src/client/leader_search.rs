//! Retries a request until it reaches the leader.
//!
//! `client.rs` and `members.rs` call `send_with_retries` for each request that is not meant for one particular server.
//! A `LeaderSearch` holds the state of that one request.
//!
//! The search tries all servers in *rounds*, in the order of their ids. A follower that refuses a request usually names
//! the leader. The search follows such a *hint* out of order, but only once per round and server, and not if that
//! server failed last time. Outdated hints therefore cannot keep the client from the actual leader.
//!
//! If the time runs out, each server may have failed for another reason, and the caller gets only one error. Many
//! branches here only choose the most useful one. An unknown outcome always takes precedence, because the caller must
//! not take a command for failed that may have been applied.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::status::Readiness;
use tokio::time::sleep;
use tracing::info;

use super::attempt::AttemptError;
use super::dropped::RunningRequest;
use super::error::about;
use super::routes::{Need, PendingConnections};
use super::{Client, ClientError, Delivery};
use crate::time::Backoff;
use crate::wire::handshake::{HandshakeError, HandshakeRefusal};
use crate::wire::protocol::{RequestBody, ResponseBody};

/// The state of one request across all its attempts.
pub(super) struct LeaderSearch {
    pub(super) deadline: Instant,
    backoff: Backoff,
    /// Whether a copy of the request may have taken effect without a response. It is never reset.
    pub(super) outcome_unknown: bool,
    /// The error to report if the time runs out. It is `Unreachable` until a server has been reached.
    pub(super) last_error: ClientError,
    /// The time that an attempt may pass without progress. It doubles after each attempt without a response, because
    /// all servers may just be slow.
    pub(super) attempt_timeout: Duration,
    /// The same for the requests that set up a new connection.
    pub(super) setup_timeout: Duration,
    /// The position in the current round. Following a hint does not change it.
    last_in_order: Option<NodeId>,
    /// The servers that were tried because of a hint in the current round.
    followed_hints: BTreeSet<NodeId>,
    /// The servers that did not respond at their last attempt.
    failed: BTreeSet<NodeId>,
    /// The servers that did not have the group at their last attempt.
    without_group: BTreeSet<NodeId>,
    /// The servers without a leader that were asked for their status.
    asked_for_members: BTreeSet<NodeId>,
    pub(super) connections: PendingConnections,
    /// The server of the attempt in progress, and the time at which that began.
    pub(super) running_attempt: Option<(NodeId, Instant)>,
    /// The number of attempts whose transfer has postponed the deadline.
    long_transfers: u32,
    started: Instant,
    has_failed_to_connect: bool,
    /// Whether a server has already failed to respond.
    has_moved_on: bool,
    has_logged_wait: bool,
}

impl Client {
    /// Sends a request to one server after another, until one executes it, an error is final, or the time runs out.
    /// Returns the server that has executed it, and its response.
    ///
    /// An error may concern only the last copy of the request, so pass it through [`LeaderSearch::unless_unknown`].
    pub(super) async fn send_with_retries(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<(NodeId, ResponseBody), ClientError> {
        let request = RunningRequest::begin(self, search);
        let result = request.client.try_servers(body, delivery, request.search).await;
        request.finish();
        result
    }

    /// The loop of [`send_with_retries`](Self::send_with_retries).
    async fn try_servers(
        &mut self,
        body: RequestBody<'_>,
        delivery: Delivery,
        search: &mut LeaderSearch,
    ) -> Result<(NodeId, ResponseBody), ClientError> {
        loop {
            let now = Instant::now();
            self.target = self.target.or_else(|| self.search_order().next());
            // There is no target only if the client has neither a server nor an address.
            let Some(server) = self.target else { return Err(search.final_error()) };
            if now >= search.deadline {
                return Err(search.final_error());
            }
            search.begin_attempt(server, now);
            let had_denied_group = search.without_group.contains(&server);

            // A client with an address without an id may not reach the leader directly. It asks a follower to forward
            // the command, instead of naming the leader.
            let copy = match body {
                RequestBody::Submit(command) if self.has_address_without_id() => RequestBody::Forward(command),
                _ => body.clone(),
            };
            let mut deadline = search.deadline;
            let result =
                self.attempt(server, copy, Need::AnyServer, search.attempt_timeout, search, &mut deadline).await;
            search.note_attempt(server, result.is_ok(), deadline);
            if result.is_ok() {
                self.silences.end(server);
            } else {
                self.record_silence(server, now);
            }
            let reached = result.as_ref().map_or(server, |(reached, _)| *reached);
            match result.map(|(_, response)| response) {
                // The caller interprets a change that is not complete.
                Ok(done) if is_executed(&done) => {
                    // If the address without an id has just failed, the next request stays with the server that works.
                    if !search.failed.contains(&Self::ANY_SERVER) {
                        self.leave_tunnel(server);
                    }
                    return Ok((reached, done));
                }
                // Another server would give the same result.
                Ok(ResponseBody::Denied(reason)) => return Err(ClientError::Denied { reason }),
                Ok(ResponseBody::Panicked(message)) => return Err(ClientError::Panicked { message }),
                Ok(ResponseBody::Refused(refusal)) => {
                    self.on_refusal(server, refusal, search).await?;
                    continue;
                }
                // There is no response, or one such as `Unknown` that has no result. The request may have taken effect,
                // unless it only reads.
                Ok(_) | Err(AttemptError::NoResponse) => {
                    search.attempt_timeout = search.attempt_timeout.saturating_mul(2);
                    let is_read_only = matches!(
                        body,
                        RequestBody::Query(_) | RequestBody::CheckStoppable { .. } | RequestBody::Status
                    );
                    search.outcome_unknown |= !is_read_only;
                    search.last_error = ClientError::Timeout { unknown: false };
                    if search.outcome_unknown && delivery == Delivery::AtMostOnce {
                        return Err(search.final_error());
                    }
                }
                Err(AttemptError::NotSent(error)) => {
                    search.on_not_sent(server, &error)?;
                    self.check_group_exists(server, &body, &error, search)?;
                }
            }

            self.move_on_from(server, search);
            search.log_long_wait();
            // The first server may have been the leader. If it has stopped, the others are already electing a new one.
            // And many hosts may lack the group, so pausing after each of them could use up the time.
            let is_new_denial = !had_denied_group && search.without_group.contains(&server);
            if !is_new_denial && std::mem::replace(&mut search.has_moved_on, true) {
                search.pause().await;
            }
        }
    }

    /// Fails once all servers have denied that they have the group, so that a wrong id is reported before the deadline.
    /// A request for a status needs no particular server, so the first denial is its result.
    fn check_group_exists(
        &self,
        server: NodeId,
        body: &RequestBody<'_>,
        error: &HandshakeError,
        search: &mut LeaderSearch,
    ) -> Result<(), ClientError> {
        let HandshakeError::Refused(refusal) = *error else { return Ok(()) };
        if refusal.is_about_group() && *body == RequestBody::Status {
            return Err(ClientError::Rejected { server, refusal });
        } else if !matches!(refusal, HandshakeRefusal::UnknownGroup { .. }) {
            return Ok(());
        }
        search.without_group.insert(server);

        // An address without an id may lead to any number of further servers.
        let another_may_have_it =
            self.has_address_without_id() || self.servers.keys().any(|id| !search.without_group.contains(id));
        if another_may_have_it {
            return Ok(());
        }
        Err(search.unless_unknown(ClientError::Rejected { server, refusal }))
    }

    /// Returns the servers of a round in ascending order. `ANY_SERVER` has the id 0, so it comes first.
    pub(super) fn search_order(&self) -> impl Iterator<Item = NodeId> + Clone {
        let any_server = if self.has_address_without_id() { Some(Self::ANY_SERVER) } else { None };
        any_server.into_iter().chain(self.servers.keys().copied())
    }

    /// Makes the next server of the round the target, after `server` was of no use.
    fn move_on_from(&mut self, server: NodeId, search: &mut LeaderSearch) {
        if server == Self::ANY_SERVER {
            // A new connection may reach another server.
            self.connections.remove(&server);
        }
        self.target = search.next_server(self.search_order());
    }

    /// Makes the address without an id the target again, if `server` was reached through a tunnel. Every server
    /// forwards writes, so the next request needs no tunnel.
    fn leave_tunnel(&mut self, server: NodeId) {
        if self.has_address_without_id() && self.connections.get(&server).is_some_and(|it| it.info.is_tunnel) {
            self.target = Some(Self::ANY_SERVER);
        }
    }

    /// Chooses the target of the next attempt after `server` has refused the request, and pauses unless it follows a
    /// hint to the leader. Fails if a retry would not help.
    async fn on_refusal(
        &mut self,
        server: NodeId,
        refusal: Refusal,
        search: &mut LeaderSearch,
    ) -> Result<(), ClientError> {
        self.look_for_members(server, refusal, search).await;
        match refusal {
            // The server is not the leader, but may name it.
            Refusal::NotLeader { leader } | Refusal::ReadTimeout { leader } => {
                search.connections.set_leader(leader);

                // The reason of a leader that rejects connections is more useful than "no leader".
                let leader_rejects_us =
                    matches!(search.last_error, ClientError::Rejected { server, .. } if leader == Some(server));
                if !leader_rejects_us {
                    search.last_error = ClientError::NoLeader;
                }

                if let Some(leader) = leader
                    // A server names itself if it has won an election while the request waited.
                    && (leader != server || matches!(refusal, Refusal::NotLeader { .. }))
                {
                    let is_followed = self.follow_hint(leader, search);
                    if is_followed {
                        return Ok(());
                    }
                }
                self.move_on_from(server, search);
            }
            // In the next four cases, this server cannot serve requests, but another one may. They differ in the error.
            //
            // A server that has lost its disk has no information about the others, so an earlier "no leader" stays.
            Refusal::Unavailable(Readiness::NoMember) if search.last_error == ClientError::NoLeader => {
                self.move_on_from(server, search);
            }
            // The cluster may well have a leader, so "no leader" would mislead.
            Refusal::Unavailable(Readiness::CatchingUp | Readiness::NoMember) => {
                search.last_error = ClientError::Refused(refusal);
                self.move_on_from(server, search);
            }
            Refusal::Halted | Refusal::Unavailable(_) => {
                search.last_error = ClientError::NoLeader;
                self.move_on_from(server, search);
            }
            // This refusal names the step that an operator must skip.
            Refusal::Panicked { .. } => {
                search.last_error = ClientError::Refused(refusal);
                self.move_on_from(server, search);
            }
            // The same server is asked again. It may have a new leader by then, or else refuses with `NotLeader`.
            Refusal::LeadershipLost | Refusal::Cancelled => search.last_error = ClientError::NoLeader,
            // These conditions can pass, so the same server is asked again after a pause.
            Refusal::Overloaded
            | Refusal::DiskFull
            | Refusal::ChangeInProgress
            | Refusal::NoCommitInTerm
            | Refusal::StatesDiffer { .. }
            | Refusal::UnknownVersions { .. }
            | Refusal::UnknownState { .. }
            | Refusal::VoterUnreachable { .. } => search.last_error = ClientError::Refused(refusal),
            // `target` is about to lead. The pause below gives it time for its election.
            Refusal::TransferInProgress { target } => {
                search.last_error = ClientError::NoLeader;
                self.follow_hint(target, search);
            }
            // All other refusals are final, such as that of a command that is too large.
            refusal => return Err(ClientError::Refused(refusal)),
        }

        search.log_long_wait();
        search.pause().await;
        Ok(())
    }

    /// Asks `server` for its status if the leader may be a member that this client doesn't know. A removed server names
    /// no leader, but has the members that have replaced it.
    async fn look_for_members(&mut self, server: NodeId, refusal: Refusal, search: &mut LeaderSearch) {
        let leader = match refusal {
            Refusal::NotLeader { leader } | Refusal::ReadTimeout { leader } => leader,
            Refusal::Unavailable(Readiness::NoMember) => None,
            _ => return,
        };
        let is_due = match leader {
            Some(leader) => !self.servers.contains_key(&leader),
            // All clients wait during an election, so each asks only once.
            None => search.asked_for_members.insert(server),
        };
        if is_due {
            drop(self.status_before(server, search, search.deadline).await);
        }
    }

    /// Makes `leader` the target, if it is a known server and the search accepts the hint. Returns whether it did.
    fn follow_hint(&mut self, leader: NodeId, search: &mut LeaderSearch) -> bool {
        if !self.servers.contains_key(&leader) || !search.accepts_hint(leader) {
            return false;
        }
        search.followed_hints.insert(leader);
        self.target = Some(leader);
        true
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
            asked_for_members: BTreeSet::new(),
            connections: PendingConnections::default(),
            running_attempt: None,
            long_transfers: 0,
            started: Instant::now(),
            has_failed_to_connect: false,
            has_moved_on: false,
            has_logged_wait: false,
        }
    }

    /// Notes the beginning of an attempt. The first round begins at the server of the first attempt.
    fn begin_attempt(&mut self, server: NodeId, now: Instant) {
        self.running_attempt = Some((server, now));
        self.last_in_order = self.last_in_order.or(Some(server));
    }

    /// Notes the end of an attempt on `server`. `deadline` is later than that of the search if the attempt has spent
    /// time on a transfer.
    fn note_attempt(&mut self, server: NodeId, has_responded: bool, deadline: Instant) {
        self.running_attempt = None;
        // Without the limit, a large request that all servers refuse would be sent for minutes.
        if deadline > self.deadline && self.long_transfers < LONG_TRANSFERS_MAX {
            self.deadline = deadline;
            self.long_transfers += 1;
        }

        // If the server has denied the group again, `check_group_exists` adds it back.
        self.without_group.remove(&server);
        if has_responded {
            self.failed.remove(&server);
        } else {
            self.failed.insert(server);
        }
    }

    /// Handles a failure to connect to `server`: updates `last_error`, or fails if the client is misconfigured.
    fn on_not_sent(&mut self, server: NodeId, error: &HandshakeError) -> Result<(), ClientError> {
        // A retry does not correct a wrong cluster, version, certificate or user. But if an earlier copy may have
        // taken effect, the search continues, because another server may still give the result.
        if let HandshakeError::Refused(refusal) | HandshakeError::Refusing(refusal) = error
            && matches!(
                refusal,
                HandshakeRefusal::WrongCluster
                    | HandshakeRefusal::WrongVersion { .. }
                    | HandshakeRefusal::NotCertified
                    | HandshakeRefusal::OtherUser
            )
            && !self.outcome_unknown
        {
            return Err(ClientError::Rejected { server, refusal: *refusal });
        }

        // The deadline of the request cuts its last attempt short. That timeout must not hide why the earlier attempts
        // failed.
        let has_failed_before = self.has_failed_to_connect;
        self.has_failed_to_connect = true;
        if has_failed_before && self.remaining().is_zero() {
            return Ok(());
        }

        // A server that refuses the connection runs and may be the leader, so its reason takes precedence. There are
        // two exceptions. `NoTunnel` comes from another server, and means that this one was not reached. And a server
        // without the group is not its leader, so that reason counts only while there is no better one.
        let has_reached_none = matches!(self.last_error, ClientError::Unreachable { .. });
        if let HandshakeError::Refused(refusal) = error
            && !matches!(refusal, HandshakeRefusal::NoTunnel { .. })
            && (has_reached_none || !matches!(refusal, HandshakeRefusal::UnknownGroup { .. }))
        {
            self.last_error = ClientError::Rejected { server, refusal: *refusal };
        } else if has_reached_none {
            self.last_error = ClientError::Unreachable { reason: about(server, error) };
        }
        Ok(())
    }

    /// Returns whether `leader` may be tried out of order. Followers keep naming a dead leader until the election, and
    /// two outdated servers may name each other.
    fn accepts_hint(&self, leader: NodeId) -> bool {
        !self.failed.contains(&leader) && !self.followed_hints.contains(&leader)
    }

    /// Advances the round to the next of `servers`, which are in ascending order. After the last one, a new round
    /// begins, in which all hints may be followed again.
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
        if !is_due || self.has_logged_wait {
            return;
        }
        self.has_logged_wait = true;
        match &self.last_error {
            ClientError::NoLeader => info!("waiting for a leader: a majority of the servers must run and be connected"),
            ClientError::Unreachable { reason } if self.has_failed_to_connect => {
                info!("waiting for a connection to a server: {reason}")
            }
            // No connection has failed, so an `Unreachable` is still the initial value, and its reason would mislead.
            ClientError::Unreachable { .. } | ClientError::Timeout { .. } => info!("waiting for a response"),
            error => info!("waiting: {error}"),
        }
    }

    pub(super) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the deadline for the next of `servers` servers, if each gets an equal share of the remaining time.
    pub(super) fn share_deadline(&self, servers: usize) -> Instant {
        let servers = u32::try_from(servers).unwrap_or(u32::MAX).max(1);
        let share = self.remaining().checked_div(servers).unwrap_or_default();
        Instant::now().checked_add(share).unwrap_or(self.deadline)
    }

    /// Waits before the next attempt, with exponential backoff and jitter, but not beyond the deadline.
    pub(super) async fn pause(&mut self) {
        let remaining = self.remaining();
        sleep(self.backoff.pause().min(remaining)).await;
    }

    /// Returns the error of a request that is given up.
    pub(super) fn final_error(&self) -> ClientError {
        self.unless_unknown(self.last_error.clone())
    }

    /// Returns `error`, or an unknown outcome if an earlier copy of the request may have been applied. An error
    /// concerns only the last copy.
    pub(super) fn unless_unknown(&self, error: ClientError) -> ClientError {
        if self.outcome_unknown { ClientError::Timeout { unknown: true } } else { error }
    }
}

/// Whether this response ends the search, because its server has executed the request.
const fn is_executed(response: &ResponseBody) -> bool {
    matches!(
        response,
        ResponseBody::Applied { .. }
            | ResponseBody::Answered { .. }
            | ResponseBody::Changed(_)
            | ResponseBody::ChangeTimedOut(_)
            | ResponseBody::ChangeInterrupted
            | ResponseBody::Blocked(_)
            | ResponseBody::Status(_)
            | ResponseBody::Done
    )
}

/// A request logs its reason for waiting after this time. With the default timeouts, a normal election ends sooner.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// The number of attempts whose transfer may postpone the deadline of a request. One is not enough, because a follower
/// receives a whole command before it names the leader, and the leader may change.
const LONG_TRANSFERS_MAX: u32 = 3;

/// The first pause. It is short, because the next server often succeeds.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The longest pause. A longer one would notice a new leader later, and a shorter one would burden the servers during
/// an election.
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
