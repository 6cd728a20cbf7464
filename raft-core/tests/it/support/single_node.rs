//! A node whose peers the test plays, and short constructors for snapshots.

use std::collections::VecDeque;

use raft_core::message::Body;
use raft_core::storage::{Snapshot, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{
    Action, Config, Configuration, Entry, Event, LogIndex, MemStorage, Message, Node, NodeId, Payload, Storage, Term,
};

use crate::support::cluster::{digest, snapshot_chunks, storage};
use crate::support::messages::{accepted, append_entries, message, pre_vote_response, vote};

/// A single node. Its writes become durable, and its snapshots are restored, immediately or when the test decides.
pub struct SingleNode {
    pub node: Node<MemStorage>,
    /// Whether writes and restorations are reported immediately.
    pub is_prompt: bool,
}

impl SingleNode {
    pub fn new(config: Config, storage: MemStorage) -> Self {
        Self { node: Node::new(config, storage).unwrap(), is_prompt: true }
    }

    /// A follower of {1,2,3} in term 2 with entries of these terms, of which the first `commit` are committed and
    /// applied.
    pub fn follower(terms: &[u64], commit: u64) -> Self {
        let mut solo = Self::new(config(1), storage(3, terms, 2));
        solo.step(commits(terms, commit));
        solo
    }

    /// The leader of term 3 with entries of these terms, and then its no-op. All of them are applied.
    pub fn leader(config: Config, terms: &[u64]) -> Self {
        let mut solo = Self::new(config, storage(3, terms, 2));
        solo.step(Event::Campaign);
        solo.step(message(2, 1, 2, pre_vote_response(3, true)));
        solo.step(message(2, 1, 3, vote(true)));
        let noop = terms.len() as u64 + 1;
        solo.step(message(2, 1, 3, accepted(noop)));
        assert_eq!(solo.node.last_applied(), LogIndex(noop), "{:?}", solo.node.status());
        solo
    }

    /// Passes an event to the node, and returns its actions and those of all steps that they cause.
    pub fn step(&mut self, event: impl Into<Event>) -> Vec<Action> {
        let mut events = VecDeque::from([event.into()]);
        let mut all = Vec::new();
        while let Some(event) = events.pop_front() {
            for action in self.node.step(event) {
                all.push(action.clone());
                match action {
                    Action::Persist(write) => {
                        let id = write.id;
                        self.node.storage_mut().write(write).unwrap();
                        events.extend(self.is_prompt.then_some(Event::Persisted(id)));
                    }
                    Action::Apply { last, .. } => events.push_back(Event::Applied(last)),
                    Action::Restore(meta) if self.is_prompt => {
                        events.push_back(Event::Restored(meta.last_included_index));
                    }
                    _ => {}
                }
            }
        }
        all
    }

    /// Like [`step`](Self::step), but returns only messages, writes and restorations.
    pub fn effects(&mut self, event: impl Into<Event>) -> Vec<Action> {
        let is_work = |action: &Action| matches!(action, Action::Send(_) | Action::Persist(_) | Action::Restore(_));
        self.step(event).into_iter().filter(is_work).collect()
    }

    pub fn create_snapshot(&mut self, state: &'static str) -> Vec<Action> {
        let snapshot = self.describe(state);
        self.write_snapshot(snapshot)
    }

    /// Writes a snapshot in chunks of four bytes.
    pub fn write_snapshot(&mut self, snapshot: Snapshot) -> Vec<Action> {
        snapshot_chunks(snapshot, 4).flat_map(|piece| self.step(piece)).collect()
    }

    pub fn describe(&self, state: &'static str) -> Snapshot {
        Snapshot { meta: self.node.describe_snapshot(digest(state)).unwrap(), state: state.into() }
    }

    pub fn terms(&self) -> Vec<u64> {
        let storage = self.node.storage();
        let held = storage.entries(storage.first_index(), storage.last_index(), usize::MAX).unwrap();
        held.iter().map(|entry| entry.term.0).collect()
    }
}

pub fn config(id: u64) -> Config {
    let mut config = Config::new(NodeId(id));
    config.max_chunk_bytes = 4;
    config.tail_entries = 0;
    config
}

pub fn three() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId))
}

pub fn meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_included_index: LogIndex(index),
        last_included_term: Term(term),
        digest: None,
        configuration: three(),
        state: Some(digest("state")),
        apply_state: raft_core::replica::ApplyState::new(),
    }
}

pub fn chunk(meta: &SnapshotMeta, offset: u64, data: &'static str, done: bool) -> SnapshotChunk {
    SnapshotChunk { meta: meta.clone(), offset, data: data.into(), done }
}

/// A chunk from node 2, the leader of term 2.
pub fn install(meta: &SnapshotMeta, offset: u64, data: &'static str, done: bool) -> Message {
    message(2, 1, 2, Body::InstallSnapshot(chunk(meta, offset, data, done).into()))
}

/// An append without entries from the leader of term 2, which has committed the first `commit` entries.
pub fn commits(terms: &[u64], commit: u64) -> Message {
    let term = commit.checked_sub(1).map_or(0, |at| terms[at as usize]);
    message(2, 1, 2, append_entries((term, commit), vec![], commit))
}

pub fn noops(indexes: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| Entry { index: LogIndex(index), term: Term(term), payload: Payload::Noop }).collect()
}

pub fn write(id: u64, op: WriteOp) -> Action {
    Action::Persist(Write { id: WriteId(id), op })
}
