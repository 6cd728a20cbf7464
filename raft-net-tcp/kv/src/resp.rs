//! Server for Redis clients: commands in Redis's protocol (RESP2) become replicated operations of the key-value
//! machine.
//!
//! # The path of a command
//!
//! 1. `parser.rs` splits the received bytes into commands.
//! 2. `command.rs` translates a command into operations (`SET k v` becomes a `Put`) or queries (`GET k`).
//! 3. `connection.rs` groups consecutive writes into one transaction, and consecutive reads into one query.
//! 4. This file submits the transaction to the inbox of the server, which applies it exactly once.
//! 5. `command.rs` turns the outcomes into replies.
//!
//! Clients can connect to any server, and reads are linearizable on all of them.
//!
//! # Differences from Redis
//!
//! `docs/OPERATIONS.md` lists the most important ones. In addition:
//!
//! * `GET` also returns the text of a str and up to 148 digits of an int that another client has stored, and
//!   `WRONGTYPE` for other literals. `SCAN` omits keys that are not bytes; `DBSIZE` counts them.
//! * `CAS key expected new` returns 1 if the value was `expected` and is now `new`, else 0.
//! * `SET key value GET` also stores the value if it replies with `WRONGTYPE`.
//! * In a transaction, a `CAS` that does not swap undoes everything, and `EXEC` returns null.
//! * `EXEC` fails after a `WATCH` that has failed. It does not notice that a watched key was created and deleted again, unless
//!   this connection has read the key in between.
//! * There are no databases, expiration, users, or types other than strings.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use raft_core::session::DIRECT_PREFIX;
use raft_core::{Bytes, Refusal, codec};
use raft_kv::{
    KvReply, Operation, OperationOutcome, Query, QueryReply, SingleOperation, SingleOutcome, SingleQuery, SingleReply,
};
use raft_net_tcp::{ConnectionLimits, Error, Inbox, Rejection, ServerError, Tcp, TcpError};
use serde::Serialize;
use tracing::info;

mod command;
mod command_table;
mod connection;
mod cursors;
mod glob;
mod inline;
mod open_connections;
pub(crate) mod parser;
mod read_ahead;
mod reply_buffer;
mod server_commands;
mod transaction;

use command::OneOrMore;
use connection::RedisConnection;
use cursors::ScanCursors;
use open_connections::OpenConnections;
use server_commands::ServerInfo;

struct RedisServer {
    limits: ConnectionLimits,
    inbox: Inbox,
    password: Option<Arc<str>>,
    cursors: RefCell<ScanCursors>,
    open: OpenConnections,
}

struct WriteError {
    /// For the client.
    reply: String,
    /// Whether the write was refused because a disk or the quota is full.
    lacks_space: bool,
}

/// Serves Redis clients on `address`, for the server with this inbox, whose state machine must be a
/// [`KvMachine`](raft_kv::KvMachine). The port has the protections of [`Tcp::listen`]. Clients must send
/// `password` with `AUTH`, and can then read and write all keys.
///
/// # Errors
/// The address is in use, or [exposed](raft_net_tcp::TcpOptions::check_exposure). A password does not replace TLS.
pub fn serve_redis(tcp: &Tcp, inbox: &Inbox, address: SocketAddr, password: Option<&str>) -> Result<(), TcpError> {
    let (limits, server, password) = (tcp.limits(), inbox.clone(), password.map(Arc::from));
    tcp.listen(inbox, address, move || {
        let (cursors, open) = (RefCell::new(ScanCursors::new(rand::random())), OpenConnections::default());
        let (server, last_id) = (Rc::new(RedisServer { limits, inbox: server, password, cursors, open }), Cell::new(0));
        move |socket| {
            last_id.update(|id| id + 1);
            RedisConnection::new(server.clone(), socket, last_id.get()).admit()
        }
    })?;
    info!("listens on {address} for Redis clients");
    Ok(())
}

impl RedisServer {
    async fn info(&self) -> Result<ServerInfo, String> {
        let status = self.inbox.inspect(|server| server.status()).await.map_err(error_reply)?;
        let size = self.inbox.query_local(&Query::Size.encode()).await.map(|size| QueryReply::decode(&size));
        let keys = if let Ok(Ok(QueryReply::Size { keys, .. })) = size { keys } else { 0 };
        Ok(ServerInfo { status, keys, clients: self.open.len() })
    }

    async fn write(&self, operations: OneOrMore<&SingleOperation>) -> Result<Vec<SingleOutcome>, WriteError> {
        let operation = match &operations[..] {
            [one] => BorrowedOperation::Single(one),
            operations => BorrowedOperation::Transaction(Operation::Transaction { operations }),
        };
        let bytes = operations.iter().map(|operation| operation.bytes().saturating_add(OPERATION_BYTES)).sum();
        self.apply(&operation, bytes).await.map(OperationOutcome::into_singles)
    }

    /// `bytes` estimates the size of the operation.
    async fn apply(&self, operation: &impl Serialize, bytes: usize) -> Result<OperationOutcome, WriteError> {
        let mut command = Vec::with_capacity(bytes);
        command.extend_from_slice(DIRECT_PREFIX);
        codec::encode_into(operation, &mut command);
        let (_, reply) = self.inbox.write(command).await?;
        match KvReply::decode(&reply) {
            Ok(KvReply::Done { outcome, .. }) => Ok(outcome),
            Ok(KvReply::Malformed { what }) => Err(WriteError { reply: format!("ERR {what}"), lacks_space: false }),
            _ => Err(Error::ReplyLost.into()),
        }
    }

    /// A transaction that only reads is a query, so that it does not enter the log (fault P6).
    async fn execute(&self, operations: Vec<SingleOperation>, bytes: usize) -> Result<OperationOutcome, String> {
        let Some(queries) = transaction::only_queries(&operations) else {
            let operation: Operation = Operation::Transaction { operations };
            return self.apply(&operation, bytes).await.map_err(|error| error.reply);
        };
        let replies = if queries.is_empty() { Vec::new() } else { self.read(queries).await? };
        Ok(transaction::outcome_of_reads(&operations, replies))
    }

    /// Returns at least one reply, and as many more as fit into a response. All are from the same state.
    async fn read(&self, queries: OneOrMore<&SingleQuery>) -> Result<Vec<SingleReply>, String> {
        let query = codec::encode(&Query::Several { queries: &queries[..] });
        let (.., reply) = self.inbox.query(&query).await.map_err(error_reply)?;
        match QueryReply::decode(&reply) {
            Ok(QueryReply::Several { replies }) if !replies.is_empty() => Ok(replies),
            Ok(QueryReply::Malformed { what }) => Err(format!("ERR {what}")),
            _ => Err(command::UNEXPECTED_REPLY.into()),
        }
    }
}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        let lacks_space =
            matches!(error, Error::NotApplied(Rejection::Refused(Refusal::DiskFull | Refusal::QuotaExceeded { .. })));
        Self { reply: error_reply(error), lacks_space }
    }
}

/// The first word is a code that clients act on, see `docs/OPERATIONS.md`.
fn error_reply(error: Error) -> String {
    match error {
        Error::OutcomeUnknown | Error::ReplyLost => format!("UNKNOWN {error}"),
        Error::NotApplied(Rejection::Refused(Refusal::QuotaExceeded { .. })) => format!("OOM {error}"),
        Error::NotApplied(
            Rejection::Refused(Refusal::TooLarge { .. } | Refusal::TooMuchWork | Refusal::Undecodable)
            | Rejection::Panicked { .. },
        )
        | Error::Stopped(ServerError::Halted(_)) => format!("ERR {error}"),
        error => format!("TRYAGAIN {error}"),
    }
}

/// The encoding of an operation needs about this many bytes besides its key and its value.
const OPERATION_BYTES: usize = 48;

/// Has the encoding of an [`Operation`].
#[derive(Serialize)]
#[serde(untagged)]
enum BorrowedOperation<'a> {
    Single(&'a SingleOperation),
    Transaction(Operation<Bytes, &'a [&'a SingleOperation]>),
}
