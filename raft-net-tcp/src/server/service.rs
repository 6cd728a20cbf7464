//! The part of a server's port that depends on its state machine.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;

use raft_runtime::Error;

use crate::identity::CertificateOwner;

/// Serves one connection of a client, on the [client thread](crate::Inbox::spawn). See [`Tcp::extend`](crate::Tcp::extend).
pub trait ClientService {
    /// Answers a [request to this one server](crate::Client::ask), which any client may send. It must change nothing.
    ///
    /// Clients can be served round-robin by `connection`, which a new token does not change, and by their [`host`](crate::AcceptedSocket::host).
    fn respond(&self, request: &[u8], connection: u64, host: IpAddr) -> ServiceFuture<Vec<u8>>;

    /// Returns the command that enters the log for that of the client. It may add the client's user.
    fn command(&self, command: Vec<u8>) -> Vec<u8> {
        command
    }

    /// The same for a query.
    fn query(&self, query: &[u8]) -> Vec<u8> {
        query.to_vec()
    }

    /// Admits a request of an [operator](crate::Client::operator). It `reads_data` if it returns entries or a snapshot.
    fn admit_operator(&self, reads_data: bool) -> ServiceFuture<()> {
        let _ = reads_data;
        Box::pin(async { Ok(()) })
    }
}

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
