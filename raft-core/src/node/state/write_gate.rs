//! Holds messages back until the writes that they depend on are durable.
//!
//! Figure 2 requires that the persistent state is "updated on stable storage before responding to RPCs". Writes take
//! time, and a node does not wait for them. Instead every message that depends on a write passes this gate:
//!
//! * No message leaves before the term and the vote that it was created with are durable. Otherwise a server could vote
//!   again in the same term after a crash (fault E2).
//! * No acknowledgement leaves before its entries are durable. Otherwise a crash could lose an entry that the leader
//!   has counted for a commit (fault D5).
//!
//! Writes have ascending ids, and become durable in that order. The *hard state* has the term and the vote.
//!
//! When the term increases, waiting messages are discarded: they were meant for the leader or the candidates of the old
//! term.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::mem::discriminant;

use crate::types::action::Action;
use crate::types::message::{AppendEntriesResponse, Body, Message};
use crate::types::{LogIndex, WriteId};

/// Assigns write ids and holds messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteGate {
    /// The newest write.
    last_started: WriteId,
    /// This write and all earlier ones are durable. It is at most `last_started`.
    last_persisted: WriteId,
    /// The last write of the hard state. All later messages depend on it.
    hard_state: WriteId,
    /// Waiting messages, ordered by the write that they depend on.
    waiting: VecDeque<(WriteId, Message)>,
}

impl WriteGate {
    /// Returns the id for a new write.
    pub(crate) const fn start_write(&mut self) -> WriteId {
        self.last_started = self.last_started.next();
        self.last_started
    }

    /// Returns the id for a new write of the hard state. All later messages wait for it.
    pub(crate) const fn start_hard_state_write(&mut self) -> WriteId {
        self.hard_state = self.start_write();
        self.hard_state
    }

    /// Records that all writes up to this one are durable. Returns `false` for duplicate or unknown write ids.
    pub(crate) fn persisted(&mut self, write: WriteId) -> bool {
        let is_new = write > self.last_persisted && write <= self.last_started;
        if is_new {
            self.last_persisted = write;
        }
        is_new
    }

    /// Whether this write is durable.
    pub(crate) fn is_persisted(&self, write: WriteId) -> bool {
        write <= self.last_persisted
    }

    /// Whether the latest term and vote are durable.
    pub(crate) fn is_hard_state_persisted(&self) -> bool {
        self.is_persisted(self.hard_state)
    }

    /// Whether all writes are durable.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_persisted(self.last_started)
    }

    /// Sends the message as soon as the hard state and the write that it depends on are durable.
    pub(crate) fn send(&mut self, message: Message, depends_on: Option<WriteId>, actions: &mut Vec<Action>) {
        let depends_on = self.hard_state.max(depends_on.unwrap_or_default());
        if self.is_persisted(depends_on) {
            actions.push(Action::Send(message));
            return;
        }

        mark!(MessageHeld);
        // The first message for the newest write needs no search: it belongs at the end, and can replace no other.
        if self.waiting.back().is_none_or(|(write, _)| *write < depends_on) {
            self.waiting.push_back((depends_on, message));
        } else {
            self.insert(message, depends_on);
        }
    }

    /// Queues a message at the position of its write, or lets it replace an equivalent one.
    fn insert(&mut self, message: Message, depends_on: WriteId) {
        let end = self.waiting.partition_point(|(write, _)| *write <= depends_on);
        let mut same_write = self.waiting.range_mut(..end).rev().take_while(|(write, _)| *write == depends_on);
        // A disk may hang for a long time. To limit the memory, only one message of each kind per peer waits for a
        // write: the latest, or the acknowledgement with the highest index.
        match same_write.find(|(_, waiting)| waiting.to == message.to && kind(waiting) == kind(&message)) {
            // Messages that acknowledge nothing compare as equal here, so the new one wins.
            Some((_, waiting)) if acknowledged_index(waiting) <= acknowledged_index(&message) => {
                mark!(MessageReplaced);
                *waiting = message;
            }
            // The waiting acknowledgement covers the new one.
            Some(_) => {}
            None => self.waiting.insert(end, (depends_on, message)),
        }
    }

    /// Sends the messages whose writes are durable. Coalesces acknowledgements: only the highest `match_index` is sent.
    pub(crate) fn release(&mut self, actions: &mut Vec<Action>) {
        let persisted = self.last_persisted;
        while let Some((_, message)) = self.waiting.pop_front_if(|(write, _)| *write <= persisted) {
            let next = self.waiting.front().filter(|(write, _)| *write <= persisted);
            let supersedes =
                |next: &Message| next.to == message.to && acknowledged_index(next) >= acknowledged_index(&message);
            // An acknowledgement is redundant if the next message leaves now too, and acknowledges at least as much.
            if acknowledged_index(&message).is_some() && next.is_some_and(|(_, next)| supersedes(next)) {
                mark!(AcknowledgementsCoalesced);
            } else {
                actions.push(Action::Send(message));
            }
        }
    }

    /// Discards the waiting messages.
    pub(crate) fn discard_messages(&mut self) {
        self.waiting.clear();
    }
}

/// Index that a message acknowledges; `None` if it is not a positive `AppendEntriesResponse`.
const fn acknowledged_index(message: &Message) -> Option<LogIndex> {
    match message.body {
        Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }) => Some(match_index),
        _ => None,
    }
}

/// Returns a value that is equal for messages that may replace each other. An acknowledgement and a rejection are
/// different kinds.
fn kind(message: &Message) -> impl PartialEq + use<> {
    (discriminant(&message.body), acknowledged_index(message).is_some())
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::types::message::HeartbeatResponse;
    use crate::types::{NodeId, Term};

    fn to(peer: u64, body: Body) -> Message {
        Message::new(NodeId(1), NodeId(peer), Term(1), body)
    }

    fn accepted(peer: u64, index: u64) -> Message {
        let match_index = LogIndex(index);
        to(peer, Body::AppendEntriesResponse(AppendEntriesResponse::Accepted { match_index }))
    }

    fn rejected(peer: u64, index: u64) -> Message {
        let hint_index = LogIndex(0);
        let hint_term = Term(0);
        let prev_log_index = LogIndex(index);
        let response = AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term };
        to(peer, Body::AppendEntriesResponse(response))
    }

    fn heartbeat_response(peer: u64, round: u64) -> Message {
        to(peer, Body::HeartbeatResponse(HeartbeatResponse { round, is_watched: true }))
    }

    /// A gate with this number of writes in progress. The first one contains the hard state.
    fn gate(writes: u64) -> WriteGate {
        let mut gate = WriteGate::default();
        assert_eq!(gate.start_hard_state_write(), WriteId(1));
        for id in 2..=writes {
            assert_eq!(gate.start_write(), WriteId(id));
        }
        gate
    }

    /// Sends messages, none of which may leave yet.
    fn hold(gate: &mut WriteGate, messages: &[(u64, Message)]) {
        for (needs, message) in messages {
            let mut actions = Vec::new();
            gate.send(message.clone(), Some(WriteId(*needs)), &mut actions);
            assert_eq!(actions, [], "{message:?}");
        }
    }

    /// The messages that leave once this write is durable.
    fn released(gate: &mut WriteGate, write: u64) -> Vec<Message> {
        assert!(gate.persisted(WriteId(write)));
        let mut actions = Vec::new();
        gate.release(&mut actions);
        let sent = actions.into_iter().map(|action| match action {
            Action::Send(message) => message,
            other => panic!("{other:?}"),
        });
        sent.collect()
    }

    #[test]
    fn a_message_waits_for_its_write_and_for_the_hard_state() {
        let mut gate = gate(3);
        hold(&mut gate, &[(3, accepted(2, 7)), (0, heartbeat_response(2, 1)), (2, accepted(3, 6))]);
        assert_eq!(released(&mut gate, 1), [heartbeat_response(2, 1)]);
        assert_eq!(released(&mut gate, 2), [accepted(3, 6)]);
        assert_eq!(released(&mut gate, 3), [accepted(2, 7)]);
        let mut actions = Vec::new();
        gate.send(accepted(2, 8), Some(WriteId(3)), &mut actions);
        assert_eq!(actions, [Action::Send(accepted(2, 8))]);
    }

    #[test]
    fn the_latest_message_of_a_kind_waits() {
        let mut gate = gate(2);
        let rounds = [
            (1, heartbeat_response(2, 1)),
            (2, heartbeat_response(2, 2)),
            (1, heartbeat_response(3, 3)),
            (1, heartbeat_response(2, 4)),
        ];
        hold(&mut gate, &rounds);
        assert_eq!(
            released(&mut gate, 2),
            [heartbeat_response(2, 4), heartbeat_response(3, 3), heartbeat_response(2, 2)]
        );
    }

    #[test]
    fn the_highest_acknowledgement_waits_and_a_rejection_is_another_kind() {
        let mut gate = gate(1);
        hold(&mut gate, &[(1, accepted(2, 7)), (1, rejected(2, 9)), (1, accepted(2, 5)), (1, accepted(3, 5))]);
        assert_eq!(released(&mut gate, 1), [accepted(2, 7), rejected(2, 9), accepted(3, 5)]);
    }

    #[test]
    fn acknowledgements_are_coalesced() {
        let mut gate = gate(5);
        hold(&mut gate, &[(1, accepted(2, 5)), (2, accepted(2, 5)), (3, accepted(2, 6)), (4, accepted(3, 7))]);
        hold(&mut gate, &[(5, accepted(3, 8))]);
        assert_eq!(
            released(&mut gate, 4),
            [accepted(2, 6), accepted(3, 7)],
            "an acknowledgement that still waits supersedes nothing"
        );
        assert_eq!(released(&mut gate, 5), [accepted(3, 8)]);
    }

    #[test]
    fn an_acknowledgement_is_not_superseded_by_a_lower_one_or_by_a_rejection() {
        let mut gate = gate(3);
        hold(&mut gate, &[(1, accepted(2, 6)), (2, accepted(2, 5)), (3, rejected(2, 9))]);
        assert_eq!(released(&mut gate, 3), [accepted(2, 6), accepted(2, 5), rejected(2, 9)]);
    }

    #[test]
    fn duplicate_and_unknown_writes_are_ignored() {
        let mut gate = gate(2);
        assert!(!gate.is_idle());
        assert!(!gate.persisted(WriteId(3)), "this write was never started");
        assert!(!gate.is_persisted(WriteId(1)));
        assert!(gate.persisted(WriteId(1)));
        assert!(!gate.persisted(WriteId(1)));
        assert!(gate.is_persisted(WriteId(1)));
        assert!(gate.persisted(WriteId(2)));
        assert!(gate.is_idle());
    }

    #[test]
    fn waiting_messages_can_be_discarded() {
        let mut gate = gate(1);
        hold(&mut gate, &[(1, accepted(2, 7))]);
        gate.discard_messages();
        assert_eq!(released(&mut gate, 1), vec![]);
    }
}
