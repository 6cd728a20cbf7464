//! Checks that this program can decode an entry (fault V1).
//!
//! A leader decodes each command before it enters the log. So an entry that fails here is neither damaged nor a client's
//! mistake: another version of the program has written it. Skipping it would lose an acknowledged write, and the next
//! snapshot would make the loss permanent.

use alloc::format;
use alloc::string::String;

use crate::batch::Commands;
use crate::error::{StartError, StorageError, UnreadableEntry};
use crate::message::StateDigest;
use crate::quorum::Configuration;
use crate::state_machine::StateMachine;
use crate::storage::Storage;
use crate::types::{Entry, Payload};

/// Checks the entries after the snapshot, before the server votes, leads or writes anything.
pub(super) fn check_log<M: StateMachine>(storage: &impl Storage) -> Result<(), StartError> {
    let (mut next, last) = (storage.snapshot_meta()?.last_included_index.next(), storage.last_index());
    while next <= last {
        let entries = storage.entries(next, last, READ_BYTES)?;
        entries.iter().try_for_each(check_entry::<M>)?;
        next = entries.last().ok_or(StorageError::OutOfRange { index: next, last })?.index.next();
    }
    Ok(())
}

/// Checks that a server with the state machine `M` can decode an entry.
///
/// # Errors
/// A server with this entry in its log would not start.
pub fn check_entry<M: StateMachine>(entry: &Entry) -> Result<(), UnreadableEntry> {
    let checked = match &entry.payload {
        Payload::Command(payload) => check_batch::<M>(payload),
        Payload::Configuration(bytes) if Configuration::from_bytes(bytes).is_none() => {
            Err("not a configuration".into())
        }
        Payload::StateDigest(bytes) if StateDigest::from_bytes(bytes).is_none() => Err("not a state digest".into()),
        Payload::Noop | Payload::Configuration(_) | Payload::StateDigest(_) => Ok(()),
    };
    checked.map_err(|what| UnreadableEntry { index: entry.index, what })
}

pub(super) fn check_batch<M: StateMachine>(payload: &[u8]) -> Result<(), String> {
    let mut commands = Commands::of(payload);
    for (number, command) in commands.by_ref().enumerate() {
        M::check_command(command).map_err(|error| format!("command {number}: {}", error.what))?;
    }
    match commands.remainder().len() {
        0 => Ok(()),
        bytes => Err(format!("its last {bytes} bytes are not a command")),
    }
}

const READ_BYTES: usize = 1 << 20;
