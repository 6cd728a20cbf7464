//! Digests of states, in messages and in the log (`node/extensions/state_digest.rs` explains the protocol).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload};

/// The digest of a server's state after an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// The entry.
    pub index: LogIndex,
    /// The [comparable](Digest::comparable) part of [`StateMachine::digest`](crate::StateMachine::digest) after that entry.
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

    /// The index as 8 bytes, little-endian, and the 32 bytes of the digest.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        [&self.index.0.to_le_bytes()[..], &self.state.0].concat().into()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (index, state) = bytes.split_first_chunk()?;
        Some(Self { index: LogIndex(u64::from_le_bytes(*index)), state: Digest(state.try_into().ok()?) })
    }

    pub(crate) const fn dispute(index: LogIndex) -> Self {
        Self { index, state: Digest([UNKNOWN; 32]) }
    }

    pub(crate) fn of_entry(entry: &Entry) -> Option<Self> {
        if let Payload::StateDigest(bytes) = &entry.payload { Self::from_bytes(bytes) } else { None }
    }

    /// The entry whose state is disputed after this digest entry, given the one before it.
    pub(crate) fn dispute_after(&self, before: Option<LogIndex>) -> Option<LogIndex> {
        if self.is_dispute() { before.max(Some(self.index)) } else { before.filter(|disputed| *disputed > self.index) }
    }
}

/// The two halves of a [state digest](crate::StateMachine::digest).
impl Digest {
    /// The part of a state digest that a release with these `versions` can compare with other servers. Until its newest version
    /// is `active`, that is only the first half, because older releases may represent the state differently.
    #[must_use]
    pub fn comparable(self, versions: Versions, active: u32) -> Self {
        if versions.newest == active.max(1) { self } else { self.command_half() }
    }

    /// Whether two state digests are equal in the [parts](Self::comparable) that both have.
    #[must_use]
    pub fn agrees_with(self, other: Self) -> bool {
        self == other || self.command_half() == other || self == other.command_half()
    }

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
