//! Keys, values and commands for the benchmarks.

use raft_core::internals::Batch;
use raft_core::machine::Position;
use raft_core::{Bytes, LogIndex, StateMachine, Term};
use raft_kv::KvMachine;
use raft_kv::internals::{KvCommand, KvReply};
use raft_kv::store::{CanonicalKey, Key, KvQuery, Operation, Value};
use raft_typed::internals::OperationId;
use raft_typed::session::Sessions;

/// The client of all writes.
pub const CLIENT: u64 = 7001;

/// A key of 16 bytes.
#[must_use]
pub fn key(number: u64) -> Key {
    Key { canonical: CanonicalKey::from_raw(format!("key-{number:012}").into()), literal: None }
}

/// Encodes write `number` of a session: a put of `bytes` bytes.
#[must_use]
pub fn put(session: u64, number: u64, key: Key, bytes: usize) -> Vec<u8> {
    let request = OperationId { client: CLIENT, session, number };
    let operation = Operation::put(key, Value(vec![7; bytes].into())).into();
    KvCommand::Write { request, acknowledged: number - 1, operation }.encode()
}

/// Encodes a query for a value.
#[must_use]
pub fn get(key: &Key) -> Vec<u8> {
    KvQuery::Get { key: key.canonical.clone() }.encode()
}

/// The position of the first command of a block.
const fn position(index: u64) -> Position {
    Position { index: LogIndex(index), term: Term(1), number: 0, digest: None }
}

/// The payload of a block with `commands` commands of `bytes` bytes.
#[must_use]
pub fn block(commands: usize, bytes: usize) -> Bytes {
    let mut batch = Batch::default();
    assert!((0..commands).all(|_| batch.push(&vec![7; bytes])));
    batch.into_payload()
}

/// A key-value state machine with one session.
#[derive(Clone, Debug)]
pub struct BenchMachine {
    /// The state machine.
    pub machine: Sessions<KvMachine>,
    /// The session.
    session: u64,
    /// Number of writes in that session.
    writes: u64,
}

impl BenchMachine {
    /// Creates a state machine with `keys` keys and values of `bytes` bytes.
    #[must_use]
    pub fn new(keys: u64, bytes: usize) -> Self {
        let mut machine = Sessions::<KvMachine>::default();
        let opened = machine.apply(&position(1), &KvCommand::OpenSession { client: CLIENT, nonce: 0 }.encode());
        let KvReply::SessionOpened { session } = KvReply::decode(&opened).unwrap() else { panic!("{opened:?}") };
        let mut this = Self { machine, session, writes: 0 };
        for number in 0..keys {
            let command = this.next_put(key(number), bytes);
            assert!(matches!(KvReply::decode(&this.apply(&command)), Ok(KvReply::Done { .. })));
        }
        this
    }

    /// Encodes the next write of the session.
    pub fn next_put(&mut self, key: Key, bytes: usize) -> Vec<u8> {
        self.writes += 1;
        put(self.session, self.writes, key, bytes)
    }

    /// Applies a write in a new block.
    pub fn apply(&mut self, command: &[u8]) -> Bytes {
        self.machine.apply(&position(self.writes + 1), command)
    }
}

/// A generator with the same sequence in every run.
#[derive(Clone, Debug)]
pub struct PseudoRandom(u64);

impl PseudoRandom {
    /// The next number, of 31 bits.
    pub const fn next_number(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 33
    }

    /// The next number below a bound.
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.next_number() % bound
    }
}

impl Default for PseudoRandom {
    fn default() -> Self {
        Self(1)
    }
}
