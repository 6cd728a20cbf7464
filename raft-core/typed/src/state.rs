//! The encoding of an application's state, in a snapshot and as the initial state in the log.
//!
//! Both record the newest version of the release that wrote them. An older release skips the fields that it does not have,
//! because they are unused until their version is active. This allows a rollback after the new release has taken a snapshot.
//!
//! ```text
//!   format (4 bytes) | version (u32) | chunks, each after its length (u64) | hash of the value (u64) | hash of its types (u64)
//! ```

use std::io::{Read, Write};

use raft_core::error::{RestoreError, SnapshotError};
use raft_core::machine::FrozenState;
use serde::Serialize;

use crate::Application;
use crate::value::decoder::Decoder;
use crate::value::encoder::{self, Types};
use crate::value::hash::{hash_pair, value_hash};
use crate::value::token::flatten_options;
use crate::value::{Result, ValueError, send};

#[cfg(test)]
mod tests;

/// The hash by which a state is compared: between servers (fault A2), and with the copy in its snapshot (fault S11).
pub(super) fn state_hash<A: Application>(state: &A) -> u64 {
    hash_pair(value_hash(state), state.checksum())
}

pub(super) fn freeze<A: Application>(state: A) -> FrozenState {
    FrozenState::verified_stream(
        move |out| write(&state, out).map_err(|error| SnapshotError::Failed { what: error.to_string() }),
        |stored| check_copy::<A>(stored).map_err(|what| RestoreError { what }),
    )
}

/// Puts a short header before a state.
pub(super) fn with_header(state: FrozenState, header: &impl Serialize) -> FrozenState {
    let header = crate::codec::encode(header);
    state.with_prefix([header.clone()], move |stored| {
        let what = "its header has changed";
        if stored.bytes(header.len())? == header { Ok(()) } else { Err(RestoreError { what: what.into() }) }
    })
}

pub(super) fn write<A: Application>(state: &A, mut out: impl Write) -> Result {
    out.write_all([FORMAT, A::VERSION.to_le_bytes()].as_flattened())?;
    let is_flat = send::needs_flat_options(state)?;
    let types = encoder::stream(state, &mut |chunk| {
        let flat = if is_flat { flatten_options(chunk) } else { None };
        let chunk = flat.as_deref().unwrap_or(chunk);
        out.write_all(&(chunk.len() as u64).to_le_bytes())?;
        Ok(out.write_all(chunk)?)
    })?;
    Ok(out.write_all([state_hash(state).to_le_bytes(), types.to_le_bytes()].as_flattened())?)
}

pub(super) fn read<A: Application>(encoded: &mut dyn Read) -> Result<A> {
    let stored = StoredState::<A>::read(encoded)?;
    if stored.skipped > 0 && stored.written_by <= A::VERSION && stored.skipped > skipped_in_own_encoding(&stored.state)?
    {
        return Err(ValueError::Ignored);
    }
    Ok(stored.state)
}

/// Checks that `encoded` decodes to a state with the hashes of the original (fault S11).
pub(super) fn check_copy<A: Application>(encoded: &mut dyn Read) -> Result<(), String> {
    let copy =
        StoredState::<A>::read(encoded).map_err(|error| format!("the state cannot be decoded again: {error}"))?;
    if encoder::stream(&copy.state, &mut |_| Ok(())).is_ok_and(|types| (state_hash(&copy.state), types) == copy.hashes)
    {
        return Ok(());
    }
    Err("the state is decoded to another state: check the serde attributes of its types, and its `checksum`".into())
}

struct StoredState<A> {
    state: A,
    written_by: u32,
    /// The number of values that the type has skipped.
    skipped: u64,
    hashes: (u64, Types),
}

impl<A: Application> StoredState<A> {
    fn read(encoded: &mut dyn Read) -> Result<Self> {
        if read_array(encoded)? != FORMAT {
            return Err(ValueError::Other("the state has another format: start the release that wrote it".into()));
        }
        let written_by = u32::from_le_bytes(read_array(encoded)?);
        let mut source = |chunk: &mut Vec<u8>| read_chunk(encoded, chunk);
        let mut decoder = Decoder::of_chunks(&mut source);
        decoder.hides_unknown_fields = written_by > A::VERSION;
        let state = decoder.decode()?;
        let skipped = decoder.skipped;
        let hashes = (u64::from_le_bytes(read_array(encoded)?), u64::from_le_bytes(read_array(encoded)?));
        if encoded.read(&mut [0])? > 0 {
            return Err(ValueError::Malformed);
        }
        Ok(Self { state, written_by, skipped, hashes })
    }
}

/// Some types write fields that they never read, such as the `tag` of a struct.
fn skipped_in_own_encoding<A: Application>(state: &A) -> Result<u64> {
    let mut encoded = Vec::new();
    send::append(state, &mut encoded)?;
    let mut decoder = Decoder::new(&encoded);
    decoder.decode::<A>().map(|_| decoder.skipped)
}

fn read_chunk(encoded: &mut dyn Read, chunk: &mut Vec<u8>) -> Result {
    let length = u64::from_le_bytes(read_array(encoded)?);
    chunk.clear();
    if encoded.take(length).read_to_end(chunk)? as u64 == length { Ok(()) } else { Err(ValueError::Malformed) }
}

fn read_array<const N: usize>(encoded: &mut dyn Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    encoded.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// Changes with the encoding, and with [`state_hash`]. Each log begins with a state, so a server refuses the files before it
/// compares a digest in them.
const FORMAT: [u8; 4] = *b"app\x02";
