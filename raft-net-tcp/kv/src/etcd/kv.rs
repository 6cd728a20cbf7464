//! The calls Range (get), Put, DeleteRange and Compact of the service KV. `routes.rs` calls them, and `txn.rs` has the
//! call Txn.
//!
//! A call translates its request to an operation or a query of the store, and the result back to a response. The other
//! services use the same helpers: `Handler::write`, `Handler::read_range`, and the translation of keys, numbers and
//! *records* (a key with its value and metadata).
//!
//! The store limits the work of one query, so a large range takes several. Each returns one *slice* of the records, and
//! all read the same revision.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::{Buf as _, Bytes};
use prost::Message;
use raft_core::error::Refusal;
use raft_kv::literal::Literal;
use raft_kv::store::{
    CanonicalKey, Expiry, Key, KeyRange, KeyRecord, KvQuery, LeaseId, Operation, OperationOutcome, Operations,
    Outcomes, QueryReply, RangePage, RangeQuery, SortBy, TEXT_BYTES_MAX, Value,
};
use raft_net_tcp::Error;
use tokio::task::yield_now;
use tonic::Status;

use super::messages::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, HeaderResponse, KeyValue, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, SortOrder, SortTarget,
};
use super::{Handler, error, on_other_thread_if};
use crate::local::request_log::Request;
use crate::local::{Consistency, LocalError, invalid, unexpected_reply};

impl Handler {
    /// Reads one key or a range of keys.
    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        // A serializable read does not ask the leader, so it may be stale. But it must not see the old state of a
        // restarted server.
        let consistency = if request.serializable { Consistency::Local } else { Consistency::Linearizable };
        if request.serializable {
            self.store.inbox.record_local_read();
            self.server().cluster.caught_up().await?;
        }
        let query = request.query()?;
        // A client that lists many keys asks for pages with a limit.
        let page_start = if request.limit > 0 { Some(query.keys.start.clone()) } else { None };
        let page = self.read_range(query, consistency).await?;
        if let Some(key) = &page_start {
            let part = Request { key: key.as_raw(), bytes: self.facts.read_bytes.get(), ..Request::default() };
            self.memory.connection.downloads.add_page(&self.store, part);
        }
        self.convert_range(&request, page).await
    }

    /// Writes one key.
    pub(super) async fn put(&self, request: PutRequest) -> Result<PutResponse, Status> {
        // These options need a transaction: `prev_kv` reads the key first, and `ignore_lease` checks that it exists.
        // The box keeps the large state of a transaction out of the future of a plain put.
        if request.prev_kv || request.ignore_lease {
            let response = Box::pin(self.apply_one(RequestOp { request_put: Some(request), ..RequestOp::default() }));
            return Ok(response.await?.response_put.unwrap_or_default());
        }

        let operation = request.operation()?;
        check_size(&request)?;
        let revision = self.apply(operation).await?;
        Ok(PutResponse { header: self.header(revision), prev_kv: None })
    }

    /// Deletes one key or a range of keys. It runs as a transaction, which also implements `prev_kv`.
    pub(super) async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let response =
            self.apply_one(RequestOp { request_delete_range: Some(request), ..RequestOp::default() }).await?;
        Ok(response.response_delete_range.unwrap_or_default())
    }

    /// Discards the history before a revision.
    pub(super) async fn compact(&self, request: CompactionRequest) -> Result<HeaderResponse, Status> {
        let revision = self.apply(Operation::Compact { revision: unsigned(request.revision) }).await?;
        Ok(HeaderResponse { header: self.header(revision) })
    }

    /// Reads all slices of a range, and joins them. The records count towards the memory budget until the response is
    /// encoded.
    pub(super) async fn read_range(
        &self,
        mut query: RangeQuery,
        mut consistency: Consistency,
    ) -> Result<RangePage, Status> {
        let mut all = RangePage::default();
        let mut all_bytes = 0;
        // The slices arrive in ascending order of the keys.
        let needs_sorting = query.sort_by != SortBy::Key || query.is_descending;

        // The bounds of the range may be large. They count twice: for the query, and for its copy in `read_slice`.
        let bounds = self.memory.connection.reservation();
        bounds.grow(
            2 * (query.keys.start.as_raw().len() + query.keys.end.as_ref().map_or(0, |end| end.as_raw().len())),
        )?;

        loop {
            let slice = self.read_slice(&query, consistency).await?;
            let bytes: usize = slice.records.iter().map(record_bytes).sum();
            self.facts.read_bytes.update(|read| read.saturating_add(bytes));
            // `grow` fails with Unavailable, after which clients retry. But a large range would fail again.
            self.memory.grow(bytes).map_err(|error| Status::resource_exhausted(error.message()))?;
            all_bytes += bytes;

            // A client with a limit asks for the rest if the response has `more`. So a very large response can end with
            // this slice, and the later slices only count their keys. Kubernetes needs this, because it cannot lower
            // its limit. "No limit" begins as `u64::MAX`, from which each slice subtracts its records.
            let has_limit = query.limit < u64::MAX / 2;
            if all_bytes > PAGE_BYTES_MAX && has_limit && !needs_sorting {
                query.limit = slice.records.len() as u64;
            }

            // Adding a slice may sort all records so far. The closure owns the query and the records, so it returns
            // them.
            let is_slow = needs_sorting && all.records.len() > RECORDS_IN_PLACE_MAX;
            let is_complete;
            (is_complete, query, all) = on_other_thread_if(is_slow, move || {
                let is_complete = query.add_slice(slice, &mut all);
                (is_complete, query, all)
            })
            .await?;
            if is_complete {
                return Ok(all);
            }

            // The first slice has fixed the revision, so the others need no confirmation by the leader.
            consistency = Consistency::Local;
            // A long scan must not delay the other clients of this thread (fault P4).
            yield_now().await;
        }
    }

    /// Reads the first slice of a query.
    pub(super) async fn read_slice(&self, query: &RangeQuery, consistency: Consistency) -> Result<RangePage, Status> {
        self.facts.add_key(query.keys.start.as_raw());
        let QueryReply::Range(slice) = self.store.query(&KvQuery::Range(query.clone().into()), consistency).await?
        else {
            return Err(unexpected_reply().into());
        };
        Ok(*slice)
    }

    /// Builds the response to a Range request, on another thread if it has many records.
    pub(super) async fn convert_range(&self, request: &RangeRequest, page: RangePage) -> Result<RangeResponse, Status> {
        let header = self.header(page.revision);
        let keys_only = request.keys_only;
        let count_only = request.count_only;
        let is_large = page.records.len() > RECORDS_IN_PLACE_MAX;
        on_other_thread_if(is_large, move || range_response(header, page, keys_only, count_only)).await
    }

    /// Applies the operations as one atomic command, and returns their outcomes. Records in `may_have_written` whether
    /// the command may have taken effect.
    pub(super) async fn write(&self, operations: Operations) -> Result<Outcomes, LocalError> {
        self.facts.add_key(Request::default().with_operations(&operations).key);
        if let Some(what) = operations.size_error() {
            return Err(invalid(what));
        }

        // The command counts towards the memory budget while this call waits for it.
        let command = self.memory.connection.reservation();
        let bytes = operations.iter().map(|operation| operation.bytes() + size_of::<Operation>()).sum();
        command.grow(bytes).map_err(|_| Error::from(Refusal::Overloaded))?;

        // `write_for` encodes the operations at once, so their memory is free during the wait.
        let written = self.store.write_for(command.connection.id, operations.iter().collect());
        drop(operations);

        // The flag is set before the wait, because a deadline or a lost leader may drop this future there.
        let had_written = self.may_have_written.replace(true);
        let result = written.await;
        let is_not_applied =
            matches!(result, Err(LocalError::Store(_) | LocalError::Server(Error::NotApplied(_) | Error::Stopped(_))));
        if is_not_applied {
            // An earlier write of the same call still counts.
            self.may_have_written.set(had_written);
        }
        result
    }

    /// Applies one operation whose outcome is only a revision, and returns that.
    pub(super) async fn apply(&self, operation: Operation) -> Result<u64, Status> {
        let [OperationOutcome::Applied { revision }] = self.write(operation.into()).await?[..] else {
            return Err(unexpected_reply().into());
        };
        Ok(revision)
    }
}

impl RangeRequest {
    /// Checks this request, and translates it to a query of the store.
    pub(super) fn query(&self) -> Result<RangeQuery, Status> {
        let keys = checked_range(&self.key, &self.range_end)?;
        let (Ok(order), Ok(target)) = (SortOrder::try_from(self.sort_order), SortTarget::try_from(self.sort_target))
        else {
            return Err(error::invalid("invalid sort option"));
        };
        // In etcd, a revision or a limit of 0 or less means none.
        let positive = |number| Some(unsigned(number)).filter(|number| *number > 0);
        let mut query = RangeQuery::new(keys);
        query.revision = positive(self.revision);
        query.create_revisions = revisions(self.min_create_revision, self.max_create_revision);
        query.mod_revisions = revisions(self.min_mod_revision, self.max_mod_revision);
        query.sort_by = match target {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::CreateRevision,
            SortTarget::Mod => SortBy::ModRevision,
            SortTarget::Value => SortBy::Value,
        };
        query.is_descending = order == SortOrder::Descend;
        query.limit = if self.count_only { 0 } else { positive(self.limit).unwrap_or(u64::MAX) };
        query.keys_only = self.keys_only;
        // The `count` of etcd ignores the limit.
        query.counts_all = true;
        Ok(query)
    }
}

impl PutRequest {
    /// Checks this request, and translates it to a write of the store. `ignore_value` and `ignore_lease` keep the
    /// current value or lease of the key.
    pub(super) fn operation(&self) -> Result<Operation, Status> {
        check_key(&self.key)?;
        if self.ignore_value && !self.value.is_empty() {
            return Err(error::invalid("value is provided"));
        }
        if self.ignore_lease && self.lease != 0 {
            return Err(error::invalid("lease is provided"));
        }

        let expiry = if self.ignore_lease {
            Expiry::Keep
        } else if self.lease == 0 {
            Expiry::Never
        } else {
            Expiry::Lease(lease_id(self.lease))
        };
        let value = if self.ignore_value { None } else { Some(Value::of_bytes(&self.value)) };
        Ok(Operation::Write { key: Key::of_bytes(&self.key), value, expiry })
    }
}

/// Translates the result of a range query to a response.
pub(super) fn range_response(
    header: Option<ResponseHeader>,
    page: RangePage,
    keys_only: bool,
    count_only: bool,
) -> RangeResponse {
    let convert = |record| {
        let pair = key_value(record);
        // A query that sorts by value returns the values even with `keys_only`.
        if keys_only { KeyValue { value: Bytes::new(), ..pair } } else { pair }
    };
    let kvs = page.records.into_iter().map(convert).collect();
    // `count_only` reads with the limit 0, which sets `more`. But the client has asked for no records.
    RangeResponse { header, kvs, more: page.more && !count_only, count: signed(page.count) }
}

/// Translates a record of the store to a pair of etcd. Our own client can write values without a [text](Value::text).
/// These appear in their stored encoding.
pub(super) fn key_value(KeyRecord { key, value: Value(value), meta }: KeyRecord) -> KeyValue {
    KeyValue {
        key: key_bytes(&key.canonical),
        create_revision: signed(meta.create_revision),
        mod_revision: signed(meta.mod_revision),
        version: signed(meta.version),
        value: match Value::text(&value) {
            Some(Cow::Borrowed(text)) => value.slice_ref(text),
            Some(Cow::Owned(text)) => text.into(),
            None => value.clone(),
        },
        lease: meta.lifetime.lease().map_or(0, |id| id.0.cast_signed()),
    }
}

/// Estimates the memory of a record.
pub(super) fn record_bytes(record: &KeyRecord) -> usize {
    record.key.canonical.as_raw().len() + record.value.0.len() + RECORD_BYTES
}

/// Returns a key as etcd's clients see it. This reverses [`Literal::key_of_bytes`], which puts one byte for the type in
/// front.
pub(super) fn key_bytes(canonical: &CanonicalKey) -> Bytes {
    let mut bytes = canonical.clone().into_raw();
    bytes.advance(bytes.len().min(1));
    bytes
}

/// Translates a range of etcd to one of the store, which contains only keys of type bytes. An empty `range_end` means
/// one key, and a zero byte means no end.
pub(super) fn key_range(key: &[u8], range_end: &[u8]) -> KeyRange {
    KeyRange::of_etcd(key, range_end)
}

/// Returns the range of the keys of type bytes that begin with `prefix`.
pub(super) fn key_prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(Literal::key_of_bytes(prefix))
}

/// Like `key_range`, but refuses an empty key, as etcd does.
pub(super) fn checked_range(key: &[u8], range_end: &[u8]) -> Result<KeyRange, Status> {
    check_key(key).map(|()| key_range(key, range_end))
}

fn check_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(error::invalid("key is not provided")) } else { Ok(()) }
}

/// Refuses a request above etcd's limit of 1.5 MiB. The limit applies only to requests that write.
pub(super) fn check_size(request: &impl Message) -> Result<(), Status> {
    if request.encoded_len() > TEXT_BYTES_MAX { Err(error::too_large()) } else { Ok(()) }
}

/// Translates the bounds of a filter on revisions. A maximum of 0 means none.
fn revisions(min: i64, max: i64) -> RangeInclusive<u64> {
    unsigned(min)..=if max == 0 { u64::MAX } else { unsigned(max) }
}

/// Translates the id of a lease. It keeps all bits, because a client may choose a negative id.
pub(super) const fn lease_id(id: i64) -> LeaseId {
    LeaseId(id.cast_unsigned())
}

/// Converts a number of etcd to one of the store. A negative number becomes 0.
pub(super) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

/// Converts a number of the store to one of etcd, and saturates at `i64::MAX`.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// More records are sorted or converted on another thread. This number takes about a millisecond.
const RECORDS_IN_PLACE_MAX: usize = 4096;

/// A range with a limit, in the order of the keys, ends after this size. It is a quarter of the default budget of all
/// clients.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// The memory of a record besides its key and its value. Without it, many tiny records would hardly count.
const RECORD_BYTES: usize = size_of::<KeyRecord>();
