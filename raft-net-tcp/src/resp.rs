//! Server for Redis clients: commands in Redis's protocol (RESP2) become replicated operations of the key-value
//! machine.
//!
//! # The path of a command
//!
//! 1. `parser.rs` splits the received bytes into commands.
//! 2. `command.rs` translates a command into operations (`SET k v` becomes a `Put`) or queries (`GET k`).
//! 3. `connection.rs` groups consecutive writes into one transaction, and consecutive reads into one query.
//! 4. `local_client.rs` adds a session and a number to the transaction, and submits it.
//! 5. `command.rs` turns the outcomes into replies.
//!
//! Clients can connect to any server, and reads are linearizable on all of them.
//!
//! # Differences from Redis
//!
//! `docs/OPERATIONS.md` lists the most important ones. In addition:
//!
//! * `GET` also returns the text of a str and the digits of an int that another client has stored, and `WRONGTYPE` for
//!   other literals. `SCAN` omits keys that are not bytes; `DBSIZE` counts them.
//! * `CAS key expected new` returns 1 if the value was `expected` and is now `new`, else 0.
//! * `SET key value GET` also stores the value if it replies with `WRONGTYPE`.
//! * In a transaction, a `CAS` that does not swap undoes everything, and `EXEC` returns null.
//! * `EXEC` fails after a `WATCH` that has failed. It does not notice that a watched key was created and deleted again, unless
//!   this connection has read the key in between.
//! * There are no databases, expiration, users, or types other than strings.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use raft_core::{Bytes, StateMachine, Storage};
use raft_kv::{
    KvMachine, Operation, OperationOutcome, Query, QueryReply, SingleOperation, SingleOutcome, SingleQuery,
    SingleReply, codec,
};
use serde::Serialize;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::client::{Delivery, RequestError, deadline_after};
use crate::connecting::{ACCEPT_PAUSE, accept};
use crate::hub::LocalRequest;
use crate::local_client::{LocalClient, REQUEST_TIMEOUT};
use crate::notice::Notice;
use crate::server::{BindError, Server, listen};
use crate::tls;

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

struct RedisServer<S, M> {
    local: Rc<LocalClient<S, M>>,
    cursors: RefCell<ScanCursors>,
    open: OpenConnections,
}

impl<S: Storage + 'static> Server<S, KvMachine> {
    /// Also serves Redis clients, on the given address. [`ServerConfig`](crate::ServerConfig) says whether they need a
    /// certificate or a password. Every client can read and write all keys.
    ///
    /// # Errors
    /// The address is in use, or [exposed](crate::ServerConfig::check_exposure). A password does not replace TLS.
    pub fn with_redis(mut self, address: SocketAddr) -> Result<Self, BindError> {
        self.hub.config.check_exposure(address)?;
        let listener = listen(address)?;
        listener.set_nonblocking(true).map_err(|source| BindError::Listen { address, source })?;
        self.services.push(Box::new(|local| Ok(spawn_local(serve(local, TcpListener::from_std(listener)?)))));
        Ok(self)
    }
}

async fn serve<S: Storage + 'static, M: StateMachine + 'static>(local: Rc<LocalClient<S, M>>, listener: TcpListener) {
    let hub = local.hub.clone();
    let server = Rc::new(RedisServer {
        local,
        cursors: RefCell::new(ScanCursors::new(rand::random())),
        open: OpenConnections::default(),
    });
    let mut last_id = 0_u64;
    let handshake = |socket, from| {
        last_id = last_id.saturating_add(1);
        server.clone().accept_client(socket, from, last_id)
    };
    accept(hub, listener, HANDSHAKES_MAX, handshake).await;
}

impl<S: Storage + 'static, M: StateMachine + 'static> RedisServer<S, M> {
    async fn accept_client(self: Rc<Self>, socket: TcpStream, from: SocketAddr, id: u64) {
        let hub = &self.local.hub;
        let (limits, tls) = (hub.borrow().config.connections, hub.borrow().config.tls.clone());
        let accepted = timeout(limits.handshake_deadline, tls::accept(tls.as_ref(), socket)).await;
        let mut socket = match accepted.map_err(io::Error::from).flatten() {
            Ok((socket, _)) => socket,
            Err(error) => return hub.borrow_mut().notice(Notice::Refused { from, reason: error.to_string() }),
        };
        if !self.open.make_room(limits.redis_clients_max, Instant::now()) {
            let refusal = b"-ERR max number of clients reached\r\n";
            drop(timeout(ACCEPT_PAUSE, socket.write_all(refusal)).await);
            return;
        }
        let alarm = hub.borrow().alarm.clone();
        let task = alarm.spawn(RedisConnection::new(self.clone(), socket, id).serve());
        self.open.set_task(id, task.abort_handle());
    }
}

/// Redis clients often reconnect all at once.
const HANDSHAKES_MAX: usize = 512;

impl<S: Storage, M: StateMachine> RedisServer<S, M> {
    fn info(&self) -> ServerInfo {
        let mut hub = self.local.hub.borrow_mut();
        let size = QueryReply::decode(&hub.replica.machine().query(&Query::Size.encode()));
        let keys = if let Ok(QueryReply::Size { keys, .. }) = size { keys } else { 0 };
        ServerInfo { status: hub.status(), keys, clients: self.open.len() }
    }

    async fn write(&self, operations: OneOrMore<&SingleOperation>) -> Result<Vec<SingleOutcome>, RequestError> {
        let operation = match &operations[..] {
            [one] => BorrowedOperation::Single(one),
            operations => BorrowedOperation::Transaction(Operation::Transaction { operations }),
        };
        self.local.write(&operation).await.map(OperationOutcome::into_singles)
    }

    /// Returns at least one reply, and as many more as fit into a response. All are from the same state.
    async fn read(&self, queries: OneOrMore<&SingleQuery>) -> Result<Vec<SingleReply>, RequestError> {
        let query = codec::encode(&Query::Several { queries: &queries[..] });
        let deadline = deadline_after(REQUEST_TIMEOUT);
        let (reply, _) = self.local.request(LocalRequest::Query(&query), Delivery::AtLeastOnce, deadline).await?;
        match QueryReply::decode(&reply).map_err(|_| RequestError::UnexpectedReply)? {
            QueryReply::Several { replies } if !replies.is_empty() => Ok(replies),
            QueryReply::Malformed { what } => Err(RequestError::Malformed { what: what.into_owned() }),
            _ => Err(RequestError::UnexpectedReply),
        }
    }
}

/// Has the encoding of an [`Operation`].
#[derive(Serialize)]
#[serde(untagged)]
enum BorrowedOperation<'a> {
    Single(&'a SingleOperation),
    Transaction(Operation<Bytes, &'a [&'a SingleOperation]>),
}
