//! Measures how long the leader needs to commit an entry, for the histogram `raft_server_commit_duration_seconds`
//! (`group/run/monitor.rs`).

use std::time::Duration;

use raft_core::status::RoleName;
use raft_core::{LogIndex, Node, Storage};

/// Times one entry at a time, so that measuring costs nearly nothing. Entries that are appended meanwhile are not
/// timed.
#[derive(Debug, Default)]
pub(crate) struct CommitTimer {
    /// The end of the log at the last update.
    last_index: LogIndex,
    /// The entry that is being timed, and when it was appended.
    sample: Option<(LogIndex, Duration)>,
}

impl CommitTimer {
    /// Returns the time that the timed entry has needed, if it is now committed. Call it after each change of the log.
    pub(crate) fn update<S: Storage>(&mut self, node: &Node<S>, now: Duration) -> Option<Duration> {
        let commit_index = node.commit_index();
        let last_index = node.storage().last_index();
        let has_grown = last_index > self.last_index;
        self.last_index = last_index;

        // After a change of the leader, another entry may get the index of the sample.
        if node.role() != RoleName::Leader {
            self.sample = None;
            return None;
        }
        match self.sample {
            Some((index, appended)) if index <= commit_index => {
                self.sample = None;
                return Some(now.saturating_sub(appended));
            }
            // Only a new entry can be timed: for an older one, the time of its append is unknown.
            None if has_grown && last_index > commit_index => self.sample = Some((last_index, now)),
            _ => {}
        }
        None
    }
}
