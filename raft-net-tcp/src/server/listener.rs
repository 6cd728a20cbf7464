//! Listens on a port: the server's own one, or a further port of `Tcp::listen`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::handshakes::{Handshakes, Remote};
use super::thread_choice::ThreadPlace;
use crate::error::TcpError;
use crate::system;
use crate::wire::handshake::HandshakeError;

/// A bound port that does not accept connections yet.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    /// A socket of `std`, because the thread that accepts must register it with its own runtime.
    socket: std::net::TcpListener,
}

impl Listener {
    /// Opens the port. Connections wait in the operating system until `accept` runs.
    pub(super) fn bind(address: SocketAddr) -> Result<Self, TcpError> {
        let bind = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(system::REUSE_ADDRESS)?;
            // Accepted sockets inherit this. It ends the connections of vanished clients that only wait, such as
            // watchers.
            SockRef::from(&socket)
                .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
            socket.bind(address)?;
            let socket = socket.listen(BACKLOG)?.into_std()?;
            Ok(Self { address: socket.local_addr()?, socket })
        };
        bind().map_err(|source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => TcpError::AddressInUse { address },
            _ => TcpError::Listen { address, source },
        })
    }

    /// Runs `handshake` for each connection.
    pub(super) async fn accept<H: Future<Output = Result<(), HandshakeError>> + 'static>(
        self,
        mut handshakes: Handshakes<'_>,
        handshake: impl Fn(TcpStream, ThreadPlace) -> H + Send + Sync + 'static,
    ) {
        let Self { address, socket } = self;
        let listener = match TcpListener::from_std(socket) {
            Ok(listener) => listener,
            Err(source) => return warn!("{}", TcpError::Listen { address, source }),
        };
        let handshake = Arc::new(handshake);
        loop {
            let (socket, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Usually the process has too many open files. Pause instead of using a whole CPU.
                    let advice = "If this persists, raise the limit of open files";
                    handshakes.log_limit.warn(format_args!("cannot accept connections, will retry: {error}. {advice}"));
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };

            let handshake = handshake.clone();
            // The socket must leave this runtime. Otherwise each of its events would first wake this thread.
            let socket = socket.into_std();
            let on_its_thread = async move |thread| {
                let socket = TcpStream::from_std(socket?)?;
                socket.set_nodelay(true)?;
                handshake(socket, thread).await
            };
            handshakes.start(Remote(Some(from)), on_its_thread).await;
        }
    }
}

/// Reads and drops input until the other side closes, for at most `LINGER`.
///
/// If a socket is closed with unread input, the operating system resets the connection, and the other side may not
/// receive our last message.
pub(super) async fn discard(mut socket: impl AsyncRead + Unpin) {
    let mut scratch = vec![0; 4096];
    let read_to_end = async { while socket.read(&mut scratch).await.is_ok_and(|count| count > 0) {} };
    drop(timeout(LINGER, read_to_end).await);
}

/// The silence before a TCP keepalive probe, and between probes, as in etcd. The default of two hours is longer than
/// routers keep a quiet connection (fault N16).
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The pause after a failed `accept`: long enough to save the CPU, and short compared to the deadline of a handshake.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a closing connection waits for the other side. It covers a slow round trip, but holds a socket meanwhile.
pub(super) const LINGER: Duration = Duration::from_secs(1);

/// Connections that wait to be accepted. Clients beyond this number retry after a second, and the default is only 128.
const BACKLOG: u32 = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn n16_a_quiet_connection_is_probed() {
        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let _client = std::net::TcpStream::connect(listener.address).unwrap();
        let (socket, _) = TcpListener::from_std(listener.socket).unwrap().accept().await.unwrap();
        assert!(SockRef::from(&socket).keepalive().unwrap());
        assert_eq!(SockRef::from(&socket).tcp_keepalive_time().unwrap(), KEEPALIVE);
    }
}
