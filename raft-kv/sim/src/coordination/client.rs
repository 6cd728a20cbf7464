//! A client runs one task at a time, and renews its lease meanwhile. It sends each call once, and gives it up after a timeout.

use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;
use raft_core_sim::Time;
use raft_core_sim::internals::{between, chance, exponential};
use raft_core_sim::workload::{Call, ClientContext};
use raft_kv::internals::KvCommand;
use raft_kv::store::{
    CanonicalKey, Comparison, Condition, Expiry, Field, InlineList, Key, KeyRange, KvQuery, LeaseId, Operation,
    Operations, QUERIES_MAX, RangePage, RangeQuery, Value,
};
use raft_typed::codec;

use super::Observations;
use super::mix::{Draw, TaskKind};
use super::reads::WatchPosition;

#[derive(Debug)]
pub(super) struct Coordinator {
    pub(super) open: Vec<OpenCall>,
    calls: u64,
    /// The last server that has answered.
    pub(super) server: NodeId,
    begin_at: Time,
    pub(super) lease: Option<HeldLease>,
    pub(super) watcher: Option<WatchPosition>,
    pub(super) last: Option<LastTask>,
}

/// A client and its environment while it handles one event.
pub(super) struct CoordinatorStep<'a, 'io> {
    pub(super) client: &'a mut Coordinator,
    pub(super) shared: &'a mut Observations,
    pub(super) io: &'a mut ClientContext<'io>,
}

#[derive(Debug)]
pub(super) struct HeldLease {
    pub(super) id: LeaseId,
    /// The client relies on the lease until this time of the fastest clock.
    pub(super) valid_until: Duration,
    /// The fencing token, if the lock is attached to this lease.
    pub(super) token: Option<u64>,
    pub(super) renew_every: Time,
    pub(super) renew_at: Time,
    /// The renewals go to all servers, round-robin.
    pub(super) server: NodeId,
}

#[derive(Debug)]
pub(super) struct OpenCall {
    pub(super) number: u64,
    pub(super) task: Task,
    pub(super) sent: Time,
    /// The highest revision that any client had received at that time.
    pub(super) known_revision: u64,
    due: Time,
}

#[derive(Debug)]
pub(super) enum Task {
    Write(Operation),
    Transaction(Vec<Operation>),
    Renew(LeaseId),
    Acquire(LeaseId),
    /// A write that only the holder of the lock can make.
    Fenced {
        token: u64,
    },
    /// The first half of an increment.
    ReadCounter,
    /// `rest` reads the next slice, and `page` has the earlier ones.
    Range {
        whole: Box<RangeQuery>,
        rest: Box<RangeQuery>,
        page: RangePage,
    },
    Watch(WatchPosition),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LastTask {
    /// Writes a key that expires.
    Write,
    /// Watches until all timers have fired.
    Watch,
}

const LOCK: Key = named("lock");

const COUNTER: Key = named("counter");

/// The key of the fenced writes.
const GUARDED: Key = named("guarded");

impl Coordinator {
    pub(super) const fn new() -> Self {
        Self {
            open: Vec::new(),
            calls: 0,
            server: NodeId(1),
            begin_at: Time::ZERO,
            lease: None,
            watcher: None,
            last: None,
        }
    }

    pub(super) const fn begin_last(&mut self) {
        self.last = Some(LastTask::Write);
        self.begin_at = Time::ZERO;
    }

    pub(super) fn pending(&self) -> usize {
        self.open.len() + usize::from(self.last.is_some())
    }

    fn is_idle(&self) -> bool {
        self.open.iter().all(|open| matches!(open.task, Task::Renew(_)))
    }
}

impl CoordinatorStep<'_, '_> {
    pub(super) fn continue_work(&mut self) {
        let now = self.io.now;
        let is_finishing = self.shared.is_finishing;
        for open in self.client.open.extract_if(.., |open| open.due <= now) {
            self.io.record(|| format!("{}: timed out", open.task.name()));
            self.client.server = self.io.server_after(self.client.server);
        }
        if let Some(lease) = self.client.lease.as_mut().filter(|lease| lease.renew_at <= now && !is_finishing) {
            lease.renew_at = now + lease.renew_every;
            lease.server = self.io.server_after(lease.server);
            let id = lease.id;
            let server = lease.server;
            self.send_to(server, Task::Renew(id));
        }
        let may_begin = |client: &Coordinator| client.is_idle() && (!is_finishing || client.last.is_some());
        if may_begin(self.client) && self.client.begin_at <= now {
            let task = self.next_task();
            self.send(task);
        }
        let renewal = self.client.lease.as_ref().filter(|_| !is_finishing).map(|lease| lease.renew_at);
        let begin = may_begin(self.client).then_some(self.client.begin_at);
        self.io.wake_at = self.client.open.iter().map(|open| open.due).chain(renewal).chain(begin).min();
    }

    pub(super) fn pause(&mut self) {
        let think = if self.client.last.is_some() { Time::millis(100) } else { self.io.think };
        self.client.begin_at = self.io.now + exponential(self.io.rng, Time::millis(1), think);
    }

    pub(super) fn send(&mut self, task: Task) {
        // The last tasks have a deadline, so they stay with a server that answers.
        let permille = if matches!(task, Task::Watch(_)) { 500 } else { 150 };
        let goes_anywhere = self.client.last.is_none() && chance(self.io.rng, permille);
        let server = if goes_anywhere { self.io.any_server() } else { self.client.server };
        self.send_to(server, task);
    }

    fn send_to(&mut self, server: NodeId, task: Task) {
        let call = match &task {
            Task::Write(operation) => command(operation.clone()),
            Task::Transaction(operations) => command(operations.clone()),
            Task::Renew(id) => command(Operation::RenewLease { id: *id }),
            Task::Acquire(id) => command(if_token(0, write(LOCK, 0, Expiry::Lease(*id)))),
            Task::Fenced { token } => command(if_token(*token, write(GUARDED, *token, Expiry::Never))),
            Task::ReadCounter => query(KvQuery::Range(counter_query().into()), 1),
            Task::Range { rest, .. } => query(KvQuery::Range(rest.clone()), self.copies()),
            Task::Watch(WatchPosition { keys, from, skip, detail }) => {
                query(KvQuery::Events { keys: keys.clone(), from: *from, skip: *skip, detail: *detail }, self.copies())
            }
        };
        self.io.record(|| format!("{} to server {server}", task.name()));
        self.client.calls += 1;
        let number = self.client.calls;
        let sent = self.io.now;
        let due = sent + between(self.io.rng, Time::millis(200), Time::secs(2));
        self.io.calls.push((server, number, call));
        self.client.open.push(OpenCall { number, task, sent, known_revision: self.shared.revision, due });
    }

    fn copies(&mut self) -> usize {
        if self.shared.mix.is_crowded(self.io.rng) { QUERIES_MAX } else { 1 }
    }

    fn next_task(&mut self) -> Task {
        match (self.client.last, self.shared.mix.kind(self.io.rng)) {
            (Some(LastTask::Write), _) => {
                Task::Write(write(named("last"), 0, Expiry::After(Duration::from_millis(200))))
            }
            (Some(LastTask::Watch), _) | (None, TaskKind::Watch) => self.watch(),
            (None, TaskKind::Write) => Task::Write(self.draw().write()),
            (None, TaskKind::Transaction) => Task::Transaction(self.draw().transaction(2)),
            (None, TaskKind::Count) => Task::ReadCounter,
            (None, TaskKind::Range) => {
                let whole = Box::new(self.draw().range());
                Task::Range { rest: whole.clone(), whole, page: RangePage::default() }
            }
            (None, TaskKind::History) => Task::Write(self.draw().history()),
            (None, TaskKind::Lock) => self.use_lock(),
            (None, TaskKind::Lease) => self.change_lease(),
        }
    }

    fn watch(&mut self) -> Task {
        let keeps = self.client.last.is_some() || chance(self.io.rng, 950);
        Task::Watch(self.client.watcher.clone().filter(|_| keeps).unwrap_or_else(|| self.draw().watcher()))
    }

    fn use_lock(&mut self) -> Task {
        let Some(lease) = &mut self.client.lease else { return Task::Write(self.draw().grant()) };
        let Some(token) = lease.token else { return Task::Acquire(lease.id) };
        if chance(self.io.rng, 600) {
            return Task::Fenced { token };
        }
        lease.token = None;
        self.shared.promises.release(token);
        Task::Transaction(if_token(token, Operation::Delete { key: LOCK }))
    }

    /// A client that abandons its lease is like one that hangs: the lock stays its own until the lease has expired.
    fn change_lease(&mut self) -> Task {
        let ends = chance(self.io.rng, 400);
        match self.client.lease.take_if(|_| ends) {
            Some(HeldLease { id, token, .. }) if chance(self.io.rng, 400) => {
                token.into_iter().for_each(|token| self.shared.promises.release(token));
                Task::Write(Operation::RevokeLease { id })
            }
            _ if self.client.lease.is_none() => Task::Write(self.draw().grant()),
            _ => Task::Write(self.draw().write()),
        }
    }

    fn draw(&mut self) -> Draw<'_> {
        self.shared.mix.near(self.shared.revision, self.client.lease.as_ref().map(|lease| lease.id), self.io.rng)
    }
}

impl Task {
    /// The second half of an increment. `version` is also the value of the counter.
    pub(super) fn increment(mod_revision: u64, version: u64) -> Self {
        let unchanged = Condition::new(&COUNTER.canonical, Comparison::Equal, Field::ModRevision(mod_revision));
        let read = Operation::read(KvQuery::Range(counter_query().into()));
        let operations =
            Operation::branch(vec![unchanged], vec![write(COUNTER, version + 1, Expiry::Never)], vec![read]);
        Self::Transaction(operations)
    }

    pub(super) fn name(&self) -> String {
        match self {
            Self::Transaction(operations) => format!("transaction of {}", operations.len()),
            Self::Write(operation) => format!("{operation:?}"),
            Self::Renew(id) => format!("renew lease {id}"),
            Self::Acquire(id) => format!("lock with lease {id}"),
            Self::Fenced { token } => format!("write with token {token}"),
            Self::ReadCounter => "read the counter".into(),
            Self::Range { rest, .. } => format!("range from {:?} at {:?}", rest.keys.start, rest.revision),
            Self::Watch(watcher) => format!("watch from revision {}", watcher.from),
        }
    }
}

pub(super) fn counter_query() -> RangeQuery {
    RangeQuery::new(KeyRange::key(&COUNTER.canonical))
}

pub(super) fn number_value(number: u64) -> Value {
    Value::of_bytes(&number.to_be_bytes())
}

/// The token of a free lock is 0.
fn if_token(token: u64, then: Operation) -> Vec<Operation> {
    let has_token = Condition::new(&LOCK.canonical, Comparison::Equal, Field::CreateRevision(token));
    Operation::branch(vec![has_token], vec![then], Vec::new())
}

fn write(key: Key, number: u64, expiry: Expiry) -> Operation {
    Operation::Write { key, value: Some(number_value(number)), expiry }
}

const fn named(name: &'static str) -> Key {
    Key { canonical: CanonicalKey::from_raw(Bytes::from_static(name.as_bytes())), literal: None }
}

fn command(operations: impl Into<Operations>) -> Call {
    Call::Command(KvCommand::Direct { operation: operations.into() }.encode().into())
}

fn query(query: KvQuery, copies: usize) -> Call {
    Call::Query(codec::encode(&InlineList::<KvQuery>::from(vec![query; copies])).into())
}
