//! A cluster of nodes in memory, on one thread, without disk and network.
//!
//! Writes complete at once and are not stored, which leaves only the cost of `Node::step_into`.

use std::hint::black_box;

use raft_core::error::StorageError;
use raft_core::message::Body;
use raft_core::status::RoleName;
use raft_core::storage::{HardState, Incarnation, SnapshotMeta, Write, WriteId};
use raft_core::{
    Action, Bytes, Config, Configuration, Digest, Entry, Event, LogIndex, Message, Node, NodeId, Storage, Term,
};

#[derive(Debug)]
struct DiscardingStorage(SnapshotMeta);

impl Storage for DiscardingStorage {
    fn hard_state(&self) -> Result<HardState, StorageError> {
        Ok(HardState::default())
    }
    fn incarnation(&self) -> Incarnation {
        Incarnation::UNKNOWN
    }
    fn snapshot_meta(&self) -> Result<SnapshotMeta, StorageError> {
        Ok(self.0.clone())
    }
    fn first_index(&self) -> LogIndex {
        LogIndex(1)
    }
    fn last_index(&self) -> LogIndex {
        LogIndex(0)
    }
    fn snapshot_chunk(&self, index: LogIndex, offset: u64, _: usize) -> Result<Bytes, StorageError> {
        Err(StorageError::NoSnapshot { index, offset })
    }
    fn term(&self, index: LogIndex) -> Result<Term, StorageError> {
        if index == LogIndex(0) { Ok(Term(0)) } else { Err(StorageError::OutOfRange { index, last: LogIndex(0) }) }
    }
    fn digest(&self, _index: LogIndex) -> Result<Option<Digest>, StorageError> {
        Ok(None)
    }
    fn entries(&self, index: LogIndex, _: LogIndex, _: usize) -> Result<Vec<Entry>, StorageError> {
        Err(StorageError::OutOfRange { index, last: LogIndex(0) })
    }
    fn write(&mut self, _write: Write) -> Result<(), StorageError> {
        Ok(())
    }
    fn persisted(&mut self) -> Result<WriteId, StorageError> {
        Ok(WriteId(0))
    }
}

/// A cluster whose first node is the leader.
#[derive(Debug)]
pub struct NodeGroup {
    nodes: Vec<Node<DiscardingStorage>>,
    arriving: Vec<Message>,
    sent: Vec<Message>,
    actions: Vec<Action>,
    /// Number of applied entries, summed over all nodes.
    applied: u64,
}

impl NodeGroup {
    /// Creates the nodes and elects the leader.
    #[must_use]
    pub fn new(nodes: u64) -> Self {
        let meta = SnapshotMeta::genesis(Configuration::new((1..=nodes).map(NodeId)));
        let node = |id| Node::new(Config::new(NodeId(id)), DiscardingStorage(meta.clone())).unwrap();
        let nodes: Vec<_> = (1..=nodes).map(node).collect();
        let mut group = Self { nodes, arriving: Vec::new(), sent: Vec::new(), actions: Vec::new(), applied: 0 };
        group.step(0, Event::Campaign);
        group.drain();
        assert_eq!((group.nodes[0].role(), group.applied), (RoleName::Leader, group.nodes.len() as u64));
        group
    }

    /// Proposes `batch` payloads of `bytes` bytes to the leader, in one event.
    pub fn propose(&mut self, batch: usize, bytes: usize) {
        let payloads = (0..batch).map(|_| Bytes::from(vec![7; bytes])).collect();
        self.step(0, Event::Propose(payloads));
    }

    /// Delivers the messages of the previous round.
    pub fn round(&mut self) {
        std::mem::swap(&mut self.arriving, &mut self.sent);
        let mut arriving = std::mem::take(&mut self.arriving);
        for message in arriving.drain(..) {
            self.step(message.to.0 as usize - 1, Event::Message(message));
        }
        self.arriving = arriving;
    }

    /// Runs until every node has applied all entries.
    fn drain(&mut self) {
        for _ in 0..20 {
            self.round();
            self.step(0, Event::Tick);
        }
    }

    /// The `AppendEntries` message with which the leader sends such a batch to a follower.
    #[must_use]
    pub fn append(mut self, batch: usize, bytes: usize) -> Message {
        self.propose(batch, bytes);
        self.sent.into_iter().find(|message| matches!(message.body, Body::AppendEntries(_))).unwrap()
    }

    fn step(&mut self, at: usize, event: Event) {
        let mut actions = std::mem::take(&mut self.actions);
        self.nodes[at].step_into(event, &mut actions);
        for action in actions.drain(..) {
            match action {
                Action::Send(message) => self.sent.push(message),
                Action::Persist(write) => self.step(at, Event::Persisted(write.id)),
                Action::Apply { first, last } => {
                    let mut next = first;
                    while next <= last {
                        let entries = self.nodes[at].entries(next, last).unwrap();
                        next = black_box(&entries).last().unwrap().index.next();
                        self.applied += entries.len() as u64;
                    }
                    self.step(at, Event::Applied(last));
                }
                _ => {}
            }
        }
        self.actions = actions;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_of_any_size_commits() {
        for nodes in [1, 3, 4, 7] {
            let mut group = NodeGroup::new(nodes);
            for _ in 0..2 {
                group.propose(64, 16);
                group.round();
            }
            group.drain();
            assert_eq!(group.applied, 129 * nodes);
        }
    }

    #[test]
    fn a_leader_sends_a_batch_in_one_message() {
        let Body::AppendEntries(append) = NodeGroup::new(3).append(5, 16).body else { panic!() };
        assert_eq!(append.entries.len(), 5);
    }
}
