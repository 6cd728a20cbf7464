//! A cluster of servers for tests, each on its own thread.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_core::{Configuration, NodeId, RoleName, Storage};
use raft_kv::{BlockLog, ClusterId, FileDisk, Key, KvMachine, LogOptions, Value};
use raft_net_tcp::handshake::Role;
use raft_net_tcp::protocol::{RequestBody, ServerStatus};
use raft_net_tcp::{
    ClientConnection, ClientOptions, Control, Identity, KvClient, Link, Notice, Server, ServerConfig, ServerHandle,
    Waker, draw_incarnation,
};
use tokio::net::TcpSocket;

use crate::disk::Disk;

pub(crate) const CLUSTER: [u8; 16] = *b"a test's cluster";

pub(crate) const PATIENCE: Duration = Duration::from_secs(10);

pub(crate) struct Cluster<S: Storage + 'static = Disk> {
    pub(crate) addresses: BTreeMap<NodeId, SocketAddr>,
    initial_members: BTreeMap<NodeId, SocketAddr>,
    pub(crate) notices: Arc<Mutex<Vec<(NodeId, Notice)>>>,
    running: BTreeMap<NodeId, Running<S>>,
    /// Keep the ports of stopped servers, which another test could use otherwise. They refuse connections.
    reserved: BTreeMap<NodeId, TcpSocket>,
    create: CreateServer<S>,
}

type CreateServer<S> = Box<dyn FnMut(ServerConfig, TcpListener, Box<dyn FnMut(Notice) + Send>) -> Server<S, KvMachine>>;

impl Cluster {
    pub(crate) fn new(size: u32) -> Self {
        Self::tuned(size, |_| {})
    }

    pub(crate) fn tuned(size: u32, tune: fn(&mut ServerConfig)) -> Self {
        Self::in_memory(1..=size, tune)
    }

    /// Waits until all servers have the log of a leader, and returns this leader too.
    pub(crate) async fn settled(size: u32) -> (Self, NodeId) {
        let cluster = Self::new(size);
        let leader = cluster.leader().await;
        cluster.wait_until_equal().await;
        (cluster, leader)
    }

    pub(crate) fn in_memory(ids: RangeInclusive<u32>, tune: fn(&mut ServerConfig)) -> Self {
        let (members, mut disks) = (Configuration::new(ids.clone().map(NodeId)), BTreeMap::new());
        let create: CreateServer<_> = Box::new(move |mut config, listener, notices| {
            tune(&mut config);
            let disk = disks.entry(config.raft.id).or_insert_with(|| Disk::new(members.clone())).reopen();
            Server::with_listener(config, listener, disk, KvMachine::default(), Waker::new(), notices).unwrap()
        });
        Self::of(ids, create)
    }
}

impl Cluster<BlockLog<FileDisk>> {
    /// Three servers that serve proofs, each with a block log in a subdirectory.
    pub(crate) fn with_files(dir: &Path, options: LogOptions, tune: fn(&mut ServerConfig)) -> Self {
        let dir = dir.to_owned();
        let create: CreateServer<_> = Box::new(move |mut config, listener, notices| {
            tune(&mut config);
            let (waker, members) = (Waker::new(), Configuration::new((1..=3).map(NodeId)));
            let notify = waker.clone();
            let disk = FileDisk::open(dir.join(config.raft.id.to_string()), move || notify.wake()).unwrap();
            let log = BlockLog::open_or_create(disk, ClusterId(CLUSTER), members, draw_incarnation(), options).unwrap();
            let server = Server::with_listener(config, listener, log, KvMachine::default(), waker, notices).unwrap();
            server.with_proofs(|log| log)
        });
        Self::of(1..=3, create)
    }
}

impl<S: Storage + Send + 'static> Cluster<S> {
    fn of(ids: RangeInclusive<u32>, create: CreateServer<S>) -> Self {
        let listeners: Vec<_> = ids.map(|id| (NodeId(id), TcpListener::bind("127.0.0.1:0").unwrap())).collect();
        let addresses: BTreeMap<_, _> = listeners.iter().map(|(id, port)| (*id, port.local_addr().unwrap())).collect();
        let (notices, running, reserved) = Default::default();
        let mut cluster = Self { initial_members: addresses.clone(), addresses, notices, running, reserved, create };
        listeners.into_iter().for_each(|(id, listener)| cluster.start(id, listener));
        cluster
    }

    fn start(&mut self, id: NodeId, listener: TcpListener) {
        let config = ServerConfig::new(id, CLUSTER, self.addresses[&id], self.initial_members.clone());
        let notices = self.notices.clone();
        let sink = Box::new(move |notice| notices.lock().unwrap().push((id, notice)));
        self.running.insert(id, Running::start((self.create)(config, listener, sink)));
    }

    /// Starts a server that is not a member yet, and returns its address.
    pub(crate) fn join(&mut self, id: NodeId) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        self.addresses.insert(id, listener.local_addr().unwrap());
        self.start(id, listener);
        self.addresses[&id].to_string()
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.running.remove(&id).unwrap();
        let port = TcpSocket::new_v4().unwrap();
        port.set_reuseaddr(true).unwrap();
        port.bind(self.addresses[&id]).unwrap();
        self.reserved.insert(id, port);
    }

    pub(crate) fn restart(&mut self, id: NodeId) {
        self.reserved.remove(&id);
        self.start(id, TcpListener::bind(self.addresses[&id]).unwrap());
    }

    /// Stops all servers at the same time, and starts them again after `meanwhile`.
    pub(crate) fn restart_all(&mut self, meanwhile: impl FnOnce()) {
        let ids = self.ids();
        self.running.values().for_each(|server| server.handle.stop());
        ids.iter().for_each(|id| self.stop(*id));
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
        command: impl FnOnce(&mut Control<'_, S, KvMachine>) -> R + Send + 'static,
    ) -> R {
        self.running[&id].handle.with(command).await.unwrap()
    }

    pub(crate) async fn status(&self, id: NodeId) -> ServerStatus {
        self.with(id, |control| control.status()).await
    }

    /// The value in the state machine of this server.
    pub(crate) async fn stored(&self, id: NodeId, key: &'static [u8]) -> Option<Value> {
        self.with(id, |control| control.replica().machine().value(key).map(Bytes::copy_from_slice)).await.map(Value)
    }

    pub(crate) async fn cut(&self, id: NodeId, link: Link) {
        self.with(id, move |control| control.links().cut(link)).await.unwrap();
    }

    pub(crate) async fn restore(&self, id: NodeId, link: Link) {
        self.with(id, move |control| control.links().restore(link)).await.unwrap();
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

    pub(crate) async fn wait_for_notice(&self, condition: impl Fn(NodeId, &Notice) -> bool) {
        let notices = async || self.notices.lock().unwrap().clone();
        wait_for("a notice", notices, |all| all.iter().any(|(id, notice)| condition(*id, notice))).await;
    }

    pub(crate) fn client(&self, id: u64) -> KvClient {
        self.client_with(id, within(PATIENCE))
    }

    pub(crate) fn client_with(&self, id: u64, options: ClientOptions) -> KvClient {
        KvClient::new(self.addresses.clone(), identity(id), options)
    }

    pub(crate) async fn connect(&self, server: NodeId, client: u64) -> ClientConnection {
        ClientConnection::connect(self.addresses[&server], Some(server), identity(client), PATIENCE).await.unwrap()
    }
}

/// A server on its own thread. Dropping this stops it.
pub(crate) struct Running<S: Storage + 'static> {
    handle: ServerHandle<S, KvMachine>,
    thread: Option<JoinHandle<()>>,
}

impl<S: Storage + Send> Running<S> {
    pub(crate) fn start(server: Server<S, KvMachine>) -> Self {
        let handle = server.handle();
        Self { handle, thread: Some(std::thread::spawn(move || server.run_blocking(std::future::pending()).unwrap())) }
    }
}

impl<S: Storage> Drop for Running<S> {
    fn drop(&mut self) {
        self.handle.stop();
        assert!(self.thread.take().unwrap().join().is_ok() || std::thread::panicking());
    }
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

/// Sends the requests together, and returns their numbers.
pub(crate) async fn send(connection: &mut ClientConnection, requests: &[RequestBody<'_>]) -> Vec<u64> {
    let numbers = requests.iter().map(|request| connection.enqueue(*request).unwrap()).collect();
    connection.flush().await.unwrap();
    numbers
}

pub(crate) fn within(deadline: Duration) -> ClientOptions {
    ClientOptions { deadline, ..ClientOptions::default() }
}

pub(crate) fn identity(client: u64) -> Identity {
    Identity { cluster: CLUSTER, client, role: Role::Client }
}

pub(crate) fn key(name: &str) -> Key {
    Key { canonical: Bytes::copy_from_slice(name.as_bytes()), literal: None }
}

pub(crate) fn value(text: &str) -> Value {
    Value(Bytes::copy_from_slice(text.as_bytes()))
}
