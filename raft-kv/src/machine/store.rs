//! An ordered map from canonical keys to values, and the operations on it.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound;

use bytes::Bytes;
use raft_core::LogIndex;

use super::ValueEquality;
use super::canonical_key::CanonicalKey;
use super::pair_map::PairMap;
use super::pair_sum::PairSum;
use crate::command::{
    Key, Operation, OperationOutcome, Pair, QueryReply, SCAN_BYTES_MAX, SCAN_PAIRS_MAX, SingleOperation, SingleReply,
    Value,
};

#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    pub(super) pairs: PairMap,
    /// Invariant: the sum of all `pairs`.
    pub(super) sum: PairSum,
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
    bytes: Box<[u8]>,
    literal_bytes: Option<u32>,
    pub(super) written: LogIndex,
    /// The hash in the store's sum, so that removing the pair needs no hashing. 0 until it is in the store.
    pub(super) hash: u128,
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
        &self.bytes
    }

    pub(super) fn checksum(&self) -> u64 {
        u64::try_from(self.hash >> 64).unwrap_or_default()
    }

    pub(super) fn set_value(&mut self, value: &[u8]) {
        let literal_bytes = self.parts().0.len();
        match self.bytes.get_mut(literal_bytes..) {
            Some(before) if before.len() == value.len() => before.copy_from_slice(value),
            _ => self.bytes = [self.parts().0, value].concat().into(),
        }
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        let literal_bytes = self.literal_bytes.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        self.bytes.split_at_checked(literal_bytes).unwrap_or_default()
    }
}

impl Store {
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
            Operation::CompareAndSwap { key, expected, new } => match self.pairs.get_mut(&key.canonical.into()) {
                Some(stored) if (context.values_equal)(stored.value(), expected.0) => {
                    self.sum.change(key.canonical, stored, new.0, at);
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
            let Ok(mut outcome) = self.apply_single(operation, context);
            if let OperationOutcome::Read { reply, .. } = &mut outcome {
                let bytes = read_bytes.saturating_add(SingleReply::bytes(reply));
                if read_bytes > 0 && bytes > SCAN_BYTES_MAX {
                    *reply = QueryReply::Malformed { what: "the replies are too large: the limit is 1 MiB".into() };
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

    fn roll_back(&mut self, originals: BTreeMap<&[u8], Option<StoredValue>>) {
        for (canonical, stored) in originals {
            match stored {
                Some(stored) => self.insert(canonical.into(), stored),
                None => _ = self.remove(canonical),
            }
        }
    }

    pub(super) fn get(&self, canonical: &[u8]) -> Option<&StoredValue> {
        self.pairs.get(canonical)
    }

    fn put(&mut self, Key { canonical, literal }: Key<&[u8]>, value: &[u8], at: LogIndex) {
        match self.pairs.get_or_insert_with(canonical.into(), || StoredValue::new(literal, value, at)) {
            (stored, true) => self.sum.add(canonical, stored),
            (stored, false) => self.sum.change(canonical, stored, value, at),
        }
    }

    pub(super) fn insert(&mut self, canonical: CanonicalKey, mut stored: StoredValue) {
        self.sum.add(&canonical, &mut stored);
        let (place, _) = self.pairs.get_or_insert_with(canonical, StoredValue::default);
        self.sum.remove(&mem::replace(place, stored));
    }

    fn remove(&mut self, canonical: &[u8]) -> bool {
        let removed = self.pairs.remove(&canonical.into());
        if let Some(stored) = &removed {
            self.sum.remove(stored);
        }
        removed.is_some()
    }

    pub(super) fn scan<List>(&self, prefix: &[u8], after: Option<&[u8]>, limit: u32) -> QueryReply<List> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let mut found = self.pairs.range(start);
        let pairs_max = usize::try_from(limit.clamp(1, SCAN_PAIRS_MAX)).unwrap_or(usize::MAX);
        let mut pairs = Vec::new();
        let mut bytes = 0_usize;
        let more = loop {
            let Some((canonical, stored)) = found.next().filter(|(canonical, _)| canonical.starts_with(prefix)) else {
                break false;
            };
            bytes = bytes.saturating_add(canonical.len()).saturating_add(stored.bytes().len());
            if !pairs.is_empty() && (pairs.len() >= pairs_max || bytes > SCAN_BYTES_MAX) {
                break true;
            }
            pairs.push(pair((canonical, stored)));
        };
        QueryReply::Page { pairs, more }
    }
}

pub(super) fn pair((canonical, stored): (&CanonicalKey, &StoredValue)) -> Pair {
    let literal = stored.literal().map(Bytes::copy_from_slice);
    Pair { key: Key { canonical: Bytes::copy_from_slice(canonical), literal }, value: owned_value(stored) }
}

pub(super) fn owned_value(stored: &StoredValue) -> Value {
    Value(Bytes::copy_from_slice(stored.value()))
}
