//! Txn: compare, then, else.
//!
//! A request that may write becomes one transaction of the store, whose outcomes are read in the same order. Any other request is a
//! series of reads at one revision, so that it does not enter the log (fault P6).

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::vec::IntoIter;

use bytes::Bytes;
use raft_kv::store::{
    Comparison, Condition, Expiry, Field, Key, KeyRange, KvQuery, Operation, OperationOutcome, QueryReply, RangePage,
    RangeQuery, StoreError, TRANSACTION_OPERATIONS_MAX,
};
use tokio::task::yield_now;
use tonic::Status;

use super::kv::{check_size, checked_range, key_value, lease_id, range_response, signed, unsigned};
use super::messages::{
    Compare, CompareResult, CompareTarget, DeleteRangeResponse, KeyValue, PutResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse,
};
use super::{Handler, error};
use crate::local::{Consistency, LocalError, unexpected_reply};

impl Handler {
    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let mut operations = translate(&request, OPERATIONS_MAX)?;
        if operations.len() >= TRANSACTION_OPERATIONS_MAX {
            return Err(error::too_many_operations());
        }
        [&request.success, &request.failure].into_iter().try_for_each(|branch| written_keys(branch).map(drop))?;
        if operations.iter().all(|operation| matches!(operation, Operation::If { .. } | Operation::Read { .. })) {
            return self.read_txn(&request, operations).await;
        }
        check_size(&request)?;
        operations.push(Operation::read(KvQuery::Status));
        let mut outcomes = match self.write(operations.into()).await {
            Err(LocalError::Store(StoreError::TooMuchWork)) => {
                self.write_then_read(translate(&request, OPERATIONS_MAX)?).await?
            }
            outcomes => Vec::from(outcomes?),
        };
        let Some(OperationOutcome::Read { reply: QueryReply::Status(status), .. }) = outcomes.pop() else {
            return Err(unexpected_reply().into());
        };
        outcomes.retain(|outcome| !matches!(outcome, OperationOutcome::Skipped));
        let response = self.txn_response(&request, &mut outcomes.into_iter()).ok_or_else(unexpected_reply)?;
        Ok(TxnResponse { header: self.header(status.revision), ..response })
    }

    pub(super) async fn apply_one(&self, operation: RequestOp) -> Result<ResponseOp, Status> {
        let mut response = self.txn(TxnRequest { success: vec![operation], ..TxnRequest::default() }).await?;
        Ok(response.responses.pop().ok_or_else(unexpected_reply)?)
    }

    /// `outcomes` are those of the operations that were not skipped.
    fn txn_response(&self, request: &TxnRequest, outcomes: &mut IntoIter<OperationOutcome>) -> Option<TxnResponse> {
        let OperationOutcome::Checked { holds } = outcomes.next()? else { return None };
        let responses = request.branch(holds).iter().map(|operation| self.response(operation, outcomes));
        let responses = responses.collect::<Option<_>>()?;
        Some(TxnResponse { header: Some(ResponseHeader::default()), succeeded: holds, responses })
    }

    fn response(&self, request: &RequestOp, outcomes: &mut IntoIter<OperationOutcome>) -> Option<ResponseOp> {
        let mut previous = |is_requested: bool| -> Option<Vec<KeyValue>> {
            let records = if is_requested { next_page(outcomes)?.records } else { Vec::new() };
            Some(records.into_iter().map(key_value).collect())
        };
        let mut response = ResponseOp::default();
        if let Some(range) = &request.request_range {
            let page = next_page(outcomes)?;
            let header = self.header(page.revision);
            response.response_range = Some(range_response(header, page, range.keys_only, range.count_only));
        } else if let Some(put) = &request.request_put {
            let prev_kv = previous(put.prev_kv)?.pop();
            let OperationOutcome::Applied { revision } = outcomes.nth(put.ignore_lease.into())? else { return None };
            response.response_put = Some(PutResponse { header: self.header(revision), prev_kv });
        } else if let Some(delete) = &request.request_delete_range {
            let prev_kvs = previous(delete.prev_kv)?;
            let OperationOutcome::DeletedRange { count, revision, .. } = outcomes.next()? else { return None };
            response.response_delete_range =
                Some(DeleteRangeResponse { header: self.header(revision), deleted: signed(count), prev_kvs });
        } else {
            response.response_txn = Some(self.txn_response(request.request_txn.as_ref()?, outcomes)?);
        }
        Some(response)
    }

    async fn read_txn(&self, request: &TxnRequest, operations: Vec<Operation>) -> Result<TxnResponse, Status> {
        let is_serializable = |it: &RequestOp| it.request_range.as_ref().is_some_and(|range| range.serializable);
        let mut reads = request.success.iter().chain(&request.failure).peekable();
        let is_local = reads.peek().is_some() && reads.all(is_serializable);
        let consistency = if is_local { Consistency::Local } else { Consistency::Linearizable };
        self.server.cluster.caught_up().await?;
        let revision =
            self.store.read_permitted(&all_reads(operations), consistency, |store| store.status().revision).await?;
        Ok(TxnResponse { header: self.header(revision), ..self.read_at(request, revision).await? })
    }

    async fn read_at(&self, request: &TxnRequest, revision: u64) -> Result<TxnResponse, Status> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && self.holds_at(compare, revision).await?;
        }
        let mut responses = Vec::new();
        for operation in request.branch(succeeded) {
            let mut response = ResponseOp::default();
            if let Some(range) = &operation.request_range {
                let mut query = range.query()?;
                if *query.revision.get_or_insert(revision) > revision {
                    return Err(error::of_store(StoreError::FutureRevision { newest: revision }));
                }
                let page = RangePage { revision, ..self.read_range(query, Consistency::Local).await? };
                response.response_range = Some(self.convert_range(range, page).await?);
            } else if let Some(nested) = &operation.request_txn {
                response.response_txn = Some(Box::pin(self.read_at(nested, revision)).await?);
            }
            responses.push(response);
            yield_now().await;
        }
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    /// Reads a limited number of records at a time.
    async fn holds_at(&self, compare: &Compare, revision: u64) -> Result<bool, Status> {
        let Condition { keys, comparison, field, .. } = compare.condition()?;
        let keys_only = !matches!(field, Field::Text(_));
        let mut query = RangeQuery { revision: Some(revision), keys_only, ..RangeQuery::new(keys) };
        let mut is_missing = true;
        let holds = |pair: &KeyValue| match (comparison, order(pair, &field)) {
            (Comparison::NotEqual, order) => order.is_ne(),
            (Comparison::Equal, order) => order.is_eq(),
            (Comparison::Less, order) => order.is_lt(),
            (Comparison::Greater, order) => order.is_gt(),
        };
        loop {
            let slice = self.read_slice(&query, Consistency::Local).await?;
            is_missing &= slice.records.is_empty();
            if !slice.records.into_iter().all(|record| holds(&key_value(record))) {
                return Ok(false);
            }
            yield_now().await;
            match slice.next_slice {
                Some(start) => query.keys.start = start,
                None => return Ok(!is_missing || keys_only && holds(&KeyValue::default())),
            }
        }
    }
}

impl TxnRequest {
    fn branch(&self, succeeded: bool) -> &[RequestOp] {
        if succeeded { &self.success } else { &self.failure }
    }
}

impl Compare {
    /// All comparisons, also the nested ones, see the state before the transaction.
    fn condition(&self) -> Result<Condition, Status> {
        let keys = checked_range(&self.key, &self.range_end)?;
        let (Ok(result), Ok(target)) = (CompareResult::try_from(self.result), CompareTarget::try_from(self.target))
        else {
            return Err(Status::invalid_argument("a comparison has an unknown result or target"));
        };
        let comparison = match result {
            CompareResult::Equal => Comparison::Equal,
            CompareResult::Greater => Comparison::Greater,
            CompareResult::Less => Comparison::Less,
            CompareResult::NotEqual => Comparison::NotEqual,
        };
        // Every field is greater than a negative constant, which the store cannot represent.
        let number = |field: fn(u64) -> Field, constant: i64| match comparison {
            _ if constant >= 0 => (comparison, field(unsigned(constant))),
            Comparison::Equal | Comparison::Less => (Comparison::Less, field(0)),
            Comparison::NotEqual | Comparison::Greater => (Comparison::Less, field(u64::MAX)),
        };
        let (comparison, field) = match target {
            CompareTarget::Version => number(Field::Version, self.version),
            CompareTarget::Create => number(Field::CreateRevision, self.create_revision),
            CompareTarget::Mod => number(Field::ModRevision, self.mod_revision),
            CompareTarget::Value => (comparison, Field::Text(self.value.clone())),
            CompareTarget::Lease => (comparison, Field::Lease(lease_id(self.lease))),
        };
        Ok(Condition { keys, comparison, field, ignores_own_writes: true })
    }
}

/// The reads of the comparisons and of all branches, which need permission even if they are skipped.
fn all_reads(operations: Vec<Operation>) -> Vec<KvQuery> {
    let mut queries = Vec::new();
    for operation in operations {
        if let Operation::If { conditions, .. } = operation {
            queries.extend(conditions.into_iter().map(|it| KvQuery::Range(RangeQuery::new(it.keys).into())));
        } else if let Operation::Read { query, .. } = operation {
            queries.push(*query);
        }
    }
    queries
}

fn order(pair: &KeyValue, field: &Field) -> Ordering {
    match field {
        Field::Version(version) => unsigned(pair.version).cmp(version),
        Field::CreateRevision(revision) => unsigned(pair.create_revision).cmp(revision),
        Field::ModRevision(revision) => unsigned(pair.mod_revision).cmp(revision),
        Field::Lease(id) => lease_id(pair.lease).cmp(id),
        Field::Text(text) => pair.value.cmp(text),
        // No comparison of etcd has another field.
        _ => Ordering::Equal,
    }
}

/// Each of the three lists may have `count_max` elements. The longest one reduces this number for nested requests.
fn translate(request: &TxnRequest, count_max: usize) -> Result<Vec<Operation>, Status> {
    let count = request.compare.len().max(request.success.len()).max(request.failure.len());
    let count_max = count_max.checked_sub(count).ok_or_else(error::too_many_operations)?;
    let conditions = request.compare.iter().map(Compare::condition).collect::<Result<_, _>>()?;
    let branch = |requests: &[RequestOp]| {
        let mut operations = Vec::with_capacity(requests.len());
        requests.iter().try_for_each(|request| append(request, count_max, &mut operations)).map(|()| operations)
    };
    Ok(Operation::branch(conditions, branch(&request.success)?, branch(&request.failure)?))
}

fn append(request: &RequestOp, count_max: usize, operations: &mut Vec<Operation>) -> Result<(), Status> {
    let read = |query: RangeQuery| Operation::read(KvQuery::Range(query.into()));
    let previous = |keys: &KeyRange| read(RangeQuery::new(keys.clone()));
    if let Some(range) = &request.request_range {
        operations.push(read(range.query()?));
    } else if let Some(put) = &request.request_put {
        let write = put.operation()?;
        let keys = checked_range(&put.key, b"")?;
        operations.extend(put.prev_kv.then(|| previous(&keys)));
        if put.ignore_lease {
            // The key must exist. Keeping the value of a missing key fails with the right error.
            let fail = Operation::Write { key: Key::of_bytes(&put.key), value: None, expiry: Expiry::Keep };
            operations.extend(Operation::branch(vec![Condition::exists(&keys.start, false)], vec![fail], vec![]));
        }
        operations.push(write);
    } else if let Some(delete) = &request.request_delete_range {
        let keys = checked_range(&delete.key, &delete.range_end)?;
        operations.extend(delete.prev_kv.then(|| previous(&keys)));
        operations.push(Operation::DeleteRange { keys });
    } else if let Some(nested) = &request.request_txn {
        operations.extend(translate(nested, count_max)?);
    } else {
        return Err(error::of_store(StoreError::KeyNotFound));
    }
    Ok(())
}

/// The keys that a branch may put, and the bounds of the ranges that it may delete.
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<(&'a Bytes, &'a Bytes)>,
}

/// Fails if a key is put twice, or put and deleted. This has the gaps of etcd's check: it misses a range without an end, and a
/// nested delete after a nested put.
fn written_keys(branch: &[RequestOp]) -> Result<WrittenKeys<'_>, Status> {
    let deletes = branch.iter().filter_map(|it| it.request_delete_range.as_ref()).map(|it| (&it.key, &it.range_end));
    let mut written = WrittenKeys { puts: BTreeSet::new(), deletes: deletes.collect() };
    for nested in branch.iter().filter_map(|it| it.request_txn.as_ref()) {
        let then = written_keys(&nested.success)?;
        let otherwise = written_keys(&nested.failure)?;
        then.puts.union(&otherwise.puts).try_for_each(|key| written.put(key))?;
        written.deletes.extend(then.deletes.into_iter().chain(otherwise.deletes));
    }
    branch.iter().filter_map(|it| it.request_put.as_ref()).try_for_each(|put| written.put(&put.key))?;
    Ok(written)
}

impl<'a> WrittenKeys<'a> {
    fn put(&mut self, key: &'a Bytes) -> Result<(), Status> {
        let is_deleted = self
            .deletes
            .iter()
            .any(|(start, end)| if end.is_empty() { key == *start } else { (*start..*end).contains(&key) });
        if self.puts.insert(key) && !is_deleted {
            Ok(())
        } else {
            Err(error::invalid("duplicate key given in txn request"))
        }
    }
}

fn next_page(outcomes: &mut IntoIter<OperationOutcome>) -> Option<RangePage> {
    if let OperationOutcome::Read { reply: QueryReply::Range(page), .. } = outcomes.next()? {
        Some(*page)
    } else {
        None
    }
}

/// The default of etcd.
pub(super) const OPERATIONS_MAX: usize = 128;
