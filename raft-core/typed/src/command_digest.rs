//! Encodes the replies of a typed state machine, and hashes them together with their commands.

use bytes::Bytes;
use raft_core::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use twox_hash::XxHash3_128;

use super::{NO_REPLY, UNKNOWN, encode_into, reply_hash};
use crate::value::receive;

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

    /// Decodes a command, applies it, and returns its encoded reply. `apply` returns `None` if its database has failed.
    pub(super) fn apply<C: DeserializeOwned, R: Serialize>(
        &mut self,
        command: &[u8],
        apply: impl FnOnce(C) -> Option<R>,
    ) -> Bytes {
        let Ok(known) = receive::decode(command) else {
            self.record(UNKNOWN, UNKNOWN);
            return Bytes::from_static(UNKNOWN);
        };
        let reply = apply(known).map_or(Bytes::from_static(NO_REPLY), |reply| self.encode_reply(&reply));
        self.record(command, &reply);
        reply
    }

    pub(super) fn record(&mut self, command: &[u8], reply: &[u8]) {
        let step = XxHash3_128::oneshot(command) ^ u128::from(reply_hash(reply));
        self.hash = XxHash3_128::oneshot(&concatenate(self.hash, step));
    }

    /// A reply of one byte, such as `()`, `None` or a small number, needs no allocation.
    fn encode_reply(&mut self, reply: &impl Serialize) -> Bytes {
        self.buffer.clear();
        if encode_into(reply, &mut self.buffer).is_err() {
            self.buffer = Vec::new();
            return Bytes::from_static(NO_REPLY);
        }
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

/// All releases have the same command digest, `commands`. Only releases with the same version have the same `state`.
pub(super) fn digest(commands: u128, state: u128) -> Digest {
    Digest(concatenate(commands, state))
}

#[inline]
fn concatenate(first: u128, second: u128) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.as_chunks_mut().0.copy_from_slice(&[first.to_le_bytes(), second.to_le_bytes()]);
    bytes
}

/// Each byte value at its own index.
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

/// A longer reply takes over the buffer instead of being copied from it.
pub(super) const COPIED_BYTES_MAX: usize = 4 << 10;
