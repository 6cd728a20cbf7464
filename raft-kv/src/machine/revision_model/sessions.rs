//! Adds naive sessions to the model, and compares it with the machine on random logs with retries.
//!
//! The model stores the reply to every write forever. The machine discards replies, and may differ from the model only
//! by returning [`KvReply::Stale`].

use std::collections::BTreeSet;

use raft_typed::internals::{OperationId, session_id};
use raft_typed::session::{SessionLimits, Sessions};

use super::*;
use crate::command::{KvCommand, KvReply};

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
        operation: Operations,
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
        9 => (session(), prop_oneof![4 => Just(0_u64), 1 => 1..3_u64, 1 => 250..300_u64], 0..6_u64, change()).prop_map(
            |(session, skipped, outstanding, operation)| LogStep::Write { session, skipped, outstanding, operation }
        ),
        6 => (0..12_usize).prop_map(LogStep::Retry),
        2 => (0..12_usize).prop_map(LogStep::RetryAcknowledging),
        1 => proptest::collection::vec(any::<u8>(), 0..80).prop_map(LogStep::Garbage),
    ];
    proptest::collection::vec(step, 1..120)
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
struct NaiveSessions {
    sessions_max: usize,
    store: Model,
    /// The replies, by session and number.
    applied: BTreeMap<(u64, u64), KvReply>,
    acknowledged: BTreeMap<u64, u64>,
    clients: BTreeMap<u64, u64>,
    /// Least recently used first.
    open: Vec<u64>,
}

impl NaiveSessions {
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
            Ok(KvCommand::Direct { .. }) => panic!("the log has no direct commands"),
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

    fn perform(&mut self, operation: Operations, at: u64) -> Outcomes {
        self.store.height = at;
        self.store.apply(&operation)
    }

    fn pairs(&self) -> Vec<Pair> {
        self.store.current.values().map(|it| Pair { key: it.key.clone(), value: it.value.clone() }).collect()
    }
}

/// Ignores the text of errors.
fn alike(reply: &KvReply, expected: &KvReply) -> bool {
    reply == expected || matches!((reply, expected), (KvReply::Malformed { .. }, KvReply::Malformed { .. }))
}

fn fresh_sum(store: &Store) -> [u8; 16] {
    let mut sum = PairSum::default();
    store.pairs.iter().for_each(|(canonical, slot)| sum.add_again(canonical, &slot.stored.contents()));
    sum.to_bytes()
}

fn machine(sessions_max: u32, reply_bytes_max: u32) -> Sessions<KvMachine> {
    let mut limits = SessionLimits::default();
    limits.sessions_max = sessions_max;
    limits.reply_bytes_max = reply_bytes_max;
    Sessions::new(KvMachine::default(), limits)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(4), ..ProptestConfig::default() })]

    #[test]
    fn c1_the_machine_behaves_like_the_naive_model(steps in steps(), sessions_max in 1..5_u32) {
        let mut machine = machine(sessions_max, u32::MAX);
        let mut model = NaiveSessions { sessions_max: sessions_max as usize, ..NaiveSessions::default() };
        for (index, command) in log(&steps).iter().enumerate() {
            let reply = KvReply::decode(&machine.apply(&at(index), command)).unwrap();
            let expected = model.apply(&at(index), command);
            prop_assert!(alike(&reply, &expected), "{} instead of {}", reply, expected);
        }
        prop_assert_eq!(machine.machine().pairs().collect::<Vec<_>>(), model.pairs());
        let keys = ["", "a", "b", "aa", "ab", "ba", "bb"].map(Bytes::from).map(CanonicalKey::from_raw);
        for key in keys.iter().chain(model.store.current.keys()) {
            let query = KvQuery::Written { key: key.clone() };
            prop_assert_eq!(QueryReply::decode(&machine.query(&query.encode())), Ok(model.store.written(key)));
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
        let mut model = NaiveSessions { sessions_max: 4, ..NaiveSessions::default() };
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
        prop_assert_eq!(machine.machine().pairs().collect::<Vec<_>>(), model.pairs());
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
                prop_assert_eq!(machine.machine().store.sum.to_bytes(), fresh_sum(&machine.machine().store));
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
        let at_byte = at_byte.index(good.len());
        damaged[at_byte] ^= bits;
        if machine.restore_from(&damaged).is_ok() {
            // The decoder of a duration, which has 12 bytes, carries excess nanoseconds into the seconds.
            let (encoded, duration) = (machine.encoded(), at_byte.saturating_sub(11)..=at_byte);
            prop_assert!(encoded != good && encoded.len() == good.len());
            prop_assert!((0..good.len()).all(|at| encoded[at] == damaged[at] || duration.contains(&at)));
        } else {
            prop_assert_eq!(&machine.encoded(), &good);
        }
        prop_assert!(machine.restore_from(&good[..at_byte]).is_err());
    }
}
