//! An ordered map that can be frozen without copying its pairs, so that another thread can write a snapshot.
//!
//! ```text
//!   changes       b'    (d removed)   x      written while a frozen view shares the base
//!   base       a  b  c  d  e                 the view reads this
//! ```
//!
//! Once the view is dropped, writes go to the base again. Each of them also moves a few changes there, so no single
//! command pays for all of them.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Bound;
use std::sync::Arc;

use super::canonical_key::CanonicalKey;
use super::store::StoredValue;

#[derive(Debug, Default)]
pub(super) struct PairMap {
    base: Arc<Base>,
    /// Takes precedence over `base`. `None` stands for a removed key.
    changes: Changes,
    len: usize,
}

type Base = BTreeMap<CanonicalKey, StoredValue>;

type Changes = BTreeMap<CanonicalKey, Option<StoredValue>>;

/// The place where a key is written.
enum Place<'a> {
    Base(&'a mut Base),
    Change(&'a mut Option<StoredValue>),
}

/// Copies the pairs. A clone may live long, as the initial state of a server does, and the changes would grow meanwhile.
impl Clone for PairMap {
    fn clone(&self) -> Self {
        Self { base: Arc::new(Base::clone(&self.base)), ..self.freeze() }
    }
}

impl PairMap {
    /// Returns a view that shares the base.
    pub(super) fn freeze(&self) -> Self {
        Self { base: self.base.clone(), changes: self.changes.clone(), len: self.len }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        // Short keys are compared faster as `CanonicalKey` than as slices.
        match CanonicalKey::short(canonical) {
            Some(short) => self.changes.get(&short).map_or_else(|| self.base.get(&short), Option::as_ref),
            None => self.changes.get(canonical).map_or_else(|| self.base.get(canonical), Option::as_ref),
        }
    }

    pub(super) fn get_mut(&mut self, canonical: &CanonicalKey) -> Option<&mut StoredValue> {
        match place(&mut self.base, &mut self.changes, canonical) {
            Place::Base(base) => base.get_mut(canonical),
            Place::Change(change) => change.as_mut(),
        }
    }

    /// Returns the value, and whether it is new.
    pub(super) fn get_or_insert_with(
        &mut self,
        canonical: CanonicalKey,
        create: impl FnOnce() -> StoredValue,
    ) -> (&mut StoredValue, bool) {
        let mut is_new = false;
        let create = || {
            is_new = true;
            create()
        };
        let stored = match place(&mut self.base, &mut self.changes, &canonical) {
            Place::Base(base) => base.entry(canonical).or_insert_with(create),
            Place::Change(change) => change.get_or_insert_with(create),
        };
        self.len = self.len.saturating_add(is_new.into());
        (stored, is_new)
    }

    pub(super) fn remove(&mut self, canonical: &CanonicalKey) -> Option<StoredValue> {
        let removed = match place(&mut self.base, &mut self.changes, canonical) {
            Place::Base(base) => base.remove(canonical),
            Place::Change(change) => change.take(),
        };
        self.len = self.len.saturating_sub(removed.is_some().into());
        removed
    }

    /// The pairs from `start` on, in the order of their keys.
    pub(super) fn range(&self, start: Bound<&[u8]>) -> impl Iterator<Item = (&CanonicalKey, &StoredValue)> + use<'_> {
        let mut base = self.base.range::<[u8], _>((start, Bound::Unbounded)).peekable();
        let mut changes = self.changes.range::<[u8], _>((start, Bound::Unbounded)).peekable();
        iter::from_fn(move || {
            while let Some((changed, change)) =
                changes.next_if(|(changed, _)| base.peek().is_none_or(|(next, _)| changed <= next))
            {
                base.next_if(|(next, _)| *next == changed);
                if let Some(stored) = change {
                    return Some((changed, stored));
                }
            }
            base.next()
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&CanonicalKey, &StoredValue)> {
        self.range(Bound::Unbounded)
    }
}

/// Returns a place that has the current value of this key.
fn place<'a>(base: &'a mut Arc<Base>, changes: &'a mut Changes, canonical: &CanonicalKey) -> Place<'a> {
    if Arc::strong_count(base) > 1 {
        return Place::Change(changes.entry(canonical.clone()).or_insert_with(|| base.get(canonical).cloned()));
    }
    // Nobody else has the base, so this does not copy it.
    let base = Arc::make_mut(base);
    if !changes.is_empty() {
        let own = changes.remove_entry(canonical);
        for (canonical, change) in own.into_iter().chain(iter::from_fn(|| changes.pop_first()).take(MERGED_PER_WRITE)) {
            match change {
                Some(stored) => base.insert(canonical, stored),
                None => base.remove(&canonical),
            };
        }
    }
    Place::Base(base)
}

/// The changes are merged after an eighth of the writes that caused them.
const MERGED_PER_WRITE: usize = 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_core::LogIndex;

    use super::*;

    /// Short and long keys.
    fn key(number: u8) -> CanonicalKey {
        vec![number; usize::from(number % 2) * 30 + 1][..].into()
    }

    fn written_at(index: u64) -> StoredValue {
        StoredValue::new(None, b"", LogIndex(index))
    }

    fn from(map: &PairMap, start: u8) -> Vec<(u8, u64)> {
        map.range(Bound::Included(&key(start))).map(|(canonical, stored)| (canonical[0], stored.written.0)).collect()
    }

    #[test]
    fn s13_a_view_shares_the_pairs_and_later_writes_merge_the_changes_in_steps() {
        let mut map = PairMap::default();
        map.get_or_insert_with(key(0), || written_at(1));
        let (view, _clone) = (map.freeze(), map.clone());
        (1..=20).for_each(|number| _ = map.get_or_insert_with(key(number), || written_at(2)));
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
        map.get_or_insert_with(key(0), || written_at(1));
        assert_eq!((initial.base.len(), map.base.len(), map.changes.len()), (0, 1, 0));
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
                    2..10 => prop_assert_eq!(map.remove(&key(number)).map(|old| old.written.0), plain.remove(&number)),
                    10..16 => {
                        map.get_mut(&key(number)).into_iter().for_each(|stored| *stored = written_at(index));
                        plain.entry(number).and_modify(|written| *written = index);
                    }
                    _ => {
                        let (_, is_new) = map.get_or_insert_with(key(number), || written_at(index));
                        prop_assert_eq!(is_new, *plain.entry(number).or_insert(index) == index);
                    }
                }
                for (map, plain) in views.iter().map(|(map, plain)| (map, plain)).chain([(&map, &plain)]) {
                    prop_assert_eq!(map.len(), plain.len());
                    prop_assert_eq!(map.get(&key(number)).map(|stored| &stored.written.0), plain.get(&number));
                    prop_assert!(from(map, number).into_iter().eq(plain.clone().split_off(&number)));
                }
            }
        }
    }
}
