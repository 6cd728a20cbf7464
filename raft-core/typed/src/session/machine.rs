//! Client sessions for any state machine.

use std::time::Duration;

use bytes::Bytes;
use raft_core::{
    CommandNeeds, DecodeError, Digest, FrozenState, LogIndex, LogTime, Position, RestoreError, SnapshotReader,
    StateMachine, Versions,
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{DIRECT_PREFIX, SessionCommand, SessionLimits, SessionTable, malformed};
use crate::codec;

/// Applies each command of a state machine exactly once.
///
/// Its commands are [`SessionCommand`]s, whose operations are the commands of `M`. Queries are those of `M`. The replies of
/// `M` should not be larger than 2 MiB, because they are stored until the client acknowledges them.
///
/// The sessions are in memory, so `M` must be in memory too. `typed::OnDisk` stores its sessions in its database.
#[derive(Clone, Debug)]
pub struct Sessions<M> {
    sessions: SessionTable,
    machine: M,
}

/// Precedes the sessions in a snapshot. The snapshot of `M` follows them.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: u64,
    limits: SessionLimits,
    /// The number of opened sessions, including expired ones.
    opened: u64,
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
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        self.sessions.apply(at, command, |operation| self.machine.apply(at, operation))
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> FrozenState {
        self.machine.snapshot().with_prefix(self.sessions.to_bytes())
    }

    fn restore(&mut self, snapshot: &mut SnapshotReader<'_>) -> Result<(), RestoreError> {
        let sessions = SessionTable::read(snapshot)?;
        self.machine.restore(snapshot)?;
        self.sessions = sessions;
        Ok(())
    }

    /// Does not cover the stored replies: their encoding may differ between versions of the program.
    fn digest(&self) -> Digest {
        let sessions = codec::encode(&(self.sessions.limits(), self.sessions.opened()));
        Digest(Sha256::new().chain_update(sessions).chain_update(self.machine.digest().0).finalize().into())
    }

    fn check_command(command: &[u8]) -> Result<CommandNeeds, DecodeError> {
        SessionTable::check_command(command, M::check_command)
    }

    fn size(&self) -> Option<u64> {
        self.machine.size()
    }

    fn release_memory(&mut self) {
        self.machine.release_memory();
    }

    fn versions(&self) -> Versions {
        self.machine.versions()
    }

    fn migrate(&mut self, version: u32) {
        self.machine.migrate(version);
    }

    fn advance(&mut self, index: LogIndex, time: LogTime) {
        self.machine.advance(index, time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline()
    }
}

impl SessionTable {
    /// Applies a [`SessionCommand`]. `apply` receives its operation, unless it is a copy.
    #[inline]
    pub(crate) fn apply(&mut self, at: &Position, command: &[u8], apply: impl FnOnce(&[u8]) -> Bytes) -> Bytes {
        match decode_command(command) {
            Ok(SessionCommand::OpenSession { client, nonce }) => self.open(at, client, nonce),
            Ok(SessionCommand::Write { request, acknowledged, operation }) => {
                self.apply_once(at, &request, acknowledged, || serde_bytes::ByteBuf::from(apply(operation)))
            }
            Ok(SessionCommand::Direct { operation }) => apply(operation),
            // The decoder's message may differ between versions of this program.
            Err(_) => malformed("not a command"),
        }
    }

    /// Returns the needs of a [`SessionCommand`].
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

    /// The beginning of a snapshot.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let sessions = u64::try_from(self.count()).unwrap_or(u64::MAX);
        let mut snapshot =
            codec::encode(&Header { format: FORMAT, limits: self.limits, opened: self.opened, sessions });
        for (id, session) in self.iter() {
            session.encode_into(id, &mut snapshot);
        }
        snapshot
    }

    /// Reads the result of [`to_bytes`](Self::to_bytes).
    pub(crate) fn read(snapshot: &mut SnapshotReader<'_>) -> Result<Self, RestoreError> {
        let Header { format, limits, opened, sessions } = snapshot.record(|bytes| codec::decode_next(bytes))?;
        if format != FORMAT {
            let what = "it is not a snapshot of a state machine with sessions, in this version".into();
            return Err(RestoreError { what });
        }
        Self::decode(limits, opened, sessions, snapshot)
    }
}

#[inline]
fn decode_command(command: &[u8]) -> Result<SessionCommand<&[u8]>, codec::CodecError> {
    match command.strip_prefix(DIRECT_PREFIX) {
        Some(operation) => Ok(SessionCommand::Direct { operation }),
        None => codec::decode(command),
    }
}

/// "session" and, in the highest byte, the version of the format.
const FORMAT: u64 = u64::from_le_bytes(*b"session\x03");
