//! An application, and helpers for its clusters.

use std::cell::Cell;
use std::sync::mpsc;
use std::time::Duration;

use raft_core::status::Status;
use raft_core::{Bytes, NodeId};
use raft_runtime::{Application, Raft, RaftOptions, Replicated, TestCluster};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::hosts::Network;

/// The numbers of all commands, in the order in which they were applied.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Journal(pub(crate) Vec<u64>);

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    Push(u64),
    /// The bytes only make the command large.
    PushPadded(u64, Bytes),
    Sleep(Duration),
    Panic,
    /// Not deterministic.
    Randomize,
}

impl Application for Journal {
    type Command = Command;
    /// The length of the journal.
    type Reply = usize;

    fn apply(&mut self, command: Command) -> usize {
        match command {
            Command::Push(number) | Command::PushPadded(number, _) => self.0.push(number),
            Command::Sleep(time) => std::thread::sleep(time),
            Command::Randomize => self.0.resize(rand::random_range(1..50_000), rand::random()),
            Command::Panic => panic!("as the test has ordered"),
        }
        self.0.len()
    }
}

/// A read on another thread, which ends when this is dropped.
pub(crate) struct HangingRead {
    _end: mpsc::Sender<()>,
}

impl HangingRead {
    pub(crate) async fn begin<A: Replicated>(raft: &Raft<A>) -> Self {
        let (begin, begun) = oneshot::channel();
        let (end, ended) = mpsc::channel();
        let raft = raft.with_timeout(PATIENCE);
        let read = move |_: &A::State| begin.send(()).map(|()| ended.recv());
        tokio::task::spawn_blocking(move || Handle::current().block_on(raft.read(read)));
        begun.await.unwrap();
        Self { _end: end }
    }
}

/// Three servers, with their leader and a follower. They have the initial state, and their requests have much time.
pub(crate) async fn three() -> (TestCluster<Journal>, Raft<Journal>, Raft<Journal>) {
    let cluster = TestCluster::start(3, Journal::default).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    assert_eq!(journal(&follower).await, [0_u64; 0]);
    (cluster, leader, follower)
}

/// The seed of this process. `.cargo/config.toml` sets it.
pub(crate) fn seed() -> u64 {
    std::env::var("RAFT_TEST_SEED").map_or(0, |seed| seed.parse().unwrap())
}

pub(crate) fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

/// Options for one of the servers 1 to `servers`, on virtual time. Their addresses are their ids.
pub(crate) fn virtual_options(id: u32, servers: u32) -> RaftOptions {
    // Two starts on the same data must not draw the same boot id, so each call of a test has another seed.
    thread_local!(static CALLS: Cell<u64> = const { Cell::new(0) });
    CALLS.set(CALLS.get() + 1);
    let mut options = RaftOptions::new(id, (1..=servers).map(|id| (id, id)));
    options.use_virtual_time(seed() + CALLS.get());
    options
}

/// A network of the hosts 1 to 4, on virtual time.
pub(crate) fn virtual_network() -> Network {
    Network::new(virtual_options(1, 4))
}

/// The next one of the servers 1, 2 and 3.
pub(crate) const fn next(id: NodeId) -> NodeId {
    NodeId(id.0 % 3 + 1)
}

pub(crate) async fn journal(raft: &Raft<Journal>) -> Vec<u64> {
    raft.with_timeout(PATIENCE).read(|journal| journal.0.clone()).await.unwrap()
}

pub(crate) fn status<A>(raft: &Raft<A>) -> Status {
    raft.status().borrow().clone().unwrap()
}

pub(crate) async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < PATIENCE, "timeout while waiting until {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Cuts a server off, and waits until it has noticed.
pub(crate) async fn isolate(cluster: &TestCluster<Journal>, raft: &Raft<Journal>) {
    cluster.partition([raft.id()]);
    wait_until("the server has no leader", async || status(raft).leader.is_none()).await;
}

pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A handle without a timeout of its own waits this long for progress.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// For requests that cannot succeed.
pub(crate) const SHORT: Duration = Duration::from_millis(100);

/// On virtual time, a log keeps this number of entries before its snapshot.
pub(crate) const TAIL_ENTRIES: u64 = 16;
