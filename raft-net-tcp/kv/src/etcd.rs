//! Server for the clients of etcd v3: gRPC and the JSON gateway on one port.
//!
//! | layer | files | contents |
//! |---|---|---|
//! | connections | `connection.rs`, `grpc.rs`, `authority.rs`, `gateway.rs` | admission, the memory budget, HTTP/2 and HTTP/1.1 |
//! | calls | `call.rs`, `call_options.rs`, `messages.rs`, `json.rs`, `error.rs` | the messages of a call, in either format |
//! | services | `kv.rs`, `txn.rs`, `large_results.rs`, `watch.rs`, `lease.rs`, `lock.rs`, `auth.rs`, `cluster.rs`, `maintenance.rs` | translation to operations and queries |
//!
//! `routes.rs` leads a call to its service. Everything runs on the client thread, except the work on large responses.
//!
//! Keys and values are bytes literals. `docs/ETCD.md` lists the differences from etcd.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use raft_net_tcp::{ClientOptions, ConnectionLimits, OpenConnections, Tcp, TcpError};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tonic::{Code, Status};
use tracing::info;

mod auth;
mod authority;
mod call;
mod call_options;
mod cluster;
mod connection;
mod error;
mod gateway;
pub(crate) mod grpc;
pub(crate) mod json;
mod kv;
mod large_results;
mod lease;
mod lock;
mod maintenance;
#[allow(missing_docs, reason = "etcd's rpc.proto documents them, and they are private without the feature `internals`")]
pub(crate) mod messages;
pub(crate) mod routes;
mod txn;
mod watch;

use call::Call;
use call_options::CallOptions;
use cluster::ClusterView;
use connection::Reservation;

use crate::local::LocalStore;
use crate::monitor::{Monitor, calls};

struct EtcdServer {
    store: LocalStore,
    cluster: ClusterView,
    monitor: Monitor,
    limits: ConnectionLimits,
    open: OpenConnections,
    /// The memory that is reserved by *unauthenticated* connections: those on which no user has called yet.
    unauthenticated_bytes: Cell<usize>,
}

/// The context in which the services handle one call.
struct Handler {
    server: Rc<EtcdServer>,
    /// For the user of this call.
    store: Rc<LocalStore>,
    /// The decoded request, and the results that are not encoded yet.
    memory: Reservation,
    /// Whether a write of this call is applied, or may still be.
    may_have_written: Cell<bool>,
}

/// Serves etcd's clients on `address`. `peers` are the options with which this server asks the other members for their `urls`.
pub(crate) fn serve_etcd(
    tcp: &Tcp,
    store: &LocalStore,
    monitor: Monitor,
    address: SocketAddr,
    urls: Vec<String>,
    peers: ClientOptions,
) -> Result<(), TcpError> {
    let limits = tcp.limits();
    let own_store = store.clone();
    // A client that offers both protocols, such as curl, wants the gateway.
    tcp.listen(&store.inbox, address, &["http/1.1", "h2"], move || {
        let cluster = ClusterView::start(&own_store.inbox, urls, peers);
        let open = OpenConnections::new(limits.port_clients_max, "raft_network_etcd_connections");
        let server = Rc::new(EtcdServer {
            store: own_store,
            cluster,
            monitor,
            limits,
            open,
            unauthenticated_bytes: Cell::new(0),
        });
        move |socket| connection::admit(server.clone(), socket)
    })?;
    info!("listens on {address} for etcd clients");
    Ok(())
}

impl Handler {
    /// `method` is the path of gRPC.
    async fn handle(&self, method: &str, options: CallOptions, mut call: Call) {
        let start = Instant::now();
        let result = tokio::select! {
            biased;
            () = self.server.cluster.leader_lost(), if options.needs_leader => Err(error::no_leader()),
            result = self.route(method, &mut call) => result,
            expired = options.expired() => Err(expired),
        };
        let result = if self.may_have_written.get() { result.map_err(error::after_write) } else { result };
        if let Some(route) = routes::ROUTES.iter().find(|route| route.method == method) {
            calls::count(route.method, result.as_ref().map_or_else(Status::code, |()| Code::Ok), start.elapsed());
        }
        call.output.finish(result).await;
    }

    /// For a wait that has no end of its own. The client continues it on another server (fault K3).
    async fn until_stop<T>(&self, wait: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let mut stop = self.server.store.inbox.stop_guard();
        tokio::select! {
            biased;
            () = stop.requested() => Err(error::stopped()),
            result = wait => result,
        }
    }

    /// Ends a stream once this server is unavailable (fault K3). The text is none of etcd's, so clients resume it on another server.
    async fn while_available(&self, stream: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
        tokio::select! {
            biased;
            error = self.server.store.inbox.unavailable() => Err(Status::unavailable(error.to_string())),
            result = stream => result,
        }
    }

    /// Stops `respond` if the client cancels the call.
    async fn unary<Q: call::Wire, A: call::Wire>(
        &self,
        Call { input, output }: &mut Call,
        respond: impl AsyncFnOnce(&Self, Q) -> Result<A, Status>,
    ) -> Result<(), Status> {
        let request = input.only(&self.memory).await?;
        let response = tokio::select! {
            biased;
            response = respond(self, request) => response?,
            cancelled = output.cancelled() => return Err(cancelled),
        };
        output.send([response], &self.memory).await
    }

    fn header(&self, revision: u64) -> Option<messages::ResponseHeader> {
        Some(self.server.cluster.header(revision))
    }
}

/// Slow work runs on another thread, so that it delays no other client.
async fn on_other_thread_if<R: Send + 'static>(
    is_slow: bool,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, Status> {
    /// More threads would take the processors from the event loop.
    static THREADS: Semaphore = Semaphore::const_new(2);
    if !is_slow {
        return Ok(work());
    }
    let thread = THREADS.acquire().await;
    let finished = spawn_blocking(move || {
        let _thread = thread;
        work()
    });
    finished.await.map_err(|error| Status::unavailable(error.to_string()))
}
