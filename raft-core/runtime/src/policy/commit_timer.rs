//! Measures how long the leader needs to commit an entry.

use std::time::Instant;

use metrics::histogram;
use raft_core::status::RoleName;
use raft_core::{LogIndex, Node, Storage};

/// Follows one entry at a time, so that measuring costs nearly nothing.
#[derive(Debug, Default)]
pub(super) struct CommitTimer {
    last_index: LogIndex,
    sample: Option<(LogIndex, Instant)>,
}

impl CommitTimer {
    /// Call it after each change of the log.
    pub(super) fn update<S: Storage>(&mut self, node: &Node<S>) {
        let commit_index = node.commit_index();
        let last_index = node.storage().last_index();
        let has_grown = last_index > std::mem::replace(&mut self.last_index, last_index);
        match self.sample {
            _ if node.role() != RoleName::Leader => self.sample = None,
            Some((index, appended)) if index <= commit_index => {
                histogram!("raft_server_commit_duration_seconds").record(appended.elapsed());
                self.sample = None;
            }
            None if has_grown && last_index > commit_index => self.sample = Some((last_index, Instant::now())),
            _ => {}
        }
    }
}
