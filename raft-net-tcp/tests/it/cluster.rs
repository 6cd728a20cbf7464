//! A cluster of servers for tests.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::status::RoleName;
use raft_core::{GroupId, NodeId};
use raft_kv::KvMachine;
use raft_kv::log::{ClusterId, LogOptions};
use raft_kv::store::{Key, Value};
use raft_net_kv::KvClient;
use raft_net_kv::internals::serve_logins_and_watches;
use raft_net_tcp::internals::handshake::{HandshakeError, Role};
use raft_net_tcp::internals::protocol::RequestBody;
use raft_net_tcp::internals::{ClientConnection, Identity, ServerView};
use raft_net_tcp::{Client, ClientOptions, Link, OpenStorage, Options, Raft, Raw, ServerStatus, Tcp};
use raft_typed::session::Sessions;
use tokio::net::TcpSocket;

use crate::disk::Disk;

/// The deadline of a step that must succeed. It is long enough for a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Cluster {
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    initial_members: BTreeMap<NodeId, SocketAddr>,
    pub(crate) log: Log,
    pub(crate) running: BTreeMap<NodeId, Running>,
    /// Keep the ports of stopped servers, which another test could use otherwise. They refuse connections.
    reserved: Vec<TcpSocket>,
    create: CreateServer,
}

type CreateServer = Box<dyn FnMut(Options, &Log) -> Running>;

impl Cluster {
    pub(crate) fn new(size: u32) -> Self {
        Self::tuned(size, |_| {})
    }

    pub(crate) fn tuned(size: u32, tune: fn(&mut Options)) -> Self {
        Self::in_memory(1..=size, tune)
    }

    /// Waits until all servers have the log of a leader, and returns this leader too.
    pub(crate) async fn settled(size: u32) -> (Self, NodeId) {
        let cluster = Self::new(size);
        let leader = cluster.leader().await;
        cluster.wait_until_equal().await;
        (cluster, leader)
    }

    pub(crate) fn in_memory(ids: RangeInclusive<u32>, tune: fn(&mut Options)) -> Self {
        let mut disks = BTreeMap::<NodeId, Disk>::new();
        let create: CreateServer = Box::new(move |mut options, log| {
            tune(&mut options);
            let disk = disks.entry(options.raft.id).or_default().clone();
            Running::start(options, disk, log)
        });
        Self::of(ids, create)
    }

    /// Three servers that serve logins and watches, each with a block log in a subdirectory.
    pub(crate) fn with_files(dir: &Path, log_options: LogOptions, tune: fn(&mut Options)) -> Self {
        let dir = dir.to_owned();
        let create: CreateServer = Box::new(move |mut options, log| {
            tune(&mut options);
            options.files.dir = dir.join(options.raft.id.to_string());
            options.files.log = log_options;
            let running = Running::start(options.clone(), options.files, log);
            serve_logins_and_watches(&running.tcp, running.raft.inbox());
            running
        });
        Self::of(1..=3, create)
    }

    fn of(ids: RangeInclusive<u32>, create: CreateServer) -> Self {
        let (addresses, initial_members, log, running, reserved) = Default::default();
        let mut cluster = Self { addresses, initial_members, log, running, reserved, create };
        ids.clone().for_each(|id| cluster.reserve_port(id.into()));
        cluster.initial_members = cluster.addresses.clone();
        ids.for_each(|id| cluster.restart(id.into()));
        cluster
    }

    fn reserve_port(&mut self, id: NodeId) {
        let port = TcpSocket::new_v4().unwrap();
        port.bind(([127, 0, 0, 1], 0).into()).unwrap();
        port.set_reuseaddr(true).unwrap();
        self.addresses.insert(id, port.local_addr().unwrap());
        self.reserved.push(port);
    }

    /// Starts a server that is not a member yet, and returns its address.
    pub(crate) fn join(&mut self, id: NodeId) -> String {
        self.reserve_port(id);
        self.restart(id);
        self.addresses[&id].to_string()
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.running.remove(&id).unwrap();
    }

    pub(crate) fn restart(&mut self, id: NodeId) {
        let mut options = Options::new(id, self.initial_members.clone(), "unused");
        options.raft.client_threads = 4.try_into().unwrap();
        if !self.initial_members.contains_key(&id) {
            options = options.join(self.addresses[&id]);
        }
        self.running.insert(id, (self.create)(options, &self.log));
    }

    /// Stops all servers at the same time, and starts them again after `meanwhile`.
    pub(crate) fn restart_all(&mut self, meanwhile: impl FnOnce()) {
        let ids = self.ids();
        block_on(futures_util::future::join_all(self.running.values().map(|server| server.raft.shutdown())));
        self.running.clear();
        meanwhile();
        ids.iter().for_each(|id| self.restart(*id));
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.running.keys().copied().collect()
    }

    pub(crate) fn others(&self, id: NodeId) -> Vec<NodeId> {
        self.ids().into_iter().filter(|other| *other != id).collect()
    }

    pub(crate) async fn with<R: Send + 'static>(
        &self,
        id: NodeId,
        look: impl FnOnce(&mut dyn ServerView) -> R + Send + 'static,
    ) -> R {
        self.running[&id].raft.inbox().inspect(look).await.unwrap()
    }

    pub(crate) async fn status(&self, id: NodeId) -> ServerStatus {
        let Running { raft, tcp } = &self.running[&id];
        tcp.status(raft.inbox()).await.unwrap()
    }

    /// The value in the state machine of this server.
    pub(crate) async fn stored(&self, id: NodeId, key: &'static [u8]) -> Option<Value> {
        let read = self.running[&id].raft.read_local(|store| store.machine().value(key).map(Bytes::copy_from_slice));
        read.await.unwrap().map(Value)
    }

    pub(crate) fn cut(&self, id: NodeId, link: Link) {
        assert!(self.running[&id].tcp.cut(link));
    }

    pub(crate) fn restore(&self, id: NodeId, link: Link) {
        assert!(self.running[&id].tcp.restore(link));
    }

    /// Waits for a leader that has committed an entry of its term.
    pub(crate) async fn leader(&self) -> NodeId {
        self.leader_among(&self.ids()).await
    }

    pub(crate) async fn leader_among(&self, ids: &[NodeId]) -> NodeId {
        let leads = |status: &ServerStatus| status.role == RoleName::Leader && status.commit_index == status.last_index;
        let statuses = wait_for("a leader", || self.statuses(ids), |all| all.iter().any(leads)).await;
        statuses.into_iter().filter(leads).max_by_key(|status| status.term).unwrap().id
    }

    pub(crate) async fn wait_until_equal(&self) {
        let ids = self.ids();
        let has_reached = |status: &ServerStatus, last| status.last_index == last && status.last_applied == last;
        wait_for("equal logs", || self.statuses(&ids), |all| all.iter().all(|it| has_reached(it, all[0].last_index)))
            .await;
    }

    async fn statuses(&self, ids: &[NodeId]) -> Vec<ServerStatus> {
        let mut statuses = Vec::new();
        for id in ids {
            statuses.push(self.status(*id).await);
        }
        statuses
    }

    pub(crate) fn client(&self, id: u64) -> KvClient {
        self.client_with(id, within(PATIENCE))
    }

    pub(crate) fn client_with(&self, id: u64, mut options: ClientOptions) -> KvClient {
        options.id = Some(id);
        KvClient::new(Client::new(self.addresses.clone(), options))
    }

    pub(crate) async fn connect(&self, server: NodeId, client: u64) -> ClientConnection {
        self.connect_as(server, Some(server), identity(client)).await.unwrap()
    }

    /// `expected` is the server that the handshake names.
    pub(crate) async fn connect_as(
        &self,
        server: NodeId,
        expected: Option<NodeId>,
        identity: Identity,
    ) -> Result<ClientConnection, HandshakeError> {
        ClientConnection::connect(&self.addresses[&server].to_string(), expected, &identity, PATIENCE).await
    }
}

/// Dropping this stops the server, and waits for that.
pub(crate) struct Running {
    pub(crate) raft: Raft<Raw<Sessions<KvMachine>>>,
    pub(crate) tcp: Tcp,
}

impl Running {
    pub(crate) fn start(options: Options, storage: impl OpenStorage, log: &Log) -> Self {
        let tcp = Tcp::new(options.tcp);
        let opened = tcp.clone();
        let builder = Raft::builder(options.raft).storage(storage).transport(move |inbox| opened.open(inbox));
        let raft = log.capture(|| builder.spawn(Raw(Sessions::<KvMachine>::default()))).unwrap();
        block_on(raft.started()).unwrap();
        Self { raft, tcp }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let stopped = block_on(self.raft.shutdown());
        assert!(!matches!(stopped, Err(raft_net_tcp::ServerError::Panicked)) || std::thread::panicking());
    }
}

/// The lines that servers have logged, such as ` INFO server{1}: leader of term 1`.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<String>>);

impl Log {
    /// Collects the lines of the servers that `start` starts.
    pub(crate) fn capture<R>(&self, start: impl FnOnce() -> R) -> R {
        let log = self.clone();
        let subscriber = tracing_subscriber::fmt().without_time().with_target(false).with_writer(move || log.clone());
        tracing::subscriber::with_default(subscriber.finish(), start)
    }

    pub(crate) fn contains(&self, text: &str) -> bool {
        self.0.lock().unwrap().contains(text)
    }

    pub(crate) async fn wait_for(&self, text: &str) {
        wait_for(text, async || self.0.lock().unwrap().clone(), |all| all.contains(text)).await;
    }
}

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().push_str(&String::from_utf8_lossy(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Also works within a runtime.
pub(crate) fn block_on<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let run = || tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future);
    std::thread::scope(|scope| scope.spawn(run).join().unwrap())
}

pub(crate) fn cluster_id() -> [u8; 16] {
    ClusterId::from_name("raft").0
}

/// Returns the first result of `observe` that meets the condition.
pub(crate) async fn wait_for<T: Debug>(
    what: &str,
    mut observe: impl AsyncFnMut() -> T,
    is_met: impl Fn(&T) -> bool,
) -> T {
    let begun = Instant::now();
    loop {
        let observed = observe().await;
        if is_met(&observed) {
            return observed;
        }
        assert!(begun.elapsed() < PATIENCE, "waited for {what}: {observed:?}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs a request that must reach a server, and then fail at its deadline with the expected error. No short deadline is
/// enough for the first part on every machine, so the deadline doubles while the error is another one.
pub(crate) async fn expect_at_deadline<T: Debug, E: Debug>(
    mut request: impl AsyncFnMut(ClientOptions) -> Result<T, E>,
    is_expected: impl Fn(&E) -> bool,
) {
    let mut deadline = Duration::from_millis(400);
    loop {
        let mut options = within(deadline);
        options.attempt_max = PATIENCE;
        let error = request(options).await.unwrap_err();
        if is_expected(&error) {
            return;
        }
        deadline *= 2;
        assert!(deadline < PATIENCE, "{error:?}");
    }
}

/// Sends the requests together, and returns their numbers.
pub(crate) async fn send(connection: &mut ClientConnection, requests: &[RequestBody<'_>]) -> Vec<u64> {
    let numbers = requests.iter().map(|request| connection.enqueue(request.clone()).unwrap()).collect();
    connection.flush().await.unwrap();
    numbers
}

pub(crate) fn within(deadline: Duration) -> ClientOptions {
    let mut options = ClientOptions::default();
    options.id = Some(7001);
    options.deadline = deadline;
    options
}

pub(crate) fn identity(client: u64) -> Identity {
    Identity { cluster: cluster_id(), group: GroupId(0), client, role: Role::Client, tls: None, streams: None }
}

pub(crate) fn key(name: &str) -> Key {
    name.into()
}

pub(crate) fn value(text: &str) -> Value {
    Value(Bytes::copy_from_slice(text.as_bytes()))
}
