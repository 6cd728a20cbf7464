//! Listens on a port, and runs the handshake of each new connection in a task of its own.
//!
//! The server's own port and the further ports of `Tcp::listen` both use this. Anybody can connect, so the number of
//! handshakes (`anonymous.rs`), their duration and their log lines are limited.
//!
//! The first client thread accepts the connections, and enforces these limits. Each handshake runs on the thread that
//! will serve its connection (`thread_choice.rs`).

use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, UnexpectedEof};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft_kv::internals::LogLimit;
use raft_runtime::HostInbox;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::thread_choice::{ThreadCounts, ThreadPlace};
use super::{AnonymousConnections, ConnectionLimits};
use crate::error::TcpError;
use crate::system;
use crate::wire::handshake::HandshakeError;

/// A bound port that does not accept connections yet.
#[derive(Debug)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    /// A socket of `std`, because the thread that accepts must register it with its own runtime.
    socket: std::net::TcpListener,
    limits: ConnectionLimits,
}

impl Listener {
    /// Opens the port. Connections wait in the operating system until `accept` runs.
    pub(super) fn bind(address: SocketAddr, limits: ConnectionLimits) -> Result<Self, TcpError> {
        let bind = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(system::REUSE_ADDRESS)?;
            // Accepted sockets inherit this. It ends the connections of vanished clients that only wait, such as
            // watchers.
            SockRef::from(&socket)
                .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
            socket.bind(address)?;
            let socket = socket.listen(BACKLOG)?.into_std()?;
            Ok(Self { address: socket.local_addr()?, socket, limits })
        };
        bind().map_err(|source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => TcpError::AddressInUse { address },
            _ => TcpError::Listen { address, source },
        })
    }

    /// Runs `handshake` for each connection, in a task on one of the client threads. The task is aborted after its
    /// deadline, or to make room for a new one.
    pub(super) async fn accept<H: Future<Output = Result<(), HandshakeError>> + 'static>(
        self,
        host: &HostInbox,
        all_ports: &ThreadCounts,
        handshake: impl Fn(TcpStream, ThreadPlace) -> H + Send + Sync + 'static,
    ) {
        let Self { address, socket, limits } = self;
        let listener = match TcpListener::from_std(socket) {
            Ok(listener) => listener,
            Err(source) => return warn!("{}", TcpError::Listen { address, source }),
        };
        let ConnectionLimits { handshakes_max, handshake_deadline, .. } = limits;
        // All handshake tasks share the function and the limit for log lines.
        let handshake = Arc::new(handshake);
        let log_limit = Rc::new(LogLimit::new("refused connections"));
        let this_port = ThreadCounts::new(host.client_threads());
        let mut handshakes = AnonymousConnections::new(handshakes_max);
        let mut accepted_in_burst = 0;
        loop {
            let (socket, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Usually the process has too many open files. Pause instead of using a whole CPU.
                    let advice = "If this persists, raise the limit of open files";
                    log_limit.warn(format_args!("cannot accept connections, will retry: {error}. {advice}"));
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };

            let thread = ThreadPlace::choose(&this_port, all_ports);
            let handshake = handshake.clone();
            // The socket must leave this runtime. Otherwise each of its events would first wake this thread.
            let socket = socket.into_std();
            let identified = host.run_on(thread.number, async move || {
                let socket = TcpStream::from_std(socket?)?;
                socket.set_nodelay(true)?;
                handshake(socket, thread).await
            });

            // The end of this task drops `identified`, which cancels the handshake.
            let log_limit = log_limit.clone();
            let task = spawn_local(async move {
                // The channel fails while this server stops, or after a panic, which has logged itself.
                let identified = timeout(handshake_deadline, async { identified.await.unwrap_or(Ok(())) });
                match identified.await.unwrap_or(Err(HandshakeError::Deadline)) {
                    Ok(()) => {}
                    // The other side has hung up, which is not worth a line. This is the health check of a load
                    // balancer, or a client that has found a faster route.
                    Err(HandshakeError::Io(error)) if has_hung_up(&error) => {}
                    Err(error) => log_limit.warn(format_args!("refused a connection from {from}: {error}")),
                }
            });

            // In a burst, let the handshakes run before further connections displace them.
            let is_crowded = handshakes.insert(from.ip(), task.abort_handle());
            if is_crowded {
                accepted_in_burst += 1;
                yield_now().await;
            }
            // The other threads may be slower. They must also run their handshakes, and close the displaced sockets.
            if accepted_in_burst > handshakes_max / BURST_PARTS {
                accepted_in_burst = 0;
                join_all((1..host.client_threads()).map(|thread| host.run_on(thread, yield_now))).await;
            }
        }
    }
}

/// Whether the other side has ended the connection. After a reset, calls such as `peer_addr` report `NotConnected`.
fn has_hung_up(error: &io::Error) -> bool {
    matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe | NotConnected)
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

/// A crowded port waits for the other threads each time it has accepted one of this many parts of its budget. So open
/// sockets exceed the budget by only a few per cent, and a busy thread does not delay each new connection.
const BURST_PARTS: usize = 32;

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
        let listener = Listener::bind(([127, 0, 0, 1], 0).into(), ConnectionLimits::default()).unwrap();
        let _client = std::net::TcpStream::connect(listener.address).unwrap();
        let (socket, _) = TcpListener::from_std(listener.socket).unwrap().accept().await.unwrap();
        assert!(SockRef::from(&socket).keepalive().unwrap());
        assert_eq!(SockRef::from(&socket).tcp_keepalive_time().unwrap(), KEEPALIVE);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_health_check_that_ends_with_a_reset_is_no_failure() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut socket, _) = listener.accept().await.unwrap();
        SockRef::from(&check).set_linger(Some(Duration::ZERO)).unwrap();
        drop(check);
        assert!(has_hung_up(&socket.read_u8().await.unwrap_err()));
        assert!(has_hung_up(&socket.peer_addr().unwrap_err()));
    }
}
