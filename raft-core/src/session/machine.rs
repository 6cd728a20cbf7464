//! Client sessions for any state machine.

use alloc::string::ToString;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{DIRECT_PREFIX, SessionCommand, SessionLimits, SessionTable, malformed};
use crate::codec;
use crate::{DecodeError, Digest, Position, RestoreError, StateMachine};

/// Applies each command of a state machine exactly once.
///
/// Its commands are [`SessionCommand`]s, whose operations are the commands of `M`. Queries are those of `M`. The replies of
/// `M` should not be larger than 2 MiB, because they are stored until the client acknowledges them.
#[derive(Clone, Debug)]
pub struct Sessions<M> {
    sessions: SessionTable,
    machine: M,
    /// The number of opened sessions when the last snapshot began.
    opened_at_snapshot: u64,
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
        Self { sessions: SessionTable::new(limits), machine, opened_at_snapshot: 0 }
    }

    /// The wrapped state machine.
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    fn encoded_sessions(&self) -> Vec<u8> {
        let sessions = u64::try_from(self.sessions.count()).unwrap_or(u64::MAX);
        let (limits, opened) = (self.sessions.limits(), self.sessions.opened());
        let mut snapshot = codec::encode(&Header { format: FORMAT, limits, opened, sessions });
        for (id, session) in self.sessions.iter() {
            session.encode_into(id, &mut snapshot);
        }
        snapshot
    }

    fn digest_with(&self, opened: u64, machine: Digest) -> Digest {
        let sessions = codec::encode(&(self.sessions.limits(), opened));
        Digest(Sha256::new().chain_update(sessions).chain_update(machine.0).finalize().into())
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    fn apply(&mut self, at: &Position, command: &[u8]) -> Bytes {
        match decode_command(command) {
            Ok(SessionCommand::OpenSession { client, nonce }) => self.sessions.open(at, client, nonce),
            Ok(SessionCommand::Write { request, acknowledged, operation }) => {
                let apply = || serde_bytes::ByteBuf::from(self.machine.apply(at, operation));
                self.sessions.apply_once(at, &request, acknowledged, apply)
            }
            Ok(SessionCommand::Direct { operation }) => self.machine.apply(at, operation),
            // The decoder's message may differ between versions of this program.
            Err(_) => malformed("not a command"),
        }
    }

    fn check_command(command: &[u8]) -> Result<(), DecodeError> {
        match decode_command(command)? {
            SessionCommand::OpenSession { .. } => Ok(()),
            SessionCommand::Write { operation, .. } | SessionCommand::Direct { operation } => {
                M::check_command(operation)
            }
        }
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> Vec<u8> {
        [self.encoded_sessions(), self.machine.snapshot()].concat()
    }

    fn begin_snapshot(&mut self) -> Result<Bytes, RestoreError> {
        self.opened_at_snapshot = self.sessions.opened();
        let sessions = self.encoded_sessions();
        decode_sessions(&mut sessions.as_slice())?;
        Ok([sessions.as_slice(), &self.machine.begin_snapshot()?].concat().into())
    }

    fn next_snapshot_chunk(&mut self, bytes: usize) -> Option<Bytes> {
        self.machine.next_snapshot_chunk(bytes)
    }

    fn snapshot_digest(&self) -> Option<Digest> {
        Some(self.digest_with(self.opened_at_snapshot, self.machine.snapshot_digest()?))
    }

    fn end_snapshot(&mut self) {
        self.machine.end_snapshot();
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let mut rest = snapshot;
        let sessions = decode_sessions(&mut rest)?;
        self.machine.restore(rest)?;
        self.sessions = sessions;
        Ok(())
    }

    /// Does not cover the stored replies: their encoding may differ between versions of the program.
    fn digest(&self) -> Digest {
        self.digest_with(self.sessions.opened(), self.machine.digest())
    }
}

#[inline]
fn decode_command(command: &[u8]) -> Result<SessionCommand<&[u8]>, codec::CodecError> {
    match command.strip_prefix(DIRECT_PREFIX) {
        Some(operation) => Ok(SessionCommand::Direct { operation }),
        None => codec::decode(command),
    }
}

/// Decodes the sessions at the front of a snapshot.
fn decode_sessions(rest: &mut &[u8]) -> Result<SessionTable, RestoreError> {
    let failed = |what| RestoreError { what };
    let next_error = |error: codec::CodecError| failed(error.to_string());
    let Header { format, limits, opened, sessions } = codec::decode_next(rest).map_err(next_error)?;
    if format != FORMAT {
        return Err(failed("it is not a snapshot of a state machine with sessions, in this version".into()));
    }
    SessionTable::decode(limits, opened, sessions, rest).map_err(failed)
}

/// "session" and, in the highest byte, the version of the format.
const FORMAT: u64 = u64::from_le_bytes(*b"session\x02");
