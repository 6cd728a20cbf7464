//! `openraft`, in memory, on a Tokio runtime with one thread. A round polls each task that is ready. A message is a
//! call from one replica to another.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use crate::cluster::{Applied, BenchCluster, COMPACT_EVERY, Cell, KEPT};
use crate::codec::{Loopback, SharedPayload};

mod storage;

use storage::{OpenraftLog, OpenraftMachine};

openraft::declare_raft_types!(
    /// Type parameters of openraft.
    pub(crate) Types: D = SharedPayload, R = ()
);

impl fmt::Display for SharedPayload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

pub(crate) struct Openraft {
    runtime: Runtime,
    leader: Raft<Types, OpenraftMachine>,
    applied: Vec<Arc<Mutex<Applied>>>,
    logs: Vec<OpenraftLog>,
    wires: Arc<Wires>,
}

#[derive(Default)]
struct Wires {
    replicas: OnceLock<Vec<Raft<Types, OpenraftMachine>>>,
    encoded: bool,
    messages: AtomicU64,
}

impl Openraft {
    pub(crate) fn new(cell: Cell) -> Self {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let config = Arc::new(Config {
            // No timers: the measurements of the other libraries run in between.
            enable_tick: false,
            heartbeat_interval: 1_000_000,
            election_timeout_min: 2_000_000,
            election_timeout_max: 3_000_000,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(COMPACT_EVERY),
            max_in_snapshot_log_to_keep: KEPT,
            ..Config::default()
        });
        let wires = Arc::new(Wires { encoded: cell.encoded, ..Wires::default() });
        let applied: Vec<_> = (0..cell.replicas).map(|_| Arc::new(Mutex::new(Applied::new(cell)))).collect();
        let logs: Vec<_> = (0..cell.replicas).map(|_| OpenraftLog::default()).collect();
        let leader = runtime.block_on(async {
            let mut replicas = Vec::new();
            for (id, applied, log) in itertools::izip!(0.., &applied, &logs) {
                let machine = OpenraftMachine::new(Arc::clone(applied));
                let network = ConnectionFactory(Arc::clone(&wires));
                replicas.push(Raft::new(id, Arc::clone(&config), network, log.clone(), machine).await.unwrap());
            }
            let leader = replicas[0].clone();
            assert!(wires.replicas.set(replicas).is_ok());
            let members: BTreeMap<u64, BasicNode> =
                (0..cell.replicas as u64).map(|id| (id, BasicNode::default())).collect();
            leader.initialize(members).await.unwrap();
            leader.wait(None).state(ServerState::Leader, "the first replica leads").await.unwrap();
            // A new leader refuses writes until a quorum has acknowledged it.
            leader.wait(None).applied_index_at_least(Some(1), "its first entry is committed").await.unwrap();
            leader
        });
        Self { runtime, leader, applied, logs, wires }
    }
}

impl BenchCluster for Openraft {
    fn propose(&mut self, batch: Vec<Bytes>) {
        self.runtime.block_on(async {
            for payload in batch {
                // Do not wait for the response: the replicas count the applied entries.
                self.leader.client_write_ff(SharedPayload(payload), None).await.unwrap();
            }
        });
    }

    fn round(&mut self) {
        self.runtime.block_on(tokio::task::yield_now());
    }

    fn tick(&mut self) {
        self.runtime.block_on(self.leader.trigger().heartbeat()).unwrap();
    }

    fn applied(&self) -> u64 {
        self.applied.iter().map(|applied| applied.lock().unwrap().count()).min().unwrap_or_default()
    }

    fn log_starts(&self) -> Vec<u64> {
        self.logs.iter().map(OpenraftLog::first_index).collect()
    }

    fn messages(&self) -> u64 {
        self.wires.messages.load(Ordering::Relaxed)
    }
}

struct ConnectionFactory(Arc<Wires>);

struct OpenraftConnection {
    wires: Arc<Wires>,
    to: u64,
    loopback: Loopback,
}

impl OpenraftConnection {
    fn target(&self) -> &Raft<Types, OpenraftMachine> {
        &self.wires.replicas.get().unwrap()[self.to as usize]
    }

    /// Counts a message, and encodes and decodes it if required.
    fn sent<T: Serialize + DeserializeOwned>(&mut self, message: T) -> T {
        self.wires.messages.fetch_add(1, Ordering::Relaxed);
        if self.wires.encoded { self.loopback.round_trip(&message) } else { message }
    }
}

impl RaftNetworkFactory<Types> for ConnectionFactory {
    type Network = OpenraftConnection;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> OpenraftConnection {
        OpenraftConnection { wires: Arc::clone(&self.0), to: target, loopback: Loopback::default() }
    }
}

impl RaftNetworkV2<Types> for OpenraftConnection {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let request = self.sent(request);
        let result = self.target().append_entries(request).await.unwrap();
        // Only this form of the result has an encoding.
        let response: StreamAppendResult<Types> = result.map_err(Into::into);
        Ok(self.sent(response).map_err(Into::into))
    }

    async fn vote(&mut self, vote: VoteRequest<Types>, _: RPCOption) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = self.sent(vote);
        let response = self.target().vote(vote).await.unwrap();
        Ok(self.sent(response))
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        snapshot: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed>,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        panic!("no replica needs a snapshot: {snapshot:?}")
    }
}
