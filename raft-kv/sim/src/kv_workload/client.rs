//! One simulated client of the key-value store: its session, its operations and their retries.

use bytes::Bytes;
use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_core::machine::Position;
use raft_kv::internals::{KvCommand, KvReply};
use raft_kv::store::{CanonicalKey, Key, KvQuery, Operation, Operations, QueryReply};
use raft_typed::internals::OperationId;
use rand::RngExt;

use raft_core_sim::Time;
use raft_core_sim::internals::{between, chance, exponential};
use raft_core_sim::workload::{Call, CallOutcome, ClientContext};

use super::history::{Invocation, KvHistory};
use super::mix::NextOperation;
use super::{SharedState, words};

#[derive(Debug)]
pub(super) struct SimulatedClient {
    number: u32,
    /// The client id in commands. Several clients may have the same.
    id: u64,
    leader: NodeId,
    session: Option<KvSession>,
    open: Vec<PendingOperation>,
    begun: u64,
    begin_at: Time,
    last: Option<FinalOperation>,
}

/// A client and its environment while it handles one event.
pub(super) struct ClientStep<'a, 'io> {
    pub(super) client: &'a mut SimulatedClient,
    pub(super) shared: &'a mut SharedState,
    pub(super) io: &'a mut ClientContext<'io>,
}

#[derive(Debug)]
struct KvSession {
    name: u64,
    number: u64,
}

#[derive(Debug)]
struct PendingOperation {
    name: u64,
    task: ClientTask,
    begun: Time,
    attempt: u64,
    due: Time,
    server: NodeId,
    is_last: bool,
}

#[derive(Debug)]
enum ClientTask {
    OpenSession { nonce: u64 },
    Write { request: OperationId, operation: Operations },
    Read(KvQuery),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FinalOperation {
    Write,
    Read,
}

/// The lowest bits of the number of a call are the number of the attempt.
const ATTEMPT_BITS: u32 = 16;
const ATTEMPT_MASK: u64 = (1 << ATTEMPT_BITS) - 1;

const CLIENT_ID_OFFSET: u64 = 7000;

impl SimulatedClient {
    pub(super) fn new(number: u32, shares_id: bool) -> Self {
        let id = CLIENT_ID_OFFSET + if shares_id { 0 } else { u64::from(number) };
        Self {
            number,
            id,
            leader: NodeId(1),
            session: None,
            open: Vec::new(),
            begun: 0,
            begin_at: Time::ZERO,
            last: None,
        }
    }

    pub(super) fn pending(&self) -> usize {
        let last = match self.last {
            Some(FinalOperation::Write) => 2,
            Some(FinalOperation::Read) => 1,
            None => 0,
        };
        self.open.iter().filter(|open| !open.is_last).count() + last
    }

    pub(super) fn begin_last(&mut self) {
        self.last = Some(FinalOperation::Write);
        self.begin_at = Time::ZERO;
    }

    pub(super) fn record_open(&self, history: &mut KvHistory) {
        for open in &self.open {
            if let ClientTask::Write { operation, .. } = &open.task {
                history.add_unknown_write(self.invocation(open), operation);
            }
        }
    }

    fn invocation(&self, open: &PendingOperation) -> Invocation {
        Invocation { client: self.number, at: open.begun }
    }

    fn own_key(&self) -> CanonicalKey {
        CanonicalKey::from_raw(format!("last of client {}", self.number).into())
    }
}

impl ClientStep<'_, '_> {
    pub(super) fn wake(&mut self) {
        // An operation that is sent again is due later, so this loop ends.
        while let Some(at) = self.client.open.iter().position(|open| open.due <= self.io.now) {
            let open = self.client.open.swap_remove(at);
            self.timed_out(open);
        }
        self.continue_work();
    }

    pub(super) fn answer(&mut self, server: NodeId, call: u64, outcome: CallOutcome) {
        // The reply to another attempt may have ended the operation.
        let Some(at) = self.client.open.iter().position(|open| open.name == call >> ATTEMPT_BITS) else { return };
        let mut open = self.client.open.swap_remove(at);
        // A result counts whichever attempt it belongs to. A refusal counts only for the current attempt.
        let is_current = open.attempt & ATTEMPT_MASK == call & ATTEMPT_MASK;
        match outcome {
            CallOutcome::Applied { position, reply } => {
                self.client.leader = server;
                self.applied(open, &position, &reply);
            }
            CallOutcome::Answered { reply, .. } => self.answered(open, &reply),
            CallOutcome::Refused(refusal) if is_current => self.refused(open, server, refusal),
            CallOutcome::Unknown if is_current => {
                open.due = self.io.now + backoff(self.io, open.attempt);
                self.client.open.push(open);
            }
            CallOutcome::Refused(_) | CallOutcome::Unknown => self.client.open.push(open),
        }
        self.continue_work();
    }

    fn continue_work(&mut self) {
        if self.client.open.is_empty() && self.client.begin_at <= self.io.now {
            self.begin();
        }
        let Self { client, shared, io } = self;
        let begins = client.open.is_empty() && (client.last.is_some() || !shared.finishing);
        io.wake_at = client.open.iter().map(|open| open.due).chain(begins.then_some(client.begin_at)).min();
    }

    fn begin(&mut self) {
        if self.shared.finishing && self.client.last.is_none() {
            return;
        }
        if self.client.last.is_none() && chance(self.io.rng, self.shared.mix.habits.renew) {
            self.client.session = None;
        }
        if self.client.session.is_none() {
            let nonce = self.shared.nonces.random();
            return self.start(ClientTask::OpenSession { nonce });
        }
        match self.client.last {
            Some(FinalOperation::Write) => {
                let key = Key { canonical: self.client.own_key(), literal: None };
                let value = self.shared.mix.value(self.io.rng);
                self.write(Operation::put(key, value).into());
            }
            Some(FinalOperation::Read) => self.start(ClientTask::Read(KvQuery::Get { key: self.client.own_key() })),
            None => self.begin_some(),
        }
    }

    fn begin_some(&mut self) {
        let several = chance(self.io.rng, self.shared.mix.habits.burst);
        let count = if several { self.io.rng.random_range(2..=self.shared.mix.habits.burst_max) } else { 1 };
        for _ in 0..count {
            match self.shared.mix.next(self.io.rng, several) {
                Some(NextOperation::Write(operation)) => self.write(operation),
                Some(NextOperation::Read(query)) => self.start(ClientTask::Read(query)),
                None => break,
            }
        }
        if self.client.open.is_empty() {
            self.schedule_next();
        }
    }

    fn write(&mut self, operation: Operations) {
        let Some(session) = &mut self.client.session else { return };
        session.number += 1;
        let request = OperationId { client: self.client.id, session: session.name, number: session.number };
        self.shared.mix.begun(&operation);
        self.start(ClientTask::Write { request, operation });
    }

    fn start(&mut self, task: ClientTask) {
        self.client.begun += 1;
        let server = match task {
            ClientTask::Read(_) if chance(self.io.rng, self.shared.mix.habits.read_anywhere) => self.io.any_server(),
            _ => self.client.leader,
        };
        let is_last = self.client.last.is_some() && !matches!(task, ClientTask::OpenSession { .. });
        let name = self.client.begun;
        let now = self.io.now;
        self.send(PendingOperation { name, task, begun: now, attempt: 0, due: now, server, is_last }, server);
    }

    fn send(&mut self, mut open: PendingOperation, server: NodeId) {
        open.attempt += 1;
        open.server = server;
        let habits = &self.shared.mix.habits;
        open.due = self.io.now + between(self.io.rng, habits.patience_min, habits.patience_max);
        let call = match &open.task {
            ClientTask::OpenSession { nonce } => {
                Call::Command(KvCommand::OpenSession { client: self.client.id, nonce: *nonce }.encode().into())
            }
            ClientTask::Write { request, operation } => {
                let acknowledged = self.acknowledged(request, habits.unacknowledged);
                let command = KvCommand::Write { request: *request, acknowledged, operation: operation.clone() };
                Call::Command(command.encode().into())
            }
            ClientTask::Read(query) => Call::Query(query.encode().into()),
        };
        self.io.record(|| match open.attempt {
            1 => format!("{} to server {server}", open.words()),
            attempt => format!("{} to server {server} (attempt {attempt})", open.words()),
        });
        self.io.calls.push((server, open.name << ATTEMPT_BITS | open.attempt & ATTEMPT_MASK, call));
        self.client.open.push(open);
    }

    /// Every lower write has ended.
    fn acknowledged(&self, request: &OperationId, less: u64) -> u64 {
        let open = self.client.open.iter().filter_map(|open| match &open.task {
            ClientTask::Write { request: other, .. } if other.session == request.session => Some(other.number),
            _ => None,
        });
        open.fold(request.number, u64::min).saturating_sub(1).saturating_sub(less)
    }

    fn timed_out(&mut self, open: PendingOperation) {
        let gives_up =
            !open.is_last && chance(self.io.rng, self.shared.mix.habits.give_up) && self.shared.mix.give_up();
        if gives_up && !matches!(open.task, ClientTask::OpenSession { .. }) {
            self.io.record(|| format!("{}: timed out, not repeated", open.words()));
            return self.end_unknown(&open);
        }
        let server = any_server_but(open.server, self.io);
        if !matches!(open.task, ClientTask::Read(_)) {
            self.client.leader = server;
        }
        self.send(open, server);
    }

    fn refused(&mut self, mut open: PendingOperation, server: NodeId, refusal: Refusal) {
        self.io.record(|| format!("{}: refused by server {server}: {refusal}", open.words()));
        let hint = match refusal {
            Refusal::NotLeader { leader } | Refusal::ReadTimeout { leader } => leader,
            Refusal::TransferInProgress { target } => Some(target),
            _ => None,
        };
        let known = hint.filter(|leader| *leader != server);
        if let Some(leader) = known {
            self.client.leader = leader;
            // Two servers may name each other as the leader: pause after every third attempt.
            if matches!(refusal, Refusal::NotLeader { .. }) && !open.attempt.is_multiple_of(3) {
                return self.send(open, leader);
            }
        }
        open.due = self.io.now + backoff(self.io, open.attempt);
        self.client.open.push(open);
    }

    fn applied(&mut self, open: PendingOperation, at: &Position, reply: &Bytes) {
        let decoded = KvReply::decode(reply);
        self.io.record(|| match &decoded {
            Ok(decoded) => format!("{}: {decoded}", open.words()),
            Err(error) => format!("{}: {error}", open.words()),
        });
        match (&open.task, decoded) {
            (ClientTask::OpenSession { .. }, Ok(KvReply::SessionOpened { session })) => {
                if !self.shared.sessions.insert((self.client.id, session)) {
                    self.shared.fail(format!("client id {} got session {session} twice", self.client.id));
                }
                self.client.session = Some(KvSession { name: session, number: 0 });
                self.client.begin_at = self.io.now;
            }
            (ClientTask::Write { request, operation }, Ok(KvReply::Done { outcome, height, .. })) => {
                let decoded = self.shared.applications.check_reply(request, reply);
                let fits =
                    self.shared.history.add_write(self.client.invocation(&open), operation, self.io.now, &outcome);
                if let Err(what) = decoded.and(fits) {
                    self.shared.fail(what);
                } else if height > at.index.0 {
                    let what = format!("{request} was applied in block {height} after its reply in block {}", at.index);
                    self.shared.fail(what);
                }
                self.shared.mix.learn(operation, &outcome);
                if open.is_last {
                    self.client.last = Some(FinalOperation::Read);
                }
                self.end(&open);
            }
            (ClientTask::Write { request, .. }, Ok(decoded @ (KvReply::SessionExpired | KvReply::Stale))) => {
                let expired = self.client.session.as_ref().is_some_and(|session| session.name == request.session);
                if expired && decoded == KvReply::SessionExpired {
                    self.client.session = None;
                }
                self.end_unknown(&open);
            }
            (_, decoded) => {
                self.shared.fail(format!("client {}: {} got the reply {decoded:?}", self.client.number, open.words()));
                self.end_unknown(&open);
            }
        }
    }

    fn answered(&mut self, open: PendingOperation, reply: &Bytes) {
        let decoded = QueryReply::decode(reply);
        let (ClientTask::Read(query), Ok(decoded)) = (&open.task, &decoded) else {
            self.shared.fail(format!("client {}: {} got the reply {decoded:?}", self.client.number, open.words()));
            return self.end_unknown(&open);
        };
        self.io.record(|| format!("{}: {}", open.words(), words::found(decoded)));
        if let Err(what) = self.shared.history.add_read(self.client.invocation(&open), query, self.io.now, decoded) {
            self.shared.fail(what);
        }
        if let (KvQuery::Get { key }, QueryReply::Value { value }) = (query, decoded) {
            self.shared.mix.saw(key, value.as_ref());
        }
        if open.is_last {
            self.client.last = None;
        }
        self.end(&open);
    }

    fn end_unknown(&mut self, open: &PendingOperation) {
        if let ClientTask::Write { operation, .. } = &open.task {
            self.shared.history.add_unknown_write(self.client.invocation(open), operation);
        }
        self.end(open);
    }

    fn end(&mut self, open: &PendingOperation) {
        if let ClientTask::Write { operation, .. } = &open.task {
            self.shared.mix.ended(operation);
        }
        self.shared.completed += u64::from(!matches!(open.task, ClientTask::OpenSession { .. }));
        self.schedule_next();
    }

    fn schedule_next(&mut self) {
        let Self { client, io, .. } = self;
        let least = Time::millis(1);
        client.begin_at = io.now + if client.last.is_some() { least } else { exponential(io.rng, least, io.think) };
    }
}

impl PendingOperation {
    fn words(&self) -> String {
        match &self.task {
            ClientTask::OpenSession { .. } => "open a session".into(),
            ClientTask::Write { operation, .. } => words::command(operation),
            ClientTask::Read(query) => words::query(query),
        }
    }
}

fn any_server_but(server: NodeId, io: &mut ClientContext<'_>) -> NodeId {
    let drawn = io.any_server();
    if drawn == server { io.server_after(server) } else { drawn }
}

/// Exponential backoff with jitter, up to 640 ms.
fn backoff(io: &mut ClientContext<'_>, attempt: u64) -> Time {
    let longest = Time::millis(20).times(1 << attempt.min(5));
    between(io.rng, Time::millis(5), longest)
}
