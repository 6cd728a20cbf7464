//! The part of a replicated application that you write.

use alloc::vec::Vec;

use bytes::Bytes;

use crate::types::{Digest, LogIndex, Term};

/// A deterministic state machine (§2). Raft applies the same commands in the same order on every server, so all servers
/// have the same state and return the same replies.
///
/// This one counts its commands:
///
/// ```
/// use raft_core::{Bytes, Digest, Position, RestoreError, StateMachine};
///
/// #[derive(Default)]
/// struct Counter(u64);
///
/// impl StateMachine for Counter {
///     fn apply(&mut self, _at: &Position, _command: &[u8]) -> Bytes {
///         self.0 += 1;
///         self.0.to_string().into()
///     }
///
///     fn query(&self, _query: &[u8]) -> Bytes {
///         self.0.to_string().into()
///     }
///
///     fn snapshot(&self) -> Vec<u8> {
///         self.0.to_le_bytes().to_vec()
///     }
///
///     fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
///         let count = snapshot.try_into().map_err(|_| RestoreError { what: "expected 8 bytes".into() })?;
///         self.0 = u64::from_le_bytes(count);
///         Ok(())
///     }
///
///     fn digest(&self) -> Digest {
///         let mut digest = [0; 32];
///         digest[..8].copy_from_slice(&self.0.to_le_bytes());
///         Digest(digest)
///     }
/// }
/// ```
///
/// # Contract
///
/// 1. `apply` is deterministic. It depends only on the state and its arguments: it uses no clock, no random numbers,
///    and no iteration order of a `HashMap`.
/// 2. `apply` never fails. A command that it understands but rejects gets a reply that describes the error. A command
///    that it cannot decode must fail [`check_command`](Self::check_command), and never reaches `apply`.
/// 3. `query` does not change the state.
/// 4. `restore` replaces the state by the one that `snapshot` returned. It never merges them.
/// 5. Equal states have equal digests, on every server and in every version of the program.
///
/// # Large states
///
/// No command is applied while `snapshot` runs. If that takes longer than a few milliseconds, implement
/// [`begin_snapshot`](Self::begin_snapshot) and [`next_snapshot_chunk`](Self::next_snapshot_chunk), which produce the same bytes
/// in chunks, while new commands are applied in between.
pub trait StateMachine {
    /// Applies a committed command and returns the reply to its client.
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes;

    /// Checks that this program can decode all of a command. The leader refuses a command that fails. If a command in
    /// the log fails, another program has written it, and the server stops instead of skipping it (fault V1).
    ///
    /// A state machine that wraps another one must forward this call. Default: accepts all bytes.
    ///
    /// # Errors
    /// `apply` would not understand the command, or only a part of it.
    fn check_command(command: &[u8]) -> Result<(), DecodeError>
    where
        Self: Sized,
    {
        let _ = command;
        Ok(())
    }

    /// Answers a query from the current state.
    fn query(&self, query: &[u8]) -> Bytes;

    /// Serializes the whole state.
    fn snapshot(&self) -> Vec<u8>;

    /// Begins a snapshot of the current state and returns its first bytes.
    /// [`next_snapshot_chunk`](Self::next_snapshot_chunk) returns the rest. Together they equal the result of
    /// [`snapshot`](Self::snapshot) at this moment, whatever is applied in the meantime.
    ///
    /// The snapshot replaces the log, so it must be verified (fault S11). Default: returns the whole snapshot, after it
    /// has restored it as a trial. A field that the snapshot omits keeps its value in that trial, so it takes a
    /// [second instance](crate::Replica::with_trial_machine) to reveal it. A state machine that returns chunks
    /// implements [`snapshot_digest`](Self::snapshot_digest) instead.
    ///
    /// A new snapshot, [`end_snapshot`](Self::end_snapshot) and [`restore`](Self::restore) end an unfinished one.
    ///
    /// # Errors
    /// The snapshot could not be restored. The server keeps its log, and tries again when the next snapshot is due.
    fn begin_snapshot(&mut self) -> Result<Bytes, RestoreError> {
        let snapshot = self.snapshot();
        self.restore(&snapshot)?;
        Ok(snapshot.into())
    }

    /// The next bytes of the snapshot, about `bytes` of them. Returns `None` once the snapshot is complete, and an
    /// empty result if the caller must ask again later. Default: `None`.
    fn next_snapshot_chunk(&mut self, bytes: usize) -> Option<Bytes> {
        let _ = bytes;
        None
    }

    /// Digest of the state that the complete snapshot contains, computed from the returned bytes. If it differs from
    /// [`digest`](Self::digest) at the beginning of the snapshot, memory is damaged and the server halts. Default:
    /// `None`, which disables this check.
    fn snapshot_digest(&self) -> Option<Digest> {
        None
    }

    /// The snapshot is complete or cancelled. Default: does nothing.
    fn end_snapshot(&mut self) {}

    /// Replaces the state by one that [`snapshot`](Self::snapshot) returned.
    ///
    /// # Errors
    /// The bytes are not a snapshot of this state machine. The state must then be unchanged.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError>;

    /// Digest of the state, which must cover everything that affects replies. Servers compare it to detect replicas
    /// that have diverged.
    ///
    /// It is called for every snapshot and every [`state_digest_every`](crate::Limits::state_digest_every) entries.
    /// Maintain it incrementally if the state is large.
    ///
    /// The log contains digests, and a server whose digest differs halts. A new version of the program must therefore
    /// compute the same digest as the old one.
    fn digest(&self) -> Digest;
}

/// Position of a command in the log, the same on every server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// Index of its entry.
    pub index: LogIndex,
    /// Term of that entry.
    pub term: Term,
    /// Number within that entry, from 0.
    pub number: u32,
    /// Digest of that entry, if the storage computes digests.
    pub digest: Option<Digest>,
}

/// The bytes are not a command of this state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a command of this state machine: {what}")]
pub struct DecodeError {
    /// The reason.
    pub what: alloc::string::String,
}

/// The bytes are not a snapshot of this state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a snapshot of this state machine: {what}")]
pub struct RestoreError {
    /// The reason.
    pub what: alloc::string::String,
}
