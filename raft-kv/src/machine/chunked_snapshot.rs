//! Writes a snapshot in chunks while the state changes: copy-on-write for the store.
//!
//! ```text
//!   keys    a b c d │ e f g h      the pairs are written in the order of their keys, from the store itself
//!           written ┘   │   └ changed since the snapshot began: the old value was saved, and is written instead
//!                       └ inserted since then: saved as absent, and skipped
//! ```
//!
//! Everything that is written is also hashed. If the [digest](ChunkedSnapshot::digest) differs from that of the state
//! when the snapshot began, the memory is damaged.
//!
//! Invariant: `saved` has the original value of each key after `last_key` that was changed, inserted or removed since
//! the snapshot began.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use raft_core::Digest;
use raft_core::session::{Session, SessionSum};

use super::canonical_key::CanonicalKey;
use super::pair_sum::PairSum;
use super::snapshot::{StateHeader, encode_pair};
use super::store::StoredValue;

#[derive(Clone, Debug)]
pub(super) struct ChunkedSnapshot {
    header: StateHeader,
    sessions: VecDeque<(u64, Arc<Session>)>,
    /// The number of unwritten pairs. Once it is 0, all further keys are new.
    pairs_left: u64,
    session_sum: SessionSum,
    pair_sum: PairSum,
    /// The last key that was written or skipped.
    last_key: Option<CanonicalKey>,
    /// `None` if the key did not exist.
    saved: BTreeMap<CanonicalKey, Option<StoredValue>>,
}

impl ChunkedSnapshot {
    pub(super) fn new(header: StateHeader, sessions: impl Iterator<Item = (u64, Arc<Session>)>) -> Self {
        Self {
            pairs_left: header.pairs,
            header,
            sessions: sessions.collect(),
            session_sum: SessionSum::default(),
            pair_sum: PairSum::default(),
            last_key: None,
            saved: BTreeMap::new(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.sessions.is_empty() && self.pairs_left == 0
    }

    pub(super) fn digest(&self) -> Digest {
        self.header.digest(&self.session_sum, &self.pair_sum)
    }

    /// Must be called before the value of this key changes.
    pub(super) fn save(&mut self, canonical: &[u8], pairs: &BTreeMap<CanonicalKey, StoredValue>) {
        let canonical = CanonicalKey::from(canonical);
        if self.last_key.as_ref().is_none_or(|last| canonical > *last)
            && let Entry::Vacant(entry) = self.saved.entry(canonical)
        {
            let stored = pairs.get(entry.key()).cloned();
            entry.insert(stored);
        }
    }

    #[cfg(test)]
    pub(super) fn saved_keys(&self) -> usize {
        self.saved.len()
    }

    /// Writes until `out` has `bytes`. A skipped key counts as `SKIP_COST` bytes, because skipping takes time too.
    pub(super) fn write(&mut self, pairs: &BTreeMap<CanonicalKey, StoredValue>, bytes: usize, out: &mut Vec<u8>) {
        const SKIP_COST: usize = 64;
        while out.len() < bytes
            && let Some((id, session)) = self.sessions.pop_front()
        {
            self.session_sum.add(id, &session);
            session.encode_into(id, out);
        }
        let start = self.last_key.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut current = pairs.range::<CanonicalKey, _>((start, Bound::Unbounded)).peekable();
        let (mut last_key, mut skipped) = (None, 0_usize);
        while out.len().saturating_add(skipped.saturating_mul(SKIP_COST)) < bytes && self.pairs_left > 0 {
            // Merges the saved and the current pairs in the order of their keys. A saved pair replaces the current one.
            let next_current = current.peek().map(|(canonical, _)| *canonical);
            let (canonical, stored) = match self.saved.first_entry() {
                Some(saved) if next_current.is_none_or(|next| saved.key() <= next) => {
                    let (canonical, stored) = saved.remove_entry();
                    current.next_if(|(current, _)| **current == canonical);
                    (Cow::Owned(canonical), stored.map(Cow::Owned))
                }
                _ => match current.next() {
                    Some((canonical, stored)) => (Cow::Borrowed(canonical), Some(Cow::Borrowed(stored))),
                    None => {
                        self.pairs_left = 0;
                        break;
                    }
                },
            };
            match stored {
                Some(stored) => {
                    self.pairs_left = self.pairs_left.saturating_sub(1);
                    self.pair_sum.add_again(&canonical, &stored);
                    encode_pair(&canonical, &stored, out);
                }
                None => skipped = skipped.saturating_add(1),
            }
            last_key = Some(canonical);
        }
        self.last_key = last_key.map(Cow::into_owned).or(self.last_key.take());
    }
}
