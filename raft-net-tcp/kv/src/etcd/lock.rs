//! The services Lock and Election. An election is a lock whose holder, the *leader*, also publishes a value. This has
//! nothing to do with the leader of Raft.
//!
//! A lock is a queue of keys. Each *candidate* creates the key `NAME/LEASE`, which is deleted when its lease ends. The
//! key with the lowest creation revision holds the lock, and that revision is the fencing token. A candidate watches
//! only its predecessor, so a release wakes one candidate.
//!
//! etcd's clients use the same keys when they lock by themselves, so both kinds of clients exclude each other.

use std::cell::Cell;

use bytes::Bytes;
use raft_kv::internals::{EventFilter, Right};
use raft_kv::store::{
    Comparison, Condition, EventDetail, Field, KeyRange, KeyRecord, KvQuery, Operation, OperationOutcome, QueryReply,
    RangeQuery, SortBy, StoreError,
};
use raft_kv::users::Access;
use tokio::task::{spawn_local, yield_now};
use tonic::Status;

use super::Handler;
use super::call::Call;
use super::call_log::CallFacts;
use super::kv::{key_prefix, key_range, key_value, signed};
use super::messages::{
    CampaignRequest, CampaignResponse, Compare, CompareTarget, DeleteRangeRequest, HeaderResponse, LeaderKey,
    LeaderRequest, LeaderResponse, LeaseGrantRequest, LockResponse, ProclaimRequest, PutRequest, RequestOp,
    ResignRequest, TxnRequest, TxnResponse, UnlockRequest,
};
use crate::local::{Consistency, LocalError, LocalStore, unexpected_reply};

/// A guard that deletes the key of a candidate whose call ends without its response. The key would otherwise get the
/// lock for a client that no longer waits for it.
struct Candidacy {
    store: LocalStore,
    record: KeyRecord,
    /// The last older key for which the candidate has waited.
    predecessor: Option<KeyRecord>,
    has_won: bool,
}

impl Handler {
    /// Waits for a lock, and returns the key that holds it.
    pub(super) async fn lock(&self, request: CampaignRequest) -> Result<LockResponse, Status> {
        let CampaignResponse { header, leader } =
            self.campaign(CampaignRequest { value: Bytes::new(), ..request }).await?;
        Ok(LockResponse { header, key: leader.unwrap_or_default().key })
    }

    /// Releases a lock by deleting its key.
    pub(super) async fn unlock(&self, UnlockRequest { key }: UnlockRequest) -> Result<HeaderResponse, Status> {
        Ok(HeaderResponse { header: self.delete_range(DeleteRangeRequest { key, ..Default::default() }).await?.header })
    }

    /// Enters the queue of an election, and waits until this candidate is the leader.
    pub(super) async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, mut lease, value } = request;
        let queue = candidates(&name);
        self.facts.add_key(queue.start.as_raw());
        // The permission is checked first. Otherwise a candidate could enter a queue that it may not read, or get a
        // lease that it cannot use.
        self.store.authorize(Right::Keys(&queue, Access::ReadWrite), Consistency::Local).await?;
        if lease == 0 {
            lease = self.grant(LeaseGrantRequest { ttl: DEFAULT_TTL_SECONDS, id: 0 }).await?.id;
        }

        // The key has the lease in hexadecimal. Go prints a negative number with a sign, but Rust would print its two's
        // complement.
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from([&name[..], format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() }.operation()?;
        let mut candidacy = self.enter_queue(put, key_range(&key, b"")).await?;
        self.wait_until_first(&mut candidacy, candidates(&name)).await?;
        let create_revision = candidacy.record.meta.create_revision;

        // The lease may have expired during the wait. The key is then missing, or a later call has created it again.
        let current = self.read_range(RangeQuery::new(key_range(&key, b"")), Consistency::Linearizable).await?;
        let has_own_key = current.records.first().is_some_and(|record| record.meta.create_revision == create_revision);
        if !has_own_key {
            return Err(Status::unknown("mutex: session is expired"));
        }
        candidacy.has_won = true;
        Ok(CampaignResponse {
            header: self.header(current.revision),
            leader: Some(LeaderKey { name, key, rev: signed(create_revision), lease }),
        })
    }

    /// Changes the value of the leader. Fails if the caller has lost its key.
    pub(super) async fn proclaim(&self, request: ProclaimRequest) -> Result<HeaderResponse, Status> {
        let leader = request.leader.ok_or_else(missing_leader)?;
        let put =
            PutRequest { key: leader.key.clone(), value: request.value, lease: leader.lease, ..Default::default() };
        let response = self.as_leader(leader, RequestOp { request_put: Some(put), ..RequestOp::default() }).await?;
        if response.succeeded {
            Ok(HeaderResponse { header: response.header })
        } else {
            Err(Status::unknown("election: not leader"))
        }
    }

    /// Deletes the key of the leader. Also succeeds if the caller has lost its key already.
    pub(super) async fn resign(&self, request: ResignRequest) -> Result<HeaderResponse, Status> {
        let leader = request.leader.ok_or_else(missing_leader)?;
        let delete = DeleteRangeRequest { key: leader.key.clone(), ..Default::default() };
        let response = self.as_leader(leader, RequestOp { request_delete_range: Some(delete), ..RequestOp::default() });
        Ok(HeaderResponse { header: response.await?.header })
    }

    /// Returns the key and the value of the current leader.
    pub(super) async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse, Status> {
        let mut page = self.read_range(oldest(candidates(&request.name)), Consistency::Linearizable).await?;
        let leader = page.records.pop().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(LeaderResponse { header: self.header(page.revision), kv: Some(key_value(leader)) })
    }

    /// Sends the current leader, and then each new leader and each proclamation, in order.
    pub(super) async fn observe(&self, Call { input, output }: &mut Call) -> Result<(), Status> {
        let keys = candidates(&input.only::<LeaderRequest>(&self.memory).await?.name);
        output.begin_stream()?;

        let store = &*self.store;
        let start = store.status(Consistency::Linearizable).await?.revision;
        let from = start.saturating_add(1).into();
        let (mut watcher, _) = store.watch(keys.clone(), Some(from), EventDetail::Keys, EventFilter::default()).await?;

        // The watcher only tells in which revisions the queue has changed. The leader is then read at each of them, so
        // that none is missed.
        let mut revisions = vec![start];
        let mut sent = None;
        loop {
            for revision in revisions {
                let mut query = oldest(keys.clone());
                query.revision = Some(revision);
                let leader = self.read_range(query, Consistency::Local).await?.records.pop();
                // Most changes concern only the candidates that wait, and leave the leader as it was.
                if let Some(leader) = leader
                    && sent != Some(leader.meta)
                {
                    sent = Some(leader.meta);
                    let response = LeaderResponse { header: self.header(revision), kv: Some(key_value(leader)) };
                    output.send([response], &self.memory).await?;
                }
                self.memory.release();
                yield_now().await;
            }
            revisions = tokio::select! {
                page = watcher.next() => page?.events.iter().map(|event| event.revision).collect(),
                cancelled = output.cancelled() => return Err(cancelled),
            };
            revisions.dedup();
        }
    }

    /// Writes the key of a candidate in a task of its own. If the call is cancelled meanwhile, that task still gets the
    /// record, and drops its guard.
    async fn enter_queue(&self, put: Operation, key: KeyRange) -> Result<Candidacy, Status> {
        let detached = Self {
            facts: CallFacts::new(),
            store: self.store.clone(),
            memory: self.memory.connection.reservation(),
            may_have_written: Cell::new(self.may_have_written.replace(true)),
        };
        let task = spawn_local(async move { (detached.write_key(put, key).await, detached.may_have_written.get()) });
        let (candidacy, may_have_written) = task.await.map_err(|_| super::error::stopped())?;
        self.may_have_written.set(may_have_written);
        candidacy
    }

    /// Writes the key of a candidate, and returns its guard.
    async fn write_key(&self, put: Operation, key: KeyRange) -> Result<Candidacy, Status> {
        // The read in the same command returns the revisions of the key. If the key existed already, it keeps its place
        // in the queue.
        let mut query = RangeQuery::new(key);
        query.keys_only = true;
        let read = KvQuery::Range(query.into());
        let operations = vec![put, Operation::read(read)];
        let own = match self.write(operations.into()).await?.pop() {
            Some(OperationOutcome::Read { reply: QueryReply::Range(mut page), .. }) => page.records.pop(),
            _ => None,
        };
        let record = own.ok_or_else(unexpected_reply)?;
        Ok(Candidacy { store: LocalStore::clone(&self.store), record, predecessor: None, has_won: false })
    }

    /// Waits until all keys of the `queue` are deleted that are older than that of the candidate.
    async fn wait_until_first(&self, candidacy: &mut Candidacy, queue: KeyRange) -> Result<(), Status> {
        let store = &*self.store;
        // The predecessor is the newest of the older keys.
        let create_revisions = 0..=candidacy.record.meta.create_revision.saturating_sub(1);
        let mut predecessor = oldest(queue);
        predecessor.create_revisions = create_revisions;
        predecessor.is_descending = true;
        predecessor.keys_only = true;
        // This server has applied the write, and no older key can appear later. So local reads suffice.
        loop {
            let mut page = self.read_range(predecessor.clone(), Consistency::Local).await?;
            self.memory.release();
            let Some(record) = page.records.pop() else { return Ok(()) };
            let keys = KeyRange::key(&record.key.canonical);
            candidacy.predecessor = Some(record);
            let from = page.revision.saturating_add(1);
            let (mut watcher, _) =
                store.watch(keys, Some(from.into()), EventDetail::Keys, EventFilter::default()).await?;
            // A change of the predecessor does not mean that the lock is free: it may have given up while an older key
            // remains. So the loop reads the queue again, also if the history has lost the events.
            match self.until_stop(async { Ok(watcher.next().await) }).await? {
                Ok(_) | Err(LocalError::Store(StoreError::Compacted { .. })) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Runs `operation` only if the key of `leader` still exists with the same creation revision.
    async fn as_leader(&self, leader: LeaderKey, operation: RequestOp) -> Result<TxnResponse, Status> {
        let target = CompareTarget::Create as i32;
        // A missing key has the creation revision 0, so the comparison would hold for it. No key has -1.
        let create_revision = if leader.rev == 0 { -1 } else { leader.rev };
        let compare = vec![Compare { key: leader.key, target, create_revision, ..Compare::default() }];
        self.txn(TxnRequest { compare, success: vec![operation], failure: Vec::new() }).await
    }
}

impl Drop for Candidacy {
    fn drop(&mut self) {
        if self.has_won {
            return;
        }
        let KeyRecord { key, meta, .. } = self.record.clone();
        // A later call with the same lease may have written the key again, and still needs it.
        let is_unchanged = Condition::new(&key.canonical, Comparison::Equal, Field::ModRevision(meta.mod_revision));
        let mut conditions = vec![is_unchanged];
        // An earlier call has created the key, and may have won. Only an older key rules that out.
        if meta.create_revision < meta.mod_revision {
            let Some(older) = &self.predecessor else { return };
            let created = Field::CreateRevision(older.meta.create_revision);
            conditions.push(Condition::new(&older.key.canonical, Comparison::Equal, created));
        }
        let operations = Operation::branch(conditions, vec![Operation::Delete { key }], Vec::new());
        // This submits the delete now, so that a retry of the call does not overtake it.
        let delete = self.store.write_for(rand::random(), operations.iter().collect());
        // The call may have ended because the server stops. The guard delays that for the delete.
        let stop = self.store.inbox.stop_guard();
        // If this fails, the key remains until its lease ends.
        self.store.inbox.spawn(move || async move {
            drop(delete.await);
            drop(stop);
        });
    }
}

/// Returns the range of the keys in the queue of the lock `name`.
fn candidates(name: &[u8]) -> KeyRange {
    key_prefix(&[name, b"/"].concat())
}

/// Returns a query for the key that was created first. In a queue, it holds the lock.
fn oldest(keys: KeyRange) -> RangeQuery {
    let mut query = RangeQuery::new(keys);
    query.sort_by = SortBy::CreateRevision;
    query.limit = 1;
    query
}

fn missing_leader() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

/// The TTL of the lease that a candidate gets if it brings none, as in etcd.
const DEFAULT_TTL_SECONDS: i64 = 60;
