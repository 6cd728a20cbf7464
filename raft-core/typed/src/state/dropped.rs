//! Searches a decoded state for data that its type has dropped, in the way that `receive.rs` describes for a command.
//!
//! Each test decodes the whole state, so only a few of its leaves can be tested. But a field with an `alias` looks lost
//! in each of a million records, and must not hide a field that really is. The search therefore counts all leaves, and
//! begins with those whose values are missing from the whole state.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::value::hash::reply_hash;
use crate::value::leaves::{Leaf, for_each_leaf};
use crate::value::send::Original;
use crate::value::{Result, ValueError, encoder};

/// Fails if the type has ignored a part of `stored` while it decoded those bytes to `state`.
pub(super) fn check_nothing_is_dropped<T: Serialize + DeserializeOwned>(state: &T, stored: &[u8]) -> Result {
    let mut encoded = Vec::with_capacity(stored.len());
    let types = encoder::append(state, &mut encoded)?;
    if encoded == stored {
        return Ok(());
    }

    let original = Original { value: state, encoded: &encoded, types };
    let difference = Difference::between(stored, &encoded)?;
    let attempts = (TRIED_BYTES_MAX / stored.len()).clamp(ATTEMPTS_MIN, ATTEMPTS_MAX);
    let suspects = difference.suspects(stored, attempts)?;
    let is_dropped = |leaf: &Leaf<'_>| leaf.is_ignored(&original, stored, difference.paths.contains(&leaf.path));
    if suspects.values().any(is_dropped) { Err(ValueError::Ignored) } else { Ok(()) }
}

/// Compares the leaves of a stored state with those of its new encoding. It holds values as hashes.
#[derive(Default)]
struct Difference {
    /// For each path and value, how many more leaves the stored state has. Zeros are omitted.
    by_path: BTreeMap<(u64, u64), i64>,
    /// The same for each value, wherever it occurs.
    by_value: BTreeMap<u64, i64>,
    /// The paths that the new encoding has.
    paths: BTreeSet<u64>,
}

/// How the new encoding lacks a leaf, beginning with the strongest sign of dropped data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// Both its path and its value are missing.
    Removed,
    /// Its path has another value, as after a change of its type.
    Replaced,
    /// Its value occurs at another path, as with an `alias`.
    Moved,
}

/// The order of the tests: by the kind of loss, the number of earlier suspects with the same key, and that key. So each
/// field is tested once before any is tested again.
type Priority = (Loss, usize, u64);

impl Difference {
    fn between(stored: &[u8], encoded: &[u8]) -> Result<Self> {
        let mut difference = Self::default();
        for_each_leaf(encoded, &mut |leaf| {
            difference.paths.insert(leaf.path);
            difference.count(&leaf, -1);
        })?;
        for_each_leaf(stored, &mut |leaf| difference.count(&leaf, 1))?;
        for ((_, value), surplus) in &difference.by_path {
            *difference.by_value.entry(*value).or_default() += surplus;
        }
        Ok(difference)
    }

    fn count(&mut self, leaf: &Leaf<'_>, change: i64) {
        let id = (leaf.path, reply_hash(leaf.value));
        let surplus = self.by_path.entry(id).or_default();
        *surplus += change;
        if *surplus == 0 {
            self.by_path.remove(&id);
        }
    }

    /// Returns up to `limit` leaves of `stored` that the type is most likely to have dropped.
    fn suspects<'a>(&self, stored: &'a [u8], limit: usize) -> Result<BTreeMap<Priority, Leaf<'a>>> {
        let mut suspects = BTreeMap::new();
        let mut seen = BTreeMap::<_, usize>::new();
        for_each_leaf(stored, &mut |leaf| {
            let value = reply_hash(leaf.value);
            let Some(loss) = self.loss(leaf.path, value) else { return };
            // The many occurrences of a renamed variant must not hide an unknown one in the same field.
            let key = if loss == Loss::Replaced { leaf.key ^ value } else { leaf.key };
            let earlier = seen.entry((loss, key)).or_default();
            if *earlier < ATTEMPTS_PER_KEY {
                suspects.insert((loss, *earlier, key), leaf);
                *earlier += 1;
            }
            if suspects.len() > limit {
                suspects.pop_last();
            }
        })?;
        Ok(suspects)
    }

    /// Returns `None` if the new encoding has this value at this path as often as the stored state.
    fn loss(&self, path: u64, value: u64) -> Option<Loss> {
        let has_surplus = |surplus: Option<&i64>| surplus.is_some_and(|surplus| *surplus > 0);
        if !has_surplus(self.by_path.get(&(path, value))) {
            None
        } else if !has_surplus(self.by_value.get(&value)) {
            Some(Loss::Moved)
        } else if self.paths.contains(&path) {
            Some(Loss::Replaced)
        } else {
            Some(Loss::Removed)
        }
    }
}

/// The most leaves with the same key that are tested. One variant of an enum may read a field that another one drops.
const ATTEMPTS_PER_KEY: usize = 16;

/// The most bytes that the tests decode together, which takes a few seconds.
const TRIED_BYTES_MAX: usize = 256 << 20;

/// Even the largest state gets this number of tests.
const ATTEMPTS_MIN: usize = 8;

/// Limits the delay for an initial state, which is searched whenever its entry is read.
const ATTEMPTS_MAX: usize = 256;
