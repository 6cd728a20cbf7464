//! The suite for transports.

use std::time::Duration;

use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, HeartbeatResponse, PreVoteResponse};
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Entry, LogIndex, Message, NodeId, Payload, Term};

use super::{Clause, Violation, ensure};

/// Gives the suite access to the transports of several servers.
pub trait TransportHarness {
    /// Pairs of sender and receiver to test.
    fn routes(&self) -> Vec<(NodeId, NodeId)>;

    /// Message `number` of a route, different from all others. Override it if the transport can only send messages that
    /// a real server produces.
    #[doc(hidden)]
    fn message(&mut self, from: NodeId, to: NodeId, number: u64) -> Message {
        sample_message(from, to, number)
    }

    /// Passes a message to [`Transport::send`](raft_core::Transport::send) of server `by`.
    fn send(&mut self, by: NodeId, message: Message);

    /// Waits about a millisecond, and returns the messages that have arrived, each with its receiver.
    fn receive(&mut self) -> Vec<(NodeId, Message)>;

    /// Current time, from any starting point. Default: zero, which disables the check that `send` returns quickly.
    fn clock(&self) -> Duration {
        Duration::ZERO
    }

    /// A server that the transports do not know. Default: none.
    fn unknown_server(&self) -> Option<NodeId> {
        None
    }

    /// Whether [`send`](Self::send) accepts messages with a forged sender. Default: `true`.
    fn can_forge_sender(&self) -> bool {
        true
    }
}

const BURST: u64 = 1_000;

/// Generous, because the machine may be busy.
const SEND_TIME_MAX: Duration = Duration::from_secs(1);

/// Calls of `receive` after which a message counts as lost.
const RECEIVES_MAX: u32 = 20_000;

/// Calls of `receive` after which a message is sent again.
const RECEIVES_PER_SEND: u32 = 200;

/// Calls of `receive` without a message after which the network counts as idle.
const IDLE_RECEIVES: u32 = 20;

const DELIVERIES: u64 = 48;

/// Checks a transport against the contract of [`Transport`](raft_core::Transport).
///
/// # Errors
/// The first rule that the transport breaks.
pub fn check_transport(harness: impl TransportHarness) -> Result<(), Violation> {
    let routes = harness.routes();
    ensure(!routes.is_empty(), || {
        Violation::new(Clause::Delivery, "TransportHarness::routes()", "at least one route", "none")
    })?;
    let mut traffic = Traffic { harness, sent: Vec::new(), forged: Vec::new(), number: 0 };
    type TransportTest<H> = fn(&mut Traffic<H>, &[(NodeId, NodeId)]) -> Result<(), Violation>;
    let tests: [(&str, TransportTest<_>); 5] = [
        ("single messages on every route", Traffic::check_delivery),
        ("a burst that no server receives", Traffic::check_burst),
        ("single messages after the burst", Traffic::check_delivery),
        ("messages with a forged sender", Traffic::check_forged),
        ("single messages after forged ones", Traffic::check_delivery),
    ];
    for (name, test) in tests {
        let result = test(&mut traffic, &routes);
        result.map_err(|violation| violation.in_test(format_args!("{name}, up to message {}", traffic.number)))?;
    }
    Ok(())
}

/// Small responses, and `AppendEntries` of up to 20 kB.
#[must_use]
fn sample_message(from: NodeId, to: NodeId, number: u64) -> Message {
    let index = LogIndex(number);
    let term = Term(number % 7 + 1);
    let body = match number % 4 {
        0 => Body::HeartbeatResponse(HeartbeatResponse { round: number, is_watched: true }),
        1 => Body::PreVoteResponse(PreVoteResponse { next_term: Term(number), vote_granted: number % 8 == 1 }),
        2 => {
            let prev_log_index = index;
            let hint_index = LogIndex(u64::MAX);
            let hint_term = Term(3);
            Body::AppendEntriesResponse(AppendEntriesResponse::Rejected { prev_log_index, hint_index, hint_term })
        }
        _ => {
            let len = usize::try_from(number.wrapping_mul(797) % 20_000).unwrap_or_default();
            let bytes: Vec<u8> = (number..).map(|byte| byte.to_le_bytes()[0]).take(len).collect();
            let entry = |index, payload| Entry { index, term, payload };
            let second = entry(index.next().next(), Payload::Command(bytes.into()));
            Body::AppendEntries(AppendEntries {
                prev_log_index: index,
                prev_log_term: term,
                prev_log_hash: None,
                leader_commit: LogIndex(number / 2),
                entries: [entry(index.next(), Payload::Noop), second].into(),
            })
        }
    };
    let from_incarnation = Incarnation(number);
    let to_incarnation = Incarnation(!number);
    Message { from, to, term, lineage: LineageId(!number), settings: number, from_incarnation, to_incarnation, body }
}

struct Traffic<H> {
    harness: H,
    /// They may arrive at any later time.
    sent: Vec<Message>,
    /// Messages that were sent with a forged sender, here with the true one.
    forged: Vec<Message>,
    /// Number of the last message.
    number: u64,
}

impl<H: TransportHarness> Traffic<H> {
    fn next_message(&mut self, from: NodeId, to: NodeId) -> Message {
        self.number = self.number.saturating_add(1);
        self.harness.message(from, to, self.number)
    }

    fn send(&mut self, by: NodeId, message: Message) -> Result<(), Violation> {
        let before = self.harness.clock();
        self.harness.send(by, message);
        let duration = self.harness.clock().saturating_sub(before);
        ensure(duration <= SEND_TIME_MAX, || {
            let expected = format!("at most {SEND_TIME_MAX:?}");
            let found = format!("{duration:?}");
            Violation::new(Clause::NonBlocking, "duration of send()", expected, found)
        })
    }

    fn receive(&mut self) -> Result<Vec<Message>, Violation> {
        let mut arrived = Vec::new();
        for (receiver, message) in self.harness.receive() {
            // Most messages arrive soon after they were sent.
            if !self.sent.iter().rev().any(|sent| *sent == message) && !self.forged.contains(&message) {
                return Err(self.explain(receiver, &message));
            }
            ensure(receiver == message.to, || {
                let expected = format!("server {}", message.to);
                let found = format!("server {receiver}");
                Violation::new(Clause::Addressed, "receiver of a message", expected, found)
            })?;
            arrived.push(message);
        }
        Ok(arrived)
    }

    fn explain(&self, receiver: NodeId, message: &Message) -> Violation {
        let is_similar = |sent: &&Message| sent.body == message.body && sent.term == message.term;
        let has_same_target = |sent: &&Message| is_similar(sent) && sent.to == message.to;
        let same_target = self.sent.iter().chain(&self.forged).find(has_same_target);
        match same_target.or(self.sent.iter().find(is_similar)) {
            Some(sent) if sent.to != message.to => {
                let check = format!("field `to` of a message that server {receiver} has received");
                Violation::new(Clause::Unaltered, check, sent.to, message.to)
            }
            Some(sent) if sent.from != message.from => {
                let check = format!("field `from` of a message that server {receiver} has received");
                Violation::new(Clause::Identified, check, sent.from, message.from)
            }
            _ => {
                let check = format!("message that server {receiver} has received");
                Violation::new(Clause::Unaltered, check, "one that was sent", format_args!("{message:?}"))
            }
        }
    }

    fn check_delivery(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        for _ in 0..DELIVERIES {
            for (from, to) in routes {
                let message = self.next_message(*from, *to);
                self.sent.push(message.clone());
                self.deliver(&message)?;
            }
        }
        Ok(())
    }

    fn deliver(&mut self, message: &Message) -> Result<(), Violation> {
        for attempt in 0..RECEIVES_MAX {
            if attempt % RECEIVES_PER_SEND == 0 {
                self.send(message.from, message.clone())?;
            }
            if self.receive()?.contains(message) {
                return Ok(());
            }
        }
        let from = message.from;
        let to = message.to;
        let times = RECEIVES_MAX / RECEIVES_PER_SEND;
        let check = format!("message from server {from} to server {to}, sent {times} times");
        Err(Violation::new(Clause::Delivery, check, "it arrives", "it does not arrive"))
    }

    /// Contract 1.
    fn check_burst(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        for _ in 0..BURST {
            for (from, to) in routes {
                let message = self.next_message(*from, *to);
                self.sent.push(message.clone());
                self.send(*from, message)?;
            }
            if let (Some(unknown), Some((from, _))) = (self.harness.unknown_server(), routes.first()) {
                let message = self.next_message(*from, unknown);
                self.send(*from, message)?;
            }
        }
        self.receive_all()
    }

    fn receive_all(&mut self) -> Result<(), Violation> {
        let mut idle = 0_u32;
        while idle < IDLE_RECEIVES {
            idle = if self.receive()?.is_empty() { idle.saturating_add(1) } else { 0 };
        }
        Ok(())
    }

    /// Contract 3: a forged message must arrive with its true sender, or not at all.
    fn check_forged(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        if !self.harness.can_forge_sender() {
            return Ok(());
        }
        for (from, to) in routes {
            let others = routes.iter().flat_map(|(from, to)| [*from, *to]).filter(|other| other != from && other != to);
            for forged_sender in others {
                let corrected = self.next_message(*from, *to);
                self.forged.push(corrected.clone());
                self.send(*from, Message { from: forged_sender, ..corrected })?;
            }
        }
        self.receive_all()
    }
}
