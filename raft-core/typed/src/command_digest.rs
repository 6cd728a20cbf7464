//! Applies encoded commands to a typed state, and maintains the *command digest*: a hash of all commands and their
//! replies.
//!
//! The servers compare digests to detect a replica that has diverged. A hash of the state depends on its types, so it
//! can differ between releases. Commands and replies must be the same in all releases, so the command digest also works
//! during an upgrade.
//!
//! `Typed` and `OnDisk` pass each command through [`CommandDigest::apply`].

use bytes::Bytes;
use raft_core::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_128;

use super::encoding::{NO_REPLY, UNKNOWN, is_too_large};
use crate::value::hash::reply_hash;
use crate::value::{encoder, receive};

/// The command digest of one state machine.
#[derive(Clone, Debug, Default)]
pub(super) struct CommandDigest {
    /// A hash chain over all commands and their replies; 0 before the first. It detects accidents, but not attackers.
    pub(super) hash: u128,
    /// Reused to encode replies.
    buffer: Vec<u8>,
}

impl CommandDigest {
    pub(super) const fn new() -> Self {
        Self { hash: 0, buffer: Vec::new() }
    }

    /// Returns the digest of an imported state. The import counts as its first command, so no initial state replaces
    /// the data, and the servers compare them from the beginning.
    pub(super) fn of_import() -> Self {
        let mut digest = Self::new();
        digest.record(b"import", &[]);
        digest
    }

    /// Whether no command has been recorded yet.
    pub(super) const fn is_empty(&self) -> bool {
        self.hash == 0
    }

    /// Decodes a command, applies it, records it, and returns its encoded reply, whatever its size. `apply` returns
    /// `None` if its database has failed.
    pub(super) fn apply<C: DeserializeOwned, R: Serialize>(
        &mut self,
        command: &[u8],
        apply: impl FnOnce(C) -> Option<R>,
    ) -> Bytes {
        let Ok(known) = receive::decode(command) else {
            // `check_command` normally stops such a command earlier. If one arrives here, the digest must differ from
            // that of the servers that could apply it.
            self.record(UNKNOWN, UNKNOWN);
            return Bytes::from_static(UNKNOWN);
        };

        let reply = match apply(known) {
            Some(reply) => self.encode_reply(&reply),
            None => Bytes::from_static(NO_REPLY),
        };
        // Every release records this placeholder for a large reply, so the limit must never change.
        self.record(command, if is_too_large(&reply) { NO_REPLY } else { &reply });
        reply
    }

    /// Extends the hash chain by a command and its encoded reply.
    pub(super) fn record(&mut self, command: &[u8], reply: &[u8]) {
        // A command has the same bytes on every server. A reply may not, because of the order of a `HashMap`.
        let step = XxHash3_128::oneshot(command) ^ u128::from(reply_hash(reply));
        self.hash = XxHash3_128::oneshot(&concatenate(self.hash, step));
    }

    /// Returns the encoding of `reply`, or [`NO_REPLY`] if it cannot be serialized.
    fn encode_reply(&mut self, reply: &impl Serialize) -> Bytes {
        self.buffer.clear();
        if encoder::append(reply, &mut self.buffer).is_err() {
            // Free the buffer, which the first part of the reply may have enlarged.
            self.buffer = Vec::new();
            return Bytes::from_static(NO_REPLY);
        }

        // A reply of one byte, such as `()`, `None` or a small number, needs no allocation.
        if let [byte] = *self.buffer
            && let Some(byte) = SINGLE_BYTES.get(usize::from(byte))
        {
            return Bytes::from_static(std::slice::from_ref(byte));
        }
        if self.buffer.len() > COPIED_BYTES_MAX {
            return std::mem::take(&mut self.buffer).into();
        }
        Bytes::copy_from_slice(&self.buffer)
    }
}

/// Builds the digest of a state machine from its two halves. All releases have the same first half, `commands`. Only
/// releases with the same version have the same second half, `state`.
pub(super) fn digest(commands: u128, state: u128) -> Digest {
    Digest(concatenate(commands, state))
}

#[inline]
fn concatenate(first: u128, second: u128) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.as_chunks_mut().0.copy_from_slice(&[first.to_le_bytes(), second.to_le_bytes()]);
    bytes
}

/// Each byte value at its own index. A reply of one byte points into this table.
static SINGLE_BYTES: [u8; 256] = {
    let mut bytes = [0; 256];
    let mut byte = 0;
    let mut rest: &mut [u8] = &mut bytes;
    while let [first, others @ ..] = rest {
        *first = byte;
        byte = u8::wrapping_add(byte, 1);
        rest = others;
    }
    bytes
};

/// The longest reply that is copied out of the buffer. A longer one takes over the buffer, which saves a large copy,
/// but makes the next reply allocate a new buffer.
pub(super) const COPIED_BYTES_MAX: usize = 4 << 10;
