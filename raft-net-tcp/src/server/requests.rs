//! Translates the requests of clients for the inbox.

use std::future::ready;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use raft_core::error::{Refusal, StorageError};
use raft_core::replica::ClusterRequest;
use raft_core::{LogIndex, NodeId, Term};
use raft_runtime::{Error, Inbox, Rejection, ServerView};

use super::service::{ClientService, PlainService, ServiceError};
use super::{GroupEndpoint, TcpState};
use crate::client::connection::{ClientConnection, Identity};
use crate::sync::lock;
use crate::wire::handshake::{ClientIdentity, Role};
use crate::wire::protocol::{RequestBody, Response, ResponseBody};
use crate::wire::status::ServerStatus;

pub(super) type PendingResponse = LocalBoxFuture<'static, Response>;

/// The sender of the requests on one connection.
pub(super) struct Requester {
    pub(super) client: ClientIdentity,
    /// The client of [`Inbox::write_for`]. Without a certificate, a connection may claim any id.
    writer: u64,
    /// A random number.
    connection: u64,
    host: IpAddr,
    service: Box<dyn ClientService>,
}

impl GroupEndpoint {
    pub(super) fn requester(&self, client: ClientIdentity, host: IpAddr) -> Requester {
        Requester {
            client,
            writer: client.fingerprint.map_or_else(rand::random, u64::from),
            connection: rand::random(),
            host,
            service: self.service(client, None),
        }
    }

    /// Returns `None` if the role of the client does not allow this request.
    pub(super) fn start_request(
        &self,
        from: &mut Requester,
        number: u64,
        body: RequestBody<'_>,
    ) -> Option<PendingResponse> {
        if body.is_for_clients() {
            return self.execute(from, number, body);
        } else if !from.client.is_admin {
            return None;
        }
        let admitted = from.service.admit_operator(body.reads_data());
        let response = self.execute(from, number, body)?;
        Some(Box::pin(async move {
            match admitted.await {
                Ok(()) => response.await,
                Err(error) => Response { number, body: not_served(error) },
            }
        }))
    }

    /// The request of an operator does nothing until its future is polled.
    fn execute(&self, from: &mut Requester, number: u64, body: RequestBody<'_>) -> Option<PendingResponse> {
        Some(match body {
            RequestBody::Submit(command) | RequestBody::Forward(command) => match self.redirection(&body) {
                Some(refusal) => pending(number, ready(Ok(ResponseBody::Refused(refusal)))),
                None => pending(number, self.write(from.writer, self.claim(from, command)?)),
            },
            RequestBody::Query(query) => {
                let inbox = self.inbox.clone();
                let query = from.service.query(query);
                let answered = |(index, hash, reply)| ResponseBody::Answered { index, hash, reply };
                pending(number, async move { inbox.query(&query).await.map(answered) })
            }
            RequestBody::Token(token) => {
                from.service = self.service(from.client, Some(token));
                pending(number, ready(Ok(ResponseBody::Done)))
            }
            RequestBody::Status => {
                let Self { tcp, inbox, .. } = self.clone();
                pending(number, async move { Ok(ResponseBody::Status(tcp.status(&inbox).await?.into())) })
            }
            RequestBody::Extension(request) => {
                let response = from.service.respond(request, from.connection, from.host);
                pending(number, async {
                    Ok(response.await.map_or_else(not_served, |it| ResponseBody::Extension(it.into())))
                })
            }
            RequestBody::Blocks { first, last } => self.inspect(number, move |server| read_blocks(server, first, last)),
            RequestBody::SnapshotChunk { offset } => self.inspect(number, move |server| read_snapshot(server, offset)),
            RequestBody::CreateSnapshot => self.inspect(number, |server| {
                server.start_snapshot();
                ResponseBody::Done
            }),
            RequestBody::Scrub => pending(number, scrub(self.inbox.clone())),
            RequestBody::Change { ref request, timeout } => match self.redirection(&body) {
                Some(refusal) => pending(number, ready(Ok(ResponseBody::Refused(refusal)))),
                None => pending(number, self.clone().change(ClusterRequest::clone(request), timeout)),
            },
            RequestBody::CheckAddress { id, address } => pending(number, self.check_address(id, address.into())),
            RequestBody::CheckStoppable { id } => {
                let inbox = self.inbox.clone();
                pending(number, async move { inbox.check_stoppable(id).await.map(|()| ResponseBody::Done) })
            }
        })
    }

    fn service(&self, client: ClientIdentity, token: Option<&[u8]>) -> Box<dyn ClientService> {
        match self.tcp.extension.get() {
            Some(extension) => extension.0(client.owner, token),
            None => Box::new(PlainService),
        }
    }

    fn claim(&self, Requester { client, service, .. }: &Requester, command: &[u8]) -> Option<Vec<u8>> {
        let mut command = command.to_vec();
        let claim = |fingerprint| (self.tcp.options.claim_command)(&mut command, client.id, fingerprint);
        client.fingerprint.is_none_or(claim).then(|| service.command(command))
    }

    /// A client that can reach the leader saves a round trip there.
    fn redirection(&self, body: &RequestBody<'_>) -> Option<Refusal> {
        let status = self.status.borrow();
        let leader = status.as_ref().filter(|status| status.fault.is_none())?.leader;
        let accepts = leader.is_some_and(|id| id == self.policy.this || matches!(body, RequestBody::Forward(_)));
        (!accepts).then_some(Refusal::NotLeader { leader })
    }

    fn write(&self, writer: u64, command: Vec<u8>) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        self.inbox.write_for(writer, command).map(|applied| {
            let (at, reply) = applied?;
            Ok(ResponseBody::Applied { index: at.index, term: at.term, hash: at.digest, reply })
        })
    }

    async fn change(self, request: ClusterRequest, timeout: Duration) -> Result<ResponseBody, Error> {
        let start = Instant::now();
        let this = self.policy.this;
        let names_this =
            matches!(request, ClusterRequest::Remove { id } | ClusterRequest::Promote { id } if id == this);
        let result = tokio::select! {
            result = self.inbox.change(request, timeout) => result,
            () = self.leader_lost() => return Ok(ResponseBody::Unknown),
        };
        let is_complete = match result {
            // This server was removed while the request waited, so the client continues with another one.
            Err(Error::NotApplied(Rejection::Refused(Refusal::NoMember { id }))) if id == this && !names_this => {
                return Ok(ResponseBody::Refused(Refusal::NotLeader { leader: None }));
            }
            Ok(()) => true,
            Err(Error::OutcomeUnknown) => false,
            Err(error) => return Err(error),
        };
        Ok(match self.tcp.status(&self.inbox).await {
            Ok(status) if is_complete => ResponseBody::Changed(status.members),
            Ok(status) if start.elapsed() >= timeout => ResponseBody::ChangeTimedOut(status.into()),
            Ok(status) if status.fault.is_none() => ResponseBody::ChangeInterrupted,
            // This server stops, so the client continues with another one.
            _ => ResponseBody::Unknown,
        })
    }

    /// Ends once this server has had no leader for longer than an election takes. It may be cut off from a majority that has one.
    async fn leader_lost(&self) {
        let mut leaderless = 0;
        while leaderless < LEADERLESS_TIMEOUTS_MAX {
            tokio::time::sleep(self.inbox.options().election_timeout).await;
            let has_leader = self.inbox.status().borrow().as_ref().is_some_and(|status| status.leader.is_some());
            leaderless = if has_leader { 0 } else { leaderless + 1 };
        }
    }

    fn check_address(&self, id: NodeId, address: String) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        let client = self.policy.this.0.into();
        let tls = self.tcp.options.tls.clone();
        let group = self.inbox.options().group;
        let identity = Identity { cluster: self.policy.cluster, group, client, role: Role::Admin, tls };
        async move {
            let connected = ClientConnection::connect(&address, Some(id), &identity, Duration::MAX).await;
            Ok(if connected.is_ok() { ResponseBody::Done } else { ResponseBody::Unknown })
        }
    }

    fn inspect(
        &self,
        number: u64,
        look: impl FnOnce(&mut dyn ServerView) -> ResponseBody + Send + 'static,
    ) -> PendingResponse {
        let inbox = self.inbox.clone();
        pending(number, async move { inbox.inspect(look).await })
    }
}

impl TcpState {
    pub(super) async fn status(&self, inbox: &Inbox) -> Result<ServerStatus, Error> {
        let timeout = inbox.options().election_timeout;
        let look = move |server: &mut dyn ServerView| {
            let status = server.status();
            let last_terms = last_terms(server, status.first_index, status.last_index);
            (status, last_terms, server.election(timeout), server.applied_commands())
        };
        let (status, last_terms, (silence, election_timeout, votes), applied_commands) = inbox.inspect(look).await?;
        let skipped = (!status.skipped.steps.is_empty()).then(|| status.skipped.to_string());
        let peers = lock(&self.peers);
        Ok(ServerStatus {
            id: status.id,
            role: status.role,
            term: status.term,
            leader: status.leader,
            members: status.members,
            is_changing: status.is_changing,
            configuration_index: status.configuration_index,
            first_index: status.first_index,
            last_index: status.last_index,
            last_terms,
            persisted_index: status.persisted_index,
            commit_index: status.commit_index,
            last_applied: status.last_applied,
            head: status.head,
            followers: status.followers.iter().map(|(id, progress)| (*id, progress.known_match_index())).collect(),
            connected: peers.connected().collect(),
            cut: peers.cut_links.iter().copied().collect(),
            has_free_space: status.has_free_space,
            growth_refusal: status.growth_refusal,
            readiness: status.readiness,
            remarks: inbox.remarks().into_iter().chain(skipped).chain(peers.clock_remarks()).collect(),
            lineage: status.lineage,
            refused: status.refused,
            snapshot_progress: status.snapshot_progress,
            version: status.version,
            upgrade: status.upgrade,
            fault: status.fault,
            silence,
            election_timeout,
            votes,
            applied_commands,
            sent: peers.sent().collect(),
        })
    }
}

/// Returns the terms at the end of the log, oldest first, as far back as the storage can provide them.
fn last_terms(server: &dyn ServerView, first: LogIndex, last: LogIndex) -> Vec<Term> {
    let newest_first = (first.0..=last.0).rev().take(LAST_TERMS_MAX).map(LogIndex);
    let mut terms: Vec<Term> = newest_first.map_while(|index| server.storage().term(index).ok()).collect();
    terms.reverse();
    terms
}

fn pending(number: u64, result: impl Future<Output = Result<ResponseBody, Error>> + 'static) -> PendingResponse {
    Box::pin(result.map(move |result| Response { number, body: result.unwrap_or_else(failure) }))
}

fn not_served(error: ServiceError) -> ResponseBody {
    match error {
        ServiceError::Server(error) => failure(error),
        ServiceError::Denied(reason) => ResponseBody::Denied(reason),
    }
}

fn failure(error: Error) -> ResponseBody {
    ResponseBody::Refused(match error {
        // The session of a client has the lost reply, so a retry gets it.
        Error::OutcomeUnknown | Error::ReplyLost => return ResponseBody::Unknown,
        Error::Blocked(obstacle) => return ResponseBody::Blocked(obstacle),
        Error::NotApplied(Rejection::Panicked { message }) => return ResponseBody::Panicked(message),
        Error::NotApplied(Rejection::Refused(refusal)) => refusal,
        Error::NotApplied(Rejection::Timeout) => Refusal::NotLeader { leader: None },
        Error::NotApplied(_) => Refusal::Halted,
        Error::Stopped(cause) => cause.panicked_step().map_or(Refusal::Halted, |step| Refusal::Panicked { step }),
    })
}

async fn scrub(inbox: Inbox) -> Result<ResponseBody, Error> {
    match inbox.check_storage().await {
        Err(Error::NotApplied(Rejection::Invalid { what })) => Ok(ResponseBody::Denied(what)),
        result => result.map(|()| ResponseBody::Done),
    }
}

/// Blocks may be uncommitted, because the requester checks them by hash.
fn read_blocks(server: &dyn ServerView, first: LogIndex, last: LogIndex) -> ResponseBody {
    let end = server.storage().last_index();
    match server.storage().entries(first, last.min(end), RESPONSE_BYTES) {
        _ if server.status().fault.is_some() => ResponseBody::Unreadable,
        _ if first > end => ResponseBody::Blocks(server.digest(first.prev()), Vec::new()),
        Ok(entries) => ResponseBody::Blocks(server.digest(first.prev()), entries),
        Err(StorageError::Compacted { first, .. }) => ResponseBody::Compacted(first),
        Err(_) => ResponseBody::Unreadable,
    }
}

fn read_snapshot(server: &mut dyn ServerView, offset: u64) -> ResponseBody {
    server
        .snapshot_chunk(offset)
        .map_or(ResponseBody::Unreadable, |chunk| ResponseBody::SnapshotChunk(chunk.map(Box::new)))
}

/// Enough to show where the logs of two servers differ, in one row of a page.
const LAST_TERMS_MAX: usize = 16;

/// The last block may exceed this size, but the response still fits into a frame.
const RESPONSE_BYTES: usize = 512 << 10;

/// A change waits for a leader on one server for this number of election timeouts.
const LEADERLESS_TIMEOUTS_MAX: u32 = 4;
