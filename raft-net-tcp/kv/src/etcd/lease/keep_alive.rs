//! The stream on which a client renews its leases. A renewal is an entry in the log, so a deposed leader cannot renew a
//! lease. A renewal may be held briefly so that it shares its entry with others (`schedule.rs`).
//!
//! A client uses one stream for all its leases. So the renewals run concurrently, and their responses keep the order of
//! the requests.
//!
//! While the stream waits for a slow client, it does not poll its renewals. A read of the store that is not polled
//! blocks the reads of other clients. So the future of a renewal must not read the store itself.

use std::time::{Duration, Instant};

use futures_util::future::Either;
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use raft_kv::KvMachine;
use raft_kv::store::{KvQuery, LeaseId, Operation, QueryReply, StoreError};
use raft_net_tcp::Error;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout_at};
use tonic::Status;

use super::TTL_MIN;
use crate::etcd::call::Call;
use crate::etcd::kv::lease_id;
use crate::etcd::messages::{LeaseRef, LeaseResponse};
use crate::etcd::{Handler, error};
use crate::local::{Consistency, LocalError, LocalStore};

impl Handler {
    /// Serves one stream. When the client ends its requests or the server stops, the renewals in progress are still
    /// answered.
    pub(in crate::etcd) async fn keep_alive(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        output.begin_stream()?;
        input.read_ahead();
        let mut stop = self.server().store.inbox.stop_guard();
        let mut renewals = FuturesOrdered::new();
        let mut accepts_requests = true;
        let mut result = Ok(());
        while accepts_requests || !renewals.is_empty() {
            tokio::select! {
                request = input.next(), if accepts_requests && renewals.len() < RENEWALS_MAX => match request? {
                    Some(LeaseRef { id }) => renewals.push_back(self.renew(id)),
                    None => accepts_requests = false,
                },
                Some(renewal) = renewals.next() => {
                    let response = self.renewal_response(renewal?).await?;
                    output.send([response], &self.memory).await?;
                    self.memory.connection.renewals.record(Instant::now());
                }
                // The error follows the last response, and makes the client continue on another server.
                () = stop.requested(), if accepts_requests => {
                    accepts_requests = false;
                    result = Err(error::stopped());
                }
                cancelled = output.cancelled() => return Err(cancelled),
            }
        }
        result
    }

    /// Renews one lease. Fails if this server stalls meanwhile. That ends the stream, so the client can try another
    /// server before the lease expires.
    async fn renew(&self, id: i64) -> Result<Renewal, Status> {
        let memory = self.memory.connection.reservation();
        memory.grow(RENEWAL_BYTES)?;
        let client = memory.connection.id;
        let operation = Operation::RenewLease { id: lease_id(id) };
        let now = Instant::now();
        let submit_at = self.server().renewals.submit_at(&memory.connection.renewals, now);
        let write = if submit_at > now {
            let store = self.store.clone();
            // The box keeps this state out of the tasks of busy clients, whose renewals aren't held.
            Either::Left(Box::pin(async move {
                hold(&store, submit_at).await;
                store.write_for(client, (&operation).into()).await
            }))
        } else {
            Either::Right(self.store.write_for(client, (&operation).into()))
        };

        // Both the hold and the write may read the store, so they run in a task. Dropping the set aborts it.
        let mut task = JoinSet::new();
        let store = self.store.clone();
        task.spawn_local(async move {
            // The hold counts towards the stall, so it doesn't delay the error.
            tokio::select! {
                biased;
                written = write => written,
                () = stalled(&store, lease_id(id)) => Err(Error::OutcomeUnknown.into()),
            }
        });

        let Some(Ok(written)) = task.join_next().await else { return Err(error::stopped()) };
        match written {
            Ok(outcomes) => self.lease_response(outcomes).map(Renewal::Renewed),
            Err(LocalError::Store(StoreError::LeaseNotFound(_))) => Ok(Renewal::NotFound { id }),
            Err(error) => Err(error.into()),
        }
    }

    /// Builds the response to a renewal. This may read the store, so it is no part of the future of the renewal.
    async fn renewal_response(&self, renewal: Renewal) -> Result<LeaseResponse, Status> {
        match renewal {
            Renewal::Renewed(response) => Ok(response),
            // etcd reports this with the TTL 0, because an error would end the stream of the other leases.
            Renewal::NotFound { id } => {
                let revision = self.server().store.status(Consistency::Local).await?.revision;
                Ok(LeaseResponse { header: self.header(revision), id, ttl: 0 })
            }
        }
    }
}

/// Waits until `submit_at`, unless any lease is running out of time.
async fn hold(store: &LocalStore, submit_at: Instant) {
    let allows_hold = store.read(Consistency::Local, |machine| may_hold(machine, store.inbox.unix_time()));
    if let Ok(Ok(true)) = timeout_at(submit_at.into(), allows_hold).await {
        sleep_until(submit_at.into()).await;
    }
}

/// Whether all leases have enough time left for a hold at the time `unix`. The schedule can't recognize a client that
/// renews one lease after another through several connections while other clients renew too. Its holds add up, and they
/// may delay any lease, not just the one in hand.
fn may_hold(machine: &KvMachine, unix: Duration) -> bool {
    machine.next_lease_deadline().is_none_or(|deadline| machine.status().remaining(deadline, unix) >= REMAINING_MIN)
}

/// Ends once this server has applied nothing for a third of the lease's TTL. A client renews after the first third, so
/// it then has the last one to ask another server (fault K3).
async fn stalled(store: &LocalStore, id: LeaseId) {
    let last_applied = || store.inbox.status().borrow().as_ref().map(|status| status.last_applied);
    let mut applied = last_applied();
    let mut since = Instant::now();
    loop {
        sleep(STALL_CHECK_INTERVAL).await;
        if last_applied() != applied {
            applied = last_applied();
            since = Instant::now();
        } else if since.elapsed() >= TTL_MIN / 3 {
            // The store is read only now, because this port grants no TTL below `TTL_MIN`. A stalled server may not
            // have applied the grant. The shortest TTL is the safe guess then.
            let ttl = local_ttl(store, id).await.unwrap_or(TTL_MIN);
            if since.elapsed() >= ttl / 3 {
                return;
            }
        }
    }
}

/// Returns the TTL of a lease in the state of this server, or `None` if it cannot be read there.
async fn local_ttl(store: &LocalStore, id: LeaseId) -> Option<Duration> {
    match store.query(&KvQuery::Lease { id, keys_from: None }, Consistency::Local).await {
        Ok(QueryReply::Lease(page)) => Some(page.lease?.ttl),
        _ => None,
    }
}

/// The result of a renewal after which the stream continues.
enum Renewal {
    Renewed(LeaseResponse),
    NotFound { id: i64 },
}

/// The maximum number of renewals in progress per stream.
const RENEWALS_MAX: usize = 256;

/// An estimate of the memory of a renewal in progress, which counts towards the budget.
const RENEWAL_BYTES: usize = 1 << 10;

/// Renewals are only held while every lease has at least this much time left, in which a client can renew thousands of
/// other leases first. Leases of 10 seconds still share their syncs, because clients renew them after a third of that.
const REMAINING_MIN: Duration = Duration::from_secs(5);

/// The time between two checks in `stalled`. It is small against a third of the shortest TTL.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use raft_core::machine::{LogTime, Position};
    use raft_core::{LogIndex, StateMachine as _, Term};
    use raft_kv::store::Operations;
    use raft_typed::codec;

    use super::*;

    #[test]
    fn nothing_is_held_while_any_lease_has_less_than_five_seconds_left() {
        let granted_at = Duration::from_secs(1000);
        let mut machine = KvMachine::default();
        machine.advance(LogIndex(1), LogTime { unix: granted_at, ..LogTime::default() });
        for (number, seconds) in [(0, 120), (1, 10)] {
            let grant: Operation = Operation::GrantLease { id: None, ttl: Duration::from_secs(seconds) };
            let position = Position { index: LogIndex(1), term: Term(1), number, digest: None };
            machine.apply(&position, &codec::encode(&Operations::from(grant)));
        }
        let is_held =
            [0, 3400, 5000, 5001].map(|millis| may_hold(&machine, granted_at + Duration::from_millis(millis)));
        assert_eq!(is_held, [true, true, true, false]);
    }
}
