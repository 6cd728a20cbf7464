//! The state of a proof that a watch has missed nothing in its *gap*: the revisions from its position on that the
//! history has lost. `machine/gap_proof.rs` explains the proof, and carries it out.

use super::{EventFilter, EventQuery};
use crate::command::KeyRange;

/// The part of a proof that remains to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GapProof {
    /// The keys that haven't been examined yet.
    pub(crate) keys: KeyRange,
    /// The first revision that the watch needs. It's never 0.
    pub(crate) from: u64,
    /// The watch can't miss the events that it omits.
    pub(crate) filter: EventFilter,
    /// The examined keys have no event from `from` up to, but without, this revision.
    pub(crate) next: u64,
}

/// The result of one slice of a [`GapProof`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProofOutcome {
    /// The watch has missed nothing.
    Proven {
        /// The revision at which it continues.
        next: u64,
    },
    /// More keys have to be examined.
    Unfinished(GapProof),
    /// The watch has missed an event, or the store can't rule that out.
    Failed,
}

impl GapProof {
    /// Begins the proof for a watch with these unread events.
    pub(crate) fn new(unread: &EventQuery, filter: EventFilter) -> Self {
        // Revisions begin at 1. The proof covers whole revisions, even if the watch has read a part of its first one.
        Self { keys: unread.keys.clone(), from: unread.from.revision.max(1), filter, next: u64::MAX }
    }
}
