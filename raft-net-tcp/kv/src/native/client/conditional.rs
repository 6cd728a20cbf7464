//! The writes of [`KvClient`] that depend on the current values: compare-and-swap, and transactions.
//!
//! Values are Python literals, and these writes compare them as Python does: `1`, `1.0` and `True` are equal. But the
//! store compares only bytes. So the client gets the stored value, compares the literals itself, and then sends the
//! bytes that the store has. If another client writes the key in between, it begins again.

use raft_kv::literal::Literal;
use raft_kv::store::{
    Comparison, Condition, Field, Key, KvQuery, Operation, OperationOutcome, QueryReply, RangeQuery, Value,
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

impl KvClient {
    /// Stores `new` if the current value equals `expected` in Python.
    pub async fn compare_and_swap(
        &mut self,
        key: Key,
        mut expected: Value,
        new: Value,
    ) -> Result<ClientResponse<OperationOutcome>, KvError> {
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
            for Condition { keys, comparison, field, .. } in &mut conditions {
                // The store can evaluate all other conditions as they are.
                let (Some(key), Some(constant)) = (keys.single(), ambiguous_value(field)) else { continue };
                let read = self.range(RangeQuery::new(keys.clone())).await?;
                let record = read.value.records.first();
                let guard = match record.filter(|record| Value::same_literal(&record.value.0, &constant.0)) {
                    // The values are equal in Python, so the condition gets the stored bytes. The guard compares the
                    // value instead of the revision, because a write of the same bytes must not cause another attempt.
                    Some(equal) => {
                        constant.clone_from(&equal.value);
                        Field::Value(equal.value.clone())
                    }
                    // The condition fails and there is nothing to apply, so the read has decided the outcome.
                    None if *comparison == Comparison::Equal && otherwise.is_empty() => {
                        return select(read, |page| {
                            Some(TransactionOutcome { holds: false, outcomes: Vec::new(), revision: page.revision })
                        });
                    }
                    // The values differ, or the key is missing. Any later write might store an equal literal with other
                    // bytes, so the key must not be written at all.
                    None => Field::ModRevision(record.map_or(0, |record| record.meta.mod_revision)),
                };
                guards.push(Condition::new(key, Comparison::Equal, guard));
            }

            let branches = Operation::branch(conditions.clone(), then.clone(), otherwise.clone());
            if let Some(response) = self.write_guarded(guards, branches, then.len()).await? {
                return Ok(response);
            }
        }
        Err(KvError::Contended)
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

/// Returns the constant of a field, if an equal literal may have other bytes.
fn ambiguous_value(field: &mut Field) -> Option<&mut Value> {
    let Field::Value(value) = field else { return None };
    let has_one_encoding = matches!(Literal::decode(&value.0), Ok(Literal::Str(_) | Literal::Bytes(_)) | Err(_));
    if has_one_encoding { None } else { Some(value) }
}

/// A key that is written all the time could fail every attempt, so the client gives up after this many.
const ATTEMPTS_MAX: u32 = 100;
