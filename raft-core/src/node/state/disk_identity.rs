//! Compares this server's disk with the one that a configuration records for its id.
//!
//! A server that has lost its disk has forgotten its votes and its log, so it must not count as the member that it was
//! (fault M10). Each disk therefore has a random identifier, its *incarnation*, and the configuration records that of
//! each member. `incarnation.rs` explains the whole mechanism.

use alloc::vec::Vec;

use crate::types::quorum::Configuration;
use crate::types::{Incarnation, NodeId};

/// This server and its disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskIdentity {
    pub(crate) id: NodeId,
    /// Unknown if the storage has no incarnations.
    pub(crate) incarnation: Incarnation,
    /// Whether a configuration that records no disk for this id may mean this server ([`Config::is_initial_member`]).
    ///
    /// [`Config::is_initial_member`]: crate::Config::is_initial_member
    pub(crate) is_initial_member: bool,
}

/// The disks in the message that the current step handles.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandledMessage {
    pub(crate) from: NodeId,
    pub(crate) from_incarnation: Incarnation,
    /// Whether the sender has meant this server's disk, and not just any disk with its id.
    pub(crate) names_this_disk: bool,
}

/// The state of the notice that the cluster expects another disk under this server's id. It is sent once per run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplacementReport {
    /// The configuration has changed since the last check, or a peer has named another disk.
    CheckDue,
    NotReplaced,
    Sent,
}

impl ReplacementReport {
    pub(crate) const fn request_check(&mut self) {
        if matches!(self, Self::NotReplaced) {
            *self = Self::CheckDue;
        }
    }
}

impl DiskIdentity {
    /// Whether the configuration refers to this server's disk, and not to one that it has replaced.
    pub(crate) fn is_recorded_in(&self, configuration: &Configuration) -> bool {
        let recorded = configuration.incarnation(self.id);
        if recorded.is_known() {
            recorded.matches(self.incarnation)
        } else {
            // No disk is recorded yet. The initial members must still be able to elect their first leader, and a
            // storage without incarnations is never recorded.
            self.is_initial_member || !self.incarnation.is_known()
        }
    }

    /// Whether the configuration refers to another disk under this server's id. A new learner without a recorded disk
    /// is not replaced, but new.
    pub(crate) fn is_replaced_in(&self, configuration: &Configuration) -> bool {
        let is_expected = configuration.is_voter(self.id) || configuration.incarnation(self.id).is_known();
        is_expected && !self.is_recorded_in(configuration)
    }

    /// Returns the servers with which this one could create a cluster. There are none if it joins a cluster, or if its
    /// storage has no incarnations.
    pub(crate) fn other_initial_members(&self, configuration: &Configuration) -> Vec<NodeId> {
        let may_create = self.is_initial_member && self.incarnation.is_known() && configuration.is_voter(self.id);
        if !may_create {
            return Vec::new();
        }
        configuration.members().into_iter().filter(|member| *member != self.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Incarnation = Incarnation(1);
    const NEW: Incarnation = Incarnation(2);

    fn server(incarnation: Incarnation, is_initial_member: bool) -> DiskIdentity {
        DiskIdentity { id: NodeId(1), incarnation, is_initial_member }
    }

    #[test]
    fn m10_only_the_recorded_disk_may_vote() {
        let recorded = Configuration::new([NodeId(1)]).with_incarnation(NodeId(1), OLD);
        for (disk, is_recorded) in [(OLD, true), (NEW, false)] {
            assert_eq!(server(disk, true).is_recorded_in(&recorded), is_recorded);
            assert_eq!(server(disk, true).is_replaced_in(&recorded), !is_recorded);
        }
    }

    #[test]
    fn m10_without_a_recorded_disk_only_an_initial_member_may_vote() {
        let unrecorded = Configuration::new([NodeId(1)]);
        assert!(server(OLD, true).is_recorded_in(&unrecorded));
        assert!(!server(OLD, false).is_recorded_in(&unrecorded));
        assert!(server(OLD, false).is_replaced_in(&unrecorded));
        assert!(server(Incarnation::UNKNOWN, false).is_recorded_in(&unrecorded), "the storage has no incarnations");
        let learner = Configuration::joint([NodeId(2)], [], [NodeId(1)]);
        assert!(!server(OLD, false).is_replaced_in(&learner), "a new learner");
    }
}
