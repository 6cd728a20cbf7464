//! Runs our protocol on byte streams that a service supplies, in place of our own TCP connections.
//!
//! A stream only replaces the socket. TLS, the handshake and everything after it are the same as with TCP. The one
//! difference is who vouches for the other side: without our TLS, the service has to.

use std::net::SocketAddr;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raft_core::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::error::TcpError;
use crate::identity::CertificateOwner;
use crate::tls::Socket;

/// Lets a server or a client use your service's own connections, such as gRPC calls, WebSockets or Unix sockets.
///
/// Put it in [`TcpOptions::streams`](crate::TcpOptions::streams) or
/// [`ClientOptions::streams`](crate::ClientOptions::streams). Addresses are then strings that only your function
/// interprets, and the server opens no port. Instead, your listener passes each new stream to [`accept`](Self::accept)
/// on a clone.
///
/// ```no_run
/// # #[cfg(unix)]
/// # async fn example() -> Result<(), raft_net_tcp::Cause> {
/// use raft_net_tcp::{Options, OtherSide, Streams};
/// use tokio::net::{UnixListener, UnixStream};
///
/// // The permissions of the directory decide who can use these sockets.
/// let streams = Streams::new(async |path, _| Ok((UnixStream::connect(path).await?, OtherSide::Trusted)));
/// let mut options = Options::new(1, [(1, "/run/jobs/1"), (2, "/run/jobs/2"), (3, "/run/jobs/3")], "data");
/// options.tcp.streams = Some(streams.clone());
/// // Start the server with these options, before or after the listener.
///
/// let listener = UnixListener::bind("/run/jobs/1")?;
/// loop {
///     drop(streams.accept(listener.accept().await?.0, OtherSide::Trusted, None));
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Streams {
    open: Arc<Open>,
    /// Leads to the server that uses these streams. It's closed once that server has stopped.
    server: Arc<Mutex<Option<mpsc::Sender<AcceptedStream>>>>,
}

// Without these, no options could cross `catch_unwind`, even if they have no streams.
impl UnwindSafe for Streams {}
impl RefUnwindSafe for Streams {}

type Open = dyn Fn(String, Option<NodeId>) -> BoxFuture<'static, io::Result<(Socket, OtherSide)>> + Send + Sync;

/// What your service knows about the other side of a stream. If our own [`Tls`](crate::Tls) is set, it runs inside
/// every stream, and its certificates decide instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OtherSide {
    /// It has proven this identity on an encrypted connection, and gets the rights of such a certificate.
    Verified(CertificateOwner),
    /// It may act as any server, operator or client, so it can read and erase all data.
    Trusted,
    /// Nothing. Without our TLS, the stream is refused.
    Unverified,
}

/// The arguments of [`Streams::accept`].
pub(crate) struct AcceptedStream {
    pub(crate) socket: Socket,
    pub(crate) other_side: OtherSide,
    pub(crate) from: Option<SocketAddr>,
}

impl Streams {
    /// Takes the function that opens a stream. It gets an address, and the id of the server that should be there.
    /// That's `None` for a client which only has the address. The function must follow these rules:
    ///
    /// * **Give each stream a new connection, and resolve the address again.** A pooled connection may lead to a machine
    ///   that no longer has the address, and heartbeats would wait behind the data of other streams.
    /// * **Only return [`ConnectionRefused`](io::ErrorKind::ConnectionRefused) if the server's own machine has refused
    ///   the connection**, at every address of its name. A proxy's refusal doesn't count. A restore takes that error as
    ///   proof that the server is stopped.
    /// * **Don't block.** It runs on the server's own threads, each of which has a Tokio runtime.
    ///
    /// It needs no timeout and no retries. Dropping a stream must close it.
    pub fn new<S, F>(open: impl Fn(String, Option<NodeId>) -> F + Send + Sync + 'static) -> Self
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
        F: Future<Output = io::Result<(S, OtherSide)>> + Send + 'static,
    {
        let open: Arc<Open> = Arc::new(move |address, server| {
            let opening = open(address, server);
            Box::pin(async move { opening.await.map(|(stream, other_side)| (into_socket(stream), other_side)) })
        });
        Self { open, server: Arc::default() }
    }

    /// Passes a stream that your listener has accepted to the server. This never blocks. `from` is the remote address,
    /// if there is one: it appears in the log, and keeps one machine's flood from displacing other handshakes.
    ///
    /// # Errors
    /// The server isn't running yet, has stopped, or is behind with its handshakes. The stream is then closed, and the
    /// other side tries again by itself.
    pub fn accept(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        other_side: OtherSide,
        from: Option<SocketAddr>,
    ) -> Result<(), TcpError> {
        let accepted = AcceptedStream { socket: into_socket(stream), other_side, from };
        let server = self.server.lock().clone();
        server.and_then(|server| server.try_send(accepted).ok()).ok_or(TcpError::NotAccepting)
    }

    /// Returns the streams that are accepted from now on.
    pub(crate) fn listen(&self) -> Result<mpsc::Receiver<AcceptedStream>, TcpError> {
        let mut server = self.server.lock();
        if server.as_ref().is_some_and(|server| !server.is_closed()) {
            return Err(TcpError::StreamsInUse);
        }
        let (sender, accepted) = mpsc::channel(BACKLOG);
        *server = Some(sender);
        Ok(accepted)
    }

    /// Opens a stream, whoever is on its other side.
    pub(crate) async fn open(&self, address: &str, server: Option<NodeId>) -> io::Result<(Socket, OtherSide)> {
        timeout(OPEN_TIME_MAX, (self.open)(address.into(), server)).await?
    }

    /// Opens a stream to `server`, or to any server. Also returns the id that the other side must have. If our TLS
    /// doesn't run inside the stream, the service must have authenticated that side.
    pub(crate) async fn connect(
        &self,
        address: &str,
        server: Option<NodeId>,
        has_tls: bool,
    ) -> io::Result<(Socket, Option<NodeId>)> {
        let (socket, other_side) = self.open(address, server).await?;
        match if has_tls { None } else { other_side.owner()? } {
            None => Ok((socket, server)),
            Some(CertificateOwner::Server(id)) if server.is_none_or(|server| server == id) => Ok((socket, Some(id))),
            Some(owner) => Err(io::Error::other(format!("the other side is {owner}: check the address"))),
        }
    }
}

impl fmt::Debug for Streams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Streams").finish_non_exhaustive()
    }
}

impl OtherSide {
    /// Returns the identity that limits its rights on a stream without our TLS, or `None` if it has all of them.
    pub(crate) fn owner(self) -> io::Result<Option<CertificateOwner>> {
        match self {
            Self::Verified(owner) => Ok(Some(owner)),
            Self::Trusted => Ok(None),
            Self::Unverified => Err(io::Error::other(
                "nobody has authenticated this stream: set the option `tls`, or have the service verify the other side",
            )),
        }
    }
}

/// Makes a stream `Sync` and `Unpin`. The lock is never taken, because a socket has only one user at a time.
struct Exclusive<S>(Mutex<Pin<Box<S>>>);

impl<S: AsyncRead> AsyncRead for Exclusive<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().0.get_mut().as_mut().poll_read(context, buffer)
    }
}

impl<S: AsyncWrite> AsyncWrite for Exclusive<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().0.get_mut().as_mut().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().0.get_mut().as_mut().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().0.get_mut().as_mut().poll_shutdown(context)
    }
}

fn into_socket(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Socket {
    Box::new(Exclusive(Mutex::new(Box::pin(stream))))
}

/// The streams that may wait for the start of their handshake.
const BACKLOG: usize = 4096;

/// A stream may need several round trips, such as those for TCP, TLS and a call.
const OPEN_TIME_MAX: Duration = Duration::from_secs(10);
