//! Writes that depend on the current values.
//!
//! The store compares bytes, but `1`, `1.0` and `True` are equal in Python. So the client compares the literals, and then sends the
//! bytes that the store has.

use raft_kv::literal::Literal;
use raft_kv::store::{
    Comparison, Condition, Field, Key, KvQuery, Operation, OperationOutcome, QueryReply, RangeQuery, Value,
};
use raft_net_tcp::ClientResponse;

use super::{KvClient, select};
use crate::KvError;

/// The result of a [transaction](KvClient::transaction).
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// A condition on the [value](Field::Value) of a single key compares as Python does. Unless its constant is a str or bytes, the client
    /// reads the key first, and begins again if it is written meanwhile. The operations compare bytes.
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
            let mut are_unchanged = Vec::new();
            for Condition { keys, comparison, field, .. } in &mut conditions {
                let (Some(key), Some(constant)) = (keys.single(), ambiguous_value(field)) else { continue };
                let read = self.range(RangeQuery::new(keys.clone())).await?;
                let record = read.value.records.first();
                let guard = match record.filter(|record| Value::same_literal(&record.value.0, &constant.0)) {
                    // A write of the same bytes must not cause another attempt.
                    Some(equal) => {
                        constant.clone_from(&equal.value);
                        Field::Value(equal.value.clone())
                    }
                    // There is nothing to apply, so the read has decided the outcome.
                    None if *comparison == Comparison::Equal && otherwise.is_empty() => {
                        return select(read, |page| {
                            Some(TransactionOutcome { holds: false, outcomes: Vec::new(), revision: page.revision })
                        });
                    }
                    None => Field::ModRevision(record.map_or(0, |record| record.meta.mod_revision)),
                };
                are_unchanged.push(Condition::new(key, Comparison::Equal, guard));
            }
            let branches = Operation::branch(conditions.clone(), then.clone(), otherwise.clone());
            if let Some(response) = self.write_guarded(are_unchanged, branches, then.len()).await? {
                return Ok(response);
            }
        }
        Err(KvError::Contended)
    }

    /// Returns `None` if a guard does not hold. The first of the `branches` has `then_len` operations.
    async fn write_guarded(
        &mut self,
        guards: Vec<Condition>,
        branches: Vec<Operation>,
        then_len: usize,
    ) -> Result<Option<ClientResponse<TransactionOutcome>>, KvError> {
        use OperationOutcome::{Checked, Read};
        let is_guarded = !guards.is_empty();
        let mut operations = if is_guarded { Operation::branch(guards, branches, Vec::new()) } else { branches };
        operations.push(Operation::read(KvQuery::Status));
        let response = self.write_all(operations.into()).await?;
        if !response.value.is_committed() {
            return Err(KvError::Undone);
        } else if is_guarded && response.value.first() == Some(&Checked { holds: false }) {
            return Ok(None);
        }
        let response = select(response, |outcomes| match outcomes.get(usize::from(is_guarded)..)? {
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

/// The constant of a field, if an equal literal may have other bytes.
fn ambiguous_value(field: &mut Field) -> Option<&mut Value> {
    let Field::Value(value) = field else { return None };
    (!matches!(Literal::decode(&value.0), Ok(Literal::Str(_) | Literal::Bytes(_)) | Err(_))).then_some(value)
}

const ATTEMPTS_MAX: u32 = 100;
