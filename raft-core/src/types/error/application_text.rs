//! Handles the parts of errors that come from the application, such as the message of a panic.
//!
//! Such a text may quote a command or the state, and so anything that a user has stored. It must not forge lines in a
//! log or control a terminal, and it must not reach anyone who may not read the data.

use alloc::string::String;

use super::Fault;

impl Fault {
    /// Returns this fault without any text from the application, for a reader who may not see users' data.
    #[must_use]
    pub fn redacted(mut self) -> Self {
        let (text, replacement) = match &mut self {
            Self::Panicked(panic) | Self::PanickedOnApplied(panic) => (&mut panic.message, SEE_LOG),
            Self::Unreadable(entry) => (&mut entry.what, SEE_LOG),
            Self::Database(error) => (&mut error.what, SEE_LOG),
            Self::InspectionPanicked { what, .. } => (what, "the state machine has panicked: see the server's log"),
            Self::Storage(_)
            | Self::Diverged { .. }
            | Self::CommittedEntryLost { .. }
            | Self::StateDiverged { .. }
            | Self::ReplayDiffers { .. }
            | Self::StateCorrupted { .. }
            | Self::Version(_)
            | Self::SnapshotDigest { .. }
            | Self::SkipMissed { .. }
            | Self::OtherCluster { .. } => return self,
        };
        *text = replacement.into();
        self
    }
}

/// Returns `text` as one line, with its control characters escaped.
pub(crate) fn printable(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            line.extend(character.escape_debug());
        } else {
            line.push(character);
        }
    }
    line
}

const SEE_LOG: &str = "see the server's log";
