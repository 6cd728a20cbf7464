//! Range, Put, DeleteRange and Compact, and the translation of keys and records.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::Bytes;
use prost::Message;
use raft_core::error::Refusal;
use raft_kv::literal::Literal;
use raft_kv::store::{
    Expiry, Key, KeyRange, KeyRecord, KvQuery, LeaseId, Operation, OperationOutcome, Operations, Outcomes, QueryReply,
    RangePage, RangeQuery, SortBy, TEXT_BYTES_MAX, Value,
};
use raft_net_tcp::Error;
use tokio::task::yield_now;
use tonic::Status;

use super::messages::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, HeaderResponse, KeyValue, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, SortOrder, SortTarget,
};
use super::{Handler, error, on_other_thread_if};
use crate::local::{Consistency, LocalError, invalid, unexpected_reply};

impl Handler {
    pub(super) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let consistency = if request.serializable { Consistency::Local } else { Consistency::Linearizable };
        if request.serializable {
            self.server.cluster.caught_up().await?;
        }
        let page = self.read_range(request.query()?, consistency).await?;
        self.convert_range(&request, page).await
    }

    pub(super) async fn put(&self, request: PutRequest) -> Result<PutResponse, Status> {
        if request.prev_kv || request.ignore_lease {
            let response = Box::pin(self.apply_one(RequestOp { request_put: Some(request), ..RequestOp::default() }));
            return Ok(response.await?.response_put.unwrap_or_default());
        }
        let operation = request.operation()?;
        check_size(&request)?;
        let revision = self.apply(operation).await?;
        Ok(PutResponse { header: self.header(revision), prev_kv: None })
    }

    pub(super) async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
        let response =
            self.apply_one(RequestOp { request_delete_range: Some(request), ..RequestOp::default() }).await?;
        Ok(response.response_delete_range.unwrap_or_default())
    }

    pub(super) async fn compact(&self, request: CompactionRequest) -> Result<HeaderResponse, Status> {
        let revision = self.apply(Operation::Compact { revision: unsigned(request.revision) }).await?;
        Ok(HeaderResponse { header: self.header(revision) })
    }

    /// Reads all slices. Other tasks run between them (fault P4). The records count towards the budget until the response is encoded.
    pub(super) async fn read_range(
        &self,
        mut query: RangeQuery,
        mut consistency: Consistency,
    ) -> Result<RangePage, Status> {
        let mut all = RangePage::default();
        let is_sorted = query.sort_by != SortBy::Key || query.is_descending;
        let mut all_bytes = 0;
        // The query, and its copy for a slice.
        let bounds = self.memory.connection.reservation();
        bounds.grow(2 * (query.keys.start.len() + query.keys.end.as_ref().map_or(0, Bytes::len)))?;
        loop {
            let slice = self.read_slice(&query, consistency).await?;
            let bytes: usize = slice.records.iter().map(record_bytes).sum();
            // Clients repeat a call after Unavailable, but a large range would fail again.
            self.memory.grow(bytes).map_err(|error| Status::resource_exhausted(error.message()))?;
            all_bytes += bytes;
            // A client with a limit asks for the rest. Kubernetes cannot lower its limit.
            if all_bytes > PAGE_BYTES_MAX && !is_sorted && query.limit < u64::MAX / 2 {
                query.limit = slice.records.len() as u64;
            }
            let is_slow = is_sorted && all.records.len() > RECORDS_IN_PLACE_MAX;
            let is_complete;
            (is_complete, query, all) =
                on_other_thread_if(is_slow, move || (query.add_slice(slice, &mut all), query, all)).await?;
            if is_complete {
                return Ok(all);
            }
            // The first slice has fixed the revision.
            consistency = Consistency::Local;
            yield_now().await;
        }
    }

    pub(super) async fn read_slice(&self, query: &RangeQuery, consistency: Consistency) -> Result<RangePage, Status> {
        let QueryReply::Range(slice) = self.store.query(&KvQuery::Range(query.clone().into()), consistency).await?
        else {
            return Err(unexpected_reply().into());
        };
        Ok(*slice)
    }

    pub(super) async fn convert_range(&self, request: &RangeRequest, page: RangePage) -> Result<RangeResponse, Status> {
        let header = self.header(page.revision);
        let keys_only = request.keys_only;
        let count_only = request.count_only;
        let is_large = page.records.len() > RECORDS_IN_PLACE_MAX;
        on_other_thread_if(is_large, move || range_response(header, page, keys_only, count_only)).await
    }

    pub(super) async fn write(&self, operations: Operations) -> Result<Outcomes, LocalError> {
        if let Some(what) = operations.size_error() {
            return Err(invalid(what));
        }
        let command = self.memory.connection.reservation();
        let bytes = operations.iter().map(|operation| operation.bytes() + size_of::<Operation>()).sum();
        command.grow(bytes).map_err(|_| Error::from(Refusal::Overloaded))?;
        let written = self.store.write_for(command.connection.id, operations.iter().collect());
        drop(operations);
        let had_written = self.may_have_written.replace(true);
        let result = written.await;
        if let Err(LocalError::Store(_) | LocalError::Server(Error::NotApplied(_) | Error::Stopped(_))) = result {
            self.may_have_written.set(had_written);
        }
        result
    }

    /// For an operation whose outcome is only the revision.
    pub(super) async fn apply(&self, operation: Operation) -> Result<u64, Status> {
        let [OperationOutcome::Applied { revision }] = self.write(operation.into()).await?[..] else {
            return Err(unexpected_reply().into());
        };
        Ok(revision)
    }
}

impl RangeRequest {
    pub(super) fn query(&self) -> Result<RangeQuery, Status> {
        let keys = checked_range(&self.key, &self.range_end)?;
        let (Ok(order), Ok(target)) = (SortOrder::try_from(self.sort_order), SortTarget::try_from(self.sort_target))
        else {
            return Err(error::invalid("invalid sort option"));
        };
        let positive = |number| Some(unsigned(number)).filter(|number| *number > 0);
        Ok(RangeQuery {
            keys,
            revision: positive(self.revision),
            create_revisions: revisions(self.min_create_revision, self.max_create_revision),
            mod_revisions: revisions(self.min_mod_revision, self.max_mod_revision),
            sort_by: match target {
                SortTarget::Key => SortBy::Key,
                SortTarget::Version => SortBy::Version,
                SortTarget::Create => SortBy::CreateRevision,
                SortTarget::Mod => SortBy::ModRevision,
                SortTarget::Value => SortBy::Value,
            },
            is_descending: order == SortOrder::Descend,
            limit: if self.count_only { 0 } else { positive(self.limit).unwrap_or(u64::MAX) },
            keys_only: self.keys_only,
            counts_all: true,
        })
    }
}

impl PutRequest {
    pub(super) fn operation(&self) -> Result<Operation, Status> {
        check_key(&self.key)?;
        if self.ignore_value && !self.value.is_empty() {
            return Err(error::invalid("value is provided"));
        } else if self.ignore_lease && self.lease != 0 {
            return Err(error::invalid("lease is provided"));
        }
        let expiry = match self.lease {
            _ if self.ignore_lease => Expiry::Keep,
            0 => Expiry::Never,
            id => Expiry::Lease(lease_id(id)),
        };
        let value = (!self.ignore_value).then(|| Value::of_bytes(&self.value));
        Ok(Operation::Write { key: Key::of_bytes(&self.key), value, expiry })
    }
}

pub(super) fn range_response(
    header: Option<ResponseHeader>,
    page: RangePage,
    keys_only: bool,
    count_only: bool,
) -> RangeResponse {
    let convert = |record| {
        let pair = key_value(record);
        if keys_only { KeyValue { value: Bytes::new(), ..pair } } else { pair }
    };
    let kvs = page.records.into_iter().map(convert).collect();
    RangeResponse { header, kvs, more: page.more && !count_only, count: signed(page.count) }
}

/// A value without a [text](Value::text) appears in its stored encoding.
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

pub(super) fn record_bytes(record: &KeyRecord) -> usize {
    record.key.canonical.len() + record.value.0.len() + RECORD_BYTES
}

/// Reverses [`Literal::key_of_bytes`], which puts one byte in front.
pub(super) fn key_bytes(canonical: &Bytes) -> Bytes {
    canonical.slice(canonical.len().min(1)..)
}

/// Contains only keys of type bytes.
pub(super) fn key_range(key: &[u8], range_end: &[u8]) -> KeyRange {
    KeyRange::of_etcd(key, range_end)
}

pub(super) fn key_prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::prefix(&Literal::key_of_bytes(prefix))
}

pub(super) fn checked_range(key: &[u8], range_end: &[u8]) -> Result<KeyRange, Status> {
    check_key(key).map(|()| key_range(key, range_end))
}

fn check_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(error::invalid("key is not provided")) } else { Ok(()) }
}

/// For requests that write.
pub(super) fn check_size(request: &impl Message) -> Result<(), Status> {
    if request.encoded_len() > TEXT_BYTES_MAX { Err(error::too_large()) } else { Ok(()) }
}

/// A maximum of 0 means none.
fn revisions(min: i64, max: i64) -> RangeInclusive<u64> {
    unsigned(min)..=if max == 0 { u64::MAX } else { unsigned(max) }
}

pub(super) const fn lease_id(id: i64) -> LeaseId {
    LeaseId(id.cast_unsigned())
}

/// A negative number becomes 0.
pub(super) fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Sorting or converting this number of records takes about a millisecond.
const RECORDS_IN_PLACE_MAX: usize = 4096;

/// A range with a limit ends after this size.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// The memory of a record besides its key and its value (fault P8).
const RECORD_BYTES: usize = size_of::<KeyRecord>();
