//! A custom transport to copy: a replicated counter whose servers talk to each other over HTTP with mutual TLS.
//!
//! Create the certificates, and then start three servers in three terminals:
//!
//! ```sh
//! cargo run -- server certs certs --servers 4
//! cargo run --example http_transport 1     # 2 and 3 in the others
//! ```
//!
//! Type `init` on any one of them to create the cluster, and then type numbers to add. From there, try these:
//!
//! * **Lose a disk.** Stop server 3, delete `data/http-3` and start it again. It rejoins by itself.
//! * **Add a member.** Start server 4 with `4 --address 127.0.0.1:7404`, and type `add 4 127.0.0.1:7404` on a member.
//! * **Remove it again** with `remove 4`, or **take a backup** with `backup FILE`.
//!
//! `docs/library/transport.md` explains the rules that this code follows. A copy of this file needs `raft-net-tcp`,
//! `axum`, `clap` with `derive`, `hyper` with `client`, `hyper-util`, `rustls` with `ring`,
//! `rustls-webpki`, `serde`, `tokio` with `full`, `tokio-rustls`, `tracing` and `tracing-subscriber`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{stderr, stdin};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse as _;
use axum::serve::Listener;
use clap::Parser;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_net_tcp::port::CertificateOwner;
use raft_net_tcp::raft_core::config::PeerAddress;
use raft_net_tcp::raft_core::storage::Incarnation;
use raft_net_tcp::raft_core::{Message, NodeId, Transport};
use raft_net_tcp::{Application, BlockFiles, Cause, Inbox, Raft, RaftOptions, codec};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing::warn;

// The service

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Counter {
    count: i64,
}

impl Application for Counter {
    type Command = i64;
    type Reply = i64;

    fn apply(&mut self, amount: i64) -> i64 {
        self.count = self.count.saturating_add(amount);
        self.count
    }
}

/// Run one replicated counter server. The defaults describe a three-server cluster on this machine.
#[derive(Parser)]
struct Settings {
    /// This server's id
    id: u64,
    /// Addresses of the initial members, which get the ids 1, 2, 3 and so on
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403")]
    peers: Vec<String>,
    /// This server's address, if it isn't one of the initial members
    #[arg(long)]
    address: Option<String>,
    /// Directory that contains ca.pem, server-ID.pem and server-ID.key
    #[arg(long, default_value = "certs")]
    certs: PathBuf,
    /// Create the data directory from this backup before starting. Stop all the old servers first
    #[arg(long, value_name = "FILE")]
    restore: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(stderr).with_ansi(false).init();
    let Err(error) = run(Settings::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

async fn run(Settings { id, peers, address, certs, restore }: Settings) -> Result<(), Cause> {
    let tls = Tls::load(&certs, id).map_err(|error| format!("cannot load certificates from {certs:?}: {error}"))?;
    let peers = peers.iter().map(|address| address.trim()).filter(|address| !address.is_empty());
    let mut options = RaftOptions::new(NodeId(id), (1_u32..).zip(peers));
    options.address = address;
    // With `join`, only `init` creates a cluster, so the same options also suit a server that is added later.
    options.join = true;

    let builder = || Raft::builder(options.clone()).storage(BlockFiles::new(format!("data/http-{id}")));
    if let Some(backup) = restore {
        builder().restore(backup, Counter::default()).await?;
    }
    let raft = builder().transport(|inbox| Http::start(inbox, tls)).start(Counter::default()).await?;

    // In a real service, these commands would be part of its own API.
    let (typed, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || stdin().lines().map_while(Result::ok).try_for_each(|line| typed.blocking_send(line)));
    loop {
        tokio::select! {
            Some(line) = lines.recv() => match execute(&raft, &line).await {
                Ok(reply) => println!("{reply}"),
                Err(error) => println!("error: {error}"),
            },
            // The server was removed, or it can't continue safely.
            cause = raft.stopped() => return Err(cause.into()),
            _ = tokio::signal::ctrl_c() => return Ok(raft.shutdown().await?),
        }
    }
}

async fn execute(raft: &Raft<Counter>, line: &str) -> Result<String, Cause> {
    match line.split_whitespace().collect::<Vec<_>>().as_slice() {
        ["init"] => {
            let is_new = raft.init().await?;
            Ok(if is_new { "created the cluster" } else { "the cluster already exists" }.into())
        }
        ["add", id, address] => {
            raft.add_member(NodeId(id.parse()?), address).await?;
            Ok(format!("added server {id}"))
        }
        ["remove", id] => {
            raft.remove_member(NodeId(id.parse()?)).await?;
            Ok(format!("removed server {id}"))
        }
        ["backup", file] => {
            raft.backup(file).await?;
            Ok(format!("saved {file}"))
        }
        ["status"] => {
            let status = raft.status().borrow().clone().ok_or("the server isn't running")?;
            Ok(format!("{}, {}", status.role, status.readiness))
        }
        [amount] if let Ok(amount) = amount.parse() => Ok(format!("the counter is {}", raft.write(amount).await?)),
        _ => Err("expected a number, init, add ID ADDRESS, remove ID, backup FILE or status".into()),
    }
}

// Sending

pub(crate) struct Http {
    inbox: Inbox,
    tls: Tls,
    peers: BTreeMap<NodeId, Peer>,
}

/// Each queue has its own task and connection, so heartbeats and votes never wait behind log entries.
struct Peer {
    address: String,
    control: mpsc::Sender<Message>,
    data: mpsc::Sender<Message>,
    /// Each of these tasks returns the disk that it has found at `address`, and when it found it.
    checks: JoinSet<(Option<Incarnation>, Instant)>,
}

impl Http {
    pub(crate) fn start(inbox: Inbox, tls: Tls) -> Result<Self, Cause> {
        let address = inbox.options().own_address().ok_or("this server isn't in --peers, so it needs --address")?;
        let listener = std::net::TcpListener::bind(address).map_err(|error| format!("{address}: {error}"))?;
        listener.set_nonblocking(true)?;
        tokio::spawn(listen(TcpListener::from_std(listener)?, tls.clone(), inbox.clone()));
        Ok(Self { inbox, tls, peers: BTreeMap::new() })
    }
}

impl Transport for Http {
    fn send(&mut self, message: Message) {
        let Some(peer) = self.peers.get(&message.to) else { return };
        let queue = if message.carries_data() { &peer.data } else { &peer.control };
        // If the queue is full, the message is dropped. Raft will send it again.
        drop(queue.try_send(message));
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        // The tasks of a dropped peer still send what's in their queues, and then they end.
        self.peers.retain(|id, old| peers.get(id).is_some_and(|new| new.address == old.address));
        for (&id, PeerAddress { address, .. }) in peers {
            let spawn_queue = || {
                let (queue, queued) = mpsc::channel(QUEUE_MAX);
                tokio::spawn(send_queued(queued, self.tls.clone(), id, address.clone(), self.inbox.clone()));
                queue
            };
            self.peers.entry(id).or_insert_with(|| Peer {
                address: address.clone(),
                control: spawn_queue(),
                data: spawn_queue(),
                checks: JoinSet::new(),
            });
        }
    }

    /// The leader keeps asking while a server rejoins. Each call starts a new check and uses up the answers that have
    /// just arrived, so no answer counts twice and an old one doesn't count at all.
    fn confirm_address(&mut self, id: NodeId, disk: Incarnation) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else { return false };
        // This needs a new connection, because an open one may still lead to the machine that had the address before.
        let check = fetch_disk(self.tls.clone(), id, peer.address.clone());
        peer.checks.spawn(async { (check.await.ok(), Instant::now()) });

        let mut is_confirmed = false;
        while let Some(Ok((found, answered))) = peer.checks.try_join_next() {
            is_confirmed = found == Some(disk) && answered.elapsed() < self.inbox.options().election_timeout;
        }
        is_confirmed
    }
}

/// Sends one request at a time, which keeps the messages in order. Each request takes the messages that are waiting.
async fn send_queued(mut queued: mpsc::Receiver<Message>, tls: Tls, id: NodeId, address: String, inbox: Inbox) {
    let mut connection: Option<SendRequest<Body>> = None;
    let mut is_failing = false;
    while let Some(first) = queued.recv().await {
        let mut body = Vec::new();
        let mut next = Some(first);
        while let Some(message) = next {
            // Such a message must only reach the process that has the address now.
            if message.introduces_member() {
                connection = None;
            }
            codec::encode_into(&message, &mut body);
            next = if body.len() < BATCH_BYTES { queued.try_recv().ok() } else { None };
        }

        let sent = within_timeout(async {
            let mut open = match connection.take() {
                Some(open) if !open.is_closed() => open,
                _ => tls.connect(id, &address).await?,
            };
            post(&mut open, "/messages", body).await?;
            connection = Some(open);
            Ok(())
        });
        let result = sent.await;
        if let Err(error) = &result {
            inbox.unreachable(id);
            if !is_failing {
                warn!("cannot send to server {id} at {address}: {error}");
            }
        }
        is_failing = result.is_err();
    }
}

/// Asks a server for the id of its disk, over a new connection.
async fn fetch_disk(tls: Tls, id: NodeId, address: String) -> Result<Incarnation, Cause> {
    let response = within_timeout(async { post(&mut tls.connect(id, &address).await?, "/disk", Vec::new()).await });
    Ok(codec::decode(&response.await?)?)
}

async fn post(connection: &mut SendRequest<Body>, path: &str, body: Vec<u8>) -> Result<Bytes, Cause> {
    connection.ready().await?;
    let request = Request::post(path).header("host", "raft").body(body.into())?;
    let (head, body) = connection.send_request(request).await?.into_parts();
    let body = to_bytes(Body::new(body), RESPONSE_BYTES_MAX).await?;
    if head.status.is_success() { Ok(body) } else { Err(String::from_utf8_lossy(&body).into()) }
}

async fn within_timeout<T>(work: impl Future<Output = Result<T, Cause>>) -> Result<T, Cause> {
    timeout(REQUEST_TIMEOUT, work).await?
}

// Receiving

async fn listen(mut listener: TcpListener, tls: Tls, inbox: Inbox) {
    loop {
        // Unlike Tokio's `accept`, this one pauses and retries after an error.
        let (socket, remote) = Listener::accept(&mut listener).await;
        tokio::spawn(serve(socket, remote, tls.clone(), inbox.clone()));
    }
}

async fn serve(socket: TcpStream, remote: SocketAddr, tls: Tls, inbox: Inbox) {
    let (stream, peer) = match within_timeout(tls.accept(socket)).await {
        Ok(accepted) => accepted,
        Err(error) => return warn!("refused a connection from {remote}: {error}"),
    };
    let service = service_fn(|request: Request<_>| async {
        let result = respond(&inbox, peer, request.map(Body::new)).await;
        Ok::<_, Infallible>(result.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string())).into_response())
    });
    // With a timer, hyper closes the connection once it has been idle for 30 s.
    let mut server = hyper::server::conn::http1::Builder::new();
    drop(server.timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).await);
}

async fn respond(inbox: &Inbox, peer: NodeId, request: Request<Body>) -> Result<Vec<u8>, Cause> {
    match request.uri().path() {
        "/messages" => {
            // A nearly full batch can be followed by the largest message.
            let bytes_max = BATCH_BYTES + inbox.options().limits.max_message_bytes();
            let body = to_bytes(request.into_body(), bytes_max).await?;
            let mut rest = &*body;
            while !rest.is_empty() {
                let mut message: Message = codec::decode_next(&mut rest)?;
                // The certificate decides who the sender is, whatever the message claims.
                message.from = peer;
                inbox.receive(message);
            }
            Ok(Vec::new())
        }
        "/disk" => Ok(codec::encode(&inbox.status().borrow().as_ref().ok_or("the storage isn't open")?.incarnation)),
        path => Err(format!("unknown path {path}").into()),
    }
}

// Authentication

/// Both sides of a connection need a certificate from the cluster's CA. Server 3 has the DNS name `server-3` in its own.
#[derive(Clone)]
pub(crate) struct Tls {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
}

impl Tls {
    pub(crate) fn load(dir: &Path, id: u64) -> Result<Self, Cause> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.join("ca.pem"))?)?;
        let chain = vec![CertificateDer::from_pem_file(dir.join(format!("server-{id}.pem")))?];
        let key = PrivateKeyDer::from_pem_file(dir.join(format!("server-{id}.key")))?;

        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange; use `aws_lc_rs` if you need one")]
        let crypto = Arc::new(rustls::crypto::ring::default_provider());
        let client = ClientConfig::builder_with_provider(crypto.clone()).with_safe_default_protocol_versions()?;
        let client = client.with_root_certificates(roots.clone());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto.clone()).build()?;
        let server = ServerConfig::builder_with_provider(crypto).with_safe_default_protocol_versions()?;
        let server = server.with_client_cert_verifier(verifier);
        Ok(Self {
            connector: Arc::new(client.with_client_auth_cert(chain.clone(), key.clone_key())?).into(),
            acceptor: Arc::new(server.with_single_cert(chain, key)?).into(),
        })
    }

    /// Resolves the address and connects. This fails unless the other side has the certificate of server `id`.
    async fn connect(&self, id: NodeId, address: &str) -> Result<SendRequest<Body>, Cause> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let stream = self.connector.connect(format!("server-{id}").try_into()?, socket).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Completes the handshake, and returns the id in the other side's certificate.
    async fn accept(&self, socket: TcpStream) -> Result<(tokio_rustls::server::TlsStream<TcpStream>, NodeId), Cause> {
        socket.set_nodelay(true)?;
        let stream = self.acceptor.accept(socket).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).ok_or("no certificate")?;
        // The same CA also signs the certificates of clients, which must not be able to send Raft's messages.
        let owner = webpki::EndEntityCert::try_from(certificate)?.valid_dns_names().find_map(CertificateOwner::parse);
        let Some(CertificateOwner::Server(id)) = owner else { return Err("not a server's certificate".into()) };
        Ok((stream, id))
    }
}

/// The number of messages in each queue. A leader has at most 256 appends in flight to each follower.
const QUEUE_MAX: usize = 1024;

/// A request takes no more messages once it has this size.
const BATCH_BYTES: usize = 1 << 20;

/// A response only has the id of a disk, or an error message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// This has to be long enough for the largest request on your slowest link.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
