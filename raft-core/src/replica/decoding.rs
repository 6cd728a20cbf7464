//! Checks that this program can decode an entry. The checks run on the log at the start, on each forwarded batch, and
//! before an entry is applied.
//!
//! A leader decodes each command before it enters the log. So an entry that fails here is neither damaged nor a
//! client's mistake: another version of the program has written it. Skipping it would lose an acknowledged write, and
//! the next snapshot would make the loss permanent.

use alloc::format;
use alloc::string::String;

use crate::traits::state_machine::{CheckCommand, StateMachine};
use crate::traits::storage::Storage;
use crate::types::entry::apply_state::ApplyState;
use crate::types::entry::batch::Commands;
use crate::types::error::{StartError, StorageError, UnreadableEntry, UnsupportedVersion};
use crate::types::log_time::TimeGap;
use crate::types::message::StateDigest;
use crate::types::quorum::Configuration;
use crate::types::version::Versions;
use crate::types::{Entry, LogIndex, Payload};

/// Checks that the storage can decode the configurations in its log.
///
/// The storage reports one that cannot be decoded as damage, which would lead to a reset: the server would discard its
/// files. If the cause is an entry of another version, this function reports that entry instead (fault V1).
pub(crate) fn check_configurations(
    check_command: CheckCommand,
    storage: &impl Storage,
    versions: Versions,
) -> Result<(), StartError> {
    let Err(error) = storage.configurations() else { return Ok(()) };
    let meta = storage.snapshot_meta()?;
    check_log(check_command, storage, meta.last_included_index, meta.apply_state, versions, |_| ())?;
    // All entries can be decoded, so the error of the storage stands.
    Err(error.into())
}

/// What [`check_log`] has found in a log, committed or not: the results of state comparisons, and recoveries.
pub(crate) struct LogFindings {
    /// The last recorded digest of a state that the replay will reach.
    pub(crate) last_digest: Option<StateDigest>,
    /// The last digest with [both halves](crate::Digest::comparable). During an upgrade, a digest may have only the
    /// half that covers the commands.
    pub(crate) last_whole_digest: Option<StateDigest>,
    /// The entry after which the states differed, if that dispute is still open at the end of the log.
    pub(crate) disputed: Option<LogIndex>,
    /// The entry of the last restore or forced recovery; 0 if there is none.
    pub(crate) last_recovery: LogIndex,
}

/// Checks that this program can apply all entries after the one at `applied`, and passes each to `on_entry`. `state` is
/// that after `applied`. Call it before the server votes, leads or writes anything.
pub(crate) fn check_log(
    check_command: CheckCommand,
    storage: &impl Storage,
    applied: LogIndex,
    mut state: ApplyState,
    versions: Versions,
    mut on_entry: impl FnMut(&Entry),
) -> Result<LogFindings, StartError> {
    let mut last_recovery = LogIndex(0);
    let mut last_digest = None;
    let mut last_whole_digest = None;
    let mut next = applied.next();
    let last = storage.last_index();
    while next <= last {
        let entries = storage.entries(next, last, READ_BYTES)?;
        for entry in &entries {
            // `state` follows the log as in a real replay, so it has the version that is active at each entry.
            // Only a batch that applies can change the version or mark a recovery. Other kinds of entries, and batches
            // that are duplicates or out of order, are not admitted.
            if let Some(batch) = state.admit_batch(entry) {
                check_version(entry.index, state.version(), versions)?;
                // This batch marks a restore or a forced recovery. Reads wait until it is applied. Otherwise clients
                // could see revisions that the old cluster has already used for other writes (fault K2).
                if matches!(batch.time.gap, Some(TimeGap::Recovery(_))) {
                    last_recovery = entry.index;
                }
            }
            needs_of_entry(check_command, entry, versions)?;

            // The replay can only check a digest of a state that it passes: from the loaded one on, and before the
            // digest entry itself.
            // A dispute means that the states differed, and that none had a majority. It has no digest to compare with.
            if let Some(digest_entry) = StateDigest::of_entry(entry)
                && !digest_entry.is_dispute()
                && (applied..entry.index).contains(&digest_entry.index)
            {
                last_digest = Some(digest_entry);
                // During an upgrade, a digest may cover only the commands, and cannot reveal a wrong state. So the
                // replay also checks the last digest that covers both.
                let has_both_halves = digest_entry.state != digest_entry.state.command_half();
                if has_both_halves {
                    last_whole_digest = Some(digest_entry);
                }
            }
            on_entry(entry);
        }

        // A storage that returned no entries would make this loop endless.
        next = entries.last().ok_or(StorageError::OutOfRange { index: next, last })?.index.next();
    }
    Ok(LogFindings { last_digest, last_whole_digest, disputed: state.disputed, last_recovery })
}

/// Checks that this program supports `version`, which is active at the entry `index`. It is 0 before the first batch,
/// which every program supports.
pub(crate) fn check_version(index: LogIndex, version: u32, supported: Versions) -> Result<(), UnsupportedVersion> {
    if version == 0 || supported.contains(version) {
        Ok(())
    } else {
        Err(UnsupportedVersion { index, version, supported })
    }
}

/// Checks that a server with the state machine `M`, which supports these versions, can decode an entry.
///
/// # Errors
/// A server with this entry in its log would not start.
pub fn check_entry<M: StateMachine>(entry: &Entry, versions: Versions) -> Result<(), UnreadableEntry> {
    needs_of_entry(M::check_command, entry, versions).map(drop)
}

/// The sum of the [`CommandNeeds`](crate::machine::CommandNeeds) of several commands.
#[derive(Default)]
pub(crate) struct BatchNeeds {
    pub(crate) work: usize,
    pub(crate) may_grow: bool,
}

/// Decodes an entry of any kind, and returns the needs of its commands.
pub(crate) fn needs_of_entry(
    check_command: CheckCommand,
    entry: &Entry,
    versions: Versions,
) -> Result<BatchNeeds, UnreadableEntry> {
    let checked = match &entry.payload {
        Payload::Command(payload) => check_batch(check_command, payload, versions),
        Payload::Configuration(bytes) if Configuration::from_bytes(bytes).is_none() => {
            Err("not a configuration".into())
        }
        Payload::StateDigest(bytes) if StateDigest::from_bytes(bytes).is_none() => Err("not a state digest".into()),
        Payload::Noop | Payload::Configuration(_) | Payload::StateDigest(_) => Ok(BatchNeeds::default()),
    };
    checked.map_err(|what| UnreadableEntry { index: entry.index, what })
}

/// Decodes the commands of a batch, and returns the sum of their needs. The error describes the first part that cannot
/// be decoded.
pub(crate) fn check_batch(
    check_command: CheckCommand,
    payload: &[u8],
    versions: Versions,
) -> Result<BatchNeeds, String> {
    let mut commands = Commands::of(payload);
    let mut sum = BatchNeeds::default();
    for (number, (condition, command)) in commands.with_conditions().enumerate() {
        // A command of a later version need not be decoded. It is refused while that version is inactive, and this
        // server stops before it becomes active.
        if condition.is_none_or(|condition| condition.version <= versions.newest) {
            let needs = check_command(command).map_err(|error| format!("command {number}: {}", error.what))?;
            sum = BatchNeeds { work: sum.work.saturating_add(needs.work), may_grow: sum.may_grow || needs.may_grow };
        }
    }

    // The iterator ends at the first incomplete command, so any remaining bytes show a malformed batch.
    match commands.remainder().len() {
        0 => Ok(sum),
        bytes => Err(format!("its last {bytes} bytes are not a command")),
    }
}

/// The size of one read of the log at the start. The log may be larger than the memory, so it is checked in parts.
const READ_BYTES: usize = 1 << 20;
