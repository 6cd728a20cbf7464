//! The place of a command in the log, as an application sees it.

use raft_core::LogIndex;
use raft_core::machine::Position;
use serde::{Deserialize, Serialize};

/// The position of a command in the log. It's the same on every server, and later commands have greater positions.
///
/// Positions have gaps. After a restore or a forced recovery, the positions of any lost commands are used again.
// Unlike `Position`, this has no digest, because that depends on the storage that a server was started with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// The index of the command's entry. Commands that were submitted together share an entry.
    pub index: LogIndex,
    /// The command's number within that entry, from 0.
    pub number: u32,
}

impl From<Position> for LogPosition {
    fn from(Position { index, number, .. }: Position) -> Self {
        Self { index, number }
    }
}
