//! The configurations in the log. A *configuration* lists the members of the cluster: its voters and its learners.
//!
//! A configuration is in effect as soon as its entry is in the log, committed or not (§6). If a new leader removes that
//! entry, the previous configuration is in effect again (fault M2). So the node keeps all configurations from the last
//! applied one on.

use alloc::vec::Vec;

use crate::traits::storage::Storage;
use crate::types::error::{StartError, StorageError};
use crate::types::quorum::Configuration;
use crate::types::{Entry, Incarnation, LogIndex, NodeId, Payload};

/// Configurations with the index of their entry, from the last applied one on.
#[derive(Clone, Debug)]
pub(crate) struct Configurations {
    /// The configuration in effect: the newest.
    current: (LogIndex, Configuration),
    /// Configurations before it, oldest first.
    earlier: Vec<(LogIndex, Configuration)>,
}

impl Configurations {
    /// Reads the configurations from a storage.
    pub(crate) fn open(storage: &impl Storage) -> Result<Self, StorageError> {
        let meta = storage.snapshot_meta()?;
        let mut configurations = Self::new(meta.last_included_index, meta.configuration);
        for (index, configuration) in storage.configurations()? {
            configurations.push(index, configuration);
        }
        Ok(configurations)
    }

    /// Creates a list with only this configuration, as after a snapshot has replaced the log.
    pub(crate) const fn new(index: LogIndex, configuration: Configuration) -> Self {
        Self { current: (index, configuration), earlier: Vec::new() }
    }

    /// The configuration in effect.
    pub(crate) const fn current(&self) -> &Configuration {
        &self.current.1
    }

    /// Index of the current configuration's entry.
    pub(crate) const fn index(&self) -> LogIndex {
        self.current.0
    }

    /// The configuration before the current one, if a truncation may still restore it.
    pub(crate) fn previous(&self) -> Option<&(LogIndex, Configuration)> {
        self.earlier.last()
    }

    /// The configuration in effect at `index`, from the last applied entry on.
    pub(crate) fn at(&self, index: LogIndex) -> Option<&Configuration> {
        let all = self.earlier.iter().chain(core::iter::once(&self.current));
        all.rev().find(|(from, _)| *from <= index).map(|(_, configuration)| configuration)
    }

    /// Checks that the storage of server `id` isn't that of another server. The newest configuration that records its
    /// `disk` decides, so the disk of a removed member keeps its owner until the log is compacted.
    pub(crate) fn check_owner(&self, id: NodeId, disk: Incarnation) -> Result<(), StartError> {
        if !disk.is_known() {
            return Ok(());
        }
        for (_, members) in self.earlier.iter().chain([&self.current]).rev() {
            // Two members have the same incarnation if one began as a copy of the other.
            if members.incarnation(id) == disk {
                return Ok(());
            }
            if let Some(owner) = members.members().into_iter().find(|member| members.incarnation(*member) == disk) {
                return Err(StartError::OtherOwner { id, owner });
            }
        }
        Ok(())
    }

    /// Whether the server may campaign. `is_voter` tells whether it is a voter in a given configuration.
    ///
    /// A server that the current configuration removes may still have to lead until that configuration is committed
    /// (dissertation §4.2.2).
    pub(crate) fn may_campaign(&self, is_voter: impl Fn(&Configuration) -> bool, commit_index: LogIndex) -> bool {
        let committed_count = self.earlier.partition_point(|(index, _)| *index <= commit_index);
        // A truncation may restore the last committed configuration, or any later one.
        let mut restorable = self.earlier.iter().skip(committed_count.saturating_sub(1));
        let is_uncommitted = self.current.0 > commit_index;
        is_voter(&self.current.1) || (is_uncommitted && restorable.any(|(_, earlier)| is_voter(earlier)))
    }

    /// Adds the configurations among new log entries. Returns whether there were any.
    pub(crate) fn append(&mut self, entries: &[Entry]) -> bool {
        let mut changed = false;
        for entry in entries {
            if let Payload::Configuration(bytes) = &entry.payload
                && let Some(configuration) = Configuration::from_bytes(bytes)
            {
                self.push(entry.index, configuration);
                changed = true;
            }
        }
        changed
    }

    /// Removes the configurations from `first_removed` on. Returns whether there were any.
    pub(crate) fn truncate(&mut self, first_removed: LogIndex) -> bool {
        let mut changed = false;
        while self.current.0 >= first_removed
            && let Some(previous) = self.earlier.pop()
        {
            self.current = previous;
            changed = true;
        }
        changed
    }

    /// Forgets the configurations before the one at `last_applied`. Applied entries are never removed, and snapshots
    /// are created only at or after them.
    pub(crate) fn forget_before(&mut self, last_applied: LogIndex) {
        if self.earlier.is_empty() {
            return;
        }
        if self.current.0 <= last_applied {
            self.earlier.clear();
        }
        // The newest of the applied configurations stays: it is the one in effect at `last_applied`.
        let applied_count = self.earlier.partition_point(|(index, _)| *index <= last_applied);
        self.earlier.drain(..applied_count.saturating_sub(1));
    }

    fn push(&mut self, index: LogIndex, configuration: Configuration) {
        let previous = core::mem::replace(&mut self.current, (index, configuration));
        self.earlier.push(previous);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::NodeId;

    fn of(ids: &[u64]) -> Configuration {
        Configuration::new(ids.iter().copied().map(NodeId))
    }

    /// Voter 1 from the start, voter 2 from entry 5, voter 3 from entry 9.
    fn three() -> Configurations {
        let mut configurations = Configurations::new(LogIndex(0), of(&[1]));
        configurations.push(LogIndex(5), of(&[2]));
        configurations.push(LogIndex(9), of(&[3]));
        configurations
    }

    #[test]
    fn a_removed_voter_may_campaign_until_its_removal_is_committed() {
        let may_campaign = |id, commit| three().may_campaign(|held| held.is_voter(NodeId(id)), LogIndex(commit));
        for (commit, expected) in [(0, [true, true, true]), (4, [true, true, true]), (5, [false, true, true])] {
            assert_eq!([1, 2, 3].map(|id| may_campaign(id, commit)), expected, "commit index {commit}");
        }
        assert_eq!([1, 2, 3].map(|id| may_campaign(id, 8)), [false, true, true]);
        assert_eq!([1, 2, 3].map(|id| may_campaign(id, 9)), [false, false, true]);
    }

    #[test]
    fn configurations_before_the_applied_one_are_forgotten() {
        for (applied, kept) in [(0, 2), (4, 2), (5, 1), (8, 1), (9, 0), (10, 0)] {
            let mut configurations = three();
            configurations.forget_before(LogIndex(applied));
            assert_eq!(configurations.earlier.len(), kept, "last applied entry {applied}");
            for index in applied..12 {
                assert_eq!(configurations.at(LogIndex(index)), three().at(LogIndex(index)), "at {index}");
            }
        }
        assert_eq!(
            [4, 5, 8, 9].map(|index| three().at(LogIndex(index)).cloned()),
            [1, 2, 2, 3].map(|id| Some(of(&[id])))
        );
    }

    #[test]
    fn m2_a_truncation_restores_the_previous_configuration() {
        let mut configurations = three();
        assert!(!configurations.truncate(LogIndex(10)));
        assert!(configurations.truncate(LogIndex(9)));
        assert_eq!((configurations.index(), configurations.current()), (LogIndex(5), &of(&[2])));
        assert_eq!(configurations.previous(), Some(&(LogIndex(0), of(&[1]))));
    }
}
