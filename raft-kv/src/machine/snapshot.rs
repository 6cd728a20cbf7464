//! The format of snapshots: a [`SnapshotHeader`], the sessions in the order of their ids, and the pairs in the order of
//! their canonical keys. Each record is encoded by `codec.rs`.

use raft_core::session::{SessionLimits, SessionSum, SessionTable};
use raft_core::{Digest, FrozenState, LogIndex, RestoreError, SnapshotError, SnapshotReader, StateMachine as _};
use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;
use sha2::{Digest as _, Sha256};

use super::KvMachine;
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

fn encode_pair(canonical: &CanonicalKey, stored: &StoredValue, out: &mut Vec<u8>) {
    let key = (Bytes::new(canonical), stored.literal().map(Bytes::new));
    let record: PairRecord<'_> = ((key, Bytes::new(stored.value())), stored.written);
    codec::encode_into(&record, out);
}

/// "kvstate" and, in the highest byte, the version of the format.
pub(super) const FORMAT: u64 = u64::from_le_bytes(*b"kvstate\x03");

/// The stream hashes everything that it writes. If the result is not the digest of the state, the memory is damaged
/// (fault I12).
pub(super) fn freeze(machine: &KvMachine) -> FrozenState {
    let (state, digest, pairs) = (machine.state_header(), machine.digest(), machine.store.pairs.freeze());
    let sessions: Vec<_> = machine.sessions.shared().collect();
    FrozenState::stream(move |out| {
        let (mut session_sum, mut pair_sum) = (SessionSum::default(), PairSum::default());
        let mut record = codec::encode(&SnapshotHeader { format: FORMAT, state });
        out.append(&record)?;
        for (id, session) in sessions {
            session_sum.add(id, &session);
            record.clear();
            session.encode_into(id, &mut record);
            out.append(&record)?;
        }
        for (canonical, stored) in pairs.iter() {
            pair_sum.add_again(canonical, stored);
            record.clear();
            encode_pair(canonical, stored, &mut record);
            out.append(&record)?;
        }
        if state.digest(&session_sum, &pair_sum) == digest { Ok(()) } else { Err(SnapshotError::Corrupted) }
    })
}

/// Accepts only bytes that [`freeze`] can write.
pub(super) fn read(snapshot: &mut SnapshotReader<'_>) -> Result<(Store, SessionTable), RestoreError> {
    let SnapshotHeader { format, state } = snapshot.record(|bytes| codec::decode_next(bytes))?;
    if format != FORMAT {
        return Err(RestoreError { what: format_error(format) });
    }
    // No memory is reserved for the claimed numbers, which may be wrong (fault N1).
    let sessions = SessionTable::decode(state.limits, state.opened, state.sessions, snapshot)?;
    let (mut store, mut previous) = (Store::default(), None);
    for _ in 0..state.pairs {
        let (canonical, stored) = snapshot.record(decode_pair)?;
        if previous.replace(canonical.clone()).is_some_and(|previous| previous >= canonical) {
            return Err(RestoreError { what: "the keys are not in order".into() });
        }
        store.insert(canonical, stored);
    }
    if !snapshot.is_at_end()? {
        return Err(RestoreError { what: "unexpected bytes at its end".into() });
    }
    Ok((store, sessions))
}

fn decode_pair(bytes: &mut &[u8]) -> Result<(CanonicalKey, StoredValue), codec::CodecError> {
    let (((canonical, literal), value), written): PairRecord<'_> = codec::decode_next(bytes)?;
    Ok((canonical[..].into(), StoredValue::new(literal.map(|literal| &literal[..]), value, written)))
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
