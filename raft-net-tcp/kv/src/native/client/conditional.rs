//! The writes of [`KvClient`] that depend on the current values: compare-and-swap, and transactions.
//!
//! Values are Python literals, and these writes compare them as Python does: `1`, `1.0` and `True` are equal. But the
//! store compares only bytes. So the client gets the stored value, compares the literals itself, and then sends the
//! bytes that the store has. If another client writes the key in between, it begins again.

use std::collections::VecDeque;
use std::iter;

use raft_kv::literal::Literal;
use raft_kv::store::{
    CanonicalKey, Comparison, Condition, Field, Key, KeyRange, KvQuery, Operation, OperationOutcome, QUERIES_MAX,
    QueryReply, RangePage, RangeQuery, Value,
};
use raft_net_tcp::ClientResponse;

use super::{KvClient, select};
use crate::KvError;

/// The result of a [transaction](KvClient::transaction).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionOutcome {
    /// Whether the conditions hold, so that the first branch was applied.
    pub holds: bool,
    /// One per operation of the branch that was applied.
    pub outcomes: Vec<OperationOutcome>,
    /// The revision of the store afterwards.
    pub revision: u64,
}

/// A condition that compares a single key's value with a constant for which an equal literal may have other bytes.
struct AmbiguousCondition<'a> {
    key: &'a CanonicalKey,
    comparison: Comparison,
    constant: &'a mut Value,
}

impl KvClient {
    /// Stores `new` if the current value equals `expected` in Python.
    pub async fn compare_and_swap(
        &mut self,
        key: impl Into<Key>,
        expected: impl Into<Value>,
        new: impl Into<Value>,
    ) -> Result<ClientResponse<OperationOutcome>, KvError> {
        let (key, mut expected, new) = (key.into(), expected.into(), new.into());
        for _ in 0..ATTEMPTS_MAX {
            let swap = Operation::CompareAndSwap { key: key.clone(), expected: expected.clone(), new: new.clone() };
            let response = self.write(swap).await?;
            match response.value {
                // The stored value is equal in Python, but has other bytes. Retry with those.
                OperationOutcome::NotSwapped { actual: Some(actual) }
                    if Value::same_literal(&actual.0, &expected.0) =>
                {
                    expected = actual
                }
                _ => return Ok(response),
            }
        }
        Err(KvError::Contended)
    }

    /// Applies `then` if all conditions hold, and else `otherwise`: atomically, and with one revision.
    ///
    /// A condition on the [value](Field::Value) of a single key compares as Python does. Unless its constant is a str
    /// or bytes, the client reads the key first, and begins again if it is written meanwhile. The operations compare
    /// bytes.
    ///
    /// # Errors
    /// As for [`write`](Self::write). A compare-and-swap that does not swap [undoes](KvError::Undone) the transaction.
    /// [`KvError::Contended`] follows 100 attempts.
    pub async fn transaction(
        &mut self,
        mut conditions: Vec<Condition>,
        then: Vec<Operation>,
        otherwise: Vec<Operation>,
    ) -> Result<ClientResponse<TransactionOutcome>, KvError> {
        for _ in 0..ATTEMPTS_MAX {
            // Each guard checks that a key is still as the client has read it.
            let mut guards = Vec::new();
            // The store can evaluate all other conditions as they are.
            let mut unread: VecDeque<_> = conditions.iter_mut().filter_map(AmbiguousCondition::of).collect();
            while !unread.is_empty() {
                let read = self.read_keys(&unread).await?;
                for (page, condition) in read.value.iter().zip(iter::from_fn(|| unread.pop_front())) {
                    let record = page.records.first();
                    let guard = match record.filter(|record| condition.equals(&record.value)) {
                        // The values are equal in Python, so the condition gets the stored bytes. The guard compares
                        // the value instead of the revision, because a write of the same bytes must not cause another
                        // attempt.
                        Some(equal) => {
                            condition.constant.clone_from(&equal.value);
                            Field::Value(equal.value.clone())
                        }
                        // The condition fails and there is nothing to apply, so the read has decided the outcome.
                        None if condition.comparison == Comparison::Equal && otherwise.is_empty() => {
                            let failed =
                                TransactionOutcome { holds: false, outcomes: Vec::new(), revision: page.revision };
                            return select(read, |_| Some(failed));
                        }
                        // The values differ, or the key is missing. Any later write might store an equal literal with
                        // other bytes, so the key must not be written at all.
                        None => Field::ModRevision(record.map_or(0, |record| record.meta.mod_revision)),
                    };
                    guards.push(Condition::new(condition.key, Comparison::Equal, guard));
                }
            }

            let branches = Operation::branch(conditions.clone(), then.clone(), otherwise.clone());
            if let Some(response) = self.write_guarded(guards, branches, then.len()).await? {
                return Ok(response);
            }
        }
        Err(KvError::Contended)
    }

    /// Reads the keys of these conditions in one request. Returns a page for the first one, and for as many more as fit
    /// into the response.
    async fn read_keys(
        &mut self,
        conditions: &VecDeque<AmbiguousCondition<'_>>,
    ) -> Result<ClientResponse<Vec<RangePage>>, KvError> {
        let query = |key: &CanonicalKey| KvQuery::Range(RangeQuery::new(KeyRange::key(key)).into());
        let queries: Vec<_> = conditions.iter().take(QUERIES_MAX).map(|condition| query(condition.key)).collect();
        let page = |reply| if let QueryReply::Range(page) = reply { Some(*page) } else { None };
        select(self.query_all(queries.iter().collect()).await?, |replies| {
            Vec::from(replies).into_iter().map(page).collect()
        })
    }

    /// Applies the transaction `branches` if all `guards` hold, and otherwise returns `None`. Its first branch has
    /// `then_len` operations.
    async fn write_guarded(
        &mut self,
        guards: Vec<Condition>,
        branches: Vec<Operation>,
        then_len: usize,
    ) -> Result<Option<ClientResponse<TransactionOutcome>>, KvError> {
        use OperationOutcome::{Checked, Read};
        let is_guarded = !guards.is_empty();
        let mut operations = if is_guarded { Operation::branch(guards, branches, Vec::new()) } else { branches };
        // The status provides the revision after the transaction.
        operations.push(Operation::read(KvQuery::Status));

        let response = self.write_all(operations.into()).await?;
        // A compare-and-swap in the branch did not swap, which undoes the whole transaction.
        if !response.value.is_committed() {
            return Err(KvError::Undone);
        }
        if is_guarded && response.value.first() == Some(&Checked { holds: false }) {
            return Ok(None);
        }

        // The outcomes are: the check of the guards if there are any, the check of the conditions, one per operation of
        // both branches, and the status.
        let start: usize = if is_guarded { 1 } else { 0 };
        let response = select(response, |outcomes| match outcomes.get(start..)? {
            [Checked { holds }, branches @ .., Read { reply: QueryReply::Status(status), .. }] => {
                let (then, otherwise) = branches.split_at_checked(then_len)?;
                let outcomes = if *holds { then } else { otherwise }.to_vec();
                Some(TransactionOutcome { holds: *holds, outcomes, revision: status.revision })
            }
            _ => None,
        });
        response.map(Some)
    }
}

impl<'a> AmbiguousCondition<'a> {
    /// Returns `None` for any other kind of condition.
    fn of(Condition { keys, comparison, field, .. }: &'a mut Condition) -> Option<Self> {
        let key = keys.single()?;
        let Field::Value(constant) = field else { return None };
        let has_one_encoding = matches!(Literal::decode(&constant.0), Ok(Literal::Str(_) | Literal::Bytes(_)) | Err(_));
        if has_one_encoding { None } else { Some(Self { key, comparison: *comparison, constant }) }
    }

    fn equals(&self, value: &Value) -> bool {
        Value::same_literal(&value.0, &self.constant.0)
    }
}

/// A key that is written all the time could fail every attempt, so the client gives up after this many.
const ATTEMPTS_MAX: u32 = 100;
