//! Runs the handshake of each new connection in a task of its own.
//!
//! Anybody can connect, so the number of handshakes (`anonymous.rs`), their duration and their log lines are limited.
//! The first client thread enforces these limits. Each handshake runs on the thread that will serve its connection
//! (`thread_choice.rs`).

use std::io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, NotConnected, UnexpectedEof};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::{fmt, io};

use futures_util::future::join_all;
use raft_kv::internals::LogLimit;
use raft_runtime::HostInbox;
use tokio::task::{spawn_local, yield_now};
use tokio::time::timeout;

use super::thread_choice::{ThreadCounts, ThreadPlace};
use super::{AnonymousConnections, ConnectionLimits};
use crate::wire::handshake::HandshakeError;

/// The running handshakes of one port, or of the service's streams.
pub(super) struct Handshakes<'a> {
    host: &'a HostInbox,
    this_port: ThreadCounts,
    all_ports: &'a ThreadCounts,
    limits: ConnectionLimits,
    pub(super) log_limit: Rc<LogLimit>,
    running: AnonymousConnections,
    accepted_in_burst: usize,
}

/// The address of the other side. A stream may have none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote(pub(super) Option<SocketAddr>);

impl<'a> Handshakes<'a> {
    pub(super) fn new(host: &'a HostInbox, all_ports: &'a ThreadCounts, limits: ConnectionLimits) -> Self {
        Self {
            host,
            this_port: ThreadCounts::new(host.client_threads()),
            all_ports,
            limits,
            log_limit: Rc::new(LogLimit::new("refused connections")),
            running: AnonymousConnections::new(limits.handshakes_max),
            accepted_in_burst: 0,
        }
    }

    /// Starts `handshake` on one of the client threads. It's aborted after its deadline, or to make room for a new one.
    pub(super) async fn start<H: Future<Output = Result<(), HandshakeError>> + 'static>(
        &mut self,
        from: Remote,
        handshake: impl FnOnce(ThreadPlace) -> H + Send + 'static,
    ) {
        let ConnectionLimits { handshakes_max, handshake_deadline, .. } = self.limits;
        let thread = ThreadPlace::choose(&self.this_port, self.all_ports);
        let identified = self.host.run_on(thread.number, move || handshake(thread));

        // The end of this task drops `identified`, which cancels the handshake.
        let log_limit = self.log_limit.clone();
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
        let is_crowded = self.running.insert(from.ip(), task.abort_handle());
        if is_crowded {
            self.accepted_in_burst += 1;
            yield_now().await;
        }
        // The other threads may be slower. They must also run their handshakes, and close the displaced sockets.
        if self.accepted_in_burst > handshakes_max / BURST_PARTS {
            self.accepted_in_burst = 0;
            join_all((1..self.host.client_threads()).map(|thread| self.host.run_on(thread, yield_now))).await;
        }
    }
}

impl Remote {
    /// All streams without an address count as one machine.
    pub(super) fn ip(self) -> IpAddr {
        self.0.map_or(Ipv4Addr::UNSPECIFIED.into(), |address| address.ip())
    }
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(address) => address.fmt(f),
            None => f.write_str("a stream"),
        }
    }
}

/// Whether the other side has ended the connection. After a reset, calls such as `peer_addr` report `NotConnected`.
fn has_hung_up(error: &io::Error) -> bool {
    matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe | NotConnected)
}

/// A crowded port waits for the other threads each time it has accepted one of this many parts of its budget. So open
/// sockets exceed the budget by only a few per cent, and a busy thread does not delay each new connection.
const BURST_PARTS: usize = 32;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use socket2::SockRef;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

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
