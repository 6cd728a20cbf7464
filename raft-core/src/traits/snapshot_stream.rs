//! The types with which a state machine writes and reads its snapshots.
//!
//! A state may fill most of the memory, and may take long to encode. So a snapshot is a stream of chunks that is never
//! in memory as a whole (fault S13). The state machine only *freezes* its state, and another thread encodes that while
//! commands are applied.
//!
//! ```text
//!   StateMachine::snapshot ──> FrozenState ── another thread ──> SnapshotWriter ──> storage
//!   StateMachine::restore  <───────────────── SnapshotReader <───────────────────── storage
//! ```
//!
//! A snapshot replaces the log, so data is lost if it cannot be restored. A [`FrozenState`] therefore also has a check,
//! which runs on the bytes that the storage returns before the log is compacted (fault S11).

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use crate::traits::state_machine::StateMachine;
use crate::types::error::RestoreError;

/// The state at the beginning of a snapshot. Later commands do not change it.
///
/// A small state is encoded at once, for [`from_bytes`](Self::from_bytes). A large one is a [`stream`](Self::stream).
pub struct FrozenState {
    pub(crate) write: WriteState,
    pub(crate) verify: VerifyState,
}

/// Encodes a frozen state.
pub(crate) type WriteState = Box<dyn FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send>;

/// Checks that the stored bytes are a valid snapshot of that state.
pub(crate) type VerifyState = Box<dyn FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + Send>;

/// Receives the bytes of a snapshot. With the standard library, it implements `std::io::Write`.
pub struct SnapshotWriter<'a> {
    /// The bytes that `sink` has not received yet; fewer than [`CHUNK_BYTES`].
    chunk: Vec<u8>,
    sink: &'a mut dyn FnMut(Bytes) -> Result<(), SnapshotError>,
}

/// Returns the bytes of a snapshot. With the standard library, it implements `std::io::Read`.
pub struct SnapshotReader<'a> {
    /// Bytes from `source`. An item may span chunks, so this may hold several of them.
    buffer: Vec<u8>,
    /// The bytes of `buffer` before this one are consumed.
    start: usize,
    /// Returns the next chunk, or an empty one at the end.
    source: Box<dyn FnMut() -> Result<Bytes, RestoreError> + 'a>,
    position: &'a [u8],
    /// Whether [`discard_state`](Self::discard_state) was called, so that a failed restore leaves no usable state.
    pub(crate) is_state_discarded: bool,
}

/// Why a snapshot could not be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The state could not be encoded, stored or verified. The server keeps its log, and tries again later.
    #[error("{what}")]
    Failed {
        /// The reason.
        what: String,
    },
    /// The frozen state does not have its digest, so the memory is damaged. The server halts.
    #[error("the state has changed in memory")]
    Corrupted,
}

impl FrozenState {
    /// Creates a snapshot from `bytes`, the complete encoding of `machine`.
    ///
    /// The snapshot replaces the log only if a fresh state machine restores it, and then has the digest of `machine`.
    /// This also reveals a field that [`snapshot`](StateMachine::snapshot) and [`restore`](StateMachine::restore) both
    /// omit.
    pub fn from_bytes<M: StateMachine + Default>(machine: &M, bytes: impl Into<Vec<u8>>) -> Self {
        let bytes = bytes.into();
        let digest = machine.digest();
        let verify = move |stored: &mut SnapshotReader<'_>| {
            let mut fresh = M::default();
            fresh.restore(stored)?;
            if fresh.digest() == digest {
                return Ok(());
            }
            let what = "it is restored to another state: `snapshot` and `restore` must cover all that `digest` covers";
            Err(RestoreError::new(what))
        };
        Self::verified_stream(move |out| out.append(&bytes), verify)
    }

    /// Creates a snapshot that `write` encodes on another thread, while commands are applied. `write` owns a
    /// copy-on-write clone of the state, or a read transaction. The server only checks that the storage returns all
    /// bytes.
    pub fn stream(write: impl FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send + 'static) -> Self {
        Self::verified_stream(write, |_| Ok(()))
    }

    /// Like [`stream`](Self::stream), but the snapshot replaces the log only if `verify` accepts the bytes that the
    /// storage returns.
    pub fn verified_stream(
        write: impl FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send + 'static,
        verify: impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + Send + 'static,
    ) -> Self {
        Self { write: Box::new(write), verify: Box::new(verify) }
    }

    /// Puts these parts before this state. A state machine that wraps another one adds its own state this way. The
    /// iterator runs on the thread that writes the snapshot. `verify_parts` reads exactly these parts from the stored
    /// snapshot, and checks them.
    #[must_use]
    #[doc(hidden)]
    pub fn with_prefix(
        self,
        parts: impl IntoIterator<Item = Vec<u8>> + Send + 'static,
        verify_parts: impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + Send + 'static,
    ) -> Self {
        let Self { write, verify } = self;
        let write = move |out: &mut SnapshotWriter<'_>| {
            parts.into_iter().try_for_each(|part| out.append(&part))?;
            write(out)
        };
        let verify = move |stored: &mut SnapshotReader<'_>| {
            verify_parts(stored)?;
            verify(stored)
        };
        Self::verified_stream(write, verify)
    }

    /// Passes the snapshot to `sink` in chunks. Returns its verification, which takes the stored bytes.
    ///
    /// # Errors
    /// The state cannot be encoded, or `sink` has failed.
    pub fn write_to(
        self,
        sink: &mut dyn FnMut(Bytes) -> Result<(), SnapshotError>,
    ) -> Result<impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + use<>, SnapshotError> {
        SnapshotWriter::run(self.write, sink)?;
        Ok(self.verify)
    }

    /// Encodes and verifies the whole snapshot in memory.
    ///
    /// # Errors
    /// The state cannot be encoded, or the result is refused by its verification.
    pub fn into_bytes(self) -> Result<Bytes, SnapshotError> {
        let mut all = Vec::new();
        let verify = self.write_to(&mut |chunk| {
            all.extend_from_slice(&chunk);
            Ok(())
        })?;
        let all = Bytes::from(all);
        verify(&mut SnapshotReader::from(&all[..]))?;
        Ok(all)
    }
}

impl SnapshotWriter<'_> {
    /// Appends bytes to the snapshot. Blocks while the disk is behind.
    ///
    /// # Errors
    /// The snapshot was cancelled. Return this error.
    pub fn append(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotError> {
        // Pass on full chunks for as long as `bytes` can fill the current one.
        while let Some((filling, rest)) = bytes.split_at_checked(CHUNK_BYTES.saturating_sub(self.chunk.len())) {
            self.chunk.extend_from_slice(filling);
            let full_chunk = core::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES));
            (self.sink)(full_chunk.into())?;
            bytes = rest;
        }
        self.chunk.extend_from_slice(bytes);
        Ok(())
    }

    /// Passes the bytes that `write` appends to `sink`, in chunks.
    pub(crate) fn run(
        write: WriteState,
        sink: &mut dyn FnMut(Bytes) -> Result<(), SnapshotError>,
    ) -> Result<(), SnapshotError> {
        let mut writer = SnapshotWriter { chunk: Vec::new(), sink };
        write(&mut writer)?;
        // The last chunk is usually not full, so `append` has not passed it on.
        if writer.chunk.is_empty() { Ok(()) } else { (writer.sink)(writer.chunk.into()) }
    }
}

impl<'a> SnapshotReader<'a> {
    /// Reads the chunks that `source` returns, up to the first empty one.
    pub fn new(source: impl FnMut() -> Result<Bytes, RestoreError> + 'a) -> Self {
        Self { buffer: Vec::new(), start: 0, source: Box::new(source), position: &[], is_state_discarded: false }
    }

    /// Sets the [`position`](Self::position).
    #[must_use]
    #[doc(hidden)]
    pub fn with_position(self, position: &'a [u8]) -> Self {
        Self { position, ..self }
    }

    /// Returns the position in the log that a [`DurableState`](crate::machine::DurableState) stores together with the
    /// restored data. Empty while a snapshot is verified.
    #[must_use]
    pub const fn position(&self) -> &'a [u8] {
        self.position
    }

    /// Drops the previous state, so that the memory need not hold two. If the restore then fails, the server has no
    /// state left, and halts.
    pub fn discard_state(&mut self, state: &mut impl Default) {
        self.is_state_discarded = true;
        drop(core::mem::take(state));
    }

    /// Reads the next `count` bytes.
    ///
    /// # Errors
    /// The snapshot ends before, or cannot be read.
    pub fn bytes(&mut self, count: usize) -> Result<&[u8], RestoreError> {
        while self.unread().len() < count {
            let has_more = self.fill()?;
            if !has_more {
                return Err(RestoreError::new("it ends early"));
            }
        }
        Ok(self.consume(count))
    }

    /// Reads all remaining bytes into memory. Use it only for a small state.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn remaining(&mut self) -> Result<&[u8], RestoreError> {
        while self.fill()? {}
        Ok(self.consume(usize::MAX))
    }

    /// Decodes the next item, which has at most 64 MiB. `decode` takes it from the front of a slice. If it fails, it is
    /// called again with a longer slice, so a failed call must have no effect.
    ///
    /// # Errors
    /// The bytes are not such an item, or cannot be read.
    pub fn next_item<T, E: fmt::Display>(
        &mut self,
        mut decode: impl FnMut(&mut &[u8]) -> Result<T, E>,
    ) -> Result<T, RestoreError> {
        loop {
            let mut rest = self.unread();
            let error = match decode(&mut rest) {
                Ok(item) => {
                    self.start = self.buffer.len().saturating_sub(rest.len());
                    return Ok(item);
                }
                Err(error) => error,
            };

            // An item that continues in the next chunk fails just like an invalid one. So the error is final only at
            // the size limit, or at the end of the snapshot.
            let has_more = if self.unread().len() < ITEM_BYTES_MAX { self.fill()? } else { false };
            if !has_more {
                return Err(RestoreError::new(error));
            }
        }
    }

    /// Whether all bytes were read.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn is_at_end(&mut self) -> Result<bool, RestoreError> {
        if !self.unread().is_empty() {
            return Ok(false);
        }
        let has_more = self.fill()?;
        Ok(!has_more)
    }

    /// Reads and drops the remaining chunks, so that the storage checks their checksums.
    pub(crate) fn drain(&mut self) -> Result<(), RestoreError> {
        while !(self.source)()?.is_empty() {}
        Ok(())
    }

    fn unread(&self) -> &[u8] {
        self.buffer.get(self.start..).unwrap_or_default()
    }

    /// Returns up to `count_max` bytes from the buffer, and marks them as consumed.
    fn consume(&mut self, count_max: usize) -> &[u8] {
        let start = self.start;
        self.start = start.saturating_add(count_max).min(self.buffer.len());
        self.buffer.get(start..self.start).unwrap_or_default()
    }

    /// Drops the consumed bytes from the buffer, and appends the next chunk. Returns `false` at the end of the
    /// snapshot.
    fn fill(&mut self) -> Result<bool, RestoreError> {
        let chunk = (self.source)()?;
        self.buffer.drain(..self.start);
        self.start = 0;
        self.buffer.extend_from_slice(&chunk);
        Ok(!chunk.is_empty())
    }
}

impl From<&[u8]> for SnapshotReader<'_> {
    fn from(snapshot: &[u8]) -> Self {
        Self { buffer: snapshot.into(), ..Self::new(|| Ok(Bytes::new())) }
    }
}

impl From<RestoreError> for SnapshotError {
    fn from(RestoreError { what }: RestoreError) -> Self {
        Self::Failed { what }
    }
}

#[cfg(feature = "std")]
mod io {
    use alloc::string::ToString as _;
    use std::io::{Error, Read, Result, Write};

    use super::{SnapshotError, SnapshotReader, SnapshotWriter};

    impl Write for SnapshotWriter<'_> {
        fn write(&mut self, bytes: &[u8]) -> Result<usize> {
            self.append(bytes).map(|()| bytes.len()).map_err(Error::other)
        }

        fn flush(&mut self) -> Result<()> {
            Ok(())
        }
    }

    impl Read for SnapshotReader<'_> {
        fn read(&mut self, mut buffer: &mut [u8]) -> Result<usize> {
            // This refills an empty buffer. Otherwise the result would be 0, which means the end of the stream.
            self.is_at_end().map_err(Error::other)?;
            buffer.write(self.consume(buffer.len()))
        }
    }

    impl From<Error> for SnapshotError {
        fn from(error: Error) -> Self {
            Self::Failed { what: error.to_string() }
        }
    }
}

impl fmt::Debug for FrozenState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrozenState").finish_non_exhaustive()
    }
}

impl fmt::Debug for SnapshotWriter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotWriter").finish_non_exhaustive()
    }
}

impl fmt::Debug for SnapshotReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotReader").finish_non_exhaustive()
    }
}

/// The unit in which another thread writes and reads a snapshot. Larger chunks need fewer exchanges between the
/// threads, and smaller ones less memory.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// The unread bytes at which [`SnapshotReader::next_item`] gives up. Without a limit, one invalid item would load the
/// rest of the snapshot into memory.
const ITEM_BYTES_MAX: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    /// Returns one byte at a time.
    fn reader(mut bytes: &'static [u8]) -> SnapshotReader<'static> {
        SnapshotReader::new(move || Ok(bytes.split_off(..1).unwrap_or_default().into()))
    }

    fn line(bytes: &mut &[u8]) -> Result<Vec<u8>, &'static str> {
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("no end of line")?;
        Ok(bytes.split_off(..=end).unwrap().into())
    }

    #[test]
    fn items_may_span_chunks() {
        let mut snapshot = reader(b"12one\ntwo\nrest");
        assert_eq!(snapshot.bytes(2).unwrap(), b"12");
        assert_eq!([snapshot.next_item(line).unwrap(), snapshot.next_item(line).unwrap()], [b"one\n", b"two\n"]);
        assert_eq!(snapshot.next_item(line), Err(RestoreError::new("no end of line")));
        assert!(snapshot.bytes(5).is_err() && !snapshot.is_at_end().unwrap());
        assert_eq!(snapshot.remaining().unwrap(), b"rest");
        assert!(snapshot.is_at_end().unwrap());
    }

    #[test]
    fn s13_a_stream_is_passed_on_in_chunks() {
        let write = |out: &mut SnapshotWriter<'_>| (0..5).try_for_each(|_| out.append(&vec![7; CHUNK_BYTES / 2]));
        let mut sizes = Vec::new();
        let mut sink = |chunk: Bytes| {
            sizes.push(chunk.len());
            Ok(())
        };
        SnapshotWriter::run(Box::new(write), &mut sink).unwrap();
        assert_eq!(sizes, [CHUNK_BYTES, CHUNK_BYTES, CHUNK_BYTES / 2]);
    }

    #[test]
    fn the_verification_does_not_see_a_prefix() {
        let verify = |snapshot: &mut SnapshotReader<'_>| {
            assert_eq!(snapshot.remaining()?, b"state");
            Ok(())
        };
        let frozen = FrozenState::verified_stream(|out| out.append(b"state"), verify);
        let frozen = frozen.with_prefix([b"my ".into(), b"own ".into()], |stored| stored.bytes(7).map(drop));
        assert_eq!(frozen.into_bytes().unwrap(), "my own state");
    }
}
