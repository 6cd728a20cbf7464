//! Several commands in one log entry, so that the costs per entry are paid once per batch.
//!
//! A payload begins with a [`BatchHeader`]. Each command follows as its length in bytes (`u32`) and its bytes. All numbers
//! are little-endian.

use alloc::vec::Vec;

use bytes::{Buf, BufMut, Bytes};

use crate::types::{Entry, LogIndex, NodeId, Payload};

/// Encodes the commands of one log entry. The entry has no [origin](crate::Origins), so it always applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch(Vec<u8>);

/// Decodes the commands of one log entry. Stops at an incomplete command.
#[derive(Clone, Debug)]
pub struct Commands<'a> {
    rest: &'a [u8],
    has_header: bool,
}

/// Identifies a batch, so that it applies once and in order (`origins.rs`). All zeros in a batch without an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    /// The server that has accepted the commands.
    pub(crate) origin: NodeId,
    /// Its [`Config::boot_id`](crate::Config::boot_id).
    pub(crate) boot_id: u64,
    /// An index that the origin knew to be committed in this start.
    pub(crate) since: LogIndex,
    /// The number of the batch in this start, from 1.
    pub(crate) number: u64,
    /// The lowest number that the origin awaited when it sent this copy.
    pub(crate) floor: u64,
}

impl Default for Batch {
    fn default() -> Self {
        Self(alloc::vec![0; BatchHeader::LEN])
    }
}

impl Batch {
    /// Adds a command. Returns `false` if it is longer than `u32::MAX` bytes.
    pub fn push(&mut self, command: &[u8]) -> bool {
        let Ok(length) = u32::try_from(command.len()) else { return false };
        self.0.reserve(Self::cost(command));
        self.0.extend_from_slice(&length.to_le_bytes());
        self.0.extend_from_slice(command);
        true
    }

    /// Encoded size of a command, in bytes.
    #[must_use]
    pub const fn cost(command: &[u8]) -> usize {
        command.len().saturating_add(size_of::<u32>())
    }

    /// Encoded size of the commands, in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len().saturating_sub(BatchHeader::LEN)
    }

    /// Whether there are no commands.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The commands.
    #[must_use]
    pub fn commands(&self) -> Commands<'_> {
        Commands::of(&self.0)
    }

    /// The payload of a log entry.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.0.into()
    }

    pub(crate) fn into_numbered_payload(mut self, header: &BatchHeader) -> Bytes {
        header.write(&mut self.0);
        self.into_payload()
    }
}

impl BatchHeader {
    pub(crate) const LEN: usize = 36;

    /// `None` if the batch has no origin.
    pub(crate) fn of(mut payload: &[u8]) -> Option<Self> {
        let origin = NodeId(payload.try_get_u32_le().ok()?);
        let mut field = || payload.try_get_u64_le().ok();
        let header = Self { origin, boot_id: field()?, since: LogIndex(field()?), number: field()?, floor: field()? };
        (header.number > 0).then_some(header)
    }

    pub(crate) fn of_entry(entry: &Entry) -> Option<Self> {
        let Payload::Command(payload) = &entry.payload else { return None };
        Self::of(payload)
    }

    /// Copies the payload only if it has another header.
    pub(crate) fn replace_in(&self, payload: &mut Bytes) {
        if Self::of(payload) != Some(*self) {
            *payload = Batch(payload.to_vec()).into_numbered_payload(self);
        }
    }

    fn write(&self, payload: &mut [u8]) {
        let Some(mut header) = payload.get_mut(..Self::LEN) else { return };
        header.put_u32_le(self.origin.0);
        for field in [self.boot_id, self.since.0, self.number, self.floor] {
            header.put_u64_le(field);
        }
    }
}

impl<'a> Commands<'a> {
    /// Decodes the payload of a log entry.
    #[must_use]
    pub const fn of(payload: &'a [u8]) -> Self {
        match payload.split_at_checked(BatchHeader::LEN) {
            Some((_, rest)) => Self { rest, has_header: true },
            None => Self { rest: payload, has_header: false },
        }
    }

    /// The bytes after the commands that were returned. If any remain after the last command, the payload is invalid.
    #[must_use]
    pub const fn remainder(&self) -> &'a [u8] {
        self.rest
    }
}

impl<'a> Iterator for Commands<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.rest.split_first_chunk().filter(|_| self.has_header)?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        let (command, rest) = rest.split_at_checked(length)?;
        self.rest = rest;
        Some(command)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn encoded_commands_are_decoded_unchanged(
            commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..10),
        ) {
            let mut batch = Batch::default();
            let mut cost = 0;
            for command in &commands {
                prop_assert!(batch.push(command));
                cost += Batch::cost(command);
            }
            prop_assert_eq!((batch.len(), batch.is_empty()), (cost, commands.is_empty()));
            prop_assert!(batch.commands().eq(&commands));
            prop_assert!(Commands::of(&batch.into_payload()).eq(&commands));
        }

        #[test]
        fn invalid_bytes_decode_to_commands_that_they_contain(bytes in prop::collection::vec(0_u8..2, 0..99)) {
            let total: usize = Commands::of(&bytes).take(bytes.len() + 1).map(Batch::cost).sum();
            prop_assert!(total <= bytes.len());
        }
    }

    #[test]
    fn a_batch_with_an_empty_command_is_not_empty() {
        let mut batch = Batch::default();
        assert!(batch.is_empty());
        assert!(batch.push(b""));
        assert!(!batch.is_empty());
    }
}
