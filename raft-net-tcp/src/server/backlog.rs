//! The messages that wait for a busy connection to another server.
//!
//! All groups share that connection (`peers.rs`). In a single queue, a group with much data would delay the others. So
//! each group has a queue of its own, and the groups send round-robin: each sends a *quantum* of bytes, and then the
//! group with the next id follows.
//!
//! A message is encoded only when it is next to be sent. Until then, it shares its entries with the log.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use raft_core::{GroupId, Message};
use raft_typed::codec;

/// The waiting messages of one connection, by group.
#[derive(Debug)]
pub(super) struct Backlog {
    /// Invariant: no queue is empty.
    queues: BTreeMap<GroupId, GroupQueue>,
    /// Invariant: the budget minus the bytes of all queues.
    free_bytes: usize,
    /// The group that is sending its quantum.
    current: GroupId,
    /// The bytes that it has sent of this quantum.
    sent_bytes: usize,
}

#[derive(Debug, Default)]
struct GroupQueue {
    /// Each with its size in bytes.
    messages: VecDeque<(Message, usize)>,
    bytes: usize,
}

impl Backlog {
    pub(super) const fn new(budget_bytes: usize) -> Self {
        Self { queues: BTreeMap::new(), free_bytes: budget_bytes, current: GroupId(0), sent_bytes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Queues a message. Returns `false`, and drops it, if the group would use more than half of the budget that the
    /// other groups leave. So no group can take all the space.
    pub(super) fn push(&mut self, group: GroupId, message: Message) -> bool {
        let bytes = codec::encoded_len(&message).saturating_add(size_of::<Message>());
        let group_bytes = self.queues.get(&group).map_or(0, |queue| queue.bytes).saturating_add(bytes);
        let free_bytes = self.free_bytes.saturating_sub(bytes);
        if group_bytes > free_bytes {
            return false;
        }

        let queue = self.queues.entry(group).or_default();
        queue.messages.push_back((message, bytes));
        queue.bytes = group_bytes;
        self.free_bytes = free_bytes;
        true
    }

    /// Removes the next message to send. The messages of one group keep their order.
    pub(super) fn pop(&mut self) -> Option<(GroupId, Message)> {
        let group = self.next_group()?;
        if group != self.current {
            self.current = group;
            self.sent_bytes = 0;
        }

        let queue = self.queues.get_mut(&group)?;
        let (message, bytes) = queue.messages.pop_front()?;
        queue.bytes = queue.bytes.saturating_sub(bytes);
        if queue.messages.is_empty() {
            self.queues.remove(&group);
        }
        self.free_bytes = self.free_bytes.saturating_add(bytes);
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
        Some((group, message))
    }

    /// Returns the current group while it has messages and some of its quantum left, and otherwise the next one.
    fn next_group(&self) -> Option<GroupId> {
        let has_quantum_left = self.sent_bytes < QUANTUM_BYTES;
        let start = if has_quantum_left { Included(self.current) } else { Excluded(self.current) };
        // After the highest id, the round begins again with the lowest.
        let (group, _) = self.queues.range((start, Unbounded)).chain(&self.queues).next()?;
        Some(*group)
    }

    /// Drops all messages of the groups that `is_discarded` selects.
    pub(super) fn discard(&mut self, is_discarded: impl Fn(GroupId) -> bool) {
        for (_, queue) in self.queues.extract_if(.., |group, _| is_discarded(*group)) {
            self.free_bytes = self.free_bytes.saturating_add(queue.bytes);
        }
    }
}

/// The quantum of a group ends with the message that reaches this size. A connection also takes messages from the
/// backlog only until it has this much to send. A larger value means larger writes, but a longer wait for the other
/// groups.
pub(super) const QUANTUM_BYTES: usize = 256 << 10;
