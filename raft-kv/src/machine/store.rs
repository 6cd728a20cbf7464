//! An ordered map from canonical keys to values, and the operations on it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::LogIndex;

use super::ValueEquality;
use super::canonical_key::CanonicalKey;
use super::pair_map::PairMap;
use super::pair_sum::PairSum;
use crate::command::{
    Key, Operation, OperationOutcome, PAIR_LENGTHS_BYTES, Pair, Query, QueryReply, SCAN_BYTES_MAX, SCAN_PAIRS_MAX,
    SingleOperation, SingleQuery, SingleReply, Value,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) pairs: PairMap,
    /// Invariant: the sum of all `pairs`.
    pub(super) sum: PairSum,
    /// Invariant: the length of all canonical keys, literals and values.
    bytes: usize,
}

/// The inputs of an operation besides the store.
pub(super) struct ApplyContext {
    pub(super) at: LogIndex,
    pub(super) sessions: u64,
    pub(super) values_equal: ValueEquality,
}

#[derive(Clone, Debug, Default)]
pub(super) struct StoredValue {
    /// The literal, if any, followed by the value: one allocation for both.
    bytes: StoredBytes,
    literal_bytes: Option<u32>,
    pub(super) written: LogIndex,
    /// The hash in the store's sum, so that removing the pair needs no hashing. 0 until it is in the store.
    pub(super) hash: u128,
}

/// Long values are shared, so that a small command cannot cause a long copy for an undo or for a snapshot (fault P6).
#[derive(Clone, Debug)]
enum StoredBytes {
    Short(Box<[u8]>),
    /// A `Vec` keeps the pointer thin, so that both variants fit into two words.
    Long(Arc<Vec<u8>>),
}

impl Default for StoredBytes {
    fn default() -> Self {
        Self::Short(Box::default())
    }
}

impl From<Vec<u8>> for StoredBytes {
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.len() <= SHORT_BYTES_MAX { Self::Short(bytes.into()) } else { Self::Long(bytes.into()) }
    }
}

impl StoredValue {
    /// The codec limits the length of a literal, so it fits in a `u32`.
    pub(super) fn new(literal: Option<&[u8]>, value: &[u8], written: LogIndex) -> Self {
        let bytes = [literal.unwrap_or_default(), value].concat().into();
        let literal_bytes = literal.map(|literal| u32::try_from(literal.len()).unwrap_or(u32::MAX));
        Self { bytes, literal_bytes, written, hash: 0 }
    }

    pub(super) fn literal(&self) -> Option<&[u8]> {
        self.literal_bytes.map(|_| self.parts().0)
    }

    pub(super) fn value(&self) -> &[u8] {
        self.parts().1
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match &self.bytes {
            StoredBytes::Short(bytes) => bytes,
            StoredBytes::Long(bytes) => bytes,
        }
    }

    pub(super) fn checksum(&self) -> u64 {
        u64::try_from(self.hash >> 64).unwrap_or_default()
    }

    pub(super) fn set_value(&mut self, value: &[u8]) {
        let literal_bytes = self.parts().0.len();
        let unshared = match &mut self.bytes {
            StoredBytes::Short(bytes) => Some(&mut bytes[..]),
            StoredBytes::Long(bytes) => Arc::get_mut(bytes).map(Vec::as_mut_slice),
        };
        match unshared.and_then(|bytes| bytes.get_mut(literal_bytes..)) {
            Some(before) if before.len() == value.len() => before.copy_from_slice(value),
            _ => self.bytes = [self.parts().0, value].concat().into(),
        }
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        let literal_bytes = self.literal_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        self.bytes().split_at_checked(literal_bytes).unwrap_or_default()
    }
}

impl Store {
    /// An estimate of the memory, which is also more than the pairs need in a snapshot.
    pub(super) fn size(&self) -> usize {
        self.bytes.saturating_add(self.pairs.len().saturating_mul(PAIR_OVERHEAD_BYTES))
    }

    pub(super) fn apply(&mut self, operation: Operation<&[u8]>, context: &ApplyContext) -> OperationOutcome {
        self.apply_single(operation, context).unwrap_or_else(|operations| self.apply_transaction(operations, context))
    }

    /// Returns the list of a transaction as the error, for the caller to apply.
    fn apply_single<List, Outcomes>(
        &mut self,
        operation: Operation<&[u8], List>,
        context: &ApplyContext,
    ) -> Result<OperationOutcome<Outcomes>, List> {
        let at = context.at;
        Ok(match operation {
            Operation::Put { key, value } => {
                self.put(key, value.0, at);
                OperationOutcome::Success
            }
            Operation::Delete { key } => OperationOutcome::Deleted { existed: self.remove(key.canonical) },
            Operation::CompareAndSwap { key, expected, new } => match self.get(key.canonical) {
                Some(stored) if (context.values_equal)(stored.value(), expected.0) => {
                    self.put(key, new.0, at);
                    OperationOutcome::Swapped
                }
                Some(stored) => {
                    raft_core::mark!(SwapRefused);
                    OperationOutcome::NotSwapped { actual: Some(owned_value(stored)) }
                }
                None => OperationOutcome::NotSwapped { actual: None },
            },
            Operation::Transaction { operations } => return Err(operations),
            Operation::Add { key, amount } => {
                let stored = self.get(key.canonical);
                let Some((sum, value)) = Value::plus(stored.map(StoredValue::value), amount) else {
                    return Ok(OperationOutcome::NotAdded);
                };
                self.put(key, &value.0, at);
                OperationOutcome::Added { sum }
            }
            Operation::Read { query, expected } => {
                let Ok(reply) = self.answer(*query, context.sessions);
                OperationOutcome::Read { is_expected: expected.is_none_or(|expected| reply == *expected), reply }
            }
            Operation::PutIf { key, value, exists } => {
                let stored = exists == self.get(key.canonical).is_some();
                if stored {
                    self.put(key, value.0, at);
                }
                OperationOutcome::PutIf { stored }
            }
        })
    }

    fn apply_transaction(
        &mut self,
        operations: Vec<SingleOperation<&[u8]>>,
        context: &ApplyContext,
    ) -> OperationOutcome {
        let mut outcomes = Vec::with_capacity(operations.len());
        let mut read_bytes = 0_usize;
        // Only the operations before the last condition may have to be undone.
        let last = operations.iter().rposition(SingleOperation::is_condition).unwrap_or(0);
        // One copy per key, not per operation: a short transaction can write a key with a large value many times.
        let mut originals: BTreeMap<&[u8], Option<StoredValue>> = BTreeMap::new();
        for (index, operation) in operations.into_iter().enumerate() {
            if let Some(Key { canonical, .. }) = operation.key().filter(|_| index < last) {
                originals.entry(canonical).or_insert_with(|| self.get(canonical).cloned());
            }
            let Ok(mut outcome) = match &operation {
                Operation::Read { query, expected } if self.is_too_large(query, expected.as_deref(), read_bytes) => {
                    Ok(OperationOutcome::Read { reply: TOO_LARGE, is_expected: expected.is_none() })
                }
                _ => self.apply_single(operation, context),
            };
            if let OperationOutcome::Read { reply, .. } = &mut outcome {
                let bytes = read_bytes.saturating_add(SingleReply::bytes(reply));
                if read_bytes > 0 && bytes > SCAN_BYTES_MAX {
                    *reply = TOO_LARGE;
                } else {
                    read_bytes = bytes;
                }
            }
            let has_failed = matches!(
                outcome,
                OperationOutcome::NotSwapped { .. } | OperationOutcome::Read { is_expected: false, .. }
            );
            outcomes.push(outcome);
            if has_failed {
                self.roll_back(originals);
                return OperationOutcome::Transaction { committed: false, outcomes };
            }
        }
        OperationOutcome::Transaction { committed: true, outcomes }
    }

    /// Whether the reply could neither be returned after `read_bytes` of other replies, nor be the expected one. Copies nothing.
    pub(super) fn is_too_large(&self, query: &SingleQuery, expected: Option<&SingleReply>, read_bytes: usize) -> bool {
        let bytes = || match query {
            Query::Get { key } => self.get(key).map_or(0, |stored| stored.value().len()),
            Query::Scan { prefix, after, limit } => {
                let (pairs, _) = self.page(prefix.as_deref().unwrap_or_default(), after.as_deref(), *limit);
                pairs.into_iter().map(|(canonical, stored)| pair_bytes(canonical, stored) + PAIR_LENGTHS_BYTES).sum()
            }
            Query::Size | Query::Written { .. } | Query::Several { .. } => 0,
        };
        read_bytes > 0
            && bytes() > SCAN_BYTES_MAX.saturating_sub(read_bytes).max(expected.map_or(0, SingleReply::bytes))
    }

    fn roll_back(&mut self, originals: BTreeMap<&[u8], Option<StoredValue>>) {
        for (canonical, stored) in originals {
            self.remove(canonical);
            if let Some(stored) = stored {
                self.sum.put_back(&stored);
                self.insert_summed(canonical.into(), stored);
            }
        }
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical)
    }

    fn put(&mut self, Key { canonical, literal }: Key<&[u8]>, value: &[u8], at: LogIndex) {
        let (stored, is_new) = self.pairs.get_or_insert_with(canonical.into(), || StoredValue::new(literal, value, at));
        if is_new {
            self.sum.add(canonical, stored);
        } else {
            self.bytes = self.bytes.saturating_sub(pair_bytes(canonical, stored));
            self.sum.change(canonical, stored, value, at);
        }
        self.bytes = self.bytes.saturating_add(pair_bytes(canonical, stored));
    }

    /// The key must be new.
    pub(super) fn insert(&mut self, canonical: CanonicalKey, mut stored: StoredValue) {
        self.sum.add(&canonical, &mut stored);
        self.insert_summed(canonical, stored);
    }

    fn insert_summed(&mut self, canonical: CanonicalKey, stored: StoredValue) {
        self.bytes = self.bytes.saturating_add(pair_bytes(&canonical, &stored));
        self.pairs.get_or_insert_with(canonical, || stored);
    }

    fn remove(&mut self, canonical: &[u8]) -> bool {
        let removed = self.pairs.remove(&canonical.into());
        if let Some(stored) = &removed {
            self.sum.remove(stored);
            self.bytes = self.bytes.saturating_sub(pair_bytes(canonical, stored));
        }
        removed.is_some()
    }

    pub(super) fn scan<List>(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> QueryReply<List> {
        let (pairs, more) = self.page(prefix, after, limit);
        QueryReply::Page { pairs: pairs.into_iter().map(pair).collect(), more }
    }

    /// The pairs of a scan, and whether more follow.
    fn page(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> (Vec<(&CanonicalKey, &StoredValue)>, bool) {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let pairs_max = usize::try_from(limit.clamp(1, SCAN_PAIRS_MAX)).unwrap_or(usize::MAX);
        let (mut pairs, mut bytes) = (Vec::new(), 0_usize);
        for (canonical, stored) in self.pairs.range(start).take_while(|(canonical, _)| canonical.starts_with(prefix)) {
            bytes = bytes.saturating_add(pair_bytes(canonical, stored));
            if !pairs.is_empty() && (pairs.len() >= pairs_max || bytes > SCAN_BYTES_MAX) {
                return (pairs, true);
            }
            pairs.push((canonical, stored));
        }
        (pairs, false)
    }
}

fn pair_bytes(canonical: &[u8], stored: &StoredValue) -> usize {
    canonical.len().saturating_add(stored.bytes().len())
}

pub(super) fn pair((canonical, stored): (&CanonicalKey, &StoredValue)) -> Pair {
    let literal = stored.literal().map(Bytes::copy_from_slice);
    Pair { key: Key { canonical: Bytes::copy_from_slice(canonical), literal }, value: owned_value(stored) }
}

pub(super) fn owned_value(stored: &StoredValue) -> Value {
    Value(Bytes::copy_from_slice(stored.value()))
}

const SHORT_BYTES_MAX: usize = 1 << 10;

/// The memory of a pair besides its bytes: 72 bytes in a node of the tree, which may be only half full.
const PAIR_OVERHEAD_BYTES: usize = 144;

const TOO_LARGE: SingleReply =
    QueryReply::Malformed { what: Cow::Borrowed("the replies are too large: the limit is 1 MiB") };
