//! Decides which batches in the log apply, so that each write applies once and in order.
//!
//! The server that accepts a write is its *origin*. It numbers its batches, and sends them again after a lost message
//! or a change of the leader. The log may therefore contain copies, and batches of a process that has crashed since.
//! Every server skips the same batches, because the decision depends only on the log:
//!
//! * A batch applies only if it has the next number of its origin. The origin may skip the numbers below the batch's
//!   `floor`, which it has abandoned. An abandoned batch therefore never applies after a later one.
//! * Numbers begin again at each *start* of the origin, that is, with each new process. A start has a unique *boot id*.
//!   Boot ids have no order, so the log orders the starts: `since` is an index that was committed while the batch's
//!   process ran. A later start's first batch is always after that index.
//! * A configuration without the origin ends its start, as a restart would. No batch that it has sent before applies
//!   afterwards, even if the server is added again. So a removed server can tell its clients that those writes were not
//!   applied.
//!
//! A counter of starts on the disk would be simpler, but an old copy of the disk would repeat it. The state of an
//! origin is small, and is never removed.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Buf;
use serde::{Deserialize, Serialize};

use crate::types::entry::batch::BatchHeader;
use crate::types::id_encoding::list::{self, ListedId};
use crate::types::quorum::Configuration;
use crate::types::{LogIndex, NodeId};

/// The last applied batch of each server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origins(#[serde(with = "list::map")] BTreeMap<NodeId, OriginState>);

/// The latest start of a server that is or was a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OriginState {
    pub(crate) boot_id: u64,
    /// The entry of the first batch of this start that applied, or of the configuration that has ended it.
    pub(crate) opened: LogIndex,
    /// The number of its last batch that applied; 0 if there is no such start.
    pub(crate) last: u64,
}

impl OriginState {
    /// Whether this records the start with this boot id.
    pub(crate) const fn is_of(&self, boot_id: u64) -> bool {
        self.last > 0 && self.boot_id == boot_id
    }
}

impl Origins {
    /// The smallest encoded size of one origin: 4 bytes for its id, and 8 for each field of its [`OriginState`].
    const ORIGIN_BYTES_MIN: usize = 28;

    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the batch in the entry at `index`. Returns `false`, and changes nothing, if its commands must be
    /// skipped.
    pub(crate) fn admit(&mut self, index: LogIndex, batch: &BatchHeader) -> bool {
        let (opened, next) = match self.state_of(batch.origin) {
            // The batch continues the recorded start.
            Some(origin_state) if origin_state.is_of(batch.boot_id) => {
                (origin_state.opened, origin_state.last.saturating_add(1))
            }
            // The batch is from another start, and does not show that its process still ran after the recorded start
            // began. It may be a delayed copy from an earlier process, whose numbers are no longer recorded.
            Some(origin_state) if batch.since < origin_state.opened => return false,
            // The batch is from a later start, or from the first one.
            Some(_) | None => (index, 1),
        };
        // A lower number is a copy or was abandoned. A higher one has overtaken a batch that must apply first.
        let applies = batch.number == next.max(batch.floor);
        if applies {
            self.0.insert(batch.origin, OriginState { boot_id: batch.boot_id, opened, last: batch.number });
        }
        applies
    }

    /// Records the configuration in the entry at `index`. It ends the start of each origin that is not a member.
    pub(crate) fn set_members(&mut self, index: LogIndex, members: &Configuration) {
        for (origin, origin_state) in &mut self.0 {
            if !members.is_member(*origin) {
                *origin_state = OriginState { opened: index, ..OriginState::default() };
            }
        }
        // A member needs a state even before its first batch, which may still be on its way when it is removed.
        for member in members.members() {
            self.0.entry(member).or_default();
        }
    }

    pub(crate) fn state_of(&self, origin: NodeId) -> Option<OriginState> {
        self.0.get(&origin).copied()
    }

    /// Appends all origins by ascending id, little-endian. There is no count, so only something shorter than an
    /// origin may follow.
    pub(crate) fn encode_into(&self, bytes: &mut Vec<u8>) {
        for (origin, origin_state) in list::stored(self.0.iter().map(|(id, state)| (*id, state))) {
            origin.encode_into(bytes);
            bytes.extend(origin_state.boot_id.to_le_bytes());
            bytes.extend(origin_state.opened.0.to_le_bytes());
            bytes.extend(origin_state.last.to_le_bytes());
        }
    }

    /// Takes the result of [`encode_into`](Self::encode_into) from the front of `bytes`, and leaves a rest that is too
    /// short for an origin.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut origins = Vec::new();
        while bytes.len() >= Self::ORIGIN_BYTES_MIN {
            let origin = ListedId::decode(origins.len(), bytes)?;
            let mut field = || bytes.try_get_u64_le().ok();
            origins.push((origin, OriginState { boot_id: field()?, opened: LogIndex(field()?), last: field()? }));
        }
        Some(Self(list::without_placeholder(origins, |(id, _)| *id).into_iter().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each batch is (boot id, since, number, floor). The first one is entry 1.
    fn admitted<const N: usize>(origins: &mut Origins, batches: [(u64, u64, u64, u64); N]) -> [bool; N] {
        let mut index = LogIndex(0);
        batches.map(|(boot_id, since, number, floor)| {
            index = index.next();
            let header = BatchHeader { origin: NodeId(0), boot_id, since: LogIndex(since), number, floor };
            origins.admit(index, &header)
        })
    }

    #[test]
    fn copies_and_batches_after_a_gap_are_skipped() {
        let batches = [2, 1, 1, 3, 2, 3, 2].map(|number| (7, 0, number, 1));
        assert_eq!(admitted(&mut Origins::new(), batches), [false, true, false, false, true, true, false]);
    }

    #[test]
    fn an_abandoned_batch_never_applies_after_a_later_one() {
        let batches = [(7, 0, 2, 2), (7, 0, 1, 1), (7, 0, 5, 5), (7, 0, 3, 3), (7, 0, 5, 5)];
        assert_eq!(admitted(&mut Origins::new(), batches), [true, false, true, false, false]);
    }

    #[test]
    fn batches_of_an_earlier_start_are_skipped() {
        let batches = [(7, 0, 1, 1), (3, 1, 1, 1), (7, 0, 1, 1), (7, 1, 2, 2), (3, 1, 2, 1)];
        assert_eq!(admitted(&mut Origins::new(), batches), [true, true, false, false, true]);
    }

    #[test]
    fn m7_a_batch_from_before_a_removal_never_applies_afterwards() {
        let mut origins = Origins::new();
        for (index, members) in [(1, [0, 1]), (2, [1, 2]), (3, [0, 1])] {
            origins.set_members(LogIndex(index), &Configuration::new(members.map(NodeId)));
        }
        assert_eq!(admitted(&mut origins, [(0, 1, 1, 1), (0, 2, 2, 2)]), [false, true]);
    }

    #[test]
    fn a_start_applies_only_after_it_has_seen_the_previous_one() {
        let batches = [(7, 0, 1, 1), (3, 0, 1, 1), (3, 1, 1, 1)];
        assert_eq!(admitted(&mut Origins::new(), batches), [true, false, true]);
    }
}
