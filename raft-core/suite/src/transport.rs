//! The suite for transports.

use std::time::Duration;

use bytes::Bytes;
use raft_core::message::{AppendEntries, AppendEntriesResponse, Body, HeartbeatResponse, PreVoteResponse};
use raft_core::replica::Limits;
use raft_core::storage::{Incarnation, LineageId};
use raft_core::{Entry, LogIndex, Message, NodeId, Payload, Term, Transport};
use raft_typed::codec;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Clause, Violation, ensure};

mod addresses;

/// Gives the suite access to the transports of several servers.
///
/// If your transport needs an `Inbox`, run each one in a `TestInbox` from `raft-runtime`. The required methods check
/// delivery, message sizes and senders. Implement [`endpoint`](Self::endpoint) and [`replace`](Self::replace) to check
/// the rules about addresses too.
pub trait TransportHarness {
    /// Pairs of sender and receiver to test.
    fn routes(&self) -> Vec<(NodeId, NodeId)>;

    /// Passes a message to [`Transport::send`] of server `by`, and flushes that transport.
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

    /// The limits of your servers, which decide the size of the largest message. Default: the library's defaults.
    fn limits(&self) -> Limits {
        Limits::default()
    }

    /// Returns the transport of a server in the routes, with its address and its disk. The suite then calls
    /// [`set_peers`](Transport::set_peers) itself. Default: `None`, so the harness has to connect the transports.
    fn endpoint(&mut self, server: NodeId) -> Option<TransportEndpoint<'_>> {
        let _ = server;
        None
    }

    /// Whether the transport implements [`confirm_address`](Transport::confirm_address). Default: `true`.
    fn confirms_addresses(&self) -> bool {
        true
    }

    /// Starts a second process with this server's id and another disk, and returns whether it did. From then on, the
    /// other methods refer to the new process. The old one keeps running, with its open connections.
    ///
    /// The new process may have a new address. For the stricter test, let new connections to the old address reach it,
    /// as they would after a change in DNS. Default: `false`.
    fn replace(&mut self, server: NodeId) -> bool {
        let _ = server;
        false
    }

    /// Returns the messages that have arrived at the [replaced](Self::replace) process. Default: none.
    fn receive_replaced(&mut self) -> Vec<Message> {
        Vec::new()
    }
}

/// A server's transport, and the facts by which the other servers find it.
pub struct TransportEndpoint<'a> {
    /// The transport.
    pub transport: &'a mut dyn Transport,
    /// The address at which the other transports reach it.
    pub address: String,
    /// The disk that it reports when another transport [confirms](Transport::confirm_address) its address.
    pub disk: Incarnation,
}

const BURST: u64 = 1_000;

/// Generous, because the machine may be busy.
const SEND_TIME_MAX: Duration = Duration::from_secs(1);

/// A message that doesn't arrive is sent this often before it counts as lost.
const SENDS_MAX: u32 = 100;

/// Calls of `receive` after which a message is sent again.
const RECEIVES_PER_SEND: usize = 200;

/// A large message gets one more call of `receive` for this many bytes, so that its copies don't flood the link.
const BYTES_PER_RECEIVE: usize = 4 << 10;

/// The same as [`SENDS_MAX`] for a large message, whose attempts take longer.
const LARGE_SENDS_MAX: u32 = 20;

/// The limits of common RPC libraries lie between these sizes, so a violation shows which one is in the way.
const LARGE_SIZES: [usize; 2] = [100 << 10, 1500 << 10];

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
    traffic.connect(&routes);
    type TransportTest<H> = fn(&mut Traffic<H>, &[(NodeId, NodeId)]) -> Result<(), Violation>;
    let tests: [(&str, TransportTest<_>); 10] = [
        ("single messages on every route", Traffic::check_delivery),
        ("a burst that no server receives", Traffic::check_burst),
        ("single messages after the burst", Traffic::check_delivery),
        ("messages with a forged sender", Traffic::check_forged),
        ("single messages after forged ones", Traffic::check_delivery),
        ("large messages on every route", Traffic::check_sizes),
        ("single messages after large ones", Traffic::check_delivery),
        ("the last message to a removed peer", Traffic::check_removal),
        ("confirmations of an address", Traffic::check_confirmations),
        ("a second process with the same id", Traffic::check_replacement),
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

/// Returns bytes that can't be compressed.
fn noise(len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    ChaCha8Rng::seed_from_u64(0).fill(&mut bytes[..]);
    bytes.into()
}

/// Describes a message without flooding the output with its data.
fn excerpt(message: &Message) -> String {
    format!("{message:?}").chars().take(1_000).collect()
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
        sample_message(from, to, self.number)
    }

    /// Returns an `AppendEntries` whose encoding has the length of `data`.
    fn next_large_message(&mut self, from: NodeId, to: NodeId, data: &Bytes) -> Message {
        let envelope = self.next_message(from, to);
        let prev_log_index = LogIndex(self.number);
        let with_command = |command| {
            let entry = Entry { index: prev_log_index.next(), term: envelope.term, payload: Payload::Command(command) };
            let append = AppendEntries {
                prev_log_index,
                prev_log_term: envelope.term,
                prev_log_hash: None,
                leader_commit: LogIndex(0),
                entries: [entry].into(),
            };
            Message { body: Body::AppendEntries(append), ..envelope }
        };
        let header_bytes = codec::encoded_len(&with_command(Bytes::new()));
        with_command(data.slice(header_bytes..))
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
                Violation::new(Clause::Unaltered, check, "one that was sent", excerpt(message))
            }
        }
    }

    fn check_delivery(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        for _ in 0..DELIVERIES {
            for (from, to) in routes {
                let message = self.next_message(*from, *to);
                self.deliver(&message, SENDS_MAX, Clause::Delivery)?;
            }
        }
        Ok(())
    }

    fn check_sizes(&mut self, routes: &[(NodeId, NodeId)]) -> Result<(), Violation> {
        let largest = self.harness.limits().max_message_bytes();
        let data = noise(largest);
        for size in LARGE_SIZES.into_iter().filter(|size| *size < largest).chain([largest]) {
            for (from, to) in routes {
                let message = self.next_large_message(*from, *to, &data.slice(..size));
                self.deliver(&message, LARGE_SENDS_MAX, Clause::MessageSize)?;
            }
        }
        Ok(())
    }

    /// Sends a message until it arrives. If it doesn't, the transport violates `clause`.
    fn deliver(&mut self, message: &Message, sends_max: u32, clause: Clause) -> Result<(), Violation> {
        self.sent.push(message.clone());
        for _ in 0..sends_max {
            self.send(message.from, message.clone())?;
            if self.arrives(message)? {
                return Ok(());
            }
        }
        let Message { from, to, .. } = message;
        let bytes = codec::encoded_len(message);
        let check = format!("message of {bytes} bytes from server {from} to server {to}, sent {sends_max} times");
        Err(Violation::new(clause, check, "it arrives", "it does not arrive"))
    }

    /// Waits for a message that was just sent, and returns whether it has arrived.
    fn arrives(&mut self, message: &Message) -> Result<bool, Violation> {
        for _ in 0..RECEIVES_PER_SEND + message.stored_bytes() / BYTES_PER_RECEIVE {
            if self.receive()?.contains(message) {
                return Ok(true);
            }
        }
        Ok(false)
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
