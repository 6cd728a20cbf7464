//! An interval tree: finds the ranges that contain a key, in logarithmic time per range found. The dispatcher
//! (`watch.rs`) uses it to find the watches that a change concerns.
//!
//! It is an AVL tree, ordered by the starts of the ranges. Each node also has the greatest end in its subtree, so a
//! search skips the subtrees that end before its key (Cormen et al., *Introduction to Algorithms*, "Interval trees").

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::mem::take;

use crate::command::{CanonicalKey, KeyRange};

/// A set of ids, each with a range.
#[derive(Debug)]
pub(super) struct RangeIndex<I>(Option<Box<Node<I>>>);

/// One range, with all ids that have it.
#[derive(Debug)]
struct Node<I> {
    keys: KeyRange,
    ids: Ids<I>,
    /// Invariant: the heights of the two subtrees differ by at most one.
    left: RangeIndex<I>,
    right: RangeIndex<I>,
    /// The height of this subtree; 1 for a leaf.
    height: i16,
    /// The greatest end in this subtree. `None` if a range has no end.
    end_max: Option<CanonicalKey>,
}

/// A set that is never empty. Most ranges have one id, which needs no allocation here.
#[derive(Debug)]
struct Ids<I> {
    smallest: I,
    others: BTreeSet<I>,
}

impl<I: Copy + Ord> RangeIndex<I> {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Appends the ids whose ranges contain the key.
    pub(super) fn find(&self, key: &[u8], found: &mut Vec<I>) {
        let Some(node) = &self.0 else { return };
        let all_end_before_key = node.end_max.as_ref().is_some_and(|end| end.as_raw() <= key);
        if all_end_before_key {
            return;
        }

        node.left.find(key, found);
        // If this range starts after the key, so do all ranges on its right.
        if node.keys.start.as_raw() <= key {
            if node.keys.ends_after(key) {
                found.push(node.ids.smallest);
                found.extend(&node.ids.others);
            }
            node.right.find(key, found);
        }
    }

    pub(super) fn insert(&mut self, keys: &KeyRange, id: I) {
        // A new leaf gets its `end_max` from `rebalance`.
        let leaf = || Node {
            keys: keys.clone(),
            ids: Ids { smallest: id, others: BTreeSet::new() },
            left: Self(None),
            right: Self(None),
            height: 1,
            end_max: None,
        };
        let node = self.0.get_or_insert_with(|| leaf().into());
        match keys.cmp(&node.keys) {
            Ordering::Less => node.left.insert(keys, id),
            Ordering::Greater => node.right.insert(keys, id),
            Ordering::Equal => node.ids.insert(id),
        }
        self.rebalance();
    }

    pub(super) fn remove(&mut self, keys: &KeyRange, id: I) {
        let Some(node) = &mut self.0 else { return };
        match keys.cmp(&node.keys) {
            Ordering::Less => node.left.remove(keys, id),
            Ordering::Greater => node.right.remove(keys, id),
            Ordering::Equal if id != node.ids.smallest => _ = node.ids.others.remove(&id),
            Ordering::Equal if let Some(next) = node.ids.others.pop_first() => node.ids.smallest = next,
            // This is the last id of its range. The next greater range takes over the node, which keeps the order. If
            // the right subtree has none, the left one replaces the node.
            Ordering::Equal => match node.right.pop_first() {
                Some(successor) => (node.keys, node.ids) = successor,
                None => *self = take(&mut node.left),
            },
        }
        self.rebalance();
    }

    /// Removes the smallest range, and returns it with its ids.
    fn pop_first(&mut self) -> Option<(KeyRange, Ids<I>)> {
        if let Some(first) = self.0.as_mut()?.left.pop_first() {
            self.rebalance();
            return Some(first);
        }

        // There is no left subtree, so the root is the smallest range.
        let Node { keys, ids, right, .. } = *self.0.take()?;
        *self = right;
        Some((keys, ids))
    }

    /// Restores the invariants of the root after a change below it.
    fn rebalance(&mut self) {
        let balance = self.balance();
        let Some(node) = &mut self.0 else { return };
        if balance > 1 {
            // One rotation would only move a higher inner grandchild to the other side. So it is rotated outwards
            // first. The other branch is the mirror image.
            if node.right.balance() < 0 {
                node.right.rotate_right();
            }
            self.rotate_left();
        } else if balance < -1 {
            if node.left.balance() > 0 {
                node.left.rotate_left();
            }
            self.rotate_right();
        } else {
            node.update();
        }
    }

    fn rotate_left(&mut self) {
        self.rotate(|node| &mut node.right, |node| &mut node.left);
    }

    fn rotate_right(&mut self) {
        self.rotate(|node| &mut node.left, |node| &mut node.right);
    }

    /// Rotates this subtree: the child on the `rising` side becomes the root, and gets the old root on its `other`
    /// side.
    fn rotate(&mut self, rising: fn(&mut Node<I>) -> &mut Self, other: fn(&mut Node<I>) -> &mut Self) {
        let Some(root) = &mut self.0 else { return };
        let Some(mut child) = rising(root).0.take() else { return };
        *rising(root) = take(other(&mut child));
        root.update();
        *other(&mut child) = take(self);
        child.update();
        self.0 = Some(child);
    }

    /// Returns the height of the right subtree minus that of the left one.
    fn balance(&self) -> i16 {
        self.0.as_ref().map_or(0, |node| node.right.height() - node.left.height())
    }

    fn height(&self) -> i16 {
        self.0.as_ref().map_or(0, |node| node.height)
    }
}

impl<I> Default for RangeIndex<I> {
    fn default() -> Self {
        Self(None)
    }
}

impl<I: Copy + Ord> Node<I> {
    /// Computes `height` and `end_max` again, from the children.
    fn update(&mut self) {
        self.height = self.left.height().max(self.right.height()) + 1;
        let ends = self.left.0.iter().chain(&self.right.0).map(|child| &child.end_max).chain([&self.keys.end]);

        // `None` means no end, so it must be the greatest, although `Option` orders it first.
        self.end_max = ends.max_by_key(|end| (end.is_none(), *end)).cloned().flatten();
    }
}

impl<I: Copy + Ord> Ids<I> {
    fn insert(&mut self, id: I) {
        if id != self.smallest {
            self.others.insert(id.max(self.smallest));
            self.smallest = id.min(self.smallest);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is_balanced(index: &RangeIndex<u8>) -> bool {
        index.balance().abs() <= 1 && index.0.iter().all(|node| is_balanced(&node.left) && is_balanced(&node.right))
    }

    proptest! {
        #[test]
        fn p9_the_index_stays_balanced_and_finds_the_same_ranges_as_a_scan(
            steps in prop::collection::vec((0_u8..12, prop::option::of(0_u8..4), 0_u8..4, 0_u8..16), 0..200),
        ) {
            let mut index = RangeIndex::default();
            let mut all = BTreeSet::new();
            for (start, length, id, key) in steps {
                let keys = KeyRange { start: vec![start].into(), end: length.map(|length| vec![start + length].into()) };
                if all.remove(&(keys.clone(), id)) {
                    index.remove(&keys, id);
                } else {
                    index.insert(&keys, id);
                    all.insert((keys, id));
                }
                let mut found = Vec::new();
                index.find(CanonicalKey::from(&[key]).as_raw(), &mut found);
                let expected = all.iter().filter(|(keys, _)| keys.contains(&[key])).map(|(_, id)| *id);
                prop_assert_eq!(found, Vec::from_iter(expected));
                prop_assert!(is_balanced(&index));
            }
        }
    }
}
