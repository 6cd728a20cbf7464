//! Target: the file of an installed snapshot, and the state in it, which the state machine restores.

use std::sync::LazyLock;
use std::time::Duration;

use raft_core::error::StorageError;
use raft_core::machine::{LogTime, Position, SnapshotReader};
use raft_core::{Bytes, Digest, LogIndex, StateMachine as _, Storage as _, Term};
use raft_kv::KvMachine;
use raft_kv::internals::KvCommand;
use raft_kv::literal::Literal;
use raft_kv::store::{EventDetail, Key, KeyRange, KvQuery, Operation, RangeQuery, Value};
use raft_typed::internals::OperationId;
use raft_typed::session::Sessions;

use crate::checksums;
use crate::log::{self, Files};

const NAME: &str = "snapshot-0000000000000009";

static VALID: LazyLock<Files> = LazyLock::new(|| log::valid().pop().expect("a stage"));

/// Input: the kind of test, then the file or the state.
pub fn run(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    match kind % 3 {
        0 => open(bytes.to_vec()),
        1 => {
            let mut bytes = bytes.to_vec();
            checksums::snapshot(&mut bytes);
            open(bytes);
        }
        _ => restore(bytes),
    }
}

fn open(bytes: Vec<u8>) {
    let mut files = VALID.clone();
    files.insert(NAME.into(), bytes);
    let Ok(log) = log::open(files) else { return };
    // The size of the chunks must not matter.
    let index = LogIndex(9);
    let Ok(whole) = log.snapshot_chunk(index, 0, usize::MAX) else { return };
    for at in 0..whole.len().min(300) {
        let chunk = log.snapshot_chunk(index, at as u64, 7).expect("a valid chunk");
        assert_eq!(chunk, whole.slice(at..whole.len().min(at + 7)));
    }
    let beyond = log.snapshot_chunk(index, whole.len() as u64 + 1, 1);
    assert!(matches!(beyond, Err(StorageError::NoSnapshot { .. })));
    let contents = log::read(&log).expect("a readable log");
    log::check_append(log, &contents);
}

/// A state that can be restored must equal the next snapshot, and must be usable.
pub(crate) fn restore(bytes: &[u8]) {
    let mut machine = Sessions::<KvMachine>::default();
    // Short chunks, so that records span several of them.
    let mut chunks = bytes.chunks(61).map(Bytes::copy_from_slice);
    if machine.restore(&mut SnapshotReader::new(|| Ok(chunks.next().unwrap_or_default()))).is_err() {
        return;
    }
    let encoded = encode(&machine);
    if encoded != bytes {
        // The decoder of a duration carries excess nanoseconds into the seconds.
        assert_eq!(encoded.len(), bytes.len());
        let digest = machine.digest();
        machine.restore(&mut encoded[..].into()).expect("a valid snapshot");
        assert_eq!((encode(&machine), machine.digest()), (encoded, digest));
    }
    let oldest = machine.machine().status().compact_revision;

    let mut query = RangeQuery::new(KeyRange::ALL);
    query.revision = Some(oldest);
    let _ = machine.machine().read(&[KvQuery::Range(query.into())]);
    let _ = machine.machine().read(&[KvQuery::Events {
        keys: KeyRange::ALL,
        from: oldest,
        skip: 0,
        detail: EventDetail::PreviousValues,
    }]);
    machine.advance(LogIndex(10), LogTime { now: Duration::MAX, unix: Duration::MAX, gap: None });
    encode(&machine);
}

pub(crate) fn encode(machine: &Sessions<KvMachine>) -> Vec<u8> {
    machine.snapshot().into_bytes().expect("an intact state").into()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let file = &VALID[NAME];
    let mut machine = Sessions::<KvMachine>::default();
    let at = |index| Position { index: LogIndex(index), term: Term(1), digest: Some(Digest([1; 32])), number: 0 };
    let session = crate::requests::open_session(&mut machine);
    let key = Literal::Int(5.into());
    let value = Literal::Str("five".into());
    let operation = Operation::put(Key::from(&key), Value::from(&value)).into();
    let request = OperationId { client: 7, session, number: 1 };
    machine.apply(&at(2), &KvCommand::Write { request, acknowledged: 0, operation }.encode());
    let with_history = crate::requests::final_state(&crate::requests::seed_with_history());
    [(0, file.clone()), (1, file.clone()), (2, encode(&machine)), (2, encode(&with_history))]
        .map(|(kind, bytes)| [&[kind][..], &bytes[..]].concat())
        .into()
}
