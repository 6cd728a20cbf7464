//! An ordered map that can be frozen without copying its pairs, so that another thread can write a snapshot.
//!
//! ```text
//!   changes       b'                 x       written while a frozen view shares the base
//!   removed             ├──┤
//!   base       a  b  c  d  e  f              the view reads this
//! ```
//!
//! Removed keys are recorded as runs, so that a scan skips any number of them in one step (fault P6).
//!
//! Once the view is dropped, each write and each tick moves a few changes to the base, so no single command pays for all of them.
//!
//! The persistent `OrdMap` of imbl 7 would be simpler, but its licence (MPL-2.0) is not among those of `deny.toml`. With it, a store of
//! 50,000 keys needs 29 % more instructions to add a key, 6 % more to overwrite one, and 12 % fewer to read one. A store of 500,000
//! short pairs needs 1 to 5 % more memory.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter;
use std::ops::Bound;
use std::sync::Arc;

use super::canonical_key::CanonicalKey;
use super::stored::{STORED_OVERHEAD_BYTES, Slot};

#[derive(Debug, Default)]
pub(super) struct PairMap {
    base: Arc<Pairs>,
    /// Takes precedence over `base` and `removed`.
    changes: Pairs,
    /// The first and the last key of each run of removed keys. Invariant: both are in `base`, and so is a key between any two runs.
    removed: BTreeMap<CanonicalKey, CanonicalKey>,
    len: usize,
    /// The size of the pairs that were replaced or removed since a view began to share the base.
    pub(super) retained_bytes: usize,
}

type Pairs = BTreeMap<CanonicalKey, Slot>;

/// Copies the pairs. A clone may live long, as the initial state of a server does, and the changes would grow meanwhile.
impl Clone for PairMap {
    fn clone(&self) -> Self {
        Self { base: Arc::new(Pairs::clone(&self.base)), ..self.freeze() }
    }
}

impl PairMap {
    /// Returns a view that shares the base.
    pub(super) fn freeze(&self) -> Self {
        Self {
            base: self.base.clone(),
            changes: self.changes.clone(),
            removed: self.removed.clone(),
            len: self.len,
            retained_bytes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&Slot> {
        // Short keys are compared faster as `CanonicalKey` than as slices.
        match CanonicalKey::short(canonical) {
            Some(short) => self.find(&short),
            None => self.find(canonical),
        }
    }

    /// The caller must fill a vacant entry: it is already counted.
    pub(super) fn entry(&mut self, canonical: CanonicalKey) -> Entry<'_, CanonicalKey, Slot> {
        let entry = if self.prepare_base(&canonical) {
            Arc::make_mut(&mut self.base).entry(canonical)
        } else {
            let in_base = self.find_in_base(&canonical).cloned();
            match (self.changes.entry(canonical), in_base) {
                (Entry::Vacant(entry), Some(slot)) => {
                    self.retained_bytes = self.retained_bytes.saturating_add(pair_size(entry.key(), &slot));
                    Entry::Occupied(entry.insert_entry(slot))
                }
                (entry, _) => entry,
            }
        };
        self.len = self.len.saturating_add(matches!(entry, Entry::Vacant(_)).into());
        entry
    }

    /// Returns the previous slot.
    pub(super) fn insert(&mut self, canonical: CanonicalKey, slot: Slot) -> Option<Slot> {
        fill(self.entry(canonical), slot)
    }

    pub(super) fn remove(&mut self, canonical: &CanonicalKey) -> Option<Slot> {
        let removed = if self.prepare_base(canonical) {
            Arc::make_mut(&mut self.base).remove(canonical)
        } else {
            let before = self.find_in_base(canonical).cloned();
            if before.is_some() {
                self.add_to_runs(canonical);
            }
            let retain =
                |slot: &Slot| self.retained_bytes = self.retained_bytes.saturating_add(pair_size(canonical, slot));
            self.changes.remove(canonical).or_else(|| before.inspect(retain))
        };
        self.len = self.len.saturating_sub(removed.is_some().into());
        removed
    }

    /// The pairs from `start` on, in the order of their keys.
    pub(super) fn range(&self, start: Bound<&[u8]>) -> impl Iterator<Item = (&CanonicalKey, &Slot)> + use<'_> {
        let mut all = self.base.range::<[u8], _>((start, Bound::Unbounded));
        let remaining = iter::from_fn(move || {
            let pair = all.next()?;
            let Some(last) = self.end_of_run(pair.0) else { return Some(pair) };
            all = self.base.range::<CanonicalKey, _>((Bound::Excluded(last), Bound::Unbounded));
            all.next()
        });
        let mut base = remaining.peekable();
        let mut changes = self.changes.range::<[u8], _>((start, Bound::Unbounded)).peekable();
        iter::from_fn(move || {
            let change = changes.next_if(|(changed, _)| base.peek().is_none_or(|(next, _)| changed <= next));
            let Some((changed, _)) = change else { return base.next() };
            base.next_if(|(next, _)| *next == changed);
            change
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&CanonicalKey, &Slot)> {
        self.range(Bound::Unbounded)
    }

    pub(super) fn is_merged(&self) -> bool {
        self.changes.is_empty() && self.removed.is_empty()
    }

    /// Moves up to `count` changes to the base, unless a view shares it. Removals come first: a run must not cover a new key.
    pub(super) fn merge(&mut self, count: usize) {
        if self.is_merged() {
            return;
        }
        let Some(base) = Arc::get_mut(&mut self.base) else { return };
        self.retained_bytes = 0;
        for _ in 0..count {
            if let Some((first, last)) = self.removed.pop_first() {
                base.remove(&first);
                if let Some((next, _)) = base.range(first..=last.clone()).next() {
                    self.removed.insert(next.clone(), last);
                }
            } else if let Some((canonical, stored)) = self.changes.pop_first() {
                base.insert(canonical, stored);
            } else {
                return;
            }
        }
    }

    /// Returns whether this key can be written in the base, which then has its current value and is not shared.
    fn prepare_base(&mut self, canonical: &CanonicalKey) -> bool {
        self.merge(MERGED_PER_WRITE);
        if Arc::strong_count(&self.base) > 1 || !self.removed.is_empty() {
            return false;
        }
        if let Some((canonical, stored)) = self.changes.remove_entry(canonical) {
            Arc::make_mut(&mut self.base).insert(canonical, stored);
        }
        true
    }

    fn find<K: Ord + ?Sized>(&self, canonical: &K) -> Option<&Slot>
    where
        CanonicalKey: Borrow<K>,
    {
        self.changes.get(canonical).or_else(|| self.find_in_base(canonical))
    }

    fn find_in_base<K: Ord + ?Sized>(&self, canonical: &K) -> Option<&Slot>
    where
        CanonicalKey: Borrow<K>,
    {
        let (canonical, stored) = self.base.get_key_value(canonical)?;
        self.end_of_run(canonical).is_none().then_some(stored)
    }

    /// The last key of the run that covers this key.
    #[inline]
    fn end_of_run(&self, canonical: &CanonicalKey) -> Option<&CanonicalKey> {
        if self.removed.is_empty() {
            return None;
        }
        let (_, last) = self.removed.range::<CanonicalKey, _>(..=canonical).next_back()?;
        (canonical <= last).then_some(last)
    }

    /// Joins a key of the base with the runs directly before and after it.
    fn add_to_runs(&mut self, canonical: &CanonicalKey) {
        let previous = self.base.range::<CanonicalKey, _>(..canonical).next_back().map(|(key, _)| key);
        let next = self.base.range::<CanonicalKey, _>((Bound::Excluded(canonical), Bound::Unbounded)).next();
        let before = self.removed.range::<CanonicalKey, _>(..canonical).next_back();
        let first = before.filter(|(_, last)| Some(*last) == previous).map_or(canonical, |(first, _)| first).clone();
        let last = next.and_then(|(next, _)| self.removed.remove(next)).unwrap_or_else(|| canonical.clone());
        self.removed.insert(first, last);
    }
}

fn pair_size(canonical: &CanonicalKey, slot: &Slot) -> usize {
    slot.stored.pair_bytes(canonical).saturating_add(STORED_OVERHEAD_BYTES)
}

/// Returns the previous slot.
pub(super) fn fill(entry: Entry<'_, CanonicalKey, Slot>, slot: Slot) -> Option<Slot> {
    match entry {
        Entry::Occupied(mut entry) => Some(entry.insert(slot)),
        Entry::Vacant(entry) => {
            entry.insert(slot);
            None
        }
    }
}

/// The changes are merged after an eighth of the writes that caused them.
const MERGED_PER_WRITE: usize = 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_core::LogIndex;

    use super::*;
    use crate::machine::stored::StoredValue;
    use crate::store::RecordMeta;

    /// Short and long keys.
    fn key(number: u8) -> CanonicalKey {
        vec![number; usize::from(number % 2) * 30 + 1][..].into()
    }

    fn written_at(last_change: u64) -> Slot {
        Slot {
            stored: StoredValue::new(
                None,
                b"",
                LogIndex(0),
                RecordMeta {
                    create_revision: 2,
                    mod_revision: 2,
                    version: 1,
                    lifetime: crate::store::Lifetime::Permanent,
                },
            )
            .into(),
            last_change,
        }
    }

    fn from(map: &PairMap, start: u8) -> Vec<(u8, u64)> {
        map.range(Bound::Included(&key(start))).map(|(canonical, stored)| (canonical[0], stored.last_change)).collect()
    }

    #[test]
    fn s13_a_view_shares_the_pairs_and_later_writes_merge_the_changes_in_steps() {
        let mut map = PairMap::default();
        map.insert(key(0), written_at(1));
        let (view, _clone) = (map.freeze(), map.clone());
        (1..=20).for_each(|number| _ = map.insert(key(number), written_at(2)));
        assert!(Arc::ptr_eq(&map.base, &view.base));
        drop(view);
        let left = [(); 3].map(|()| {
            map.remove(&key(99));
            map.changes.len()
        });
        assert_eq!((left, map.base.len()), ([12, 4, 0], 21));
    }

    #[test]
    fn s13_writes_go_to_the_base_while_a_clone_exists() {
        let initial = PairMap::default();
        let mut map = initial.clone();
        map.insert(key(0), written_at(1));
        assert_eq!((initial.base.len(), map.base.len(), map.changes.len()), (0, 1, 0));
    }

    #[test]
    fn p6_removed_neighbours_are_one_run_that_is_merged_without_a_write() {
        let mut map = PairMap::default();
        (0..=200).for_each(|number| _ = map.insert(key(number), written_at(1)));
        let view = map.freeze();
        (1..200).step_by(2).chain((2..200).step_by(2)).for_each(|number| _ = map.remove(&key(number)));
        map.insert(key(50), written_at(2));
        let expected = [(0, 1), (50, 2), (200, 1)];
        assert_eq!((map.removed.len(), from(&map, 0), view.iter().count()), (1, expected.into(), 201));
        drop(view);
        for left in [101, 3] {
            map.merge(100);
            assert_eq!((map.base.len(), from(&map, 0)), (left, expected.into()));
        }
    }

    proptest! {
        #[test]
        fn the_map_and_its_views_behave_like_plain_maps(
            steps in proptest::collection::vec((0..32_u8, 0..40_u8), 0..200)
        ) {
            let (mut map, mut plain) = (PairMap::default(), BTreeMap::new());
            let mut views = Vec::new();
            for (index, (action, number)) in (0..).zip(steps) {
                match action {
                    0 => views.push((map.freeze(), plain.clone())),
                    1 => views.clear(),
                    2 => map.merge(number.into()),
                    3..10 => prop_assert_eq!(map.remove(&key(number)).map(|old| old.last_change), plain.remove(&number)),
                    _ => {
                        let before = map.insert(key(number), written_at(index));
                        prop_assert_eq!(before.map(|old| old.last_change), plain.insert(number, index));
                    }
                }
                for (map, plain) in views.iter().map(|(map, plain)| (map, plain)).chain([(&map, &plain)]) {
                    prop_assert_eq!(map.len(), plain.len());
                    prop_assert_eq!(map.get(&key(number)).map(|stored| &stored.last_change), plain.get(&number));
                    prop_assert!(from(map, number).into_iter().eq(plain.clone().split_off(&number)));
                }
            }
        }
    }
}
