//! Configurations and quorums, computed independently of the node under test.

use raft_core::{Configuration, NodeId, Payload, Storage};

use crate::SERVERS;
use crate::disk::ModelDisk;

/// Returns all configurations with their indexes, oldest first.
pub(crate) fn configurations(disk: &ModelDisk) -> Vec<(u64, Configuration)> {
    let initial = (0, disk.snapshot_meta().unwrap().configuration);
    let appended = disk.log().into_iter().filter_map(|entry| match &entry.payload {
        Payload::Configuration(bytes) => Some((entry.index.0, Configuration::from_bytes(bytes).unwrap())),
        Payload::Noop | Payload::Command(_) | Payload::StateDigest(_) => None,
    });
    [initial].into_iter().chain(appended).collect()
}

/// In a joint configuration, `holds` must be true for a majority of the old and of the new voters.
pub(crate) fn is_quorum(configuration: &Configuration, holds: impl Fn(NodeId) -> bool) -> bool {
    let majority = |half: &[NodeId]| 2 * half.iter().filter(|id| holds(**id)).count() > half.len();
    let outgoing = configuration.voters_outgoing();
    majority(configuration.voters()) && (outgoing.is_empty() || majority(outgoing))
}

pub(crate) fn quorums_meet(one: &Configuration, other: &Configuration) -> bool {
    let sets = || 0_u64..1 << SERVERS;
    let is_quorum = |of: &Configuration, set: u64| is_quorum(of, |id| set & (1 << (id.0 - 1)) != 0);
    sets().all(|a| !is_quorum(one, a) || sets().all(|b| a & b != 0 || !is_quorum(other, b)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joint(voters: &[u64], outgoing: &[u64]) -> Configuration {
        let ids = |list: &[u64]| list.iter().copied().map(NodeId).collect::<Vec<_>>();
        Configuration::joint(ids(voters), ids(outgoing), [])
    }

    #[test]
    fn majorities_may_be_disjoint_and_a_joint_configuration_overlaps_with_both() {
        assert!(!quorums_meet(&joint(&[1, 2, 3], &[]), &joint(&[1], &[])), "servers 2 and 3 do not include 1");
        assert!(!quorums_meet(&joint(&[1, 2], &[]), &joint(&[3], &[])));
        assert!(quorums_meet(&joint(&[1, 2, 3], &[]), &joint(&[1], &[1, 2, 3])));
        assert!(quorums_meet(&joint(&[1], &[1, 2, 3]), &joint(&[1], &[])));
        assert!(
            quorums_meet(&joint(&[1, 2, 3], &[]), &joint(&[1, 2], &[])),
            "a change of one server needs no joint step"
        );
    }
}
