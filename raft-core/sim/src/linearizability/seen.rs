//! The cache of the linearizability search, which keeps it from exploring a configuration twice. A *configuration* is a
//! set of placed operations, together with the state of the model after them.

use std::collections::HashMap;
use std::hash::Hash;

use smallvec::SmallVec;

pub(super) struct BitSet {
    words: Vec<u64>,
}

/// Most ranges fit into one word and need no allocation.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct BitRange(SmallVec<u64, 1>);

#[derive(PartialEq, Eq, Hash)]
pub(super) struct SearchConfiguration<S> {
    /// All operations before this index are placed.
    pub(super) floor: usize,
    pub(super) above: BitRange,
    pub(super) state: S,
}

/// The sets of pending operations that led to each configuration.
///
/// Invariant: no set of a configuration contains another set of the same configuration.
pub(super) struct VisitedConfigurations<S> {
    entered: HashMap<SearchConfiguration<S>, SmallVec<BitRange, 1>>,
}

impl BitSet {
    pub(super) fn new(end: usize) -> Self {
        Self { words: vec![0; end.div_ceil(WORD)] }
    }

    pub(super) fn insert(&mut self, number: usize) {
        if let Some(word) = self.words.get_mut(number / WORD) {
            *word |= 1 << (number % WORD);
        }
    }

    pub(super) fn remove(&mut self, number: usize) {
        if let Some(word) = self.words.get_mut(number / WORD) {
            *word &= !(1 << (number % WORD));
        }
    }

    pub(super) fn contains(&self, number: usize) -> bool {
        self.word(number / WORD) & 1 << (number % WORD) != 0
    }

    pub(super) fn range(&self, from: usize, to: usize) -> BitRange {
        BitRange((from..to).step_by(WORD).map(|at| self.word_from(at)).collect())
    }

    fn word_from(&self, from: usize) -> u64 {
        let at = from / WORD;
        let shift = from % WORD;
        let low = self.word(at) >> shift;
        if shift == 0 { low } else { low | self.word(at + 1) << (WORD - shift) }
    }

    fn word(&self, at: usize) -> u64 {
        self.words.get(at).copied().unwrap_or(0)
    }
}

impl BitRange {
    /// Both ranges must have the same bounds.
    fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(mine, others)| mine & !others == 0)
    }
}

impl<S: Eq + Hash> VisitedConfigurations<S> {
    pub(super) fn new() -> Self {
        Self { entered: HashMap::new() }
    }

    /// Returns `false` if it was already entered with the same or fewer pending operations.
    pub(super) fn enter(&mut self, placed: SearchConfiguration<S>, used: BitRange) -> bool {
        let sets = self.entered.entry(placed).or_default();
        if sets.iter().any(|set| set.is_subset(&used)) {
            return false;
        }
        sets.retain(|set| !used.is_subset(set));
        sets.push(used);
        true
    }
}

const WORD: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_the_members_of_the_set() {
        let mut bits = BitSet::new(300);
        let members = [0, 1, 63, 64, 100, 127, 128, 190, 255, 299];
        members.iter().for_each(|member| bits.insert(*member));
        bits.insert(77);
        bits.remove(77);
        assert!((0..300).all(|number| bits.contains(number) == members.contains(&number)));
        for from in 0..300 {
            let range = bits.range(from, 300);
            let has = |at: usize| range.0[at / 64] >> (at % 64) & 1 == 1;
            assert!((from..300).all(|number| has(number - from) == members.contains(&number)), "from {from}");
        }
    }

    #[test]
    fn a_configuration_is_entered_again_only_with_other_pending_operations() {
        let used = |members: &[usize]| {
            let mut bits = BitSet::new(100);
            members.iter().for_each(|member| bits.insert(*member));
            bits.range(0, 100)
        };
        let mut seen = VisitedConfigurations::new();
        let mut enter = |state, members: &[usize]| {
            let placed = SearchConfiguration { floor: 3, above: BitSet::new(10).range(3, 10), state };
            seen.enter(placed, used(members))
        };
        assert!(enter('a', &[1, 70]));
        assert!(!enter('a', &[1, 70]));
        assert!(!enter('a', &[1, 2, 70]));
        assert!(enter('a', &[2, 70]));
        assert!(enter('b', &[1, 2, 70]));
        assert!(enter('a', &[70]), "fewer operations");
        assert!(!enter('a', &[2, 70]));
        assert!(enter('a', &[]));
        assert!(!enter('a', &[99]));
    }
}
