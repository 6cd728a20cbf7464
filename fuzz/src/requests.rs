//! Target: commands and queries of clients. The state machine must reply to each, deterministically, and restoring its
//! snapshot must give the same state.

use raft_core::session::{OperationId, SessionLimits};
use raft_core::{Digest, LogIndex, Position, StateMachine as _, Term};
use raft_kv::literal::Literal;
use raft_kv::{Key, KvCommand, KvMachine, KvReply, Operation, Query, QueryReply, Value};

use crate::input::{FuzzInput, sized};

use crate::snapshot::encode;

fn machine() -> KvMachine {
    KvMachine::new(SessionLimits { sessions_max: 3, reply_bytes_max: 300 }, Value::same_literal)
}

/// Input: for each request whether it is a query, its length, and its bytes.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let (mut one, mut other) = (machine(), machine());
    let mut index = 0;
    while !input.is_empty() && index < 100 {
        index += 1;
        let (is_query, bytes) = (input.number(1) % 2 == 1, input.sized());
        if is_query {
            query(&one, bytes);
            continue;
        }
        if let Ok(command) = KvCommand::decode(bytes) {
            assert_eq!(KvCommand::decode(&command.encode()), Ok(command));
        }
        let at = Position { index: LogIndex(index), term: Term(1), number: 0, digest: Some(Digest([1; 32])) };
        let reply = one.apply(&at, bytes);
        assert_eq!(other.apply(&at, bytes), reply);
        KvReply::decode(&reply).expect("a valid reply");
    }
    assert_eq!(one.digest(), other.digest());
    let snapshot = encode(&one);
    let mut restored = machine();
    restored.restore(&mut snapshot[..].into()).expect("a valid snapshot");
    assert_eq!((encode(&restored), restored.digest()), (snapshot, one.digest()));
}

fn query(machine: &KvMachine, bytes: &[u8]) {
    if let Ok(query) = Query::decode(bytes) {
        assert_eq!(Query::decode(&query.encode()), Ok(query));
    }
    QueryReply::decode(&machine.query(bytes)).expect("a valid reply");
}

/// Opens a session of client 7 in entry 1, and returns its id.
pub fn open_session(machine: &mut KvMachine) -> u64 {
    let at = Position { index: LogIndex(1), term: Term(1), digest: None, number: 0 };
    match KvReply::decode(&machine.apply(&at, &KvCommand::OpenSession { client: 7, nonce: 0 }.encode())) {
        Ok(KvReply::SessionOpened { session }) => session,
        other => panic!("{other:?}"),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let key = Key::from(&Literal::Str("key".into()));
    let [one, two] = [1, 2].map(|n| Value::from(&Literal::Int(n.into())));
    let session = open_session(&mut KvMachine::default());
    let write = |number, operation| {
        let request = OperationId { client: 7, session, number };
        KvCommand::Write { request, acknowledged: number - 1, operation }.encode()
    };
    let put = Operation::Put { key: key.clone(), value: one.clone() };
    let swap = Operation::CompareAndSwap { key: key.clone(), expected: one, new: two };
    let commands = [
        KvCommand::OpenSession { client: 7, nonce: 0 }.encode(),
        write(1, put),
        write(2, swap),
        write(3, Operation::Delete { key: key.clone() }),
    ];
    let queries = [
        Query::Get { key: key.canonical.clone() },
        Query::Scan { prefix: None, after: None, limit: 9 },
        Query::Size,
        Query::Written { key: key.canonical.clone() },
    ];
    let mut seed = Vec::new();
    for (is_query, bytes) in
        commands.map(|bytes| (0, bytes)).into_iter().chain(queries.map(|query| (1, query.encode())))
    {
        seed.push(is_query);
        sized(&bytes, &mut seed);
    }
    vec![seed]
}
