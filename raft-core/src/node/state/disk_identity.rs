//! Compares this server's disk with the one that a configuration records for its id.
//!
//! A server that has lost its disk has forgotten its votes and its log, so it must not count as the member that it was
//! (fault M10). Each disk therefore has a random identifier, its *incarnation*, and the configuration records that of
//! each member. `incarnation.rs` explains the whole mechanism.

use crate::types::quorum::Configuration;
use crate::types::{Incarnation, NodeId};

/// This server and its disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskIdentity {
    pub(crate) id: NodeId,
    /// Unknown if the storage has no incarnations.
    pub(crate) incarnation: Incarnation,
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
    /// Whether the configuration records this server's disk. A storage without incarnations is never recorded, and
    /// needs no record.
    pub(crate) fn is_recorded_in(&self, configuration: &Configuration) -> bool {
        configuration.incarnation(self.id) == self.incarnation
    }

    /// Whether the configuration records another disk under this server's id, or a vacancy.
    pub(crate) fn is_replaced_in(&self, configuration: &Configuration) -> bool {
        !configuration.incarnation(self.id).matches(self.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Incarnation = Incarnation(1);
    const NEW: Incarnation = Incarnation(2);

    fn server(incarnation: Incarnation) -> DiskIdentity {
        DiskIdentity { id: NodeId(1), incarnation }
    }

    #[test]
    fn m10_only_the_recorded_disk_is_the_member() {
        let recorded = Configuration::new([NodeId(1)]).with_incarnation(NodeId(1), OLD);
        for (disk, is_recorded) in [(OLD, true), (NEW, false)] {
            assert_eq!(server(disk).is_recorded_in(&recorded), is_recorded);
            assert_eq!(server(disk).is_replaced_in(&recorded), !is_recorded);
        }
        assert!(server(OLD).is_replaced_in(&recorded.with_incarnation(NodeId(1), OLD.vacated())));
    }

    #[test]
    fn m10_a_disk_without_a_record_is_neither_the_member_nor_replaced() {
        let unrecorded = Configuration::new([NodeId(1)]);
        assert!(!server(OLD).is_recorded_in(&unrecorded));
        assert!(!server(OLD).is_replaced_in(&unrecorded));
        assert!(server(Incarnation::UNKNOWN).is_recorded_in(&unrecorded), "the storage has no incarnations");
    }
}
