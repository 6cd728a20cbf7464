//! The service Lease. A renewal is an entry in the log, so a deposed leader cannot renew or expire a lease.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use raft_kv::store::{
    KvQuery, Lease, LeaseId, Operation, OperationOutcome, Outcomes, PAGE_ITEMS_MAX, QueryReply, StoreError,
};
use tokio::task::{JoinSet, yield_now};
use tonic::{Code, Status};

use super::call::Call;
use super::kv::{key_bytes, key_prefix, lease_id, signed, unsigned};
use super::messages::{
    HeaderResponse, LeaseGrantRequest, LeaseLeasesResponse, LeaseRef, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use super::{Handler, error};
use crate::local::{Consistency, LocalError, unexpected_reply};

impl Handler {
    pub(super) async fn grant(
        &self,
        LeaseGrantRequest { ttl, id }: LeaseGrantRequest,
    ) -> Result<LeaseResponse, Status> {
        if ttl > TTL_SECONDS_MAX {
            return Err(error::etcd(Code::OutOfRange, "too large lease TTL"));
        }
        let (id, ttl) = ((id != 0).then(|| lease_id(id)), Duration::from_secs(unsigned(ttl)).max(TTL_MIN));
        self.lease_response(self.write(Operation::GrantLease { id, ttl }.into()).await?)
    }

    pub(super) async fn revoke(&self, request: LeaseRef) -> Result<HeaderResponse, Status> {
        Ok(HeaderResponse {
            header: self.header(self.apply(Operation::RevokeLease { id: lease_id(request.id) }).await?),
        })
    }

    /// A client renews all its leases on one stream, so the renewals must not wait for each other.
    pub(super) async fn keep_alive(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        output.begin_stream()?;
        input.read_ahead();
        let mut stop = self.server.store.inbox.stop_guard();
        let mut result = Ok(());
        let (mut renewals, mut has_requests) = (FuturesOrdered::new(), true);
        while has_requests || !renewals.is_empty() {
            tokio::select! {
                request = input.next(), if has_requests && renewals.len() < RENEWALS_MAX => match request? {
                    Some(LeaseRef { id }) => renewals.push_back(self.renew(id)),
                    None => has_requests = false,
                },
                Some(response) = renewals.next() => output.send([self.with_header(response?).await?], &self.memory).await?,
                // The client must turn to another server before its leases expire there.
                () = self.server.cluster.leader_lost(), if !renewals.is_empty() => return Err(error::timed_out()),
                () = stop.requested(), if has_requests => (has_requests, result) = (false, Err(error::stopped())),
                cancelled = output.cancelled() => return Err(cancelled),
            }
        }
        result
    }

    async fn renew(&self, id: i64) -> Result<LeaseResponse, Status> {
        let memory = self.memory.connection.reservation();
        memory.grow(RENEWAL_BYTES)?;
        let operation = Operation::RenewLease { id: lease_id(id) };
        // The write may have to read the users first, so it needs a task: see `with_header`.
        let mut write = JoinSet::new();
        write.spawn_local(self.store.write_for(memory.connection.id, (&operation).into()));
        match write.join_next().await.and_then(Result::ok).ok_or_else(error::stopped)? {
            Err(LocalError::Store(StoreError::LeaseNotFound(_))) => Ok(LeaseResponse { header: None, id, ttl: 0 }),
            outcome => self.lease_response(outcome?),
        }
    }

    /// A renewal must not read the revision itself: it is not polled while the client is slow, and would block other reads.
    async fn with_header(&self, mut response: LeaseResponse) -> Result<LeaseResponse, Status> {
        if response.header.is_none() {
            response.header = self.header(self.server.store.status(Consistency::Local).await?.revision);
        }
        Ok(response)
    }

    pub(super) async fn time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let (store, visible) = (&self.store, key_prefix(b""));
        let status = store.status(Consistency::Linearizable).await?;
        let header = self.header(status.revision);
        let mut response = LeaseTimeToLiveResponse { header, id: request.id, ..Default::default() };
        let mut keys_from = request.keys.then(|| visible.start.clone());
        loop {
            let query = KvQuery::Lease { id: lease_id(request.id), keys_from };
            let QueryReply::Lease(page) = store.query(&query, Consistency::Local).await? else {
                return Err(unexpected_reply().into());
            };
            let Some(Lease { ttl, deadline, .. }) = page.lease else {
                return Ok(LeaseTimeToLiveResponse { ttl: -1, granted_ttl: 0, keys: Vec::new(), ..response });
            };
            let remaining = status.remaining(deadline, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
            (response.ttl, response.granted_ttl) = (signed(remaining.min(ttl).as_secs()), signed(ttl.as_secs()));
            self.memory.grow(page.keys.iter().map(|key| key.len() + size_of::<Bytes>()).sum())?;
            response.keys.extend(page.keys.iter().filter(|key| visible.contains(key)).map(key_bytes));
            let Some(last) = page.keys.last().filter(|_| page.more) else { return Ok(response) };
            keys_from = Some([&last[..], &[0]].concat().into());
            yield_now().await;
        }
    }

    pub(super) async fn leases(&self, (): ()) -> Result<LeaseLeasesResponse, Status> {
        let store = &self.store;
        let header = self.header(store.status(Consistency::Linearizable).await?.revision);
        let (mut leases, mut after) = (Vec::new(), LeaseId(0));
        loop {
            let QueryReply::Leases(page) = store.query(&KvQuery::Leases { after }, Consistency::Local).await? else {
                return Err(unexpected_reply().into());
            };
            self.memory.grow(page.len() * size_of::<LeaseRef>())?;
            leases.extend(page.iter().map(|lease| LeaseRef { id: lease.id.0.cast_signed() }));
            let Some(last) = page.get(PAGE_ITEMS_MAX as usize - 1) else {
                return Ok(LeaseLeasesResponse { header, leases });
            };
            after = last.id;
            yield_now().await;
        }
    }

    fn lease_response(&self, outcomes: Outcomes) -> Result<LeaseResponse, Status> {
        let [OperationOutcome::Lease { lease, revision }] = outcomes[..] else { return Err(unexpected_reply().into()) };
        Ok(LeaseResponse {
            header: self.header(revision),
            id: lease.id.0.cast_signed(),
            ttl: signed(lease.ttl.as_secs()),
        })
    }
}

/// Both are those of etcd.
const TTL_MIN: Duration = Duration::from_secs(2);
const TTL_SECONDS_MAX: i64 = 9_000_000_000;

/// The renewals in progress per stream, and the memory of each.
const RENEWALS_MAX: usize = 256;
const RENEWAL_BYTES: usize = 1 << 10;
