//! An application, and helpers for its clusters.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use raft_core::status::Status;
use raft_core::{Bytes, NodeId};
use raft_runtime::{Application, Raft, Replicated, TestCluster};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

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
    // Some tests need a leader that stays on a busy machine.
    let timeout = Duration::from_secs(1);
    let cluster =
        TestCluster::start_with(3, |_| Journal::default(), |options| options.election_timeout = timeout).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    assert_eq!(journal(&follower).await, []);
    (cluster, leader, follower)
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

/// For requests that cannot succeed.
pub(crate) const SHORT: Duration = Duration::from_millis(100);

/// A log keeps this number of entries before its snapshot.
pub(crate) const TAIL_ENTRIES: u64 = 4096;
