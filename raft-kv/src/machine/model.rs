//! Property tests that compare the machine with a naive model on random logs.
//!
//! The model stores the reply to every write forever. The machine discards replies, and may differ from the model only
//! by returning [`KvReply::Stale`].

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use raft_core::{LogIndex, Term};
use raft_typed::session::{SessionSum, session_id};

use super::pair_sum::PairSum;
use super::*;
use crate::command::OperationOutcome::*;
use crate::command::{Key, KvCommand, KvReply, OperationOutcome, RecordMeta, SingleOperation, SingleOutcome};
use crate::literal::Literal;

/// Refers to earlier steps by their distance from the end.
#[derive(Clone, Debug)]
enum LogStep {
    /// With the id of the client.
    Open(u64),
    Write {
        /// 0 is the newest session.
        session: usize,
        /// The number of unused numbers before this one.
        skipped: u64,
        /// The number of earlier writes that are not acknowledged.
        outstanding: u64,
        operation: Operation,
    },
    Retry(usize),
    /// Acknowledges all writes before the retried one.
    RetryAcknowledging(usize),
    Garbage(Vec<u8>),
}

fn steps() -> impl Strategy<Value = Vec<LogStep>> {
    let session = || prop_oneof![9 => 0..3_usize, 1 => 0..9_usize];
    let step = prop_oneof![
        2 => (1..4_u64).prop_map(LogStep::Open),
        9 => (session(), prop_oneof![4 => Just(0_u64), 1 => 1..3_u64, 1 => 250..300_u64], 0..6_u64, operation()).prop_map(
            |(session, skipped, outstanding, operation)| LogStep::Write { session, skipped, outstanding, operation }
        ),
        6 => (0..12_usize).prop_map(LogStep::Retry),
        2 => (0..12_usize).prop_map(LogStep::RetryAcknowledging),
        1 => proptest::collection::vec(any::<u8>(), 0..80).prop_map(LogStep::Garbage),
    ];
    proptest::collection::vec(step, 1..120)
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        4 => single().prop_map(Operation::from),
        1 => proptest::collection::vec(single(), 0..6).prop_map(|operations| Operation::Transaction { operations }),
    ]
}

fn single() -> impl Strategy<Value = SingleOperation> {
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Operation::Put { key, value }),
        key().prop_map(|key| Operation::Delete { key }),
        (key(), value(), value()).prop_map(|(key, expected, new)| Operation::CompareAndSwap { key, expected, new }),
        (key(), prop_oneof![-9..9_i64, any::<i64>()]).prop_map(|(key, amount)| Operation::Add { key, amount }),
        (key(), value(), any::<bool>()).prop_map(|(key, value, exists)| Operation::PutIf { key, value, exists }),
        (key(), proptest::option::weighted(0.2, proptest::option::of(0..30_u64))).prop_map(|(key, height)| {
            let expected = height.map(|height| QueryReply::Written { height, checksum: 0 });
            Operation::Read { query: Query::Written { key: key.canonical }.into(), expected: expected.map(Box::new) }
        }),
        key().prop_map(|key| Operation::Read { query: Query::Get { key: key.canonical }.into(), expected: None }),
    ]
}

fn key() -> impl Strategy<Value = Key> {
    let canonical = prop_oneof![3 => "[ab]{0,2}".prop_map(String::into_bytes), 1 => zeros()];
    (canonical.prop_map(Bytes::from), proptest::option::of("[x-z]{1,2}".prop_map(Bytes::from)))
        .prop_map(|(canonical, literal)| Key { canonical, literal })
}

/// Keys that are often prefixes of each other, with lengths around those that `CanonicalKey` treats differently.
fn zeros() -> impl Strategy<Value = Vec<u8>> {
    let zeros = prop_oneof![Just(0_usize), Just(6), Just(14), Just(20)];
    (zeros, proptest::collection::vec(0..2_u8, 0..4)).prop_map(|(zeros, end)| [vec![0; zeros], end].concat())
}

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        4 => "[01]".prop_map(|text| Value(text.into())),
        1 => "0{50,90}".prop_map(|text| Value(text.into())),
        1 => "-?[0-9]{1,2}".prop_map(|text| Value::from(&Literal::Bytes(text.into()))),
        1 => any::<i64>().prop_map(|number| Value::from(&Literal::Int(number.into()))),
    ]
}

fn log(steps: &[LogStep]) -> Vec<Vec<u8>> {
    let mut commands: Vec<KvCommand> = Vec::new();
    let mut log = Vec::new();
    // The client and the last number of each session.
    let mut sessions: Vec<(u64, u64)> = Vec::new();
    for step in steps {
        let before = |back: usize| commands.iter().rev().nth(back).cloned();
        let command = match step.clone() {
            LogStep::Open(client) => Some(KvCommand::OpenSession { client, nonce: client }),
            LogStep::Write { session: back, skipped, outstanding, operation } => {
                let session = sessions.len().saturating_sub(back + 1);
                sessions.get_mut(session).map(|(client, last)| {
                    *last += 1 + skipped;
                    let session = session_id(count(session) + 1, *client);
                    let request = OperationId { client: *client, session, number: *last };
                    KvCommand::Write { request, acknowledged: (*last - 1).saturating_sub(outstanding), operation }
                })
            }
            LogStep::Retry(back) => before(back),
            LogStep::RetryAcknowledging(back) => before(back).map(|command| match command {
                KvCommand::Write { request, operation, .. } => {
                    KvCommand::Write { request, acknowledged: request.number - 1, operation }
                }
                other => other,
            }),
            LogStep::Garbage(bytes) => {
                log.push(bytes);
                None
            }
        };
        if let Some(command) = command {
            if let KvCommand::OpenSession { client, .. } = command {
                sessions.push((client, 0));
            }
            log.push(command.encode());
            commands.push(command);
        }
    }
    log
}

/// Each log entry has two commands.
fn at(command: usize) -> Position {
    let number = u32::try_from(command % 2).unwrap();
    let index = count(command / 2) + 1;
    let digest = (!index.is_multiple_of(3)).then(|| Digest([u8::try_from(index % 251).unwrap(); 32]));
    Position { index: LogIndex(index), term: Term(1), number, digest }
}

#[derive(Default)]
struct NaiveMachine {
    sessions_max: usize,
    /// Each pair with the height that last wrote it.
    pairs: BTreeMap<Bytes, (Pair, u64)>,
    /// The replies, by session and number.
    applied: BTreeMap<(u64, u64), KvReply>,
    acknowledged: BTreeMap<u64, u64>,
    clients: BTreeMap<u64, u64>,
    /// Least recently used first.
    open: Vec<u64>,
}

impl NaiveMachine {
    fn apply(&mut self, at: &Position, command: &[u8]) -> KvReply {
        match KvCommand::decode(command) {
            Err(_) => KvReply::Malformed { what: "not a command".into() },
            Ok(KvCommand::OpenSession { client, nonce }) => {
                let session = session_id(count(self.clients.len()) + 1, nonce);
                self.clients.insert(session, client);
                self.open.push(session);
                if self.open.len() > self.sessions_max {
                    self.open.remove(0);
                }
                KvReply::SessionOpened { session }
            }
            Ok(KvCommand::Direct { operation }) => {
                KvReply::Done { outcome: self.perform(operation, at.index.0), height: at.index.0, hash: at.digest }
            }
            Ok(KvCommand::Write { request, acknowledged, operation }) => {
                if request.number <= acknowledged || request.number - acknowledged > 256 {
                    return KvReply::Malformed { what: "".into() };
                }
                if !self.open.contains(&request.session) || self.clients[&request.session] != request.client {
                    return KvReply::SessionExpired;
                }
                self.open.retain(|session| *session != request.session);
                self.open.push(request.session);
                let floor = self.acknowledged.entry(request.session).or_default();
                *floor = acknowledged.max(*floor);
                if request.number <= *floor {
                    return KvReply::Stale;
                }
                let id = (request.session, request.number);
                if let Some(reply) = self.applied.get(&id) {
                    return reply.clone();
                }
                let outcome = self.perform(operation, at.index.0);
                let reply = KvReply::Done { outcome, height: at.index.0, hash: at.digest };
                self.applied.insert(id, reply.clone());
                reply
            }
        }
    }

    fn perform(&mut self, operation: Operation, at: u64) -> OperationOutcome {
        match operation {
            Operation::Put { key, value } => {
                let key = self.pairs.get(&key.canonical).map_or(key, |(first, _)| first.key.clone());
                self.pairs.insert(key.canonical.clone(), (Pair { key, value }, at));
                Success
            }
            Operation::Delete { key } => Deleted { existed: self.pairs.remove(&key.canonical).is_some() },
            Operation::CompareAndSwap { key, expected, new } => {
                let actual = self.value(&key.canonical);
                if actual != Some(expected) {
                    return NotSwapped { actual };
                }
                self.perform(Operation::Put { key, value: new }, at);
                Swapped
            }
            Operation::Transaction { operations } => {
                let before = self.pairs.clone();
                let mut outcomes: Vec<SingleOutcome> = Vec::new();
                for operation in operations {
                    outcomes.extend(self.perform(operation.into(), at).into_singles());
                    if let Some(NotSwapped { .. } | Read { is_expected: false, .. }) = outcomes.last() {
                        self.pairs = before;
                        return Transaction { committed: false, outcomes };
                    }
                }
                Transaction { committed: true, outcomes }
            }
            Operation::Add { key, amount } => {
                let before = self.value(&key.canonical);
                let Some((sum, value)) = sum(before.clone(), amount) else {
                    return sum(before, 0).map_or(NotAdded, |_| NotEdited(crate::EditError::Overflow));
                };
                self.perform(Operation::Put { key, value }, at);
                Added { sum }
            }
            Operation::PutIf { key, value, exists } => {
                let stored = self.pairs.contains_key(&key.canonical) == exists;
                if stored {
                    self.perform(Operation::Put { key, value }, at);
                }
                PutIf { stored }
            }
            Operation::Read { query, expected } => {
                let reply = match *query {
                    Query::Get { key } => QueryReply::Value { value: self.value(&key) },
                    Query::Written { key } => self.written(&key),
                    other => panic!("{other:?}"),
                };
                Read { is_expected: expected.is_none_or(|expected| *expected == reply), reply }
            }
            other => panic!("{other:?} is not of version 1"),
        }
    }

    fn value(&self, key: &[u8]) -> Option<Value> {
        self.pairs.get(key).map(|(pair, _)| pair.value.clone())
    }

    fn written<List>(&self, key: &[u8]) -> QueryReply<List> {
        let Some((pair, height)) = self.pairs.get(key) else {
            return QueryReply::Written { height: None, checksum: 0 };
        };
        let mut stored =
            StoredValue::new(pair.key.literal.as_deref(), &pair.value.0, LogIndex(*height), RecordMeta::FIRST);
        stored.hash = PairSum::default().hash(key, &stored);
        QueryReply::Written { height: Some(*height), checksum: stored.checksum() }
    }

    fn pairs(&self) -> Vec<Pair> {
        self.pairs.values().map(|(pair, _)| pair.clone()).collect()
    }
}

fn sum(before: Option<Value>, amount: i64) -> Option<(i64, Value)> {
    let before = before.map_or(Ok(Literal::Bytes("0".into())), |value| Literal::decode(&value.0)).ok()?;
    let is_int = matches!(before, Literal::Int(_));
    let text = match before {
        Literal::Int(number) => number.to_string(),
        Literal::Bytes(bytes) => String::from_utf8(bytes).ok()?,
        _ => return None,
    };
    let number: i128 = text.parse().ok().filter(|number: &i128| number.to_string() == text)?;
    let sum = i64::try_from(number + i128::from(amount)).ok()?;
    let literal = if is_int { Literal::Int(sum.into()) } else { Literal::Bytes(sum.to_string().into()) };
    Some((sum, Value::from(&literal)))
}

/// Ignores the text of errors.
fn alike(reply: &KvReply, expected: &KvReply) -> bool {
    reply == expected || matches!((reply, expected), (KvReply::Malformed { .. }, KvReply::Malformed { .. }))
}

fn fresh_sum(store: &Store) -> [u8; 16] {
    let mut sum = PairSum::default();
    store.pairs.iter().for_each(|(canonical, slot)| sum.add_again(canonical, &slot.stored));
    sum.to_bytes()
}

fn machine(sessions_max: u32, reply_bytes_max: u32) -> KvMachine {
    KvMachine::new(SessionLimits { sessions_max, reply_bytes_max }, |a, b| a == b)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(4), ..ProptestConfig::default() })]

    #[test]
    fn c1_the_machine_behaves_like_the_naive_model(steps in steps(), sessions_max in 1..5_u32) {
        let mut machine = machine(sessions_max, u32::MAX);
        let mut model = NaiveMachine { sessions_max: sessions_max as usize, ..NaiveMachine::default() };
        for (index, command) in log(&steps).iter().enumerate() {
            let reply = KvReply::decode(&machine.apply(&at(index), command)).unwrap();
            let expected = model.apply(&at(index), command);
            prop_assert!(alike(&reply, &expected), "{} instead of {}", reply, expected);
        }
        prop_assert_eq!(machine.pairs().collect::<Vec<_>>(), model.pairs());
        let keys = ["", "a", "b", "aa", "ab", "ba", "bb"].map(Bytes::from);
        for key in keys.iter().chain(model.pairs.keys()) {
            let query = Query::Written { key: key.clone() };
            prop_assert_eq!(QueryReply::decode(&machine.query(&query.encode())), Ok(model.written(key)));
        }
        let open: BTreeSet<u64> = model.open.iter().copied().collect();
        prop_assert_eq!(machine.sessions().map(|(id, _)| id).collect::<Vec<_>>(), Vec::from_iter(open));
        for (id, session) in machine.sessions() {
            prop_assert_eq!(session.client(), model.clients[&id]);
            prop_assert_eq!(session.acknowledged(), model.acknowledged.get(&id).copied().unwrap_or(0));
            let unacknowledged = model.applied.range((id, session.acknowledged() + 1)..=(id, u64::MAX));
            prop_assert!(session.replies().map(|(number, _)| number).eq(unacknowledged.map(|((_, number), _)| *number)));
            prop_assert!(session.replies().count() <= 256);
        }
    }

    #[test]
    fn c1_discarding_replies_does_not_change_the_store(steps in steps(), reply_bytes_max in 0..400_u32) {
        let mut machine = machine(4, reply_bytes_max);
        let mut model = NaiveMachine { sessions_max: 4, ..NaiveMachine::default() };
        for (index, command) in log(&steps).iter().enumerate() {
            let known = model.applied.len();
            let reply = KvReply::decode(&machine.apply(&at(index), command)).unwrap();
            let expected = model.apply(&at(index), command);
            let discarded = reply == KvReply::Stale && known == model.applied.len();
            prop_assert!(discarded || alike(&reply, &expected), "{} instead of {}", reply, expected);
            for (_, session) in machine.sessions() {
                let kept: Vec<usize> = session.replies().filter_map(|(_, reply)| reply.map(<[u8]>::len)).collect();
                prop_assert!(kept.len() <= 1 || kept.iter().sum::<usize>() <= reply_bytes_max as usize);
            }
        }
        prop_assert_eq!(machine.pairs().collect::<Vec<_>>(), model.pairs());
    }

    #[test]
    fn c3_a_replica_that_restores_a_snapshot_agrees_with_the_others(
        steps in steps(), sessions_max in 1..5_u32, reply_bytes_max in 0..400_u32, half in any::<prop::sample::Index>()
    ) {
        let log = log(&steps);
        let mut one = machine(sessions_max, reply_bytes_max);
        let mut other = one.clone();
        for (index, command) in log.iter().enumerate() {
            if index == half.index(log.len()) {
                // The earlier state and limits of the machine must not matter.
                let mut another = machine(7, 7);
                another.apply(&at(0), &KvCommand::OpenSession { client: 1, nonce: 0 }.encode());
                another.restore_from(&other.encoded()).unwrap();
                other = another;
            }
            prop_assert_eq!(one.apply(&at(index), command), other.apply(&at(index), command));
            prop_assert_eq!(one.digest(), other.digest());
            for machine in [&one, &other] {
                prop_assert_eq!(machine.store.sum.to_bytes(), fresh_sum(&machine.store));
                let mut sessions = SessionSum::default();
                machine.sessions().for_each(|(id, session)| sessions.add(id, session));
                prop_assert_eq!(machine.sessions.sum().to_bytes(), sessions.to_bytes());
            }
        }
        prop_assert_eq!(one.encoded(), other.encoded());
    }

    #[test]
    fn s13_a_snapshot_contains_the_state_at_its_beginning(
        steps in steps(), spans in proptest::collection::vec((any::<prop::sample::Index>(), 1..40_usize), 1..4)
    ) {
        let log = log(&steps);
        let (mut machine, mut plain) = (machine(3, 300), machine(3, 300));
        let mut open = Vec::new();
        for (index, command) in log.iter().enumerate() {
            for (_, commands) in spans.iter().filter(|(start, _)| start.index(log.len()) == index) {
                open.push((log.len().min(index + commands), machine.snapshot(), plain.encoded()));
            }
            prop_assert_eq!(machine.apply(&at(index), command), plain.apply(&at(index), command));
            for (_, frozen, expected) in open.extract_if(.., |(end, ..)| *end == index + 1) {
                prop_assert_eq!(frozen.into_bytes().unwrap(), expected);
            }
        }
        prop_assert_eq!(machine.encoded(), plain.encoded());
    }

    #[test]
    fn n2_a_damaged_snapshot_is_refused_or_is_another_state(
        steps in steps(), at_byte in any::<prop::sample::Index>(), bits in 1_u8..
    ) {
        let mut machine = machine(3, 300);
        for (index, command) in log(&steps).iter().enumerate() {
            machine.apply(&at(index), command);
        }
        let good = machine.encoded();
        let mut damaged = good.clone();
        damaged[at_byte.index(good.len())] ^= bits;
        match machine.restore_from(&damaged) {
            Ok(()) => prop_assert_eq!(machine.encoded(), damaged),
            Err(_) => prop_assert_eq!(machine.encoded(), good.clone()),
        }
        prop_assert!(machine.restore_from(&good[..at_byte.index(good.len())]).is_err());
    }

    #[test]
    fn a_scan_returns_the_matching_keys_in_order(
        keys in proptest::collection::btree_set(zeros(), 0..40), prefix in proptest::option::of(zeros()),
        after in proptest::option::of(zeros()), limit in 0..6_u32
    ) {
        let mut store = Store::default();
        for key in &keys {
            store.put(&Key { canonical: key, literal: None }, b"", None, LogIndex(1));
        }
        let prefix = prefix.unwrap_or_default();
        let all: Vec<&Vec<u8>> = keys
            .iter()
            .filter(|key| key.starts_with(&prefix) && after.as_ref().is_none_or(|after| *key > after))
            .collect();
        let page: QueryReply = store.scan(&prefix, after.as_deref(), limit);
        let QueryReply::Page { pairs, more } = page else { panic!("{page:?}") };
        prop_assert_eq!(more, all.len() > limit.max(1) as usize);
        prop_assert!(pairs.iter().map(|pair| &pair.key.canonical[..]).eq(
            all.iter().take(limit.max(1) as usize).map(|key| &key[..])
        ));
    }
}
