//! The call Txn, etcd's transaction: a list of comparisons, a branch of operations that runs if all of them hold, and a
//! branch that runs otherwise. An operation is a range, a put, a delete or a nested Txn. `kv.rs` also uses this file,
//! for deletes and some puts.
//!
//! A request takes one of two paths:
//!
//! * If it may write, `translate` turns it into one command of the store: a flat list of operations, in which an `If`
//!   precedes its two branches. The store returns one outcome per operation. `txn_response` walks through the request
//!   again, and takes the outcomes in the same order.
//! * If it only reads, `read_txn` evaluates it on this server, with a series of reads at one revision. So it does not
//!   enter the log, where every server would repeat its work (fault P6).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::vec::IntoIter;

use bytes::Bytes;
use raft_kv::store::{
    Comparison, Condition, Expiry, Field, Key, KeyRange, KvQuery, Operation, OperationOutcome, QueryReply, RangePage,
    RangeQuery, StoreError, TRANSACTION_OPERATIONS_MAX,
};
use tokio::task::yield_now;
use tonic::Status;

use super::kv::{check_size, checked_range, key_range, key_value, lease_id, range_response, signed, unsigned};
use super::messages::{
    Compare, CompareResult, CompareTarget, DeleteRangeResponse, KeyValue, PutResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse,
};
use super::{Handler, error};
use crate::local::request_log::Request;
use crate::local::{Consistency, LocalError, unexpected_reply};

impl Handler {
    /// Checks a transaction, and runs it.
    pub(super) async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        check_scans(&request, SCANS_MAX)?;
        let mut operations = translate(&request)?;
        // The first operation checks the comparisons, and doesn't count.
        if operations.len() - 1 > TRANSACTION_OPERATIONS_MAX {
            return Err(error::too_many_operations());
        }
        // As in etcd, a branch must not write a key twice, even if it is not taken.
        written_keys(&request.success)?;
        written_keys(&request.failure)?;

        let only_reads =
            operations.iter().all(|operation| matches!(operation, Operation::If { .. } | Operation::Read { .. }));
        if only_reads {
            return self.read_txn(&request, operations).await;
        }

        check_size(&request)?;
        // The header of the response needs the revision after the transaction.
        operations.push(Operation::read(KvQuery::Status));
        let mut outcomes = match self.write(operations.into()).await {
            // The store has undone the command. It may fit without its reads (`large_results.rs`).
            Err(LocalError::Store(StoreError::TooMuchWork)) => {
                self.write_with_large_results(translate(&request)?).await?
            }
            outcomes => Vec::from(outcomes?),
        };

        let Some(OperationOutcome::Read { reply: QueryReply::Status(status), .. }) = outcomes.pop() else {
            return Err(unexpected_reply().into());
        };
        // The response has only the branches that were taken.
        outcomes.retain(|outcome| !matches!(outcome, OperationOutcome::Skipped));
        let response = self.txn_response(&request, &mut outcomes.into_iter()).ok_or_else(unexpected_reply)?;
        Ok(TxnResponse { header: self.header(status.revision), ..response })
    }

    /// Runs one operation as a transaction without comparisons.
    pub(super) async fn apply_one(&self, operation: RequestOp) -> Result<ResponseOp, Status> {
        let mut response = self.txn(TxnRequest { success: vec![operation], ..TxnRequest::default() }).await?;
        Ok(response.responses.pop().ok_or_else(unexpected_reply)?)
    }

    /// Builds the response to a transaction from the `outcomes` of the operations that were not skipped. Returns `None`
    /// if they do not match the request.
    fn txn_response(&self, request: &TxnRequest, outcomes: &mut IntoIter<OperationOutcome>) -> Option<TxnResponse> {
        let OperationOutcome::Checked { holds } = outcomes.next()? else { return None };
        let responses = request.branch(holds).iter().map(|operation| self.response(operation, outcomes));
        let responses = responses.collect::<Option<_>>()?;
        // A nested response has an empty header. `txn` replaces that of the outermost one.
        Some(TxnResponse { header: Some(ResponseHeader::default()), succeeded: holds, responses })
    }

    /// Builds the response to one operation of a branch. It takes one outcome for each operation that `append` has
    /// produced for it, unless that was skipped.
    fn response(&self, request: &RequestOp, outcomes: &mut IntoIter<OperationOutcome>) -> Option<ResponseOp> {
        let mut response = ResponseOp::default();
        if let Some(range) = &request.request_range {
            let page = next_page(outcomes)?;
            let header = self.header(page.revision);
            response.response_range = Some(range_response(header, page, range.keys_only, range.count_only));
        } else if let Some(put) = &request.request_put {
            let prev_kv = if put.prev_kv { next_pairs(outcomes)?.pop() } else { None };
            if put.ignore_lease {
                // This is the outcome of the check that the key exists.
                outcomes.next()?;
            }
            let OperationOutcome::Applied { revision } = outcomes.next()? else { return None };
            response.response_put = Some(PutResponse { header: self.header(revision), prev_kv });
        } else if let Some(delete) = &request.request_delete_range {
            let prev_kvs = if delete.prev_kv { next_pairs(outcomes)? } else { Vec::new() };
            let OperationOutcome::DeletedRange { count, revision, .. } = outcomes.next()? else { return None };
            response.response_delete_range =
                Some(DeleteRangeResponse { header: self.header(revision), deleted: signed(count), prev_kvs });
        } else {
            response.response_txn = Some(self.txn_response(request.request_txn.as_ref()?, outcomes)?);
        }
        Some(response)
    }

    /// Runs a transaction that only reads, without the log. `operations` are its translation, and serve only to check
    /// the permissions.
    async fn read_txn(&self, request: &TxnRequest, operations: Vec<Operation>) -> Result<TxnResponse, Status> {
        self.facts.add_key(Request::default().with_operations(&operations).key);

        // A stale state is acceptable only if every operation says so. Comparisons have no such flag, so a transaction
        // without operations is linearizable.
        let is_serializable = |it: &RequestOp| it.request_range.as_ref().is_some_and(|range| range.serializable);
        let has_operations = !request.success.is_empty() || !request.failure.is_empty();
        let is_local = has_operations && request.success.iter().chain(&request.failure).all(is_serializable);
        let consistency = if is_local { Consistency::Local } else { Consistency::Linearizable };
        if is_local {
            self.store.inbox.record_local_read();
        }
        self.server().cluster.caught_up().await?;

        // This read fixes the revision. All others read that one, so together they are atomic.
        let revision =
            self.store.read_permitted(&all_reads(operations), consistency, |store| store.status().revision).await?;
        Ok(TxnResponse { header: self.header(revision), ..self.read_at(request, revision).await? })
    }

    /// Evaluates a transaction that only reads, as if `revision` were the current one.
    async fn read_at(&self, request: &TxnRequest, revision: u64) -> Result<TxnResponse, Status> {
        let mut succeeded = true;
        for compare in &request.compare {
            if !self.holds_at(compare, revision).await? {
                succeeded = false;
                break;
            }
        }

        let mut responses = Vec::new();
        for operation in request.branch(succeeded) {
            let mut response = ResponseOp::default();
            if let Some(range) = &operation.request_range {
                let mut query = range.query()?;
                // The store may have advanced meanwhile. For this transaction, a later revision is still in the future.
                let requested = *query.revision.get_or_insert(revision);
                if requested > revision {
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

    /// Whether a comparison holds for all keys of its range at `revision`. Reads one slice of the records at a time, so
    /// a large range needs little memory.
    async fn holds_at(&self, compare: &Compare, revision: u64) -> Result<bool, Status> {
        let Condition { keys, comparison, field, .. } = compare.condition()?;
        let compares_value = matches!(field, Field::Text(_));
        let mut query = RangeQuery::new(keys);
        query.revision = Some(revision);
        query.keys_only = !compares_value;
        let holds = |pair: &KeyValue| match (comparison, order(pair, &field)) {
            (Comparison::NotEqual, order) => order.is_ne(),
            (Comparison::Equal, order) => order.is_eq(),
            (Comparison::Less, order) => order.is_lt(),
            (Comparison::Greater, order) => order.is_gt(),
        };

        let mut has_keys = false;
        loop {
            let slice = self.read_slice(&query, Consistency::Local).await?;
            has_keys |= !slice.records.is_empty();
            if !slice.records.into_iter().all(|record| holds(&key_value(record))) {
                return Ok(false);
            }
            yield_now().await;
            let Some(start) = slice.next_slice else { break };
            query.keys.start = start;
        }
        if has_keys {
            return Ok(true);
        }

        // As in etcd, the numbers of a missing key compare as 0, and every comparison of its value fails.
        Ok(!compares_value && holds(&KeyValue::default()))
    }
}

impl TxnRequest {
    /// Returns the operations that run if the comparisons have this result.
    fn branch(&self, succeeded: bool) -> &[RequestOp] {
        if succeeded { &self.success } else { &self.failure }
    }
}

impl Compare {
    /// Translates this comparison to a condition of the store. All comparisons, also the nested ones, see the state
    /// before the transaction.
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

        // The store has no negative numbers. Every field is greater than a negative constant, so such a comparison
        // becomes one that never holds (below 0), or one that always holds (below `u64::MAX`).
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

/// Returns the reads of the comparisons and of all branches. They need permission even if they are skipped.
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

/// Compares a field of `pair` with the constant in `field`.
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

/// Limits the *scans*: the reads and comparisons of several keys, each of which may visit the whole store.
///
/// This is etcd's rule for all operations. The comparisons and each branch may have `count_max` elements with a scan.
/// The longest of the three lists reduces this number for nested transactions.
fn check_scans(request: &TxnRequest, count_max: usize) -> Result<(), Status> {
    let nested_count_max = count_max.checked_sub(scan_count(request)).ok_or_else(error::too_many_operations)?;
    let mut nested = request.success.iter().chain(&request.failure).filter_map(|it| it.request_txn.as_ref());
    nested.try_for_each(|nested| check_scans(nested, nested_count_max))
}

/// Returns the number of elements with a scan, in that list of the transaction which has the most.
fn scan_count(request: &TxnRequest) -> usize {
    let is_scan = |key: &[u8], range_end: &[u8]| !range_end.is_empty() && key_range(key, range_end).single().is_none();
    let has_scan = |operation: &&RequestOp| {
        operation.request_range.as_ref().is_some_and(|range| is_scan(&range.key, &range.range_end))
            || operation.request_txn.as_ref().is_some_and(|nested| scan_count(nested) > 0)
    };
    let comparisons = request.compare.iter().filter(|compare| is_scan(&compare.key, &compare.range_end)).count();
    let [success, failure] = [&request.success, &request.failure].map(|branch| branch.iter().filter(has_scan).count());
    comparisons.max(success).max(failure)
}

/// Translates a transaction to a flat list of operations of the store.
fn translate(request: &TxnRequest) -> Result<Vec<Operation>, Status> {
    let conditions = request.compare.iter().map(Compare::condition).collect::<Result<_, _>>()?;
    Ok(Operation::branch(conditions, translate_branch(&request.success)?, translate_branch(&request.failure)?))
}

fn translate_branch(requests: &[RequestOp]) -> Result<Vec<Operation>, Status> {
    let mut operations = Vec::with_capacity(requests.len());
    for request in requests {
        append(request, &mut operations)?;
    }
    Ok(operations)
}

/// Appends the operations of the store for one operation of etcd. The option `prev_kv` becomes a read before the write.
/// `Handler::response` depends on this order.
fn append(request: &RequestOp, operations: &mut Vec<Operation>) -> Result<(), Status> {
    let read = |query: RangeQuery| Operation::read(KvQuery::Range(query.into()));
    let previous = |keys: &KeyRange| read(RangeQuery::new(keys.clone()));
    if let Some(range) = &request.request_range {
        operations.push(read(range.query()?));
    } else if let Some(put) = &request.request_put {
        let write = put.operation()?;
        let keys = checked_range(&put.key, b"")?;
        if put.prev_kv {
            operations.push(previous(&keys));
        }
        if put.ignore_lease {
            // etcd refuses `ignore_lease` for a missing key, but the store would create the key. So a missing key leads
            // to a write that keeps its value, which fails with the right error.
            let fail = Operation::Write { key: Key::of_bytes(&put.key), value: None, expiry: Expiry::Keep };
            operations.extend(Operation::branch(vec![Condition::exists(&keys.start, false)], vec![fail], vec![]));
        }
        operations.push(write);
    } else if let Some(delete) = &request.request_delete_range {
        let keys = checked_range(&delete.key, &delete.range_end)?;
        if delete.prev_kv {
            operations.push(previous(&keys));
        }
        operations.push(Operation::DeleteRange { keys });
    } else if let Some(nested) = &request.request_txn {
        operations.extend(translate(nested)?);
    } else {
        // This is the error of etcd for an empty operation.
        return Err(error::of_store(StoreError::KeyNotFound));
    }
    Ok(())
}

/// The keys that a branch may put or delete. All are sorted, because a list would need millions of comparisons for the
/// largest transaction.
#[derive(Default)]
struct WrittenKeys<'a> {
    puts: BTreeSet<&'a Bytes>,
    deleted_keys: BTreeSet<&'a Bytes>,
    /// The end of each deleted range, by its start. No two of them overlap.
    deleted_ranges: BTreeMap<&'a Bytes, &'a Bytes>,
}

/// Returns the keys that a branch may write. Fails if a key is put twice, or put and deleted.
///
/// This has the gaps of etcd's check: it misses a range without an end, and a nested delete after a nested put.
fn written_keys(branch: &[RequestOp]) -> Result<WrittenKeys<'_>, Status> {
    // The deletes come first, because only a put is checked against the keys so far.
    let mut written = WrittenKeys::default();
    for delete in branch.iter().filter_map(|it| it.request_delete_range.as_ref()) {
        if delete.range_end.is_empty() {
            written.deleted_keys.insert(&delete.key);
        } else {
            written.delete_range(&delete.key, &delete.range_end);
        }
    }

    for nested in branch.iter().filter_map(|it| it.request_txn.as_ref()) {
        let then = written_keys(&nested.success)?;
        let otherwise = written_keys(&nested.failure)?;
        // Only one of the two branches runs, so both may put the same key.
        for &key in then.puts.union(&otherwise.puts) {
            written.put(key)?;
        }
        for nested in [then, otherwise] {
            written.deleted_keys.extend(nested.deleted_keys);
            nested.deleted_ranges.into_iter().for_each(|(start, end)| written.delete_range(start, end));
        }
    }

    for put in branch.iter().filter_map(|it| it.request_put.as_ref()) {
        written.put(&put.key)?;
    }
    Ok(written)
}

impl<'a> WrittenKeys<'a> {
    /// Adds a put. Fails if its key is put or deleted already.
    fn put(&mut self, key: &'a Bytes) -> Result<(), Status> {
        let is_in_range = self.deleted_ranges.range::<&Bytes, _>(..=key).next_back().is_some_and(|(_, end)| key < *end);
        let is_deleted = is_in_range || self.deleted_keys.contains(key);
        let is_new = self.puts.insert(key);
        if is_new && !is_deleted { Ok(()) } else { Err(error::invalid("duplicate key given in txn request")) }
    }

    /// Adds a deleted range, and merges it with those that it overlaps.
    fn delete_range(&mut self, mut start: &'a Bytes, mut end: &'a Bytes) {
        if start >= end {
            return;
        }
        while let Some((&other_start, &other_end)) = self.deleted_ranges.range::<&Bytes, _>(..=end).next_back()
            && other_end >= start
        {
            self.deleted_ranges.remove(other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.deleted_ranges.insert(start, end);
    }
}

/// Takes the next outcome, and returns the pairs that it has read.
fn next_pairs(outcomes: &mut IntoIter<OperationOutcome>) -> Option<Vec<KeyValue>> {
    Some(next_page(outcomes)?.records.into_iter().map(key_value).collect())
}

/// Takes the next outcome. Returns `None` unless it is that of a range read.
fn next_page(outcomes: &mut IntoIter<OperationOutcome>) -> Option<RangePage> {
    if let OperationOutcome::Read { reply: QueryReply::Range(page), .. } = outcomes.next()? {
        Some(*page)
    } else {
        None
    }
}

/// The most scans among the comparisons of a transaction, and per branch. This is etcd's default for all operations.
pub(super) const SCANS_MAX: usize = 128;
