//! The methods of [`KvClient`] for leases. A *lease* is a timer in the store, which deletes the keys that are attached
//! to it unless a client renews it within its time to live (`ttl`).
//!
//! A [`KeptLease`] is renewed by a background task. A client that is cut off cannot learn that its lease has expired.
//! So the task computes from its own clock until when the lease is certainly valid, and the lease counts as lost after
//! that.

use std::time::{Duration, Instant};

use raft_kv::store::{
    CanonicalKey, KeyRange, KeyRecord, KvQuery, Lease, LeaseId, LeasePage, Lifetime, Operation, OperationOutcome,
    PAGE_ITEMS_MAX, QueryReply, RangeQuery, StoreError,
};
use raft_net_tcp::ClientResponse;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::{KvClient, select};
use crate::local::random_lease_id;
use crate::native::error::KvError;

/// A lease that a task renews. After this is dropped, the task revokes it.
#[derive(Debug)]
pub struct KeptLease {
    id: LeaseId,
    /// The earliest time at which the lease can expire. Dropping this receiver tells the task to revoke the lease.
    valid_until: watch::Receiver<Instant>,
    pub(super) task: AbortHandle,
}

impl KvClient {
    /// Creates a lease that expires `ttl` after its last renewal. [`put_with`](Self::put_with) attaches keys to it.
    pub async fn grant_lease(&mut self, ttl: Duration) -> Result<ClientResponse<Lease>, KvError> {
        select(self.write(Operation::GrantLease { id: Some(random_lease_id()), ttl }).await?, lease_of)
    }

    /// Restarts the time of a lease.
    pub async fn renew_lease(&mut self, id: LeaseId) -> Result<ClientResponse<Lease>, KvError> {
        select(self.write(Operation::RenewLease { id }).await?, lease_of)
    }

    /// Deletes a lease and its keys. Returns the revision afterwards.
    pub async fn revoke_lease(&mut self, id: LeaseId) -> Result<ClientResponse<u64>, KvError> {
        self.apply(Operation::RevokeLease { id }).await
    }

    /// Creates a lease, and spawns a Tokio task that renews it four times per `ttl`. It survives a failover of up to
    /// half of `ttl`. Any error may leave a lease without keys, which expires by itself.
    pub async fn keep_lease(&mut self, ttl: Duration) -> Result<KeptLease, KvError> {
        let mut sent = Instant::now();
        let ttl = ttl.min(TTL_MAX);
        let lease = self.grant_lease(ttl).await?.value;
        // The grant was slow, for example because of an election. The validity counts from the request, so the lease
        // could otherwise count as lost from the start.
        if sent.elapsed() > ttl / RENEWALS_PER_TTL {
            sent = Instant::now();
            self.renew_lease(lease.id).await?;
        }

        let (sender, valid_until) = watch::channel(earliest_expiry(lease, sent));
        let task = tokio::spawn(self.clone().keep(lease, sent, sender)).abort_handle();
        Ok(KeptLease { id: lease.id, valid_until, task })
    }

    /// Returns a lease with all the canonical keys that it has at one revision.
    ///
    /// A lease with thousands of keys takes several requests. If the store changes between them, this method searches
    /// the whole store instead, which requires permission to read every key.
    pub async fn lease(&mut self, id: LeaseId) -> Result<(Lease, Vec<CanonicalKey>), KvError> {
        let (lease, first_keys, more) = self.lease_page(id, None).await?;
        if !more {
            return Ok((lease, first_keys));
        }

        // Each page shows the newest state, so the pages only fit together while the revision stays the same.
        let revision = self.store_status().await?.value.revision;
        let mut all: Vec<CanonicalKey> = Vec::new();
        loop {
            let (lease, keys, more) = self.lease_page(id, all.last()).await?;
            all.extend(keys);
            if self.store_status().await?.value.revision != revision {
                return Ok((lease, self.search_keys_of(id).await?));
            }
            if !more {
                return Ok((lease, all));
            }
        }
    }

    /// Returns the leases in the order of their ids: all that exist throughout the call, and none that had ended
    /// before it. Up to [`PAGE_ITEMS_MAX`] leases are read from one state, and more take several requests.
    pub async fn leases(&mut self) -> Result<Vec<Lease>, KvError> {
        let mut all: Vec<Lease> = Vec::new();
        loop {
            // No lease has the id 0, so the first page begins with the first lease.
            let after = all.last().map_or(LeaseId(0), |last| last.id);
            let found = |reply| if let QueryReply::Leases(leases) = reply { Some(leases) } else { None };
            let page = self.query(&KvQuery::Leases { after }, found).await?.value;
            let is_last = u32::try_from(page.len()).is_ok_and(|len| len < PAGE_ITEMS_MAX);
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Returns a lease, a page of its keys that follow the key `after`, and whether there are more.
    async fn lease_page(
        &mut self,
        id: LeaseId,
        after: Option<&CanonicalKey>,
    ) -> Result<(Lease, Vec<CanonicalKey>, bool), KvError> {
        let keys_from = after.map_or(Some(KeyRange::ALL.start), |last| KeyRange::key(last).end);
        let found = |reply| if let QueryReply::Lease(page) = reply { Some(*page) } else { None };
        let LeasePage { lease, keys, more } = self.query(&KvQuery::Lease { id, keys_from }, found).await?.value;
        Ok((lease.ok_or(StoreError::LeaseNotFound(id))?, keys, more))
    }

    /// Finds the keys of a lease among all keys of one revision.
    async fn search_keys_of(&mut self, id: LeaseId) -> Result<Vec<CanonicalKey>, KvError> {
        let mut query = RangeQuery::new(KeyRange::ALL);
        query.keys_only = true;
        let keep_attached = |records: &mut Vec<KeyRecord>| records.retain(|it| it.meta.lifetime == Lifetime::Lease(id));
        let records = self.range_with(query, keep_attached).await?.value.records;
        // The lease may have ended before that revision, which would otherwise look like a lease without keys.
        self.lease_page(id, None).await?;
        Ok(records.into_iter().map(|record| record.key.canonical).collect())
    }

    /// The background task: renews the lease until it no longer exists, or revokes it once the [`KeptLease`] is
    /// dropped.
    async fn keep(mut self, lease: Lease, sent: Instant, valid_until: watch::Sender<Instant>) {
        tokio::select! {
            () = self.renew_until_gone(lease, sent, &valid_until) => return,
            () = valid_until.closed() => {}
        }
        // If this fails, the lease expires by itself.
        self.client.set_timeouts(lease.ttl / 2, attempt_max(lease));
        drop(self.revoke_lease(lease.id).await);
    }

    /// Renews the lease periodically, and publishes its new validity. Returns once the store no longer has the lease.
    /// `renewed` is the time at which the last successful request was sent.
    async fn renew_until_gone(&mut self, lease: Lease, mut renewed: Instant, valid_until: &watch::Sender<Instant>) {
        let mut spare = self.clone();
        loop {
            sleep_until((renewed + lease.ttl / RENEWALS_PER_TTL).into()).await;
            let sent = Instant::now();
            match self.renew_with_spare(&mut spare, lease).await {
                Ok(()) => {
                    renewed = sent;
                    valid_until.send_replace(earliest_expiry(lease, sent));
                }
                Err(KvError::Store(StoreError::LeaseNotFound(_))) => {
                    // The lease was revoked or has expired. A time in the past makes `lost` return at once.
                    valid_until.send_modify(|until| *until = sent.min(*until));
                    return;
                }
                // `renewed` has not changed, so the next attempt follows right after this pause.
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Renews a lease within half of its `ttl`.
    ///
    /// A late response may mean that the server hangs, or just that the cluster is busy. In the second case, a retry
    /// would begin at the end of the queue again. So this client keeps waiting while `spare` tries the other servers.
    /// If the spare succeeds first, the two swap their roles.
    async fn renew_with_spare(&mut self, spare: &mut Self, lease: Lease) -> Result<(), KvError> {
        self.client.set_timeouts(lease.ttl / 2, lease.ttl / 2);
        spare.client.set_timeouts(lease.ttl / 2, attempt_max(lease));
        let second_try = async {
            sleep(attempt_max(lease)).await;
            spare.renew_lease(lease.id).await
        };
        tokio::select! {
            biased;
            result = self.renew_lease(lease.id) => result.map(drop),
            result @ (Ok(_) | Err(KvError::Store(_))) = second_try => {
                std::mem::swap(self, spare);
                result.map(drop)
            }
        }
    }
}

impl KeptLease {
    /// The id, for [`Expiry::Lease`](raft_kv::store::Expiry::Lease).
    #[must_use]
    pub const fn id(&self) -> LeaseId {
        self.id
    }

    /// The lease does not expire before this time. Each renewal postpones it.
    #[must_use]
    pub fn valid_until(&self) -> Instant {
        *self.valid_until.borrow()
    }

    /// Waits until the lease may have expired, or is found to be revoked.
    ///
    /// # Panics
    /// Panics unless it runs in a Tokio runtime with the time driver enabled.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn lost(&self) -> KvError {
        let mut renewals = self.valid_until.clone();
        while self.valid_until() > Instant::now() {
            let renewal = timeout_at(self.valid_until().into(), renewals.changed()).await;
            let has_task_ended = matches!(renewal, Ok(Err(_)));
            if has_task_ended {
                break;
            }
        }
        KvError::LeaseLost(self.id)
    }
}

fn lease_of(outcome: OperationOutcome) -> Option<Lease> {
    if let OperationOutcome::Lease { lease, .. } = outcome { Some(lease) } else { None }
}

/// Returns how long a renewal waits for one server before it also tries another. The spare client may begin with the
/// same server, so one that hangs costs twice this time.
fn attempt_max(lease: Lease) -> Duration {
    (lease.ttl / 16).min(ATTEMPT_MAX)
}

/// Returns the earliest time at which a lease can expire, if its grant or renewal was sent at `sent`. The leader
/// restarts the timer only after that, but its clock may run up to 5 % faster than ours.
fn earliest_expiry(lease: Lease, sent: Instant) -> Instant {
    sent + (lease.ttl - lease.ttl / 20)
}

/// A renewal is due after a quarter of the `ttl`. That leaves time for a failover of half of the `ttl`, and for
/// retries.
const RENEWALS_PER_TTL: u32 = 4;

/// 30 years. A much longer `ttl` could overflow the `Instant` to which it is added.
const TTL_MAX: Duration = Duration::from_hours(30 * 365 * 24);

/// The limit of [`attempt_max`], however long the `ttl` is.
const ATTEMPT_MAX: Duration = Duration::from_millis(500);

/// The pause after a failed renewal. It is short, because the lease runs out meanwhile.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
