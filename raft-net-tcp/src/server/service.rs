//! The hook through which an application takes part in serving the clients of a server's port.
//!
//! The TCP side treats commands and queries as bytes, and has no users. An application that needs more, such as the
//! logins and watches of the key-value store, registers a [`ClientService`] with `Tcp::extend`. Each connection gets
//! one, and `requests.rs` calls it.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Digest, LogIndex};
use raft_runtime::{Error, Inbox};

use crate::identity::CertificateOwner;

/// Serves one connection of a client, on its [client thread](crate::Inbox::spawn). See
/// [`Tcp::extend`](crate::Tcp::extend).
pub trait ClientService {
    /// Answers a [request to this one server](crate::Client::ask), which any client may send. It must change nothing.
    ///
    /// Clients can be served round-robin by `connection`, which a new token does not change, and by their
    /// [`ip`](crate::internals::AcceptedSocket::ip).
    fn respond(&self, request: &[u8], connection: u64, ip: IpAddr) -> ServiceFuture<Vec<u8>>;

    /// Turns a command of the client into the command that enters the log. It may add the client's user.
    fn command(&self, command: Vec<u8>) -> Vec<u8> {
        command
    }

    /// Answers a query of the client with a linearizable read. It may add the client's user.
    fn query(self: Rc<Self>, inbox: &Inbox, query: &[u8]) -> ServiceFuture<QueryAnswer> {
        let inbox = inbox.clone();
        let query = query.to_vec();
        Box::pin(async move { Ok(inbox.query(&query).await?) })
    }

    /// Decides whether a request of an [operator](crate::Client::operator) may run. `reads_data` is `true` if the
    /// request returns entries or a snapshot. By default, all may run.
    fn admit_operator(&self, reads_data: bool) -> ServiceFuture<()> {
        let _ = reads_data;
        Box::pin(async { Ok(()) })
    }

    /// Receives the address of the client as text for a log, before the first request. For example, it is
    /// `10.0.0.7:41234 (client 5)`, or `10.0.0.2:41234 (client 5, through server 2)` if that server relays the bytes.
    fn connected(&mut self, client: &str) {
        let _ = client;
    }

    /// Observes a request that has ended, or whose client has left. It runs for each command and query, so it must be
    /// fast.
    fn served(&self, request: ServedRequest<'_>, duration: Duration) {
        let _ = (request, duration);
    }
}

/// A request that has ended: see [`ClientService::served`]. All lengths are in bytes.
#[derive(Clone, Copy, Debug)]
pub enum ServedRequest<'a> {
    /// A command, as the client has sent it.
    Command {
        /// Its first 128 bytes.
        head: &'a [u8],
        /// Its whole length.
        length: usize,
        /// The reply of the state machine. Empty if there is none.
        reply: &'a [u8],
    },
    /// A query, as the client has sent it.
    Query {
        /// Its first 128 bytes.
        head: &'a [u8],
        /// Its whole length.
        length: usize,
        /// The reply of the state machine. Empty if there is none.
        reply: &'a [u8],
    },
    /// An operator has asked for a part of the snapshot. Each backup begins with that.
    Snapshot {
        /// The length of the response.
        length: usize,
    },
    /// An operator has read entries of the log.
    Entries {
        /// The length of the response.
        length: usize,
    },
}

/// The result of [`Inbox::query`].
pub type QueryAnswer = (LogIndex, Option<Digest>, Bytes);

/// A result of a [`ClientService`].
pub type ServiceFuture<T> = Pin<Box<dyn Future<Output = Result<T, ServiceError>>>>;

/// Why a [`ClientService`] does not serve a request.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ServiceError {
    /// This server cannot serve it now.
    #[error(transparent)]
    Server(#[from] Error),
    /// The client may not send it, and receives this reason in a [`ClientError::Denied`](crate::ClientError::Denied).
    #[error("{0}")]
    Denied(String),
}

/// The application's function that creates the service of a connection, from the owner of its certificate and its
/// token.
pub(super) struct Extension(pub(super) Box<CreateService>);

type CreateService = dyn Fn(Option<CertificateOwner>, Option<&[u8]>) -> Box<dyn ClientService> + Send + Sync;

/// The service of a server without an [`Extension`].
pub(super) struct PlainService;

impl ClientService for PlainService {
    fn respond(&self, _: &[u8], _: u64, _: IpAddr) -> ServiceFuture<Vec<u8>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

impl fmt::Debug for Extension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Extension")
    }
}
