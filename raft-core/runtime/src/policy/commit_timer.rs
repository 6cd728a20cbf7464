//! Measures how long the leader needs to commit an entry.

use std::time::{Duration, Instant};

use raft_core::status::RoleName;
use raft_core::{LogIndex, Node, Storage};

/// Follows one entry at a time, so that measuring costs nearly nothing.
#[derive(Debug, Default)]
pub(crate) struct CommitTimer {
    last_index: LogIndex,
    sample: Option<(LogIndex, Instant)>,
}

impl CommitTimer {
    /// Returns the time that the followed entry has needed, if it is now committed. Call it after each change of the log.
    pub(crate) fn update<S: Storage>(&mut self, node: &Node<S>, now: Instant) -> Option<Duration> {
        let commit_index = node.commit_index();
        let last_index = node.storage().last_index();
        let has_grown = last_index > std::mem::replace(&mut self.last_index, last_index);
        match self.sample {
            _ if node.role() != RoleName::Leader => self.sample = None,
            Some((index, appended)) if index <= commit_index => {
                self.sample = None;
                return Some(now.saturating_duration_since(appended));
            }
            None if has_grown && last_index > commit_index => self.sample = Some((last_index, now)),
            _ => {}
        }
        None
    }
}
