//! Clients of one machine behind a network that loses, delays and duplicates messages. The checks must find each kind
//! of wrong machine.

use std::collections::BTreeMap;

use raft_core::error::Refusal;
use raft_core::{LogIndex, StateMachine, Term};
use raft_kv::KvMachine;
use raft_kv::internals::{KvCommand, KvReply};
use raft_kv::store::{
    Key, KeyRange, KeyRecord, KvQuery, Lifetime, Operation, Operations, QueryReply, RangePage, RangeQuery, RecordMeta,
    Value,
};
use raft_typed::internals::OperationId;
use raft_typed::session::{SessionLimits, Sessions};
use rand::RngExt;

use raft_core_sim::Time;
use raft_core_sim::internals::{chance, exponential};
use raft_core_sim::workload::{Call, CallOutcome};

use super::history::Invocation;
use super::*;
use crate::model::{KvInput, KvOutput};
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerBug {
    AppliesTwice,
    LosesWrites,
    ReadsOldState,
    SwapsAlways,
    RepliesToAnother,
    HalfTransacts,
}

const SERVERS: u64 = 3;

struct TestCluster {
    rng: Rng,
    bug: Option<ServerBug>,
    machine: Sessions<KvMachine>,
    old: Sessions<KvMachine>,
    last_reply: Bytes,
    index: u64,
    now: Time,
    sequence: u64,
    queue: BTreeMap<(Time, u64), Event>,
    wake_at: BTreeMap<u32, Time>,
    reports: bool,
    words: Option<Vec<String>>,
}

#[derive(Clone)]
enum Event {
    Wake { client: u32 },
    Call { client: u32, server: NodeId, number: u64, call: Call },
    Answer { client: u32, server: NodeId, number: u64, outcome: CallOutcome },
}

impl TestCluster {
    fn new(seed: u64, bug: Option<ServerBug>) -> Self {
        let mut limits = SessionLimits::default();
        limits.sessions_max = 40;
        limits.reply_bytes_max = 10_000;
        let machine = Sessions::new(KvMachine::default(), limits);
        Self {
            rng: rng(seed, "world"),
            bug,
            old: machine.clone(),
            machine,
            last_reply: Bytes::new(),
            index: 0,
            now: Time::ZERO,
            sequence: 0,
            queue: BTreeMap::new(),
            wake_at: BTreeMap::new(),
            reports: true,
            words: None,
        }
    }

    fn push(&mut self, at: Time, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    fn carry(&mut self, event: &Event) {
        for copy in 0..2 {
            let is_lost = chance(&mut self.rng, if copy == 0 { 100 } else { 900 });
            if !is_lost {
                let mean = if chance(&mut self.rng, 50) { Time::millis(800) } else { Time::millis(10) };
                let at = self.now + exponential(&mut self.rng, Time::millis(1), mean);
                self.push(at, event.clone());
            }
        }
    }

    fn run(&mut self, workload: &mut KvWorkload, clients: u32, end: Time, until_idle: bool) -> Result<(), String> {
        while !(until_idle && workload.pending() == 0) {
            let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) else {
                return Ok(());
            };
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            match event {
                Event::Wake { client: 0 } => (1..=clients).for_each(|client| self.wake(workload, client)),
                Event::Wake { client } if self.wake_at.get(&client) == Some(&at) => self.wake(workload, client),
                Event::Wake { .. } => {}
                Event::Call { client, server, number, call } => {
                    let outcome = self.serve(workload, server, &call)?;
                    self.carry(&Event::Answer { client, server, number, outcome });
                }
                Event::Answer { client, server, number, outcome } => {
                    self.with_io(client, |io| workload.receive_response(client, server, number, outcome, io));
                }
            }
        }
        Ok(())
    }

    fn wake(&mut self, workload: &mut KvWorkload, client: u32) {
        self.with_io(client, |io| workload.wake(client, io));
    }

    fn with_io(&mut self, client: u32, act: impl FnOnce(&mut ClientContext<'_>)) {
        let mut io = ClientContext {
            now: self.now,
            rng: &mut self.rng,
            servers: &[NodeId(1), NodeId(2), NodeId(3)],
            think: Time::millis(20),
            calls: Vec::new(),
            wake_at: None,
            events: self.words.take(),
        };
        act(&mut io);
        let ClientContext { calls, wake_at, events: words, .. } = io;
        self.words = words;
        for (server, number, call) in calls {
            self.carry(&Event::Call { client, server, number, call });
        }
        if let Some(at) = wake_at {
            self.wake_at.insert(client, at);
            self.push(at, Event::Wake { client });
        }
    }

    fn serve(&mut self, workload: &mut KvWorkload, server: NodeId, call: &Call) -> Result<CallOutcome, String> {
        let leader = NodeId(1 + self.now.0 / 5_000_000 % SERVERS);
        let outcome = match call {
            Call::Command(_) if server != leader => {
                let leader = chance(&mut self.rng, 700).then_some(leader);
                CallOutcome::Refused(Refusal::NotLeader { leader })
            }
            Call::Command(_) if chance(&mut self.rng, 50) => CallOutcome::Refused(Refusal::Overloaded),
            Call::Command(_) if chance(&mut self.rng, 30) => CallOutcome::Unknown,
            Call::Command(command) | Call::FencedCommand(command) => {
                self.index += 1;
                let number = self.rng.random_range(0..3);
                let position = Position { index: LogIndex(self.index), term: Term(1), number, digest: None };
                let reply = self.apply(&position, command);
                if self.reports {
                    workload.applied(server, &position, command, &reply)?;
                    workload.applied(NodeId(server.0 % SERVERS + 1), &position, command, &reply)?;
                }
                if chance(&mut self.rng, 100) { CallOutcome::Unknown } else { CallOutcome::Applied { position, reply } }
            }
            Call::Query(query) => {
                let machine = if self.bug == Some(ServerBug::ReadsOldState) { &self.old } else { &self.machine };
                CallOutcome::Answered { index: LogIndex(self.index), reply: machine.query(query) }
            }
        };
        Ok(outcome)
    }

    fn apply_in_new_session(&mut self, at: &Position, operation: Operations) -> Bytes {
        let opened = self.machine.apply(at, &KvCommand::OpenSession { client: 1, nonce: 0 }.encode());
        let Ok(KvReply::SessionOpened { session }) = KvReply::decode(&opened) else { panic!("{opened:?}") };
        let request = OperationId { client: 1, session, number: 1 };
        self.machine.apply(at, &KvCommand::Write { request, acknowledged: 0, operation }.encode())
    }

    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        if at.index.0.is_multiple_of(10) {
            self.old = self.machine.clone();
        }
        let Ok(KvCommand::Write { request, acknowledged, operation }) = KvCommand::decode(command) else {
            return self.machine.apply(at, command);
        };
        let write = |operation| KvCommand::Write { request, acknowledged, operation }.encode();
        match (self.bug, &operation[..]) {
            (Some(ServerBug::AppliesTwice), _) => self.apply_in_new_session(at, operation),
            (Some(ServerBug::LosesWrites), _) if at.index.0.is_multiple_of(7) => {
                self.machine.clone().apply(at, command)
            }
            (Some(ServerBug::SwapsAlways), [Operation::CompareAndSwap { key, new, .. }]) => {
                let reply = self.machine.apply(at, &write(Operation::put(key.clone(), new.clone()).into()));
                match KvReply::decode(&reply) {
                    Ok(KvReply::Done { height, hash, .. }) => {
                        KvReply::Done { outcome: raft_kv::store::OperationOutcome::Swapped.into(), height, hash }
                            .encode()
                            .into()
                    }
                    _ => reply,
                }
            }
            (Some(ServerBug::HalfTransacts), [first, _, ..]) => {
                let reply = self.machine.apply(at, command);
                if let Ok(KvReply::Done { outcome, height, .. }) = KvReply::decode(&reply)
                    && !outcome.is_committed()
                    && height == at.index.0
                {
                    self.apply_in_new_session(at, first.clone().into());
                }
                reply
            }
            (Some(ServerBug::RepliesToAnother), _) if at.index.0.is_multiple_of(9) && !self.last_reply.is_empty() => {
                self.machine.apply(at, command);
                self.last_reply.clone()
            }
            _ => {
                let reply = self.machine.apply(at, command);
                self.last_reply = reply.clone();
                reply
            }
        }
    }
}

fn run(seed: u64, bug: Option<ServerBug>, reports: bool, words: bool) -> (Result<(), String>, KvWorkload, TestCluster) {
    let clients = 1 + u32::try_from(seed % 6).unwrap();
    let mut workload = KvWorkload::new(seed, clients);
    let mut world = TestCluster { reports, words: words.then(Vec::new), ..TestCluster::new(seed, bug) };
    let result = whole(&mut workload, &mut world, clients);
    (result, workload, world)
}

fn whole(workload: &mut KvWorkload, world: &mut TestCluster, clients: u32) -> Result<(), String> {
    world.push(Time::ZERO, Event::Wake { client: 0 });
    world.run(workload, clients, Time::secs(20), false)?;
    workload.finish();
    world.run(workload, clients, Time::secs(100), true)?;
    assert_eq!(workload.pending(), 0);
    let before = workload.completed();
    workload.begin_last();
    assert_eq!(workload.pending(), 2 * clients as usize);
    world.push(world.now, Event::Wake { client: 0 });
    world.run(workload, clients, Time::secs(200), true)?;
    assert_eq!(workload.pending(), 0);
    assert!(workload.completed() >= before + 2 * u64::from(clients));
    workload.check()
}

#[test]
fn a_correct_server_passes_and_all_operations_end() {
    let mut totals = BTreeMap::<&str, u64>::new();
    for seed in 0..40 {
        let (result, workload, _) = run(seed, None, seed % 2 == 0, false);
        assert_eq!(result, Ok(()), "seed {seed}");
        for operation in workload.histories().into_values().flatten() {
            let kind = match (&operation.input, &operation.returned) {
                (_, None) => "unknown",
                (KvInput::Put(_), _) => "put",
                (KvInput::Delete, Some((_, KvOutput::Deleted { existed: true }))) => "deleted",
                (KvInput::Delete, _) => "nothing to delete",
                (KvInput::CompareAndSwap { .. }, Some((_, KvOutput::Swapped))) => "swapped",
                (KvInput::CompareAndSwap { .. }, _) => "not swapped",
                (KvInput::Get, Some((_, KvOutput::Value(None)))) => "found nothing",
                (KvInput::Get, _) => "found",
            };
            *totals.entry(kind).or_default() += 1;
        }
        *totals.entry("completed").or_default() += workload.completed();
    }
    let all = ["deleted", "found", "found nothing", "not swapped", "nothing to delete", "put", "swapped", "unknown"];
    assert_eq!(totals.keys().copied().filter(|kind| *kind != "completed").collect::<Vec<_>>(), all);
    assert!(totals.values().all(|count| *count >= 10), "{totals:?}");
}

fn count_found(bug: ServerBug, reports: bool) -> usize {
    (0..20).filter(|seed| run(*seed, Some(bug), reports, false).0.is_err()).count()
}

#[test]
fn c1_a_server_that_applies_every_copy_is_found() {
    assert!(count_found(ServerBug::AppliesTwice, false) >= 5);
    assert_eq!(count_found(ServerBug::AppliesTwice, true), 20);
    let (result, _, _) = run(1, Some(ServerBug::AppliesTwice), true, false);
    let what = result.unwrap_err();
    assert!(what.contains("was applied at entry") && what.contains("and at entry"), "{what}");
}

#[test]
fn wrong_replies_and_wrong_states_are_found() {
    for bug in [ServerBug::LosesWrites, ServerBug::ReadsOldState, ServerBug::SwapsAlways, ServerBug::RepliesToAnother] {
        assert!(count_found(bug, false) >= 15, "{bug:?}");
    }
    assert!(count_found(ServerBug::RepliesToAnother, true) >= 15);
    assert!(count_found(ServerBug::HalfTransacts, false) >= 5);
}

#[test]
fn recording_events_does_not_change_a_run() {
    for seed in [1, 2, 3] {
        let (_, one, quiet) = run(seed, None, true, false);
        let (_, other, recorded) = run(seed, None, true, true);
        assert_eq!(one.histories(), other.histories());
        assert_eq!(quiet.words, None);
        assert!(recorded.words.unwrap().iter().any(|words| words.contains("(attempt 2)")));
    }
}

#[test]
fn an_unknown_client_is_a_failure() {
    let mut workload = KvWorkload::new(1, 2);
    let mut world = TestCluster::new(1, None);
    world.wake(&mut workload, 3);
    assert_eq!(workload.check(), Err("there is no client 3".into()));
}

#[test]
fn the_name_of_a_value_excludes_a_correct_padding_only() {
    let mut rng = rng(3, "values");
    let mut mix = OperationMix::draw(&mut rng);
    for _ in 0..20 {
        let value = mix.value(&mut rng);
        assert!(mix::name(&value).starts_with(b"v") && !mix::name(&value).contains(&b'.'));
    }
    let name = |text: &'static str| mix::name(&Value(text.into()));
    assert_eq!(name("v7+3..."), "v7+3");
    assert_eq!(name("v7+3.."), "v7+3..");
    assert_eq!(name("v7."), "v7.");
    assert_eq!(name("v7"), "v7");
}

#[test]
fn a_page_is_a_read_of_every_key_in_its_range() {
    let keys = ["k0", "k1", "k2", "k3"].map(CanonicalKey::from).to_vec();
    let meta = RecordMeta { create_revision: 2, mod_revision: 2, version: 1, lifetime: Lifetime::Permanent };
    let pair = |key: &'static str| KeyRecord {
        meta,
        key: Key { canonical: key.into(), literal: None },
        value: Value("v1".into()),
    };
    let mut query = RangeQuery::new(KeyRange::prefix(b"k").after(b"k0"));
    query.limit = 2;
    let scan = KvQuery::Range(query.into());
    let read = |records, more| {
        let mut history = KvHistory::new(keys.clone());
        let invocation = Invocation { client: 1, at: Time(1) };
        history
            .add_read(
                invocation,
                &scan,
                Time(2),
                &QueryReply::Range(RangePage { records, more, ..RangePage::default() }.into()),
            )
            .map(|()| {
                let value = |operations: &[KvOperation]| match &operations[0].returned {
                    Some((_, KvOutput::Value(value))) => value.is_some(),
                    other => panic!("{other:?}"),
                };
                history.into_keys().iter().map(|(key, operations)| (key.clone(), value(operations))).collect::<Vec<_>>()
            })
    };
    let is = |found: [(&'static str, bool); 3]| found.map(|(key, there)| (CanonicalKey::from(key), there)).to_vec();
    assert_eq!(read(vec![pair("k2")], false), Ok(is([("k1", false), ("k2", true), ("k3", false)])));
    // If there are more pairs, the page says nothing about keys after its last one.
    assert_eq!(read(vec![pair("k2")], true), Ok(is([("k1", false), ("k2", true), ("", false)])[..2].to_vec()));
    for (pairs, more) in [
        (vec![pair("k0")], false),
        (vec![pair("k9")], false),
        (vec![pair("k3"), pair("k1")], false),
        (vec![pair("k1"), pair("k2"), pair("k3")], false),
        (vec![], true),
    ] {
        assert!(read(pairs, more).is_err());
    }
}
