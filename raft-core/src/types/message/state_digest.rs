//! Digests of states, in messages and in the log.
//!
//! Raft keeps the logs equal, but faulty memory or a state machine that is not deterministic can still make the states
//! differ. So the servers hash their states after the same entry, and send a [`StateReport`] to the leader. The leader
//! appends the result as a *digest entry*. That has either the [`StateDigest`] of a majority, or a *dispute*: the
//! states differ, and none has a majority. `node/extensions/state_digest.rs` explains the protocol.
//!
//! A state digest has two halves. All releases compute the first one alike, from commands and replies. The second one
//! covers the state as one release represents it, so it is left out during an upgrade.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload};

/// The digest of a server's state after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// The entry.
    pub index: LogIndex,
    /// The [comparable](Digest::comparable) part of [`StateMachine::digest`](crate::StateMachine::digest) after that
    /// entry.
    pub state: Digest,
}

/// A server's report of its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateReport {
    /// The digest.
    pub digest: StateDigest,
    /// How the server has got this state, which determines the weight of the report in a comparison.
    pub source: StateSource,
    /// Whether the server refuses requests because of a [dispute](StateDigest::is_dispute).
    pub is_disputed: bool,
}

/// How a server has got the part of its state that no recorded digest has confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateSource {
    /// It has applied the commands for the first time.
    Live,
    /// It has applied old commands, possibly with another release than the one that has answered them.
    Replayed,
    /// It has restored a peer's snapshot.
    Restored,
}

impl StateDigest {
    /// Whether this log entry records that the states differed, and that none had a majority.
    #[must_use]
    pub fn is_dispute(&self) -> bool {
        *self == Self::dispute(self.index)
    }

    /// Encodes the payload of a digest entry: the index as 8 bytes, little-endian, and the 32 bytes of the digest.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [&self.index.0.to_le_bytes()[..], &self.state.0].concat().into()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes). Returns `None` unless there are exactly 40 bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (index, state) = bytes.split_first_chunk()?;
        Some(Self { index: LogIndex(u64::from_le_bytes(*index)), state: Digest(state.try_into().ok()?) })
    }

    /// Returns the value that records a dispute about the state after `index`: both halves of its digest are unknown.
    pub(crate) const fn dispute(index: LogIndex) -> Self {
        Self { index, state: Digest([UNKNOWN; 32]) }
    }

    /// Decodes a digest entry. Returns `None` for any other entry.
    pub(crate) fn of_entry(entry: &Entry) -> Option<Self> {
        if let Payload::StateDigest(bytes) = &entry.payload { Self::from_bytes(bytes) } else { None }
    }

    /// Returns the entry whose state is disputed once this digest entry is applied. `before` is the one that was
    /// disputed until then.
    pub(crate) fn dispute_after(&self, before: Option<LogIndex>) -> Option<LogIndex> {
        if self.is_dispute() {
            return before.max(Some(self.index));
        }
        // A majority has agreed. That ends the dispute, unless they have agreed on a state from before it.
        before.filter(|disputed| *disputed > self.index)
    }
}

/// The two halves of a [state digest](crate::StateMachine::digest).
#[doc(hidden)]
impl Digest {
    /// Returns the part of a state digest that a release with these `versions` can compare with other servers. Until
    /// its newest version is `active`, that is only the first half, because older releases may represent the state
    /// differently.
    #[must_use]
    pub fn comparable(self, versions: Versions, active: u32) -> Self {
        // `active` is 0 before the first batch of a cluster. The initial state has version 1.
        if versions.newest == active.max(1) { self } else { self.command_half() }
    }

    /// Whether two state digests are equal in the [parts](Self::comparable) that both have.
    #[must_use]
    pub fn agrees_with(self, other: Self) -> bool {
        self == other || self.command_half() == other || self == other.command_half()
    }

    /// Returns the digest with only its first half, which all releases compute alike. The second half becomes unknown.
    pub(crate) fn command_half(mut self) -> Self {
        self.0.iter_mut().skip(16).for_each(|byte| *byte = UNKNOWN);
        self
    }
}

/// Fills each half of a digest that has no value.
const UNKNOWN: u8 = 0xff;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_digest_decodes_only_from_its_own_encoding() {
        let digest = StateDigest { index: LogIndex(7), state: Digest([9; 32]) };
        let bytes = digest.to_bytes();
        assert_eq!(bytes.len(), 40);
        assert_eq!(StateDigest::from_bytes(&bytes), Some(digest));
        assert_eq!(StateDigest::from_bytes(&bytes[..39]), None);
        assert_eq!(StateDigest::from_bytes(&[0; 41]), None);
    }

    #[test]
    fn a2_a_release_compares_only_its_command_digest_until_its_version_is_active() {
        let agrees = |changed_byte: usize, active| {
            let mut digest = Digest([0; 32]);
            digest.0[changed_byte] = 1;
            digest.comparable(Versions { oldest: 1, newest: 2 }, active).agrees_with(Digest([0; 32]))
        };
        assert_eq!([agrees(15, 1), agrees(16, 1), agrees(16, 2)], [false, true, false]);
    }
}
