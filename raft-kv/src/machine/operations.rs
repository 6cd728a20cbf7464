//! Applies operations and transactions to the store.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raft_core::machine::Position;

use super::budget::Budget;
use super::count;
use super::store::Store;
use super::stored::StoredValue;
use crate::command::{
    Condition, Edit, EditError, Expiry, Field, ITEM_WORK, Key, KeyRange, KvQuery, LeaseId, Lifetime, Operation,
    OperationOutcome, Operations, Outcomes, QueryReply, StoreError, Value,
};

/// One command while it is applied.
pub(super) struct Execution<'a> {
    pub(super) store: &'a mut Store,
    pub(super) at: &'a Position,
    pub(super) budget: Budget,
}

/// Whether no later operation of the command can abort it.
type WillCommit<'a> = &'a dyn Fn(&Store) -> bool;

impl Execution<'_> {
    pub(super) fn run(&mut self, operations: &Operations<&[u8]>) -> Outcomes {
        let outcomes = self.apply_all(operations);
        if !outcomes.is_committed() {
            self.store.roll_back();
            if !self.budget.backoff().is_zero() {
                self.store.revisions.backoff_end = self.store.time.now.saturating_add(self.budget.backoff());
            }
        }
        self.store.commit();
        outcomes
    }

    fn apply_all(&mut self, operations: &[Operation<&[u8]>]) -> Outcomes {
        if let [single] = operations {
            return self.apply(single, &|_| true).unwrap_or_else(OperationOutcome::Failed).into();
        }
        let mut outcomes = Vec::with_capacity(operations.len());
        // The branches that were not selected, and have not ended yet.
        let mut skipped: Vec<Range<u64>> = Vec::new();
        for (index, operation) in (0_u64..).zip(operations) {
            skipped.retain(|branch| branch.end > index);
            let is_skipped = |index| skipped.iter().any(|branch| branch.contains(&index));
            let will_commit = |store: &Store| {
                (0..).zip(operations).all(|(at, later)| at <= index || store.cannot_fail(later) || is_skipped(at))
            };
            let outcome = if is_skipped(index) {
                OperationOutcome::Skipped
            } else {
                self.apply(operation, &will_commit).unwrap_or_else(OperationOutcome::Failed)
            };
            if let (Operation::If { then, otherwise, .. }, OperationOutcome::Checked { holds }) = (operation, &outcome)
            {
                let middle = index + 1 + u64::from(*then);
                skipped.push(if *holds { middle..middle + u64::from(*otherwise) } else { index + 1..middle });
            }
            let aborts = outcome.aborts();
            outcomes.push(outcome);
            if aborts {
                break;
            }
        }
        outcomes.into()
    }

    fn apply(
        &mut self,
        operation: &Operation<&[u8]>,
        will_commit: WillCommit<'_>,
    ) -> Result<OperationOutcome, StoreError> {
        let outcome = match operation {
            Operation::Write { key, value, expiry } => {
                self.write(key, value.as_ref(), *expiry).map(|()| self.applied())?
            }
            Operation::Delete { key } => OperationOutcome::Deleted { existed: self.store.remove(key.canonical.into()) },
            Operation::CompareAndSwap { key, expected, new } => self.swap(key, expected.0, new.0),
            Operation::Add { key, amount } => self.add(key, *amount),
            Operation::Read { query, expected } => self.read(query, expected.as_deref())?,
            Operation::If { conditions, .. } => OperationOutcome::Checked { holds: self.check(conditions)? },
            Operation::Edit { key, edit } => self
                .edit(key, edit)
                .map_or_else(OperationOutcome::NotEdited, |length| OperationOutcome::Edited { length }),
            Operation::Copy { key, source } => self.copy(key, source).map(|()| self.applied())?,
            Operation::DeleteRange { keys } => self.delete_range(keys, will_commit)?,
            &Operation::GrantLease { id, ttl } => {
                let id = id.filter(|id| id.0 != 0).unwrap_or_else(|| self.unused_lease_id());
                self.store.timers.lease(id).map_or(Ok(()), |_| Err(StoreError::LeaseExists(id)))?;
                self.start_lease(id, ttl)
            }
            &Operation::RenewLease { id } => {
                let ttl = self.store.timers.lease(id).ok_or(StoreError::LeaseNotFound(id))?.ttl;
                self.start_lease(id, ttl)
            }
            &Operation::RevokeLease { id } => self.store.revoke_lease(id).map(|_| self.applied())?,
            &Operation::Compact { revision } => self.store.compact(revision).map(|()| self.applied())?,
            &Operation::LimitHistory { server, limits } => {
                self.store.retention.set_limits(server, limits);
                self.applied()
            }
            Operation::ChangeUsers(change) => {
                self.budget.spend(self.store.users.bytes());
                Arc::make_mut(&mut self.store.users).apply(change)?;
                self.applied()
            }
        };
        self.budget.check().map(|()| outcome)
    }

    fn applied(&self) -> OperationOutcome {
        OperationOutcome::Applied { revision: self.store.revision() }
    }

    fn add(&mut self, key: &Key<&[u8]>, amount: i64) -> OperationOutcome {
        let before = self.store.get(key.canonical).map(StoredValue::value);
        match Value::plus(before, amount) {
            Some((sum, value)) => {
                self.store.put(key, &value.0, None, self.at.index);
                OperationOutcome::Added { sum }
            }
            None if Value::plus(before, 0).is_some() => OperationOutcome::NotEdited(EditError::Overflow),
            None => OperationOutcome::NotAdded,
        }
    }

    fn swap(&mut self, key: &Key<&[u8]>, expected: &[u8], new: &[u8]) -> OperationOutcome {
        match self.store.get(key.canonical) {
            Some(stored) if stored.value() == expected => {
                self.store.put(key, new, Some(Lifetime::Permanent), self.at.index);
                OperationOutcome::Swapped
            }
            Some(stored) => {
                raft_core::mark!(SwapRefused);
                self.budget.reply_with(stored.value().len());
                OperationOutcome::NotSwapped { actual: Some(stored.owned_value()) }
            }
            None => OperationOutcome::NotSwapped { actual: None },
        }
    }

    fn write(&mut self, key: &Key<&[u8]>, value: Option<&Value<&[u8]>>, expiry: Expiry) -> Result<(), StoreError> {
        let lifetime = (expiry != Expiry::Keep).then(|| expiry.resolve(Lifetime::Permanent, self.store.time));
        if let Some(value) = value {
            return self.store_with(key, value.0, lifetime);
        }
        let stored = self.store.get(key.canonical).ok_or(StoreError::KeyNotFound)?.clone();
        self.budget.spend(stored.value().len());
        self.store_with(key, stored.value(), lifetime)
    }

    fn copy(&mut self, key: &Key<&[u8]>, source: &[u8]) -> Result<(), StoreError> {
        let stored = self.store.get(source).ok_or(StoreError::KeyNotFound)?.clone();
        self.budget.spend(stored.value().len());
        self.store_with(key, stored.value(), Some(stored.lifetime()))
    }

    fn store_with(&mut self, key: &Key<&[u8]>, value: &[u8], lifetime: Option<Lifetime>) -> Result<(), StoreError> {
        match lifetime {
            Some(Lifetime::Until(date)) if date <= self.store.time.unix => {
                self.store.remove(key.canonical.into());
                return Ok(());
            }
            Some(Lifetime::Lease(id)) => {
                self.store.timers.lease(id).ok_or(StoreError::LeaseNotFound(id))?;
            }
            _ => {}
        }
        self.store.put(key, value, lifetime, self.at.index);
        Ok(())
    }

    /// Returns the new length.
    fn edit(&mut self, key: &Key<&[u8]>, edit: &Edit) -> Result<u64, EditError> {
        self.budget.spend(edit.work());
        let text = self.store.get(key.canonical).map(|stored| Value::text(stored.value()).ok_or(EditError::NoText));
        let edited = edit.apply(text.transpose()?.as_deref())?;
        self.budget.spend(edited.len());
        self.store.put(key, &Value::of_bytes(&edited).0, None, self.at.index);
        Ok(count(edited.len()))
    }

    /// A key is deleted only once, so the writes have paid for a delete of any size (fault P9). But a client could repeat a
    /// delete that is undone. After a large one, the deletes that may be undone therefore stay within the budget for a while.
    fn delete_range(&mut self, keys: &KeyRange, will_commit: WillCommit<'_>) -> Result<OperationOutcome, StoreError> {
        let mut selected = Vec::new();
        for (canonical, _) in self.store.pairs.starting_at(&keys.start).take_while(|(key, _)| keys.ends_after(key)) {
            let work = canonical.len().saturating_add(ITEM_WORK);
            self.budget.spend(work);
            if self.store.revisions.backoff_end <= self.store.time.now {
                self.budget.raise_limit(work);
            } else if self.budget.is_exceeded() && will_commit(self.store) {
                self.budget.raise_limit(usize::MAX);
            }
            self.budget.check()?;
            selected.push(canonical.clone());
        }
        let count = count(selected.len());
        selected.into_iter().for_each(|canonical| _ = self.store.remove(canonical));
        Ok(OperationOutcome::DeletedRange { count, revision: self.store.revision() })
    }

    fn start_lease(&mut self, id: LeaseId, ttl: Duration) -> OperationOutcome {
        OperationOutcome::Lease { lease: self.store.start_lease(id, ttl), revision: self.store.revision() }
    }

    /// Depends on the term, which a recovery never repeats. So the ids of lost leases are not given out again (fault C6).
    fn unused_lease_id(&self) -> LeaseId {
        let seed = (self.at.index.0 << 20 | u64::from(self.at.number)) ^ self.at.term.0.reverse_bits() >> 1;
        let candidates =
            (0_u64..).map(|attempt| LeaseId(seed.wrapping_add(attempt).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 1));
        { candidates }.find(|id| id.0 != 0 && self.store.timers.lease(*id).is_none()).unwrap_or(LeaseId(1))
    }

    fn read(&mut self, query: &KvQuery, expected: Option<&QueryReply>) -> Result<OperationOutcome, StoreError> {
        let reply = self.store.answer(query, &mut self.budget);
        // All replies together must fit into a frame.
        if reply.bytes() > 0 {
            self.budget.reply_with(reply.bytes());
        }
        // This also fails for a reply that is only a slice.
        self.budget.check()?;
        match reply {
            QueryReply::Failed(error) => Err(error),
            reply => {
                Ok(OperationOutcome::Read { is_expected: expected.is_none_or(|expected| reply == *expected), reply })
            }
        }
    }

    fn check(&mut self, conditions: &[Condition]) -> Result<bool, StoreError> {
        for condition in conditions {
            if !self.store.holds(condition, &mut self.budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Store {
    /// Whether the operation needs no budget and aborts no transaction, whatever precedes it there.
    fn cannot_fail(&self, operation: &Operation<&[u8]>) -> bool {
        match operation {
            Operation::Write { value: Some(_), expiry: Expiry::Lease(id), .. } => self.timers.lease(*id).is_some(),
            Operation::Write { value, .. } => value.is_some(),
            Operation::Read { query, expected: None } => **query == KvQuery::Status,
            Operation::Delete { .. } | Operation::DeleteRange { .. } | Operation::Add { .. } => true,
            _ => false,
        }
    }

    fn holds(&self, condition: &Condition, budget: &mut Budget) -> Result<bool, StoreError> {
        let Condition { keys, comparison, field, ignores_own_writes } = condition;
        let revision = if *ignores_own_writes { self.revisions.committed } else { self.revision() };
        let work = match field {
            Field::Value(value) => value.0.len(),
            Field::Text(text) => text.len().saturating_add(ITEM_WORK),
            _ => 0,
        };
        let mut is_missing = true;
        budget.spend(ITEM_WORK);
        for key in self.keys_at(keys, revision) {
            budget.check()?;
            let Some(stored) = self.record_at(key, revision, budget) else { continue };
            is_missing = false;
            budget.spend(work);
            budget.check()?;
            if !comparison.holds(self.compare(stored, field)) {
                return Ok(false);
            }
        }
        budget.check()?;
        Ok(!is_missing || self.compare_missing(keys, field).is_some_and(|order| comparison.holds(Some(order))))
    }

    fn compare(&self, stored: &StoredValue, field: &Field) -> Option<Ordering> {
        let meta = stored.meta();
        let date = |lifetime| if let Lifetime::Until(unix) = lifetime { unix.as_millis() } else { u128::MAX };
        match field {
            Field::Version(version) => Some(meta.version.cmp(version)),
            Field::CreateRevision(revision) => Some(meta.create_revision.cmp(revision)),
            Field::ModRevision(revision) | Field::LastChange(revision) => Some(meta.mod_revision.cmp(revision)),
            Field::Lease(id) => Some(meta.lifetime.lease().unwrap_or(LeaseId(0)).cmp(id)),
            Field::Value(value) => (stored.value() == value.0).then_some(Ordering::Equal),
            Field::Text(text) => Value::text(stored.value()).map(|own: Cow<'_, [u8]>| own[..].cmp(text)),
            Field::Expiry(expiry) => Some(date(meta.lifetime).cmp(&date(expiry.resolve(meta.lifetime, self.time)))),
        }
    }

    fn compare_missing(&self, keys: &KeyRange, field: &Field) -> Option<Ordering> {
        match field {
            Field::Version(number)
            | Field::CreateRevision(number)
            | Field::ModRevision(number)
            | Field::Lease(LeaseId(number)) => Some(0.cmp(number)),
            Field::LastChange(revision) => {
                let deleted = keys.single().and_then(|canonical| self.history.deletion_revision(canonical));
                Some(deleted.unwrap_or(self.revisions.removed).cmp(revision))
            }
            Field::Value(_) | Field::Text(_) | Field::Expiry(_) => None,
        }
    }
}
