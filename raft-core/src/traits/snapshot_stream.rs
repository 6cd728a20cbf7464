//! Snapshots as streams, so that none is ever in memory as a whole (fault S13).
//!
//! ```text
//!   StateMachine::snapshot ──> FrozenState ── another thread ──> SnapshotWriter ──> storage
//!   StateMachine::restore  <───────────────── SnapshotReader <───────────────────── storage
//! ```

use alloc::boxed::Box;
use alloc::string::{String, ToString};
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

pub(crate) type WriteState = Box<dyn FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send>;

pub(crate) type VerifyState = Box<dyn FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + Send>;

/// Receives the bytes of a snapshot. With the standard library, it implements `std::io::Write`.
pub struct SnapshotWriter<'a> {
    chunk: Vec<u8>,
    sink: &'a mut dyn FnMut(Bytes) -> Result<(), SnapshotError>,
}

/// Returns the bytes of a snapshot. With the standard library, it implements `std::io::Read`.
pub struct SnapshotReader<'a> {
    buffer: Vec<u8>,
    /// The bytes of `buffer` before this one are consumed.
    start: usize,
    source: Box<dyn FnMut() -> Result<Bytes, RestoreError> + 'a>,
    position: &'a [u8],
    pub(crate) is_state_discarded: bool,
}

/// Why a snapshot could not be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The server keeps its log, and tries again later.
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
    /// The state of `machine`, which is in memory and has this encoding.
    ///
    /// The snapshot replaces the log only if a fresh state machine restores it, and then has the digest of `machine`. This also reveals
    /// a field that [`snapshot`](StateMachine::snapshot) and [`restore`](StateMachine::restore) both omit (fault S11).
    pub fn from_bytes<M: StateMachine + Default>(machine: &M, bytes: impl Into<Vec<u8>>) -> Self {
        let bytes = bytes.into();
        let digest = machine.digest();
        let verify = move |stored: &mut SnapshotReader<'_>| {
            let mut fresh = M::default();
            fresh.restore(stored)?;
            let what = "it is restored to another state: `snapshot` and `restore` must cover all that `digest` covers";
            if fresh.digest() == digest { Ok(()) } else { Err(RestoreError { what: what.into() }) }
        };
        Self::verified_stream(move |out| out.append(&bytes), verify)
    }

    /// A state that `write` encodes on another thread, while commands are applied. `write` owns a copy-on-write clone of the
    /// state, or a read transaction.
    pub fn stream(write: impl FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send + 'static) -> Self {
        Self::verified_stream(write, |_| Ok(()))
    }

    /// Like [`stream`](Self::stream), but the snapshot replaces the log only if `verify` accepts the bytes that the storage
    /// returns (fault S11).
    pub fn verified_stream(
        write: impl FnOnce(&mut SnapshotWriter<'_>) -> Result<(), SnapshotError> + Send + 'static,
        verify: impl FnOnce(&mut SnapshotReader<'_>) -> Result<(), RestoreError> + Send + 'static,
    ) -> Self {
        Self { write: Box::new(write), verify: Box::new(verify) }
    }

    /// Puts these parts before this state. A state machine that wraps another one adds its own state this way. The iterator runs on
    /// the thread that writes the snapshot. `verify_parts` reads exactly these parts from the stored snapshot, and checks them.
    #[must_use]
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
        Self::verified_stream(write, move |stored| verify_parts(stored).and_then(|()| verify(stored)))
    }

    /// Passes the snapshot to `sink` in chunks, without its verification.
    ///
    /// # Errors
    /// The state cannot be encoded, or `sink` has failed.
    pub fn write_to(self, mut sink: impl FnMut(Bytes) -> Result<(), SnapshotError>) -> Result<(), SnapshotError> {
        SnapshotWriter::run(self.write, &mut sink)
    }

    /// Encodes and verifies the whole snapshot in memory, for tests and tools.
    ///
    /// # Errors
    /// The state cannot be encoded, or the result is refused by its verification.
    pub fn into_bytes(self) -> Result<Bytes, SnapshotError> {
        let Self { write, verify } = self;
        let mut all = Vec::new();
        SnapshotWriter::run(write, &mut |chunk| {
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
        while let Some((filling, rest)) = bytes.split_at_checked(CHUNK_BYTES.saturating_sub(self.chunk.len())) {
            self.chunk.extend_from_slice(filling);
            (self.sink)(core::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_BYTES)).into())?;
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
    pub fn with_position(self, position: &'a [u8]) -> Self {
        Self { position, ..self }
    }

    /// The position that a [`DurableState`](crate::machine::DurableState) stores together with the restored data. Empty while a
    /// snapshot is verified.
    #[must_use]
    pub const fn position(&self) -> &'a [u8] {
        self.position
    }

    /// Drops the previous state, so that the memory need not hold two (fault P8). If the restore then fails, the server halts.
    pub fn discard_state(&mut self, state: &mut impl Default) {
        self.is_state_discarded = true;
        drop(core::mem::take(state));
    }

    /// The next `count` bytes.
    ///
    /// # Errors
    /// The snapshot ends before, or cannot be read.
    pub fn bytes(&mut self, count: usize) -> Result<&[u8], RestoreError> {
        while self.unread().len() < count {
            if !self.fill()? {
                return Err(RestoreError { what: "it ends early".into() });
            }
        }
        Ok(self.consume(count))
    }

    /// All remaining bytes, for a small state.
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
            match decode(&mut rest) {
                Ok(item) => {
                    self.start = self.buffer.len().saturating_sub(rest.len());
                    return Ok(item);
                }
                Err(_) if self.unread().len() < ITEM_BYTES_MAX && self.fill()? => {}
                Err(error) => return Err(RestoreError { what: error.to_string() }),
            }
        }
    }

    /// Whether all bytes were read.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn is_at_end(&mut self) -> Result<bool, RestoreError> {
        Ok(self.unread().is_empty() && !self.fill()?)
    }

    /// Reads and drops all remaining bytes.
    pub(crate) fn drain(&mut self) -> Result<(), RestoreError> {
        while !(self.source)()?.is_empty() {}
        Ok(())
    }

    fn unread(&self) -> &[u8] {
        self.buffer.get(self.start..).unwrap_or_default()
    }

    fn consume(&mut self, count_max: usize) -> &[u8] {
        let start = self.start;
        self.start = start.saturating_add(count_max).min(self.buffer.len());
        self.buffer.get(start..self.start).unwrap_or_default()
    }

    /// Returns `false` at the end of the snapshot.
    fn fill(&mut self) -> Result<bool, RestoreError> {
        let chunk = (self.source)()?;
        self.buffer.drain(..core::mem::take(&mut self.start));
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
    use std::io::{Error, Read, Result, Write};

    use super::{SnapshotError, SnapshotReader, SnapshotWriter, ToString as _};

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

/// The unit in which another thread writes and reads a snapshot.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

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
        assert_eq!(snapshot.next_item(line), Err(RestoreError { what: "no end of line".into() }));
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
