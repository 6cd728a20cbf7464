//! Executes the requests of remote clients.
//!
//! `clients.rs` decodes a request and calls `start_request`. That checks the client's rights, turns the request into a
//! call of the group's `Inbox` (the queues into the event loop), and returns a future of the response. Every client may
//! write, query, ask for the status, present a token (the proof of a login), and send a request to the service (see
//! below). The other requests need an *operator*: a client in the role `Admin`.
//!
//! The application may give each connection a *service* (`service.rs`), which can add the user to commands and queries,
//! and deny requests of operators.
//!
//! A response that is no success tells the client what to do next. After `Refused`, the request has had no effect.
//! After `Unknown`, it may have had one, and the client continues with another server.

use std::future::ready;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use raft_core::error::{Refusal, StorageError};
use raft_core::{LogIndex, NodeId};
use raft_runtime::internals::{BackupSnapshot, ServerView};
use raft_runtime::{Error, Inbox, InitError, Rejection};
use tokio::sync::Mutex;

use super::anonymous::client_ip;
use super::handshakes::Remote;
use super::options::TcpOptions;
use super::service::{ClientService, PlainService, ServiceError};
use super::{GroupEndpoint, TcpState};
use crate::client::connection::{ClientConnection, Identity};
use crate::link::Link;
use crate::wire::handshake::{ClientIdentity, Role};
use crate::wire::protocol::{CloseReason, RequestBody, Response, ResponseBody};
use crate::wire::status::has_sound_log;

/// The response to a request that has been started.
pub(super) type PendingResponse = LocalBoxFuture<'static, Response>;

/// The sender of the requests on one connection.
pub(super) struct Requester {
    pub(super) client: ClientIdentity,
    /// Under overload, writes are served round-robin by this number (see [`Inbox::write_for`]). It is the fingerprint
    /// of the certificate, a verified id, or else random: an unverified connection may claim any client id.
    writer: u64,
    /// A random number by which the service tells connections apart.
    connection: u64,
    ip: IpAddr,
    /// The address and the id of the client, for the log.
    description: String,
    pub(super) service: Rc<dyn ClientService>,
    /// For the requests that outlive their call. This is cheaper to clone than the endpoint itself.
    endpoint: Rc<GroupEndpoint>,
    /// The snapshot of the backup that the client is reading.
    backup: Rc<Mutex<BackupSnapshot>>,
}

/// A follower's handling of a request that only the leader can execute.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnFollower {
    /// Refuse it, and name the leader. A client that can reach the leader saves a round trip per request there.
    Redirect,
    /// Pass it to the leader, for a client that cannot reach the leader itself.
    Forward,
}

impl GroupEndpoint {
    /// Creates the state for the requests of a new connection.
    pub(super) fn requester(&self, client: ClientIdentity, address: Remote) -> Requester {
        let description = match client.link {
            Link::Client(id) => format!("{address} (client {id})"),
            // A tunnel hides the client's own address, so the line must not seem to blame the other server.
            Link::Server(server) => format!("{address} (client {}, through server {server})", client.id),
        };
        let writer = match client.fingerprint {
            Some(fingerprint) if self.tcp.options.tls.is_some() => fingerprint.into(),
            // The service has verified the client, so there is no certificate of ours.
            Some(_) => client.id,
            None => rand::random(),
        };
        Requester {
            client,
            writer,
            connection: rand::random(),
            ip: client_ip(address.ip()),
            service: self.service(client, &description, None),
            description,
            endpoint: Rc::new(self.clone()),
            backup: Rc::default(),
        }
    }

    /// Starts a request, and returns its future response. Fails if the role or the certificate of the client does not
    /// allow the request; the caller then closes the connection.
    pub(super) fn start_request(
        &self,
        from: &mut Requester,
        number: u64,
        body: RequestBody<'_>,
    ) -> Result<PendingResponse, CloseReason> {
        if body.is_for_clients() {
            return self.execute(from, number, body);
        }
        if !from.client.is_admin {
            return Err(CloseReason::NotAllowed);
        }

        // The role is not enough: the service may also require a certain user. `response` is not polled before that
        // check has passed, so a denied request has no effect.
        let admitted = from.service.admit_operator(body.reads_data());
        let response = self.execute(from, number, body)?;
        Ok(Box::pin(async move {
            match admitted.await {
                Ok(()) => response.await,
                Err(error) => Response { number, body: service_error_response(error) },
            }
        }))
    }

    /// Returns the future that executes a request.
    ///
    /// A write is queued and a token is set in this call, and so in the order of their arrival. The request of an
    /// operator must do nothing until its future is polled, because `start_request` has yet to admit it.
    fn execute(
        &self,
        from: &mut Requester,
        number: u64,
        body: RequestBody<'_>,
    ) -> Result<PendingResponse, CloseReason> {
        let response = match body {
            // The requests of all clients.
            RequestBody::Submit(command) => self.start_write(from, number, command, OnFollower::Redirect)?,
            RequestBody::Forward(command) => self.start_write(from, number, command, OnFollower::Forward)?,
            RequestBody::Query(query) => self.start_query(from, number, query),
            RequestBody::Token(token) => {
                // A service is created for one token, so later requests need a new service.
                from.service = self.service(from.client, &from.description, Some(token));
                immediate(number, ResponseBody::Done)
            }
            RequestBody::Status => pending(number, report_status(self.tcp.clone(), self.inbox.clone())),
            RequestBody::Extension(request) => {
                let reply = from.service.respond(request, from.connection, from.ip);
                pending(number, async move {
                    match reply.await {
                        Ok(reply) => Ok(ResponseBody::Extension(reply.into())),
                        Err(error) => Ok(service_error_response(error)),
                    }
                })
            }

            // The requests of operators.
            RequestBody::Blocks { first, last } => self.inspect(number, move |server| read_blocks(server, first, last)),
            RequestBody::SnapshotChunk { offset } => pending(number, self.read_snapshot(from, offset)),
            RequestBody::CreateSnapshot => self.inspect(number, |server| {
                server.start_snapshot();
                ResponseBody::Done
            }),
            RequestBody::Init => pending(number, init(self.inbox.clone())),
            RequestBody::Reserved14 => immediate(number, ResponseBody::Denied("this request is not supported".into())),
            RequestBody::Scrub => pending(number, scrub(self.inbox.clone())),
            RequestBody::Change { request, timeout } => match self.redirection(OnFollower::Redirect) {
                Some(refusal) => self.refuse(number, refusal),
                None => pending(number, self.clone().change(*request, timeout)),
            },
            RequestBody::CheckAddress { id, address } => pending(number, self.check_address(id, address.into())),
            RequestBody::CheckStoppable { id } => pending(number, check_stoppable(self.inbox.clone(), id)),
        };
        Ok(response)
    }

    /// Creates the service of a connection: that of the application if it has one, or else one that changes nothing.
    fn service(&self, client: ClientIdentity, description: &str, token: Option<&[u8]>) -> Rc<dyn ClientService> {
        let Some(extension) = self.tcp.extension.get() else { return Rc::new(PlainService) };
        let mut service = extension.0(client.owner, token);
        service.connected(description);
        service.into()
    }

    /// Puts a command into the inbox, unless the client should send it to another server.
    fn start_write(
        &self,
        from: &Requester,
        number: u64,
        command: &[u8],
        on_follower: OnFollower,
    ) -> Result<PendingResponse, CloseReason> {
        if let Some(refusal) = self.redirection(on_follower) {
            return Ok(self.refuse(number, refusal));
        }

        // A command names the session of a client. Bind it to the certificate, so that no client can write in the
        // session of another one. A client that nobody has verified has no identity to check.
        let mut command = command.to_vec();
        if let Some(fingerprint) = from.client.fingerprint {
            let is_own_command = self.inbox.claim_command(&mut command, from.client.id, fingerprint);
            if !is_own_command {
                return Err(CloseReason::NotAllowed);
            }
        }

        let command = from.service.command(command);
        Ok(pending(number, self.write(from.writer, command)))
    }

    fn start_query(&self, from: &Requester, number: u64, query: &[u8]) -> PendingResponse {
        let answer = from.service.clone().query(&self.inbox, query);
        let endpoint = from.endpoint.clone();
        pending(number, async move {
            Ok(match answer.await {
                Ok((index, hash, reply)) => ResponseBody::Answered { index, hash, reply },
                Err(error) => match service_error_response(error) {
                    // This case is rare and its future is large. The box keeps it out of the future of every query.
                    ResponseBody::Refused(refusal) => {
                        ResponseBody::Refused(Box::pin(endpoint.name_successor(refusal)).await)
                    }
                    response => response,
                },
            })
        })
    }

    fn refuse(&self, number: u64, refusal: Refusal) -> PendingResponse {
        let endpoint = self.clone();
        pending(number, async move { Ok(ResponseBody::Refused(endpoint.name_successor(refusal).await)) })
    }

    /// Returns the refusal that sends the client to another server, or `None` if the request should go to the inbox.
    fn redirection(&self, on_follower: OnFollower) -> Option<Refusal> {
        // A server that is not running or has halted has no useful leader to name. Its inbox reports the real cause.
        let published = self.status.borrow();
        let status = published.as_ref()?;
        if status.fault.is_some() {
            return None;
        }

        match status.leader {
            Some(leader) if leader == self.policy.this => None,
            Some(_) if on_follower == OnFollower::Forward => None,
            leader => Some(Refusal::NotLeader { leader }),
        }
    }

    /// Queues a write at once. The future completes when it is applied.
    fn write(&self, writer: u64, command: Vec<u8>) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        self.inbox.write_for(writer, command).map(|applied| {
            let (at, reply) = applied?;
            Ok(ResponseBody::Applied { index: at.index, term: at.term, hash: at.digest, reply })
        })
    }

    /// Returns the part of a backup's snapshot that begins at byte `offset`.
    fn read_snapshot(
        &self,
        from: &Requester,
        offset: u64,
    ) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        let inbox = self.inbox.clone();
        let backup = from.backup.clone();
        let service = from.service.clone();
        async move {
            let Ok(chunk) = backup.lock().await.chunk(&inbox, offset).await? else {
                return Ok(ResponseBody::Unreadable);
            };
            // The first request may capture a state that is newer than its admission, so it's admitted again. No
            // backup then has writes that follow the revocation of its permission.
            if offset == 0
                && let Err(error) = service.admit_operator(true).await
            {
                return Ok(service_error_response(error));
            }
            Ok(ResponseBody::SnapshotChunk(chunk.map(Box::new)))
        }
    }

    /// Checks that server `id` responds at `address`, by connecting to it as an operator. A client asks for this before
    /// it adds a server, because it may be unable to reach that address itself.
    fn check_address(&self, id: NodeId, address: String) -> impl Future<Output = Result<ResponseBody, Error>> + use<> {
        let identity = self.own_identity();
        async move {
            // No overall deadline: the TCP connection and each step of the handshake have limits of their own.
            let connected = ClientConnection::connect(&address, Some(id), &identity, Duration::MAX).await;
            Ok(if connected.is_ok() { ResponseBody::Done } else { ResponseBody::Unknown })
        }
    }

    /// The identity with which this server connects to another one as an operator.
    fn own_identity(&self) -> Identity {
        let client = self.policy.this.0;
        let TcpOptions { tls, streams, .. } = self.tcp.options.clone();
        let group = self.inbox.options().group;
        Identity { cluster: self.policy.cluster, group, client, role: Role::Admin, tls, streams }
    }

    /// Responds with the result of `look`, which runs on the event loop and so must be fast.
    fn inspect(
        &self,
        number: u64,
        look: impl FnOnce(&mut dyn ServerView) -> ResponseBody + Send + 'static,
    ) -> PendingResponse {
        let inbox = self.inbox.clone();
        pending(number, async move { inbox.inspect(look).await })
    }
}

/// Wraps the future result of request `number` as its response. An error becomes a response too.
fn pending(number: u64, result: impl Future<Output = Result<ResponseBody, Error>> + 'static) -> PendingResponse {
    Box::pin(result.map(move |result| Response { number, body: result.unwrap_or_else(error_response) }))
}

/// Wraps a response that is ready now.
fn immediate(number: u64, body: ResponseBody) -> PendingResponse {
    pending(number, ready(Ok(body)))
}

fn service_error_response(error: ServiceError) -> ResponseBody {
    match error {
        ServiceError::Server(error) => error_response(error),
        ServiceError::Denied(reason) => ResponseBody::Denied(reason),
    }
}

/// Translates an error of the inbox into the response that makes the client take the right next step.
fn error_response(error: Error) -> ResponseBody {
    match error {
        // `Unknown` makes the client retry. That also recovers a lost reply, because the client's session has it.
        Error::OutcomeUnknown | Error::ReplyLost => ResponseBody::Unknown,
        Error::Blocked(obstacle) => ResponseBody::Blocked(obstacle),
        Error::NotApplied(Rejection::Panicked { message }) => ResponseBody::Panicked(message),
        Error::NotApplied(Rejection::Refused(refusal)) => ResponseBody::Refused(refusal),
        // This server has reached no leader in time, but another one may.
        Error::NotApplied(Rejection::Timeout) => ResponseBody::Refused(Refusal::NotLeader { leader: None }),
        // The other rejections, such as a running repair, have no refusal of their own.
        Error::NotApplied(_) => ResponseBody::Refused(Refusal::Halted),
        Error::Stopped(cause) => match cause.panicked_step() {
            // The server waits for an operator to skip this step.
            Some(step) => ResponseBody::Refused(Refusal::Panicked { step }),
            None => ResponseBody::Refused(Refusal::Halted),
        },
    }
}

async fn report_status(tcp: Arc<TcpState>, inbox: Inbox) -> Result<ResponseBody, Error> {
    let status = tcp.status(&inbox).await?;
    Ok(ResponseBody::Status(status.into()))
}

/// Proposes a new cluster, if all listed servers respond and are empty. The client waits for the rest.
async fn init(inbox: Inbox) -> Result<ResponseBody, Error> {
    match inbox.begin_init(None).await {
        Ok(()) => Ok(ResponseBody::Done),
        Err(InitError::Request(error)) => Err(error),
        Err(error) => Ok(ResponseBody::Denied(error.to_string())),
    }
}

/// Checks that the cluster continues without server `id`, and that the server could return.
async fn check_stoppable(inbox: Inbox, id: NodeId) -> Result<ResponseBody, Error> {
    match inbox.check_stoppable(id).await {
        Ok(()) => Ok(ResponseBody::Done),
        // A certificate has expired. `error_response` would drop that reason.
        Err(Error::NotApplied(Rejection::Invalid { what })) => Ok(ResponseBody::Denied(what)),
        Err(error) => Err(error),
    }
}

/// Begins a check of this server's files, without waiting for its result.
async fn scrub(inbox: Inbox) -> Result<ResponseBody, Error> {
    match inbox.check_storage().await {
        Ok(()) => Ok(ResponseBody::Done),
        // The storage has no check. `error_response` would drop that reason, and report a halted server.
        Err(Error::NotApplied(Rejection::Invalid { what })) => Ok(ResponseBody::Denied(what)),
        Err(error) => Err(error),
    }
}

/// Returns as many of the log entries from `first` to `last` as exist and fit into a response, with the hash of the
/// entry before them. They may be uncommitted, because the requester checks them by hash.
fn read_blocks(server: &dyn ServerView, first: LogIndex, last: LogIndex) -> ResponseBody {
    let log_end = server.storage().last_index();
    let entries = server.storage().entries(first, last.min(log_end), RESPONSE_BYTES);
    // The log of a halted server may be damaged, even if this read has succeeded.
    if !has_sound_log(server.status().fault.as_ref()) {
        return ResponseBody::Unreadable;
    }
    // A range after the end of the log is empty, whatever the storage returns for it.
    if first > log_end {
        return ResponseBody::Blocks(server.digest(first.prev()), Vec::new());
    }

    match entries {
        Ok(entries) => ResponseBody::Blocks(server.digest(first.prev()), entries),
        Err(StorageError::Compacted { first: first_in_log, .. }) => ResponseBody::Compacted(first_in_log),
        Err(_) => ResponseBody::Unreadable,
    }
}

/// The size of the entries in one response. The last entry may exceed it, but the response still fits into a frame.
const RESPONSE_BYTES: usize = 512 << 10;
