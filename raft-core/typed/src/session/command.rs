//! Commands of a state machine with sessions, and the replies to them.
//!
//! A session lets a client retry a write without the risk that it is applied twice (`session.rs`). The client wraps
//! each *operation*, a command of the application, in a [`SessionCommand`], which names the session and the number of
//! the write. The server wraps the *outcome*, the application's reply, in a [`SessionReply`].
//!
//! These types are encoded in the log and on the network, so the order of their variants and fields must not change.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use raft_core::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::codec::{self, CodecError};

/// A command in the log of a state machine with sessions. `O` is the type of its operations.
///
/// The operation is the end of the encoding, and the state machine receives these bytes as its command. For a state
/// machine with another codec, encode a `SessionCommand<()>`, and append the operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionCommand<O> {
    /// Opens a session: [`SessionReply::SessionOpened`].
    ///
    /// Each copy of this command opens one. A client that retries uses any of them; the others expire.
    OpenSession {
        /// The client.
        client: u64,
        /// A new random number for each session. The id of the session depends on it, so that no other cluster,
        /// and no cluster that has lost entries, gives the same id to another session (fault C6).
        nonce: u64,
    },
    /// Changes the state: [`SessionReply::Done`]. Copies with the same `request` are applied once.
    Write {
        /// The id of the write.
        request: OperationId,
        /// The client needs no reply up to this number. `request.number` is greater, by at most [`OUTSTANDING_MAX`].
        acknowledged: u64,
        /// The change.
        operation: O,
    },
    /// Changes the state without a session: each copy is applied, and no reply is stored. A server uses it for callers
    /// in its own process, whose writes it submits exactly once.
    ///
    /// Its encoding is [`DIRECT_PREFIX`], followed by a command of the state machine.
    /// [`Sessions`](super::Sessions) returns the reply of its state machine unchanged.
    Direct {
        /// The change.
        operation: O,
    },
}

/// Identifies a write. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OperationId {
    /// The client.
    pub client: u64,
    /// The id from [`SessionReply::SessionOpened`].
    pub session: u64,
    /// The number of the write in its session, from 1.
    pub number: u64,
}

/// The reply to a [`SessionCommand`]. `R` is the type of the operations' results.
///
/// The outcome is the end of the encoding: the bytes that the state machine has returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionReply<R> {
    /// The session is open.
    SessionOpened {
        /// The id of the session.
        session: u64,
    },
    /// The write is applied. All its copies have the same reply.
    Done {
        /// The index of the entry that contains the write.
        height: u64,
        /// The hash of this entry, if the log has hashes.
        #[serde(with = "codec::digest")]
        hash: Option<Digest>,
        /// The result.
        outcome: R,
    },
    /// The client has no such session. An earlier copy of the write may have been applied. Open another session.
    SessionExpired,
    /// An earlier copy of the write may have been applied, but its reply was discarded. No later copy will be applied.
    Stale,
    /// The command is invalid.
    Malformed {
        /// The reason.
        what: Cow<'static, str>,
    },
    /// The write has panicked, and an operator has skipped it. No copy will be applied.
    Skipped,
}

/// The maximum number of unacknowledged writes in a session. A higher limit would let a client pipeline more writes,
/// but the servers remember each of them.
pub const OUTSTANDING_MAX: u64 = 256;

/// The first bytes of a command without a session: the number of the variant `SessionCommand::Direct`.
pub const DIRECT_PREFIX: &[u8] = &[2, 0, 0, 0];

/// Returns the id of a new session. `opened` counts the sessions, from 1. `nonce` is the client's random number.
#[must_use]
pub fn session_id(opened: u64, nonce: u64) -> u64 {
    let hash = Sha256::new().chain_update(opened.to_le_bytes()).chain_update(nonce.to_le_bytes()).finalize();
    hash.first_chunk().copied().map_or(0, u64::from_le_bytes)
}

/// Binds an encoded [`SessionCommand`] to the certificate of its sender. Returns `false` unless it is a command of
/// `client`. A server calls this before the command enters the log.
///
/// The `fingerprint` of the certificate replaces the upper 32 bits of the command's client. A session accepts only the
/// client that has opened it, so another certificate with the same id cannot use up its numbers (fault C6).
#[must_use]
pub(crate) fn claim_session(command: &mut [u8], client: u64, fingerprint: u32) -> bool {
    let named = match codec::decode_next::<SessionCommand<()>>(&mut &*command) {
        Ok(SessionCommand::OpenSession { client, .. }) => client,
        Ok(SessionCommand::Write { request, .. }) => request.client,
        // A direct command names no client. It is meant for callers in the server's process.
        Ok(SessionCommand::Direct { .. }) | Err(_) => return false,
    };
    if named != client {
        return false;
    }

    let Some(upper_half) = command.get_mut(FINGERPRINT_BYTES) else { return false };
    upper_half.copy_from_slice(&fingerprint.to_le_bytes());
    true
}

/// Returns the client of a command in the log, without the fingerprint of its certificate.
#[must_use]
pub const fn client_id(client: u64) -> u64 {
    client & 0xffff_ffff
}

/// The upper half of the client in an encoded command. `OpenSession` and `Write` both begin with the number of the
/// variant (4 bytes), followed by the client (8 bytes, little-endian).
const FINGERPRINT_BYTES: Range<usize> = 8..12;

impl<O: Serialize + DeserializeOwned> SessionCommand<O> {
    /// Encodes this command.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the result of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes)
    }
}

impl<R: Serialize + DeserializeOwned> SessionReply<R> {
    /// Encodes this reply.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the result of [`encode`](Self::encode).
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(bytes)
    }
}

impl fmt::Display for OperationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "write {} of session {} of client {}", self.number, self.session, self.client)
    }
}

impl<R: fmt::Display> fmt::Display for SessionReply<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SessionOpened { session } => write!(f, "session {session} is open"),
            Self::Done { outcome, height, hash: Some(hash) } => write!(f, "{outcome} (block {height}, {hash:.8})"),
            Self::Done { outcome, height, hash: None } => write!(f, "{outcome} (block {height})"),
            Self::SessionExpired => f.write_str("the session has expired: open another one"),
            Self::Stale => f.write_str("the outcome is unknown: the write is acknowledged, or its reply was discarded"),
            Self::Malformed { what } => write!(f, "malformed: {what}"),
            Self::Skipped => f.write_str("not applied: an operator has skipped the write"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_direct_command_is_the_prefix_and_its_operation() {
        assert_eq!(SessionCommand::Direct { operation: [7_u8; 3] }.encode(), [DIRECT_PREFIX, &[7; 3]].concat());
    }

    #[test]
    fn n11_a_direct_command_has_no_client() {
        let request = OperationId { client: 7, session: 1, number: 1 };
        let operation = [7_u64; 9];
        let claimed = |command: SessionCommand<[u64; 9]>, client| {
            let mut bytes = command.encode();
            claim_session(&mut bytes, client, 5).then(|| SessionCommand::decode(&bytes).unwrap())
        };
        let open = |client| SessionCommand::OpenSession { client, nonce: 0 };
        let write =
            |client| SessionCommand::Write { request: OperationId { client, ..request }, acknowledged: 0, operation };
        assert_eq!(claimed(open(7), 7), Some(open(0x5_0000_0007)));
        assert_eq!(claimed(write(7), 7), Some(write(0x5_0000_0007)));
        assert_eq!(claimed(write(7), 8), None);
        assert_eq!(claimed(SessionCommand::Direct { operation }, 7), None);
    }
}
