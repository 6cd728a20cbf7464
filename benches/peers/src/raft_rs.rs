//! `raft` (raft-rs) with its `MemStorage`, in two variants: with default options, and tuned (`batch_append`, one
//! `MsgPropose` per batch, `skip_bcast_commit`, no limit for the size of messages).

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole, Storage as _};
use slog::{Discard, Logger, o};

use crate::cluster::{Applied, BenchCluster, COMPACT_EVERY, Cell, KEPT};
use crate::frame::{self, ReceiveBuffer};
use crate::network::{Network, NetworkMessage, RoundCluster, RoundReplica};

pub(crate) struct RaftRsReplica {
    node: RawNode<MemStorage>,
    is_tuned: bool,
    applied: Applied,
    /// The last applied entry at the last compaction.
    compacted: u64,
}

pub(crate) fn cluster(cell: Cell, is_tuned: bool) -> RoundCluster<RaftRsReplica> {
    let ids: Vec<u64> = (1..).take(cell.replicas).collect();
    let logger = Logger::root(Discard, o!());
    let replica = |id: &u64| {
        let plain = Config::new(*id);
        let tuned = Config { batch_append: true, skip_bcast_commit: true, max_size_per_msg: u64::MAX, ..plain.clone() };
        let storage = MemStorage::new_with_conf_state((ids.clone(), vec![]));
        let node = RawNode::new(if is_tuned { &tuned } else { &plain }, storage, &logger).unwrap();
        RaftRsReplica { node, is_tuned, applied: Applied::new(cell), compacted: 0 }
    };
    let mut raft = RoundCluster::of(cell, ids.iter().map(replica));
    raft.replicas[0].node.campaign().unwrap();
    raft.replicas[0].ready(&mut raft.network);
    (0..10).for_each(|_| raft.round());
    assert_eq!(raft.replicas[0].node.raft.state, StateRole::Leader);
    raft
}

impl RaftRsReplica {
    /// Processes `Ready` in the order that the documentation requires.
    fn ready(&mut self, network: &mut Network<Message>) {
        let Self { node, applied, compacted, .. } = self;
        let mut send = |message: Message| network.send(message.to as usize - 1, message);
        while node.has_ready() {
            let mut ready = node.ready();
            ready.take_messages().into_iter().for_each(&mut send);
            let mut last = apply(applied, ready.take_committed_entries());
            {
                let mut stored = node.store().wl();
                stored.append(ready.entries()).unwrap();
                if let Some(hard_state) = ready.hs() {
                    stored.set_hardstate(hard_state.clone());
                }
            }
            ready.take_persisted_messages().into_iter().for_each(&mut send);
            let mut light = node.advance(ready);
            if let Some(commit) = light.commit_index() {
                node.store().wl().mut_hard_state().set_commit(commit);
            }
            light.take_messages().into_iter().for_each(&mut send);
            last = last.max(apply(applied, light.take_committed_entries()));
            node.advance_apply();
            if last >= *compacted + COMPACT_EVERY {
                *compacted = last;
                node.store().wl().compact(last - KEPT).unwrap();
            }
        }
    }

    fn propose_entries(&mut self, entries: Vec<Entry>) {
        let mut message = Message { from: self.node.raft.id, entries: entries.into(), ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        self.node.step(message).unwrap();
    }
}

/// Returns the index of the last entry, or 0.
fn apply(applied: &mut Applied, entries: Vec<Entry>) -> u64 {
    let last = entries.last().map_or(0, |entry| entry.index);
    // The first entry of a new leader is empty.
    entries.iter().filter(|entry| !entry.data.is_empty()).for_each(|entry| applied.apply(&entry.data));
    last
}

impl RoundReplica for RaftRsReplica {
    type Message = Message;

    fn propose(&mut self, batch: Vec<Bytes>) {
        let entries = batch.into_iter().map(|data| Entry { data, ..Entry::default() });
        if self.is_tuned {
            self.propose_entries(entries.collect());
        } else {
            entries.for_each(|entry| self.propose_entries(vec![entry]));
        }
    }

    fn receive(&mut self, inbox: impl Iterator<Item = Self::Message>, network: &mut Network<Self::Message>) {
        inbox.for_each(|message| self.node.step(message).unwrap());
        self.ready(network);
    }

    fn applied(&self) -> u64 {
        self.applied.count()
    }

    fn log_start(&self) -> u64 {
        self.node.store().first_index().unwrap()
    }

    fn tick(cluster: &mut RoundCluster<Self>) {
        cluster.replicas[0].node.tick();
        cluster.replicas[0].ready(&mut cluster.network);
    }
}

/// One protobuf message per frame. Decoded payloads share the receive buffer.
impl NetworkMessage for Message {
    type Reader = ReceiveBuffer;

    fn write(&self, stream: &mut Vec<u8>) {
        frame::write(stream, |content| self.write_to_vec(content).unwrap());
    }

    fn read(buffer: &mut ReceiveBuffer, stream: &[u8], inbox: &mut Vec<Self>) {
        inbox.extend(buffer.receive(stream).map(|content| Self::parse_from_carllerche_bytes(&content).unwrap()));
    }
}
