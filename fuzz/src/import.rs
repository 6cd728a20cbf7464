//! Target: a file of `etcdctl snapshot save`.

use std::io::Cursor;

use raft_core::StateMachine as _;
use raft_kv::KvMachine;
use raft_typed::session::{SessionLimits, Sessions};
use sha2::{Digest as _, Sha256};

use crate::snapshot;

const VALID: &[u8] = include_bytes!("../../raft-kv/tests/etcd/snapshot.db");

/// Input: the kind of test, then a file, a database without its checksum, or edits of a valid database.
pub fn run(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else { return };
    match kind % 3 {
        0 => import(bytes),
        1 => import(&with_checksum(bytes.to_vec())),
        _ => import(&with_checksum(edited(bytes))),
    }
}

/// A server must be able to start with each state that is imported.
fn import(file: &[u8]) {
    let read = || KvMachine::from_etcd_snapshot(Cursor::new(file), None, [7; 16], |percent| assert!(percent <= 100));
    let Ok(machine) = read() else { return };
    let encoded = snapshot::encode(&Sessions::new(machine, SessionLimits::default()));
    let mut restored = Sessions::<KvMachine>::default();
    restored.restore(&mut encoded[..].into()).expect("a valid snapshot");
    assert_eq!(restored.machine().digest(), read().expect("the same result").digest());
    snapshot::restore(&encoded);
}

/// Each edit has an offset of two bytes, and the new byte. Unlike an insertion, it leaves the later pages in place.
fn edited(edits: &[u8]) -> Vec<u8> {
    let mut database = VALID[..VALID.len() - Sha256::output_size()].to_vec();
    for &[low, high, byte] in edits.as_chunks().0 {
        let at = usize::from(u16::from_le_bytes([low, high])) % database.len();
        database[at] = byte;
    }
    database
}

fn with_checksum(mut database: Vec<u8>) -> Vec<u8> {
    database.resize(database.len().next_multiple_of(512), 0);
    database.extend(Sha256::digest(&database));
    database
}

pub fn seeds() -> Vec<Vec<u8>> {
    vec![[&[0], VALID].concat(), [vec![1], edited(&[])].concat(), vec![2, 0, 0, 0]]
}
