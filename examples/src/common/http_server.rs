//! Serves HTTP to everybody who reaches the port, within a small budget of connections, memory and time (fault N14).
//!
//! A connection carries one request. It first waits in one budget, and moves to a second one when its request has arrived.
//! So idle connections cannot displace a health probe, or a browser that receives events.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use raft_net_tcp::internals::AnonymousConnections;
use raft_net_tcp::{Tcp, TcpOptions};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::system;

/// The two addresses of a request's connection. Each request has them as an extension.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionEnds {
    pub(crate) client: SocketAddr,
    pub(crate) server: SocketAddr,
}

/// Serves HTTP from a thread of its own, which also runs `background`, until the program ends.
///
/// `response_time_max` limits the time for the body of a request and the head of its response.
pub(crate) fn serve_http(
    address: SocketAddr,
    router: Router,
    response_time_max: Duration,
    background: impl AsyncFnOnce() + Send + 'static,
) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(async {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(system::REUSE_ADDRESS)?;
        socket.bind(address)?;
        socket.listen(BACKLOG)
    })?;
    runtime.spawn(accept(listener, router.layer(DefaultBodyLimit::max(BODY_BYTES_MAX)), response_time_max));
    std::thread::spawn(move || runtime.block_on(background()));
    Ok(())
}

async fn accept(listener: TcpListener, router: Router, response_time_max: Duration) {
    // A server leaves open files for twice this number.
    let max = Tcp::new(TcpOptions::default()).limits().handshakes_max;
    let mut waiting = AnonymousConnections::new(max);
    let active = Arc::new(Mutex::new(AnonymousConnections::new(max)));
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let router = router.clone();
        let active = active.clone();
        let task = tokio::spawn(async move {
            let has_request = Arc::new(Notify::new());
            let mut connection = Box::pin(serve(socket, router, response_time_max, has_request.clone()));
            tokio::select! {
                () = &mut connection => {}
                () = has_request.notified() => {
                    let task = tokio::spawn(connection).abort_handle();
                    active.lock().insert(from.ip(), task);
                }
            }
        });
        if waiting.insert(from.ip(), task.abort_handle()) {
            yield_now().await;
        }
    }
}

/// Errors are not logged, because everybody can cause them.
async fn serve(socket: TcpStream, router: Router, response_time_max: Duration, has_request: Arc<Notify>) {
    let (Ok(client), Ok(server)) = (socket.peer_addr(), socket.local_addr()) else { return };
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<_>| {
        request.extensions_mut().insert(ConnectionEnds { client, server });
        has_request.notify_one();
        let response = timeout(response_time_max, router.call(request));
        async { response.await.map(|Ok(response)| response) }
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).timer(TokioTimer::new()).header_read_timeout(HEAD_TIME_MAX).max_buf_size(HEAD_BYTES_MAX);
    // The client may never read the response.
    drop(timeout(HEAD_TIME_MAX + response_time_max, builder.serve_connection(TokioIo::new(socket), service)).await);
}

const HEAD_TIME_MAX: Duration = Duration::from_secs(5);

/// A browser sends the cookies of all programs on the same host.
const HEAD_BYTES_MAX: usize = 32 << 10;

const BODY_BYTES_MAX: usize = 64 << 10;

const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// With a full backlog, a health probe would have to retry after a second.
const BACKLOG: u32 = 4096;
