//! The format of snapshots: a [`SnapshotHeader`], the sessions in the order of their ids, and the pairs in the order of
//! their canonical keys. Each record is encoded by `codec.rs`.

use raft_core::session::{SessionLimits, SessionSum, SessionTable};
use raft_core::{Digest, LogIndex};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::canonical_key::CanonicalKey;
use super::pair_sum::PairSum;
use super::store::{Store, StoredValue};
use crate::codec;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotHeader {
    pub(super) format: u64,
    pub(super) state: StateHeader,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct StateHeader {
    pub(super) limits: SessionLimits,
    /// The number of opened sessions, including expired ones.
    pub(super) opened: u64,
    pub(super) sessions: u64,
    pub(super) pairs: u64,
}

impl StateHeader {
    /// Does not cover the format of snapshots, so that programs with different formats agree on the digest.
    pub(super) fn digest(&self, sessions: &SessionSum, pairs: &PairSum) -> Digest {
        let hasher = Sha256::new().chain_update(codec::encode(self));
        Digest(hasher.chain_update(sessions.to_bytes()).chain_update(pairs.to_bytes()).finalize().into())
    }
}

/// The canonical key, its literal, the value, and the height of the block that wrote the value.
type PairRecord<'a> = (((&'a Bytes, Option<&'a Bytes>), &'a Bytes), LogIndex);

pub(super) fn encode_pair(canonical: &CanonicalKey, stored: &StoredValue, out: &mut Vec<u8>) {
    let key = (Bytes::new(canonical), stored.literal().map(Bytes::new));
    let record: PairRecord<'_> = ((key, Bytes::new(stored.value())), stored.written);
    codec::encode_into(&record, out);
}

/// "kvstate" and, in the highest byte, the version of the format.
pub(super) const FORMAT: u64 = u64::from_le_bytes(*b"kvstate\x03");

/// Accepts only bytes that [`StateMachine::snapshot`](raft_core::StateMachine::snapshot) can return.
pub(super) fn parse(snapshot: &[u8]) -> Result<(Store, SessionTable), String> {
    let mut rest = snapshot;
    let SnapshotHeader { format, state } = next(&mut rest)?;
    if format != FORMAT {
        return Err(format_error(format));
    }
    // No memory is reserved for the claimed numbers, which may be wrong (fault N1).
    let sessions = SessionTable::decode(state.limits, state.opened, state.sessions, &mut rest)?;
    let mut store = Store::default();
    for _ in 0..state.pairs {
        let (((canonical, literal), value), written): PairRecord<'_> = next(&mut rest)?;
        if store.pairs.last_key_value().is_some_and(|(last, _)| last[..] >= canonical[..]) {
            return Err("the keys are not in order".into());
        }
        store.insert(canonical[..].into(), StoredValue::new(literal.map(|literal| &literal[..]), value, written));
    }
    if rest.is_empty() { Ok((store, sessions)) } else { Err(format!("{} unexpected bytes at its end", rest.len())) }
}

fn format_error(found: u64) -> String {
    let [name @ .., version] = found.to_le_bytes();
    let [expected_name @ .., expected] = FORMAT.to_le_bytes();
    if name == expected_name {
        format!("its format has version {version}, and this program reads version {expected}")
    } else {
        "it is not a snapshot of the key-value machine".into()
    }
}

fn next<'de, T: Deserialize<'de>>(rest: &mut &'de [u8]) -> Result<T, String> {
    codec::decode_next(rest).map_err(|error| error.to_string())
}
