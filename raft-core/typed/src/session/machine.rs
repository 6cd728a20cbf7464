//! Adds client sessions to any state machine, so that a retried write is applied only once.
//!
//! [`Sessions`] wraps the state machine. It decodes the [`SessionCommand`] around each operation, and passes the
//! operation on unless the session shows that it is a copy. The sessions are replicated state, so it also adds them to
//! the snapshot and to the digest. All other calls are forwarded.
//!
//! The second half of this file has the methods of [`SessionTable`] for encoded commands and snapshots, which `OnDisk`
//! uses too. `session.rs` has the rules of a session.

use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::error::{DecodeError, RestoreError};
use raft_core::machine::{CommandNeeds, FrozenState, LogTime, MachineUsage, Position, SnapshotReader, Versions};
use raft_core::{Digest, LogIndex, StateMachine};
use serde::{Deserialize, Serialize};

use super::{Session, SessionCommand, SessionLimits, SessionTable, malformed};
use crate::codec;

/// Applies each command of a state machine exactly once.
///
/// A client wraps each command of `M` in a session. A caller in the server's process needs none, and puts
/// [`DIRECT_PREFIX`](super::DIRECT_PREFIX) before the command. Queries are those of `M`. The replies to clients should
/// not be larger than 2 MiB, because they are stored until the client acknowledges them.
///
/// The sessions are in memory, so `M` must be in memory too. [`OnDisk`](crate::OnDisk) stores its sessions in its
/// database.
#[derive(Clone, Debug)]
pub struct Sessions<M> {
    sessions: SessionTable,
    machine: M,
}

/// How an operation was submitted, which decides whether its reply becomes part of the replicated state.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WriteKind {
    /// A remote client's session stores the reply.
    InSession,
    /// Only the caller gets the reply.
    Direct,
}

/// Precedes the sessions in a snapshot. The snapshot of `M` follows them.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: u64,
    limits: SessionLimits,
    /// The number of opened sessions, including expired ones.
    opened: u64,
    /// The number of sessions that follow.
    sessions: u64,
}

impl<M: StateMachine> Sessions<M> {
    /// Wraps a state machine. The limits must be the same on every server.
    pub fn new(machine: M, limits: SessionLimits) -> Self {
        Self { sessions: SessionTable::new(limits), machine }
    }

    /// The wrapped state machine.
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    /// The open sessions by id.
    pub fn sessions(&self) -> impl Iterator<Item = (u64, &Session)> {
        self.sessions.iter()
    }
}

impl<M: StateMachine + Default> Default for Sessions<M> {
    fn default() -> Self {
        Self::new(M::default(), SessionLimits::default())
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        self.sessions.apply(at, command, |operation, kind| match kind {
            WriteKind::InSession => self.machine.apply(at, operation),
            WriteKind::Direct => self.machine.apply_direct(at, operation),
        })
    }

    fn skip(&mut self, at: &Position, command: &[u8]) {
        self.sessions.skip(at, command, |operation| self.machine.skip(at, operation));
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> FrozenState {
        self.sessions.prepend_to(self.machine.snapshot())
    }

    /// Omits the stored replies, which may repeat values that were deleted since. The sessions still show which writes
    /// were applied, so a retry after a restore is refused as stale.
    fn backup(&self) -> Option<(Digest, FrozenState)> {
        let (digest, state) = self.machine.backup()?;
        let sessions = self.sessions.without_replies();
        Some((sessions.add_to_digest(digest), sessions.prepend_to(state)))
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        // A failed restore must change nothing, so the sessions are replaced last.
        let sessions = SessionTable::read(snapshot)?;
        self.machine.restore(snapshot)?;
        self.sessions = sessions;
        Ok(())
    }

    /// Adds the sessions to the digest of `M`. It does not cover the bytes of stored replies, because their encoding
    /// may differ between releases.
    fn digest(&self) -> Digest {
        self.sessions.add_to_digest(self.machine.digest())
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        SessionTable::check_command(command, M::check_command)
    }

    fn claim_command(command: &mut [u8], client: u64, fingerprint: u32) -> bool {
        super::command::claim_session(command, client, fingerprint)
    }

    /// The size does not include the sessions, because they have limits of their own, and a client cannot delete them.
    fn usage(&self) -> MachineUsage {
        self.machine.usage()
    }

    fn has_fast_queries(&self) -> bool {
        self.machine.has_fast_queries()
    }

    fn versions(&self) -> Versions {
        self.machine.versions()
    }

    fn migrate(&mut self, version: u32) {
        self.machine.migrate(version);
    }

    fn adopt_new_rules(&mut self) {
        self.sessions.raise_limit();
        self.machine.adopt_new_rules();
    }

    fn dry_run(&mut self, migrate: &mut dyn FnMut(&mut dyn StateMachine)) {
        self.machine.dry_run(migrate);
    }

    fn advance(&mut self, index: LogIndex, time: LogTime) {
        self.machine.advance(index, time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline()
    }
}

impl SessionTable {
    /// Applies an encoded [`SessionCommand`], and returns the encoded reply. `apply` receives its operation, unless the
    /// session refuses the write or has already applied it.
    #[inline]
    pub(crate) fn apply(
        &mut self,
        at: &Position,
        command: &[u8],
        apply: impl FnOnce(&[u8], WriteKind) -> Bytes,
    ) -> Bytes {
        match decode_command(command) {
            Ok(SessionCommand::OpenSession { client, nonce }) => self.open(at, client, nonce),
            Ok(SessionCommand::Write { request, acknowledged, operation }) => {
                self.apply_once(at, &request, acknowledged, || Some(apply(operation, WriteKind::InSession)))
            }
            Ok(SessionCommand::Direct { operation }) => apply(operation, WriteKind::Direct),
            // All servers must give the same reply, and the decoder's message may differ between releases.
            Err(_) => malformed("not a command"),
        }
    }

    /// Handles a command that has panicked, and that an operator has skipped. `skip` receives its operation.
    ///
    /// The session stores [`SessionReply::Skipped`](super::SessionReply::Skipped) as the reply, so that a retry of the
    /// write does not panic again.
    pub(crate) fn skip(&mut self, at: &Position, command: &[u8], skip: impl FnOnce(&[u8])) {
        match decode_command(command) {
            Ok(SessionCommand::Write { request, acknowledged, operation }) => {
                self.apply_once(at, &request, acknowledged, || None);
                skip(operation);
            }
            Ok(SessionCommand::Direct { operation }) => skip(operation),
            Ok(SessionCommand::OpenSession { .. }) | Err(_) => {}
        }
    }

    /// Checks an encoded [`SessionCommand`], and returns its needs. Those of a write come from `check_operation`.
    pub(crate) fn check_command(
        command: &[u8],
        check_operation: impl FnOnce(&[u8]) -> Result<CommandNeeds, DecodeError>,
    ) -> Result<CommandNeeds, DecodeError> {
        match decode_command(command)? {
            SessionCommand::OpenSession { .. } => Ok(Self::OPEN_NEEDS),
            SessionCommand::Write { operation, .. } | SessionCommand::Direct { operation } => {
                check_operation(operation)
            }
        }
    }

    /// Combines the hash of the sessions with the digest of a state machine.
    fn add_to_digest(&self, Digest(mut digest): Digest) -> Digest {
        // The sessions belong to the first half, which all releases compute alike.
        for (byte, sessions_byte) in digest.iter_mut().zip(self.hash().to_le_bytes()) {
            *byte ^= sessions_byte;
        }
        Digest(digest)
    }

    /// Returns a copy in which all replies are discarded.
    pub(crate) fn without_replies(&self) -> Self {
        let mut table = self.clone();
        for session in table.open.values_mut().filter(|session| session.reply_bytes > 0) {
            Arc::make_mut(session).limit_replies(0, None);
        }
        table.reply_bytes = 0;
        table
    }

    /// Returns a snapshot that has the sessions before `state`.
    pub(crate) fn prepend_to(&self, state: FrozenState) -> FrozenState {
        // This clones only pointers. The thread that writes the snapshot encodes one session at a time, so the stored
        // replies are never copied as a whole.
        let shared = self.open.clone();
        let sessions = u64::try_from(shared.len()).unwrap_or(u64::MAX);
        let header = Header { format: FORMAT, limits: self.limits, opened: self.opened, sessions };
        let stored_sessions = shared.into_iter().map(|(id, session)| session.encode(id));

        // The snapshot replaces the log only if it is read back to the same sessions.
        let hash = self.hash();
        state.with_prefix(iter::once(codec::encode(&header)).chain(stored_sessions), move |stored| {
            let what = "it is restored to other sessions";
            if Self::read(stored)?.hash() == hash { Ok(()) } else { Err(RestoreError::new(what)) }
        })
    }

    /// Reads the sessions that [`prepend_to`](Self::prepend_to) has written.
    pub(crate) fn read(snapshot: &mut SnapshotReader<'_>) -> Result<Self, RestoreError> {
        let Header { format, limits, opened, sessions } = snapshot.next_item(|bytes| codec::decode_next(bytes))?;
        if format != FORMAT {
            let what = "it is not a snapshot of a state machine with sessions, in this version";
            return Err(RestoreError::new(what));
        }
        Self::decode(limits, opened, sessions, snapshot)
    }
}

/// Decodes the head of a command. The remaining bytes are its operation, which only the state machine can decode.
#[inline]
fn decode_command(mut rest: &[u8]) -> Result<SessionCommand<&[u8]>, codec::CodecError> {
    match codec::decode_next::<SessionCommand<()>>(&mut rest)? {
        // This command has no operation, so further bytes would be silently ignored.
        SessionCommand::OpenSession { .. } if !rest.is_empty() => {
            Err(codec::CodecError::Trailing { bytes: rest.len() })
        }
        SessionCommand::OpenSession { client, nonce } => Ok(SessionCommand::OpenSession { client, nonce }),
        SessionCommand::Write { request, acknowledged, .. } => {
            Ok(SessionCommand::Write { request, acknowledged, operation: rest })
        }
        SessionCommand::Direct { .. } => Ok(SessionCommand::Direct { operation: rest }),
    }
}

/// The first bytes of a snapshot: "session" and, in the highest byte, the version of the format.
const FORMAT: u64 = u64::from_le_bytes(*b"session\x04");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s11_a_snapshot_whose_sessions_cannot_be_restored_is_refused() {
        let mut table = SessionTable { opened: 1, ..SessionTable::new(SessionLimits::default()) };
        let snapshot = |table: &SessionTable| table.prepend_to(FrozenState::stream(|_| Ok(()))).into_bytes();
        table.insert(7, Session::new(1, (1, 0), 0));
        assert!(snapshot(&table).is_ok());
        table.opened = 0;
        assert!(snapshot(&table).unwrap_err().to_string().contains("more sessions than were opened"));
    }
}
