//! The messages from other servers that wait for the event loop.
//!
//! A transport can deliver messages faster than the event loop handles them, for example while the loop reads from a
//! slow disk. Raft tolerates lost messages, so the queue drops those that exceed its limits (fault N5).

use std::mem::{swap, take};

use raft_core::Message;
use raft_core::internals::{PORTION_BYTES_MAX, share};

/// The received messages of one group, oldest first.
#[derive(Default)]
pub(crate) struct MessageQueue {
    messages: Vec<Message>,
    /// The sum of their [`Message::stored_bytes`].
    bytes: usize,
}

impl MessageQueue {
    /// Queues a message, or drops it if this group has used up its share. `groups` is the number of open groups.
    pub(crate) fn push(&mut self, message: Message, groups: usize) {
        let bytes = message.stored_bytes();
        let is_full = self.messages.len() >= share(MESSAGES_MAX, groups).max(MESSAGES_MIN);
        // Heartbeats and votes still fit into a queue that is full of data.
        let is_full_of_data = self.bytes >= share(BYTES_MAX, groups).max(BYTES_MIN);
        if is_full || (is_full_of_data && bytes > 0) {
            return;
        }
        self.bytes += bytes;
        self.messages.push(message);
    }

    /// Moves the messages for one pass of the event loop into the empty vector `taken`: a portion of those with data,
    /// and all others. Heartbeats and votes therefore overtake the data that has to wait, as they may in a transport.
    pub(crate) fn take_portion(&mut self, taken: &mut Vec<Message>) {
        // The usual case: everything fits into one portion.
        if self.bytes < PORTION_BYTES_MAX {
            self.bytes = 0;
            return swap(&mut self.messages, taken);
        }

        let mut taken_bytes = 0;
        taken.extend(self.messages.extract_if(.., |message| {
            if taken_bytes >= PORTION_BYTES_MAX {
                return !message.carries_data();
            }
            taken_bytes += message.stored_bytes();
            true
        }));
        self.bytes -= taken_bytes;
    }

    pub(crate) fn take_all(&mut self) -> Vec<Message> {
        take(self).messages
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}

/// The most messages that wait in a host. Correct servers send far fewer before they wait for a response.
pub(crate) const MESSAGES_MAX: usize = 1 << 16;

/// A group's smallest share of `MESSAGES_MAX`. With less, it would drop the messages of correct servers.
const MESSAGES_MIN: usize = 1 << 10;

/// The most bytes of data that wait in a host. This holds what eight servers can have in flight.
const BYTES_MAX: usize = 64 << 20;

/// A group's smallest share of `BYTES_MAX`, which holds what a leader has in flight, or two followers.
const BYTES_MIN: usize = 16 << 20;

#[cfg(test)]
mod tests {
    use raft_core::message::{AppendEntries, Body, Heartbeat};
    use raft_core::{Bytes, Entry, LogIndex, NodeId, Payload, Term};

    use super::*;

    const MIB: usize = 1 << 20;

    /// The tests tell messages apart by their terms.
    fn message(term: u64, body: Body) -> Message {
        Message::new(NodeId(1), NodeId(2), Term(term), body)
    }

    fn heartbeat(term: u64) -> Message {
        message(term, Body::Heartbeat(Heartbeat { leader_commit: LogIndex(0), round: 0 }))
    }

    /// An append with a little more than 1 MiB.
    fn append(term: u64) -> Message {
        static COMMAND: [u8; MIB] = [0; MIB];
        let entry =
            Entry { index: LogIndex(1), term: Term(1), payload: Payload::Command(Bytes::from_static(&COMMAND)) };
        let append = AppendEntries {
            prev_log_index: LogIndex(0),
            prev_log_term: Term(0),
            prev_log_hash: None,
            leader_commit: LogIndex(0),
            entries: [entry].into(),
        };
        message(term, Body::AppendEntries(append))
    }

    fn portion(queue: &mut MessageQueue) -> Vec<u64> {
        let mut taken = Vec::new();
        queue.take_portion(&mut taken);
        taken.iter().map(|message| message.term.0).collect()
    }

    #[test]
    fn p4_a_pass_takes_a_portion_of_the_data_and_all_heartbeats() {
        let mut queue = MessageQueue::default();
        for message in [append(1), append(2), append(3), heartbeat(4), append(5), append(6), heartbeat(7)] {
            queue.push(message, 1);
        }
        assert_eq!(portion(&mut queue), [1, 2, 4, 7]);
        assert_eq!(portion(&mut queue), [3, 5]);
        assert_eq!(portion(&mut queue), [6]);
        assert!(queue.is_empty());
        assert_eq!(queue.bytes, 0);
    }

    #[test]
    fn n5_a_queue_that_is_full_of_data_accepts_only_small_messages() {
        for (groups, mebibytes) in [(1, 64), (2, 32), (1000, 16)] {
            let mut queue = MessageQueue::default();
            (0..100).for_each(|term| queue.push(append(term), groups));
            queue.push(heartbeat(100), groups);
            assert_eq!(portion(&mut queue), [0, 1, 100]);

            // The portion has made room for two more appends.
            (0..100).for_each(|term| queue.push(append(term), groups));
            assert_eq!(queue.take_all().len(), mebibytes, "{groups} groups");
        }
    }

    #[test]
    fn small_messages_are_limited_by_their_number() {
        let mut queue = MessageQueue::default();
        (0..2000).for_each(|term| queue.push(heartbeat(term), 1000));
        assert_eq!(queue.take_all().len(), MESSAGES_MIN);
    }
}
