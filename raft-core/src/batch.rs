//! Several commands in one log entry, so that the costs per entry are paid once per batch.
//!
//! Each command is stored as its length in bytes (`u32`, little-endian), followed by its bytes.

use alloc::vec::Vec;

use bytes::Bytes;

/// Encodes the commands of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch(Vec<u8>);

/// Decodes the commands of one log entry. Stops at an incomplete command.
#[derive(Clone, Debug)]
pub struct Commands<'a>(&'a [u8]);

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

    /// Encoded size of the batch, in bytes.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no commands.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The commands.
    #[must_use]
    pub fn commands(&self) -> Commands<'_> {
        Commands(&self.0)
    }

    /// The payload of a log entry.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.0.into()
    }
}

impl<'a> Commands<'a> {
    /// Decodes the payload of a log entry.
    #[must_use]
    pub const fn of(payload: &'a [u8]) -> Self {
        Self(payload)
    }

    /// The bytes after the commands that were returned. If any remain after the last command, the payload is invalid.
    #[must_use]
    pub const fn remainder(&self) -> &'a [u8] {
        self.0
    }
}

impl<'a> Iterator for Commands<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        let (command, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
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
        fn invalid_bytes_decode_to_commands_that_they_contain(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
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
