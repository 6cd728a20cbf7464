//! Target: commands and queries of clients. The state machine must reply to each, deterministically, and a machine that is restored from
//! its snapshots must behave like one that never was.

use std::time::Duration;

use raft_core::machine::{LogTime, Position};
use raft_core::{Bytes, Digest, LogIndex, NodeId, StateMachine as _, Term};
use raft_kv::KvMachine;
use raft_kv::internals::{HistoryLimits, KvCommand, KvReply};
use raft_kv::literal::Literal;
use raft_kv::store::{
    Comparison, Condition, Edit, EventDetail, Expiry, Field, InlineList, Key, KeyRange, KvQuery, LeaseId, Operation,
    Operations, QueryReply, RangeQuery, SortBy, Value,
};
use raft_typed::codec;
use raft_typed::internals::OperationId;
use raft_typed::session::{DIRECT_PREFIX, SessionLimits, Sessions};

use crate::input::{FuzzInput, sized};
use crate::snapshot::encode;

const COMMAND: u8 = 0;
const QUERY: u8 = 1;
/// Its bytes are milliseconds.
const WAIT: u8 = 2;
const RESTORE: u8 = 3;

/// A short edit can create a value of 1.5 MiB.
const STATE_BYTES_MAX: u64 = 8 << 20;

fn machine() -> Sessions<KvMachine> {
    let mut limits = SessionLimits::default();
    limits.sessions_max = 3;
    limits.reply_bytes_max = 300;
    Sessions::new(KvMachine::default(), limits)
}

/// Input: for each step its kind, a length, and as many bytes.
pub fn run(input: &[u8]) {
    final_state(input);
}

pub(crate) fn final_state(input: &[u8]) -> Sessions<KvMachine> {
    let mut input = FuzzInput(input);
    let mut one = machine();
    let mut restored = machine();
    let mut index = 0;
    let mut time = LogTime::default();
    while !input.is_empty() && index < 100 && one.usage().size < Some(STATE_BYTES_MAX) {
        index += 1;
        match (input.number(1) as u8 % 4, input.sized()) {
            (COMMAND, bytes) => assert_eq!(apply(&mut one, index, bytes), apply(&mut restored, index, bytes)),
            (QUERY, bytes) => assert_eq!(query(&one, bytes), query(&restored, bytes)),
            (WAIT, bytes) => {
                let passed = Duration::from_millis(FuzzInput(bytes).number(4));
                time = LogTime { now: time.now + passed, unix: time.unix + passed, gap: None };
                for machine in [&mut one, &mut restored] {
                    machine.advance(LogIndex(index), time);
                }
            }
            _ => restored.restore(&mut encode(&restored)[..].into()).expect("a valid snapshot"),
        }
        let facts = |machine: &Sessions<KvMachine>| (machine.digest(), machine.usage().size, machine.next_deadline());
        assert_eq!(facts(&one), facts(&restored));
    }
    let snapshot = encode(&one);
    restored.restore(&mut snapshot[..].into()).expect("a valid snapshot");
    assert_eq!((encode(&restored), restored.digest()), (snapshot, one.digest()));
    one
}

fn apply(machine: &mut Sessions<KvMachine>, index: u64, bytes: &[u8]) -> Bytes {
    if let Ok(command) = KvCommand::decode(bytes) {
        assert_eq!(KvCommand::decode(&command.encode()), Ok(command));
    }
    let at = Position { index: LogIndex(index), term: Term(1), number: 0, digest: Some(Digest([1; 32])) };
    let before = machine.machine().status().revision;
    let reply = machine.apply(&at, bytes);
    let may_change = if bytes.starts_with(DIRECT_PREFIX) {
        codec::decode::<raft_kv::store::Outcomes>(&reply).expect("a valid reply").is_committed()
    } else {
        let reply = KvReply::decode(&reply).expect("a valid reply");
        matches!(reply, KvReply::Done { outcome, .. } if outcome.is_committed())
    };
    assert!((before..=before + u64::from(may_change)).contains(&machine.machine().status().revision));
    reply
}

fn query(machine: &Sessions<KvMachine>, bytes: &[u8]) -> InlineList<QueryReply> {
    let replies = codec::decode(&machine.query(bytes)).expect("valid replies");
    if let Ok(queries) = codec::decode::<InlineList<KvQuery>>(bytes) {
        assert_eq!(machine.machine().read(&queries), replies);
        assert_eq!(codec::decode(&codec::encode(&queries)), Ok(queries));
    }
    replies
}

/// Opens a session of client 7 in entry 1, and returns its id.
pub fn open_session(machine: &mut Sessions<KvMachine>) -> u64 {
    let at = Position { index: LogIndex(1), term: Term(1), digest: None, number: 0 };
    match KvReply::decode(&machine.apply(&at, &KvCommand::OpenSession { client: 7, nonce: 0 }.encode())) {
        Ok(KvReply::SessionOpened { session }) => session,
        other => panic!("{other:?}"),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    vec![seed_with_session(), seed_with_history()]
}

fn seed_with_session() -> Vec<u8> {
    let key = Key::from(&Literal::Str("key".into()));
    let [one, two] = [1, 2].map(|n| Value::from(&Literal::Int(n.into())));
    let session = open_session(&mut Sessions::<KvMachine>::default());
    let write = |number, operation: Operation| {
        let request = OperationId { client: 7, session, number };
        KvCommand::Write { request, acknowledged: number - 1, operation: operation.into() }.encode()
    };
    let put = Operation::put(key.clone(), one.clone());
    let swap = Operation::CompareAndSwap { key: key.clone(), expected: one, new: two };
    let commands = [
        KvCommand::OpenSession { client: 7, nonce: 0 }.encode(),
        write(1, put),
        write(2, swap),
        write(3, Operation::Delete { key: key.clone() }),
    ];
    let queries =
        [KvQuery::Get { key: key.canonical.clone() }, KvQuery::Status, KvQuery::Written { key: key.canonical.clone() }];
    steps(commands.map(|bytes| (COMMAND, bytes)).into_iter().chain(queries.map(|query| (QUERY, query.encode()))))
}

/// It ends with a lease, keys that expire, and a history.
pub(crate) fn seed_with_history() -> Vec<u8> {
    let key = |name| Key::of_bytes(&[name]);
    let id = LeaseId(5);
    let ttl = Duration::from_millis(200);
    let write = |name, expiry| Operation::Write { key: key(name), value: Some(Value::of_bytes(b"1")), expiry };
    let conditions = [Field::ModRevision(9), Field::LastChange(9), Field::Text("2".into())]
        .map(|field| Condition::new(&key(1).canonical, Comparison::Less, field));
    let read = Operation::read(KvQuery::Range(RangeQuery::new(KeyRange::ALL).into()));
    let delete = Operation::DeleteRange { keys: KeyRange::key(&key(1).canonical) };
    let operations: [Operations; _] = [
        Operation::GrantLease { id: Some(id), ttl }.into(),
        Operation::GrantLease { id: None, ttl: ttl / 4 }.into(),
        write(1, Expiry::Lease(id)).into(),
        write(2, Expiry::After(ttl)).into(),
        write(3, Expiry::At(ttl / 4)).into(),
        Operation::Edit { key: key(2), edit: Edit::Overwrite { offset: 3, bytes: "x".into() } }.into(),
        Operation::Copy { key: key(4), source: key(1).canonical }.into(),
        Operation::branch(conditions.into(), vec![delete], vec![read]).into(),
        vec![write(1, Expiry::Keep), write(2, Expiry::Lease(LeaseId(6)))].into(),
        Operation::RenewLease { id }.into(),
        Operation::RevokeLease { id: LeaseId(6) }.into(),
        Operation::Compact { revision: 3 }.into(),
        Operation::LimitHistory { server: NodeId(1), limits: Some(HistoryLimits::of_size(3000)) }.into(),
    ];
    let mut earlier = RangeQuery::new(KeyRange::ALL);
    earlier.revision = Some(4);
    earlier.sort_by = SortBy::Value;
    earlier.limit = 2;
    let queries = [
        KvQuery::Range(earlier.into()),
        KvQuery::Events { keys: KeyRange::ALL, from: 3, skip: 1, detail: EventDetail::PreviousValues },
        KvQuery::Lease { id, keys_from: Some(KeyRange::ALL.start) },
        KvQuery::Leases { after: LeaseId(0) },
    ];
    let command = |operation| (COMMAND, KvCommand::Direct { operation }.encode());
    let first = [command(Operation::put(key(0), Value::of_bytes(b"old")).into()), (WAIT, vec![1])];
    let all = codec::encode(&queries.iter().collect::<InlineList<_>>());
    let later = [(RESTORE, Vec::new()), (WAIT, vec![100]), (QUERY, all)]
        .into_iter()
        .chain(queries.map(|it| (QUERY, it.encode())));
    steps(first.into_iter().chain(operations.map(command)).chain(later))
}

fn steps(steps: impl Iterator<Item = (u8, Vec<u8>)>) -> Vec<u8> {
    let mut seed = Vec::new();
    for (kind, bytes) in steps {
        seed.push(kind);
        sized(&bytes, &mut seed);
    }
    seed
}
