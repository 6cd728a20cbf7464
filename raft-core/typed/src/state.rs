//! The encoding of an application's state, in a snapshot and as the initial state in the log.
//!
//! A state may be large, so `Typed` writes and reads it as a stream of chunks:
//!
//! ```text
//!   format (4 bytes) | version (u32) | chunks, each after its length (u64) | state hash (u64) | types hash (u64)
//! ```
//!
//! The version is the newest one that the writing release supports. An older release skips the fields that it does not
//! have, because they are unused until their version is active. This allows a rollback after the new release has taken
//! a snapshot, unless that release has renamed a field (`state/renamed.rs`).
//!
//! The format also records whether the state hash covers the [order](Order) of lists. A cluster that hasn't adopted
//! the new rules yet keeps the format and the hash that ignore the order until it activates a version. An initial state
//! always uses that older format and hash.
//!
//! The two hashes describe the state at the snapshot's entry. A snapshot replaces the log, so [`check_copy`] first
//! decodes it, and compares the result with them (fault S11).

use std::io::{Read, Write};

use raft_core::error::{RestoreError, SnapshotError};
use raft_core::machine::FrozenState;
use serde::Serialize;

use crate::Application;
use crate::value::decoder::Decoder;
use crate::value::encoder::{self, Types};
use crate::value::hash::{hash_pair, value_hash};
use crate::value::order::Order;
use crate::value::token::flatten_options;
use crate::value::{Result, ValueError, catch_panic, send};

mod dropped;
mod renamed;
#[cfg(test)]
mod tests;

/// Returns the hash by which a state is compared: between servers, and with the copy in its snapshot.
pub(super) fn state_hash<A: Application>(state: &A, order: Order) -> u64 {
    hash_pair(value_hash(state, order), state.checksum())
}

/// Returns a snapshot that another thread encodes from `clone`, and then verifies with [`check_copy`]. `hash` is that of
/// the original when it was cloned.
pub(super) fn freeze<A: Application>(clone: A, order: Order, hash: u64) -> FrozenState {
    FrozenState::verified_stream(
        move |out| {
            write(&clone, order, hash, out).map_err(|error| SnapshotError::Failed { what: error.to_string() })?;
            // `check_copy` would refuse this too, but could not tell it from a mistake in the serde attributes.
            if state_hash(&clone, order) != hash {
                let what = "the clone of the state has changed. Probably a field such as an `Arc<Mutex<_>>` shares its \
                            data with the original: let the state own its data, or let `clone` copy them";
                return Err(SnapshotError::Failed { what: what.into() });
            }
            Ok(())
        },
        |stored| check_copy::<A>(stored).map_err(RestoreError::new),
    )
}

/// Puts a short header before the snapshot `state`. The verification of the snapshot then covers the header too.
pub(super) fn with_header(state: FrozenState, header: &impl Serialize) -> FrozenState {
    let header = crate::codec::encode(header);
    state.with_prefix([header.clone()], move |stored| {
        let what = "its header has changed";
        if stored.bytes(header.len())? == header { Ok(()) } else { Err(RestoreError::new(what)) }
    })
}

/// Writes `state` in the format above, with the [`state_hash`] that it must have.
pub(super) fn write<A: Application>(state: &A, order: Order, hash: u64, mut out: impl Write) -> Result {
    let format = if order == Order::Compared { FORMAT_WITH_ORDER } else { FORMAT_WITHOUT_ORDER };
    out.write_all([format, A::VERSION.to_le_bytes()].as_flattened())?;

    // Some types only read `Some(None)` in the form that JSON gives it. See `flatten_options`.
    let is_flat = send::needs_flat_options(state)?;
    let types = encoder::stream(state, &mut |chunk| {
        let flat = if is_flat { flatten_options(chunk) } else { None };
        let chunk = flat.as_deref().unwrap_or(chunk);
        out.write_all(&(chunk.len() as u64).to_le_bytes())?;
        Ok(out.write_all(chunk)?)
    })?;

    Ok(out.write_all([hash.to_le_bytes(), types.to_le_bytes()].as_flattened())?)
}

/// Decodes a state in which `version` is active, and returns it with the [`Order`] of its hash. Fails if that would
/// lose data, except for the new fields of a newer release that has written the state.
///
/// The searches for dropped data and for renamed fields need the whole encoding in memory. They are skipped if this
/// release has written the state and `version` is its newest one, because the digest then covers the data.
pub(super) fn read<A: Application>(encoded: &mut dyn Read, version: u32) -> Result<(A, Order)> {
    let stored = StoredState::<A>::read(encoded, |written_by| written_by != A::VERSION || version < A::VERSION)?;

    // This is a rollback. The fields that only the newer release has are still unused.
    let is_from_newer_release = stored.written_by > A::VERSION;
    if is_from_newer_release {
        if let Some(tokens) = &stored.tokens {
            catch_panic(|| renamed::check_nothing_is_renamed(&stored.state, tokens))?;
        }
        return Ok((stored.state, stored.order));
    }

    // Some types write fields that they never read, such as the `tag` of a struct. Only further skipped values are lost
    // data.
    if stored.skipped > 0 && stored.skipped > skipped_in_own_encoding(&stored.state)? {
        return Err(ValueError::Ignored);
    }
    if let Some(tokens) = &stored.tokens {
        catch_panic(|| dropped::check_nothing_is_dropped(&stored.state, tokens))?;
    }
    Ok((stored.state, stored.order))
}

/// Checks that `encoded` decodes to a state with the hashes of the original.
pub(super) fn check_copy<A: Application>(encoded: &mut dyn Read) -> Result<(), String> {
    let copy = StoredState::<A>::read(encoded, |_| false)
        .map_err(|error| format!("the state cannot be decoded again: {error}"))?;

    // Only the hash of the types is needed, so the chunks are discarded.
    let types = encoder::stream(&copy.state, &mut |_| Ok(()));
    let equals_original = types.is_ok_and(|types| (state_hash(&copy.state, copy.order), types) == copy.hashes);
    if equals_original {
        return Ok(());
    }
    Err("the state is decoded to another state: check the serde attributes of its types, and its `checksum`".into())
}

/// A decoded state, with the data that was stored around it.
struct StoredState<A> {
    state: A,
    /// The [`Application::VERSION`] of the release that wrote the state.
    written_by: u32,
    /// The number of values that the type has skipped.
    skipped: u64,
    /// The encoding of the state, if it was kept and the type may have ignored a part of it.
    tokens: Option<Vec<u8>>,
    order: Order,
    /// The [`state_hash`] of the original state, and the hash of its types.
    hashes: (u64, Types),
}

impl<A: Application> StoredState<A> {
    /// Decodes all of `encoded`, without comparing the hashes. `keeps_tokens` receives the version of the writer.
    fn read(encoded: &mut dyn Read, keeps_tokens: impl FnOnce(u32) -> bool) -> Result<Self> {
        let order = match read_array(encoded)? {
            FORMAT_WITH_ORDER => Order::Compared,
            FORMAT_WITHOUT_ORDER => Order::Ignored,
            _ => return Err(ValueError::Other("the state has another format: start the release that wrote it".into())),
        };
        let written_by = u32::from_le_bytes(read_array(encoded)?);

        let mut tokens = if keeps_tokens(written_by) { Some(Vec::new()) } else { None };
        let mut source = |chunk: &mut Vec<u8>| {
            read_chunk(encoded, chunk)?;
            if let Some(tokens) = &mut tokens {
                tokens.extend_from_slice(chunk);
            }
            Ok(())
        };
        let mut decoder = Decoder::of_chunks(&mut source);
        // After a rollback, even a struct with `deny_unknown_fields` must accept the fields of the newer release.
        decoder.hides_unknown_fields = written_by > A::VERSION;
        let state = decoder.decode()?;
        let skipped = decoder.skipped;
        let tokens = if decoder.may_have_ignored { tokens } else { None };

        let hashes = (u64::from_le_bytes(read_array(encoded)?), u64::from_le_bytes(read_array(encoded)?));
        let has_trailing_bytes = encoded.read(&mut [0])? > 0;
        if has_trailing_bytes {
            return Err(ValueError::Malformed);
        }
        Ok(Self { state, written_by, skipped, tokens, order, hashes })
    }
}

/// Returns the number of values that `A` skips when it decodes its own encoding of `state`.
fn skipped_in_own_encoding<A: Application>(state: &A) -> Result<u64> {
    let mut encoded = Vec::new();
    send::append(state, &mut encoded)?;
    let mut decoder = Decoder::new(&encoded);
    decoder.decode::<A>().map(|_| decoder.skipped)
}

/// Replaces the content of `chunk` by the next chunk of `encoded`.
fn read_chunk(encoded: &mut dyn Read, chunk: &mut Vec<u8>) -> Result {
    let length = u64::from_le_bytes(read_array(encoded)?);
    chunk.clear();
    // The buffer grows only with the bytes that exist, so a wrong length cannot cause a huge allocation.
    let bytes_read = encoded.take(length).read_to_end(chunk)?;
    if bytes_read as u64 == length { Ok(()) } else { Err(ValueError::Malformed) }
}

fn read_array<const N: usize>(encoded: &mut dyn Read) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    encoded.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The first bytes of a state: "app" and the number of the format. Another encoding or [`state_hash`] needs a new one.
const FORMAT_WITH_ORDER: [u8; 4] = *b"app\x03";

/// The same encoding, with a [`state_hash`] that ignores the order of lists.
const FORMAT_WITHOUT_ORDER: [u8; 4] = *b"app\x02";
