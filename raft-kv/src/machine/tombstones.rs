//! *Tombstones* record the deletions that have left the history (the list of recent changes), without their values.
//!
//! A watch that is older than the history may continue if its keys haven't changed meanwhile (`gap_proof.rs`). A record
//! shows when its key was last written, but a deleted key would leave no trace. So each deletion becomes a tombstone
//! when the history drops it. A tombstone stays if its key is created again, and a later deletion replaces it.
//!
//! Tombstones are replicated state, from version 2 of the store on. They have a fixed budget, beyond which the oldest
//! ones are forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::compact_key::CompactKey;
use super::count;
use super::hash_sum::HashSum;
use super::history::Change;
use crate::command::HistoryLimits;

/// The last deletion of each key, among those that the history has dropped.
#[derive(Clone, Debug)]
pub(super) struct Tombstones {
    /// No watch that is older than this revision may continue, even if it has missed nothing.
    start: u64,
    /// Invariant: every such deletion from this revision on has a tombstone, and no earlier one has.
    since: u64,
    by_key: BTreeMap<CompactKey, Tombstone>,
    /// The same keys, ordered by the revisions of their deletions.
    by_age: BTreeSet<(u64, CompactKey)>,
    /// Invariant: the sum of the sizes of all tombstones.
    bytes: usize,
    /// Invariant: the sum of their hashes.
    sum: HashSum,
}

/// The revisions that remain of a deleted key.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Tombstone {
    /// The revision of the deletion.
    pub(super) deleted: u64,
    /// The revision of the last write before it, which matters to a watch that omits deletions.
    pub(super) written: u64,
}

impl Tombstones {
    /// Creates an empty set that records the deletions from this revision on.
    pub(super) fn starting_at(start: u64) -> Self {
        Self {
            start,
            since: start,
            by_key: BTreeMap::new(),
            by_age: BTreeSet::new(),
            bytes: 0,
            sum: HashSum::default(),
        }
    }

    /// The oldest revision from which a watch may continue.
    pub(super) const fn start(&self) -> u64 {
        self.start
    }

    /// The oldest revision whose deletions are all known.
    pub(super) const fn since(&self) -> u64 {
        self.since
    }

    /// An estimate of their memory, which is also more than a snapshot needs.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// The sum of their hashes, for the state digest.
    pub(super) fn sum(&self) -> [u8; 16] {
        self.sum.to_bytes()
    }

    /// Returns the tombstones from this key on, in the order of their keys.
    pub(super) fn keys_from(&self, start: &[u8]) -> impl Iterator<Item = (&CompactKey, &Tombstone)> + use<'_> {
        self.by_key.range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
    }

    /// Records a change that the history has dropped, if it's a deletion.
    #[inline]
    pub(super) fn record(&mut self, change: Change, limits: &HistoryLimits) {
        let Change { canonical, revision, before: Some(before), after: None, .. } = change else { return };
        // Once a revision has exceeded the budget, its remaining deletions end here. So even a huge delete costs little.
        if revision < self.since {
            return;
        }
        self.insert(canonical, Tombstone { deleted: revision, written: before.mod_revision() });

        let budget = BYTES_MAX.min(limits.bytes_max / HISTORY_SHARES);
        while count(self.bytes) > budget
            && let Some(&(oldest, _)) = self.by_age.first()
        {
            self.forget_before(oldest.saturating_add(1));
        }
    }

    /// Adds or replaces the tombstone of a key, whatever the budget.
    pub(super) fn insert(&mut self, canonical: CompactKey, tombstone: Tombstone) {
        if let Some(replaced) = self.by_key.insert(canonical.clone(), tombstone) {
            self.by_age.remove(&(replaced.deleted, canonical.clone()));
            self.subtract(&canonical, replaced);
        }
        let hash = tombstone.hash(&canonical, &mut self.sum);
        self.sum.add(hash);
        self.bytes += TOMBSTONE_BYTES + canonical.len();
        self.by_age.insert((tombstone.deleted, canonical));
    }

    /// Ensures that no watch from before this revision can continue.
    pub(super) fn restart_at(&mut self, revision: u64) {
        self.start = self.start.max(revision);
        self.forget_before(revision);
    }

    /// Forgets the deletions before this revision.
    pub(super) fn forget_before(&mut self, revision: u64) {
        self.since = self.since.max(revision);
        while self.by_age.first().is_some_and(|(deleted, _)| *deleted < revision)
            && let Some((_, canonical)) = self.by_age.pop_first()
            && let Some(tombstone) = self.by_key.remove(&canonical)
        {
            self.subtract(&canonical, tombstone);
        }
    }

    /// Updates the sum and the size for a tombstone that was removed.
    fn subtract(&mut self, canonical: &[u8], tombstone: Tombstone) {
        let hash = tombstone.hash(canonical, &mut self.sum);
        self.sum.remove(hash);
        self.bytes -= TOMBSTONE_BYTES + canonical.len();
    }
}

impl Tombstone {
    /// Hashes this tombstone for the state digest, without adding it to `sum`.
    pub(super) fn hash(self, canonical: &[u8], sum: &mut HashSum) -> u128 {
        sum.hash(|out| {
            out.extend_from_slice(&self.deleted.to_le_bytes());
            out.extend_from_slice(&self.written.to_le_bytes());
            out.extend_from_slice(canonical);
        })
    }
}

/// The budget, which holds more than 20,000 short keys. A snapshot copies all tombstones and a proof may scan all of
/// them at once, so they should take no longer than a query.
const BYTES_MAX: u64 = 4 << 20;

/// With a small quota or disk, the budget is one of this many parts of the space for the history.
const HISTORY_SHARES: u64 = 16;

/// The memory of a tombstone besides its key: an entry in each of two trees, whose nodes may be only half full.
const TOMBSTONE_BYTES: usize = 160;
