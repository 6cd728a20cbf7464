//! The service Lease. A lease deletes its keys unless a client renews it (`lease/keep_alive.rs`) within its *TTL*, the
//! time to live. The messages give that time in seconds.

use std::time::Duration;

use bytes::Bytes;
use raft_kv::KvMachine;
use raft_kv::store::{KeyRange, KvQuery, Lease, LeaseId, Operation, OperationOutcome, Outcomes, QueryReply};
use tonic::{Code, Status};

use super::kv::{key_bytes, key_prefix, lease_id, signed, unsigned};
use super::messages::{
    HeaderResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRef, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use super::{Handler, error};
use crate::local::{Consistency, random_lease_id, unexpected_reply};

mod keep_alive;
pub(super) mod schedule;

impl Handler {
    /// Creates a lease. With the id 0, it gets a random one.
    pub(super) async fn grant(&self, request: LeaseGrantRequest) -> Result<LeaseResponse, Status> {
        if request.ttl > TTL_SECONDS_MAX {
            return Err(error::etcd(Code::OutOfRange, "too large lease TTL"));
        }
        let id = if request.id == 0 { random_lease_id() } else { lease_id(request.id) };
        let ttl = Duration::from_secs(unsigned(request.ttl)).max(TTL_MIN);
        let outcomes = self.write(Operation::GrantLease { id: Some(id), ttl }.into()).await?;
        self.lease_response(outcomes)
    }

    /// Deletes a lease and its keys.
    pub(super) async fn revoke(&self, request: LeaseRef) -> Result<HeaderResponse, Status> {
        // The outcome does not count the keys. Only the log needs them, so an error of this read does not matter.
        let lease = self.read_lease(&LeaseTimeToLiveRequest { id: request.id, keys: true }).await;
        let revision = self.apply(Operation::RevokeLease { id: lease_id(request.id) }).await?;
        if let Ok(Some((_, keys))) = lease
            && let Some(first) = keys.first()
        {
            self.store.log_delete("lease of", key_prefix(first).start.as_raw(), keys.len() as u64);
        }
        Ok(HeaderResponse { header: self.header(revision) })
    }

    /// Returns the remaining time of a lease, and its keys if they are requested. A missing lease has the TTL -1.
    pub(super) async fn time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let status = self.store.status(Consistency::Linearizable).await?;
        let header = self.header(status.revision);
        let id = request.id;
        let Some((lease, keys)) = self.read_lease(&request).await? else {
            return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, granted_ttl: 0, keys: Vec::new() });
        };

        let remaining = status.remaining(lease.deadline, self.store.inbox.unix_time()).min(lease.ttl);
        let ttl = signed(remaining.as_secs());
        Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: signed(lease.ttl.as_secs()), keys })
    }

    /// Lists the ids of all leases.
    pub(super) async fn leases(&self, (): ()) -> Result<LeaseLeasesResponse, Status> {
        // The pages have no revision, so they're all read from one state. No lease has the id 0.
        let first_page = KvQuery::Leases { after: LeaseId(0) };
        let read = |store: &KvMachine| {
            let mut leases = Vec::new();
            let mut query = first_page.clone();
            while let Some(QueryReply::Leases(page)) = store.read(&[query]).pop()
                && let Some(last) = page.last()
            {
                query = KvQuery::Leases { after: last.id };
                leases.extend(page.iter().map(|lease| LeaseRef { id: lease.id.0.cast_signed() }));
            }
            (store.status().revision, leases)
        };
        let (revision, leases) = self.store.read_permitted(&[&first_page], Consistency::Linearizable, read).await?;
        self.memory.grow(leases.len() * size_of::<LeaseRef>())?;
        Ok(LeaseLeasesResponse { header: self.header(revision), leases })
    }

    /// Returns the lease with the requested keys, or `None` if it does not exist.
    async fn read_lease(&self, request: &LeaseTimeToLiveRequest) -> Result<Option<(Lease, Vec<Bytes>)>, Status> {
        // Our own client may attach keys of other types than bytes, which this port does not show.
        let visible = key_prefix(b"");
        let id = lease_id(request.id);
        let keys_from = if request.keys { Some(visible.start.clone()) } else { None };
        let query = KvQuery::Lease { id, keys_from };
        // The pages have no revision, so they're all read from one state. Otherwise they could show half a transaction.
        let read = |store: &KvMachine| {
            let mut keys = Vec::new();
            let mut query = query.clone();
            loop {
                let QueryReply::Lease(page) = store.read(&[query]).pop()? else { return None };
                keys.extend(page.keys.iter().filter(|key| visible.contains(*key)).map(key_bytes));
                match page.keys.last() {
                    Some(last) if page.more => {
                        query = KvQuery::Lease { id, keys_from: Some(KeyRange::ALL.after(last).start) };
                    }
                    _ => return Some((page.lease?, keys)),
                }
            }
        };
        let found = self.store.read_permitted(&[&query], Consistency::Local, read).await?;
        let keys = found.iter().flat_map(|(_, keys)| keys);
        self.memory.grow(keys.map(|key| key.len() + size_of::<Bytes>()).sum())?;
        Ok(found)
    }

    /// Builds the response to a grant or a renewal from the outcome of its write.
    fn lease_response(&self, outcomes: Outcomes) -> Result<LeaseResponse, Status> {
        let [OperationOutcome::Lease { lease, revision }] = outcomes[..] else { return Err(unexpected_reply().into()) };
        Ok(LeaseResponse {
            header: self.header(revision),
            id: lease.id.0.cast_signed(),
            ttl: signed(lease.ttl.as_secs()),
        })
    }
}

/// A shorter TTL is raised to this one, as in etcd.
const TTL_MIN: Duration = Duration::from_secs(2);

/// A longer TTL is refused, as in etcd.
const TTL_SECONDS_MAX: i64 = 9_000_000_000;
