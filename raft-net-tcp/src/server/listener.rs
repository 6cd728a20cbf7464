//! Accepts connections, within a budget for handshakes and for the log.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::{JoinHandle, spawn_local, yield_now};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{ConnectionLimits, TcpError};
use crate::tls::{self, CertificateOwner, Socket, Tls};
use crate::wire::handshake::HandshakeError;

#[derive(Debug)]
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    socket: TcpListener,
    tls: Option<Tls>,
    pub(super) limits: ConnectionLimits,
}

/// Logs only a few refused connections per second (fault N7).
#[derive(Debug, Default)]
struct RefusalLimit {
    period_start: Option<Instant>,
    /// Refusals in this period, logged or not.
    count: u64,
}

impl Listener {
    pub(super) fn bind(address: SocketAddr, tls: Option<Tls>, limits: ConnectionLimits) -> Result<Self, TcpError> {
        let bind = || {
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            let socket = socket.listen(BACKLOG)?;
            Ok(Self { address: socket.local_addr()?, socket, tls, limits })
        };
        bind().map_err(|source: io::Error| match source.kind() {
            io::ErrorKind::AddrInUse => TcpError::AddressInUse { address },
            _ => TcpError::Listen { address, source },
        })
    }

    /// Runs the TLS handshake and then `handshake` for each connection, in a task of its own. If too many handshakes are
    /// pending, the oldest one is aborted, so that a flood of connections cannot lock out others (fault N7).
    pub(super) async fn accept<H: Future<Output = Result<(), HandshakeError>>>(
        self,
        handshake: impl Fn(Socket, Option<CertificateOwner>) -> H + 'static,
    ) {
        let Self { socket: listener, tls, limits: ConnectionLimits { handshakes_max, handshake_deadline, .. }, .. } =
            self;
        let shared = Rc::new((tls, handshake, RefCell::new(RefusalLimit::default())));
        let mut handshakes: VecDeque<JoinHandle<()>> = VecDeque::new();
        loop {
            let (socket, from) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Usually the process has too many open files. Pause instead of using a whole CPU.
                    warn!(
                        "cannot accept connections, will retry: {error}. If this persists, raise the limit of open files"
                    );
                    sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= handshakes_max
                && let Some(oldest) = handshakes.pop_front()
            {
                oldest.abort();
            }
            let shared = shared.clone();
            handshakes.push_back(spawn_local(async move {
                let (tls, handshake, refusals) = &*shared;
                let identified = timeout(handshake_deadline, async {
                    let (socket, owner) = tls::accept(tls.as_ref(), socket).await?;
                    handshake(socket, owner).await
                });
                if let Err(error) = identified.await.unwrap_or(Err(HandshakeError::Deadline)) {
                    refusals.borrow_mut().log(from, &error);
                }
            }));
            if handshakes.len() > handshakes_max / 2 {
                // Lets the pending handshakes finish, before new ones displace them.
                yield_now().await;
            }
        }
    }
}

impl RefusalLimit {
    fn log(&mut self, from: SocketAddr, error: &HandshakeError) {
        if let Some(suppressed) = self.suppressed_before(Instant::now()) {
            warn!("{suppressed} more connections were refused");
        }
        if self.allows_one() {
            warn!("refused a connection from {from}: {error}");
        }
    }

    fn suppressed_before(&mut self, now: Instant) -> Option<u64> {
        let start = *self.period_start.get_or_insert(now);
        if now.saturating_duration_since(start) < REFUSALS_PERIOD {
            return None;
        }
        let suppressed = self.count.saturating_sub(REFUSALS_MAX);
        *self = Self { period_start: Some(now), ..Self::default() };
        (suppressed > 0).then_some(suppressed)
    }

    const fn allows_one(&mut self) -> bool {
        self.count = self.count.saturating_add(1);
        self.count <= REFUSALS_MAX
    }
}

/// If a socket is closed with unread input, the operating system resets the connection, and the other side may not
/// receive our last message.
pub(super) async fn discard(mut socket: impl AsyncRead + Unpin) {
    let mut scratch = vec![0; 4096];
    drop(timeout(LINGER, async { while socket.read(&mut scratch).await.is_ok_and(|count| count > 0) {} }).await);
}

const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(super) const LINGER: Duration = Duration::from_secs(1);

/// Connections that wait to be accepted. Clients beyond this number retry after a second, and the default is only 128.
const BACKLOG: u32 = 4096;

const REFUSALS_MAX: u64 = 5;

const REFUSALS_PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn n7_many_refused_connections_give_a_few_lines() {
        let (start, mut limit) = (Instant::now(), RefusalLimit::default());
        assert_eq!(limit.suppressed_before(start), None);
        assert_eq!((0..800).filter(|_| limit.allows_one()).count(), 5);
        let later = start + Duration::from_secs(2);
        assert_eq!((limit.suppressed_before(later), limit.allows_one()), (Some(795), true));
        assert_eq!(limit.suppressed_before(later), None);
    }
}
