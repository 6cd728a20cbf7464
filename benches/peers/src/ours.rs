//! `raft-core`, with one entry per payload, or `chained`: with one block per batch and a SHA-256 hash chain, as in our
//! servers.

use bytes::Bytes;
use raft_core::internals::{Batch, Commands};
use raft_core::status::{Notice, RoleName};
use raft_core::storage::{Incarnation, SnapshotChunk, WriteId};
use raft_core::{
    Action, Config, Configuration, Digest, Event, GroupId, LogIndex, MemStorage, Message, Node, NodeId, Payload,
    Storage,
};
use raft_net_tcp::internals::frame::{self, FrameReader};
use raft_net_tcp::internals::{WireBody, read_body};

use crate::cluster::{Applied, BenchCluster, COMPACT_EVERY, Cell, KEPT};
use crate::network::{Network, NetworkMessage, RoundCluster, RoundReplica};

pub(crate) struct RaftCoreReplica {
    node: Node<MemStorage>,
    actions: Vec<Action>,
    chained: bool,
    applied: Applied,
    /// Number of applied payloads at the last compaction.
    compacted: u64,
}

pub(crate) fn cluster(cell: Cell, chained: bool) -> RoundCluster<RaftCoreReplica> {
    let ids = || (1..).map(NodeId).take(cell.replicas);
    let tail_entries = if chained { KEPT / cell.batch as u64 } else { KEPT };
    let replica = |id| {
        let memory = MemStorage::new(Configuration::new(ids()), Incarnation::UNKNOWN);
        let memory = if chained { memory.with_hash_chain(raft_kv::internals::link) } else { memory };
        // Send each batch in one message, as raft-rs does.
        let mut config = Config::new(id);
        config.tail_entries = tail_entries;
        config.max_append_bytes = usize::MAX;
        let node = Node::new(config, memory).unwrap();
        RaftCoreReplica { node, actions: Vec::new(), chained, applied: Applied::new(cell), compacted: 0 }
    };
    let mut ours = RoundCluster::of(cell, ids().map(replica));
    ours.replicas[0].step(Event::Campaign, &mut ours.network);
    (0..10).for_each(|_| ours.round());
    assert_eq!(ours.replicas[0].node.status().role, RoleName::Leader);
    ours
}

impl RaftCoreReplica {
    fn step(&mut self, event: impl Into<Event>, network: &mut Network<Message>) {
        self.node.step_into(event, &mut self.actions);
        self.settle(network);
    }

    /// Performs the pending actions, and steps the node with the resulting events until no action is left.
    fn settle(&mut self, network: &mut Network<Message>) {
        while !self.actions.is_empty() {
            let (written, applied) = self.perform(network);
            if let Some(write) = written {
                self.node.step_into(Event::Persisted(write), &mut self.actions);
            }
            if let Some(last) = applied {
                self.node.step_into(Event::Applied(last), &mut self.actions);
                if let Some(snapshot) = self.compact() {
                    self.node.step_into(snapshot, &mut self.actions);
                }
            }
        }
    }

    /// Returns the last write and the last applied entry, which must be reported to the node.
    fn perform(&mut self, network: &mut Network<Message>) -> (Option<WriteId>, Option<LogIndex>) {
        let mut written = None;
        let mut applied = None;
        for action in self.actions.drain(..) {
            match action {
                Action::Send(message) => network.send(message.to.0 as usize - 1, message),
                Action::Persist(write) => {
                    written = Some(write.id);
                    self.node.storage_mut().write(write).unwrap();
                }
                Action::Apply { first, last } => {
                    Self::apply(&self.node, &mut self.applied, first, last, self.chained);
                    applied = Some(last);
                }
                Action::ProposalRefused(_)
                | Action::Notice(Notice::SnapshotRefused(_))
                | Action::Halt(_)
                | Action::Notice(Notice::MessageDropped { .. }) => panic!("{action:?}"),
                _ => {}
            }
        }
        (written, applied)
    }

    fn apply(node: &Node<MemStorage>, applied: &mut Applied, first: LogIndex, last: LogIndex, chained: bool) {
        let mut next = first;
        while next <= last {
            let entries = node.entries(next, last).unwrap();
            for entry in entries.iter() {
                match &entry.payload {
                    Payload::Command(block) if chained => {
                        Commands::of(block).for_each(|command| applied.apply(command));
                    }
                    Payload::Command(payload) => applied.apply(payload),
                    _ => {}
                }
                next = entry.index.next();
            }
        }
    }

    /// The state in the snapshot is only a number.
    fn compact(&mut self) -> Option<Event> {
        let count = self.applied.count();
        if count < self.compacted + COMPACT_EVERY {
            return None;
        }
        self.compacted = count;
        let meta = self.node.describe_snapshot(Digest([0; 32])).unwrap();
        let data = Bytes::copy_from_slice(&count.to_le_bytes());
        let chunk = SnapshotChunk { meta, offset: 0, data, done: true }.into();
        Some(Event::SnapshotChunk { chunk, discards_tail: false })
    }
}

impl RoundReplica for RaftCoreReplica {
    type Message = Message;

    fn propose(&mut self, batch: Vec<Bytes>) {
        let payloads = if self.chained {
            let mut block = Batch::default();
            assert!(batch.iter().all(|payload| block.push(payload)));
            vec![block.into_payload()]
        } else {
            batch
        };
        self.node.step_into(Event::Propose(payloads), &mut self.actions);
    }

    fn receive(&mut self, inbox: impl Iterator<Item = Self::Message>, network: &mut Network<Self::Message>) {
        inbox.for_each(|message| self.node.step_into(message, &mut self.actions));
        self.settle(network);
    }

    fn applied(&self) -> u64 {
        self.applied.count()
    }

    fn log_start(&self) -> u64 {
        self.node.storage().first_index().0
    }

    fn tick(cluster: &mut RoundCluster<Self>) {
        cluster.replicas[0].step(Event::Tick, &mut cluster.network);
    }
}

/// The frames of `raft-net-tcp`.
impl NetworkMessage for Message {
    type Reader = Frames;

    fn write(&self, stream: &mut Vec<u8>) {
        assert!(frame::encode_message_into(GroupId(0), self, frame::PEER_FRAME_BYTES_MAX, stream));
    }

    fn read(Frames(frames): &mut Frames, stream: &[u8], inbox: &mut Vec<Self>) {
        frames.read_buffer().extend_from_slice(stream);
        while let Some(frame) = frames.next_frame().unwrap() {
            let WireBody::Message(message) = read_body(frame).unwrap() else { panic!("not a message") };
            inbox.push(message);
        }
    }
}

pub(crate) struct Frames(FrameReader);

impl Default for Frames {
    fn default() -> Self {
        Self(FrameReader::new(frame::PEER_FRAME_BYTES_MAX))
    }
}
