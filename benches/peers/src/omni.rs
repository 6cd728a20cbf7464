//! `omnipaxos` with its `MemoryStorage`, and the `batch_size` of the table cell.

use bytes::Bytes;
use omnipaxos::messages::Message;
use omnipaxos::storage::{Entry, NoSnapshot};
use omnipaxos::util::LogEntry;
use omnipaxos::{ClusterConfig, OmniPaxos, ServerConfig};
use omnipaxos_storage::memory_storage::MemoryStorage;

use crate::cluster::{Applied, BenchCluster, COMPACT_EVERY, Cell, KEPT};
use crate::codec::{SerdeMessage, SharedPayload};
use crate::network::{Network, RoundCluster, RoundReplica};

impl Entry for SharedPayload {
    type Snapshot = NoSnapshot;
}

pub(crate) struct OmniReplica {
    node: OmniPaxos<SharedPayload, MemoryStorage<SharedPayload>>,
    applied: Applied,
    outgoing: Vec<Message<SharedPayload>>,
    /// On the leader: the number of entries that all replicas had applied at the last compaction.
    trimmed: u64,
}

pub(crate) fn cluster(cell: Cell) -> RoundCluster<OmniReplica> {
    let nodes: Vec<u64> = (1..).take(cell.replicas).collect();
    let replica = |pid: &u64| {
        let cluster = ClusterConfig { configuration_id: 1, nodes: nodes.clone(), flexible_quorum: None };
        let server = ServerConfig { pid: *pid, batch_size: cell.batch, ..ServerConfig::default() };
        let node = cluster.build_for_server(server, MemoryStorage::default()).unwrap();
        OmniReplica { node, applied: Applied::new(cell), outgoing: Vec::new(), trimmed: 0 }
    };
    let mut omni = RoundCluster::of(cell, nodes.iter().map(replica));
    omni.replicas[0].node.try_become_leader();
    omni.replicas[0].send(&mut omni.network);
    (0..10).for_each(|_| omni.round());
    let leaders: Vec<_> = omni.replicas.iter().map(|replica| replica.node.get_current_leader()).collect();
    assert_eq!(leaders, vec![Some((1, true)); cell.replicas]);
    omni
}

impl OmniReplica {
    fn send(&mut self, network: &mut Network<Message<SharedPayload>>) {
        self.node.take_outgoing_messages(&mut self.outgoing);
        self.outgoing.drain(..).for_each(|message| network.send(message.get_receiver() as usize - 1, message));
    }

    fn apply(&mut self) {
        let from = self.applied.count() as usize;
        if self.node.get_decided_idx() <= from {
            return;
        }
        for entry in self.node.read_decided_suffix(from).unwrap() {
            let LogEntry::Decided(SharedPayload(payload)) = entry else { panic!("{entry:?}") };
            self.applied.apply(&payload);
        }
    }
}

impl RoundReplica for OmniReplica {
    type Message = Message<SharedPayload>;

    fn propose(&mut self, batch: Vec<Bytes>) {
        batch.into_iter().for_each(|payload| self.node.append(SharedPayload(payload)).unwrap());
    }

    fn receive(&mut self, inbox: impl Iterator<Item = Self::Message>, network: &mut Network<Self::Message>) {
        inbox.for_each(|message| self.node.handle_incoming(message));
        self.apply();
        self.send(network);
    }

    fn applied(&self) -> u64 {
        self.applied.count()
    }

    fn log_start(&self) -> u64 {
        self.node.get_compacted_idx() as u64
    }

    fn tick(cluster: &mut RoundCluster<Self>) {
        for replica in &mut cluster.replicas {
            replica.node.tick();
            replica.send(&mut cluster.network);
        }
    }

    /// Compacts the log. The leader refuses until it knows that all replicas have these entries.
    fn end_round(cluster: &mut RoundCluster<Self>) {
        let applied = cluster.applied();
        let leader = &mut cluster.replicas[0];
        if applied >= leader.trimmed + COMPACT_EVERY && leader.node.trim(Some((applied - KEPT) as usize)).is_ok() {
            leader.trimmed = applied;
        }
    }
}

impl SerdeMessage for Message<SharedPayload> {}
