//! Distributed locks and elections for [`KvClient`]. They use the same keys as etcd's recipes, so that etcd clients can
//! take part.
//!
//! A lock is a queue of keys. Each *contender*, a client that wants the lock, creates the key `NAME/LEASE`. The key is
//! attached to the contender's lease, so it disappears if the contender crashes. The oldest key holds the lock. Every
//! other contender watches only the key before its own, so a release wakes one of them.

use std::sync::OnceLock;
use std::time::Duration;

use raft_kv::store::{
    Comparison, Condition, EventDetail, Expiry, Field, Key, KeyRange, KeyRecord, Operation, RangePage, RangeQuery,
    SortBy, Value,
};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{KeptLease, KvClient};
use crate::native::error::KvError;

/// A lock that is held, or the leadership of an election. Dropping it releases it in the background.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn send_invoices(fencing_token: u64) {}
/// # async fn example(mut client: raft_net_kv::KvClient) -> Result<(), raft_net_kv::KvError> {
/// let lease = client.keep_lease(Duration::from_secs(10)).await?;
/// let lock = client.lock("invoices", lease).await?;
/// tokio::select! {
///     () = send_invoices(lock.token()) => {}
///     error = lock.lost() => return Err(error),
/// }
/// client.unlock(lock).await
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    key: Key,
    token: u64,
    lease: KeptLease,
    /// The client that `lost` clones to watch the key.
    template: KvClient,
    /// The channel of the task that watches the key, once `lost` has spawned it.
    watcher: OnceLock<watch::Receiver<()>>,
}

impl KvClient {
    /// Waits for the lock with this name. Contenders get it in the order of their calls.
    ///
    /// All keys of type bytes that begin with the name and a slash count as contenders.
    ///
    /// # Cancel safety
    /// Dropping the future revokes the lease, so you lose your place in the queue.
    pub async fn lock(&mut self, name: impl AsRef<[u8]>, lease: KeptLease) -> Result<Lock, KvError> {
        self.campaign(name, Value::of_bytes(b""), lease).await
    }

    /// Releases a lock, or resigns as the leader. This revokes the lease.
    pub async fn unlock(&mut self, lock: Lock) -> Result<(), KvError> {
        self.revoke_lease(lock.lease.id()).await?;
        // Otherwise the task that renews the lease would revoke it a second time.
        lock.lease.task.abort();
        Ok(())
    }

    /// Waits until this client leads an election. That is a [lock](Self::lock) with a value, such as the address of the
    /// leader.
    pub async fn campaign(
        &mut self,
        name: impl AsRef<[u8]>,
        value: impl Into<Value>,
        lease: KeptLease,
    ) -> Result<Lock, KvError> {
        let name = name.as_ref();
        let key = Key::of_bytes(&[name, format!("/{:x}", lease.id().0).as_bytes()].concat());
        // The revision that creates the key is its place in the queue, and also the fencing token.
        let token = self.put_with(key.clone(), value, Expiry::Lease(lease.id())).await?.value;
        tokio::select! {
            biased;
            error = lease.lost() => return Err(error),
            waited = self.wait_until_first(name, token) => waited?,
        }
        Ok(Lock { key, token, lease, template: self.clone(), watcher: OnceLock::new() })
    }

    /// Changes the value of the leader, if `lock` is still held.
    pub async fn proclaim(&mut self, lock: &Lock, value: impl Into<Value>) -> Result<(), KvError> {
        let write = Operation::Write { key: lock.key.clone(), value: Some(value.into()), expiry: Expiry::Keep };
        let outcome = self.transaction(vec![lock.condition()], vec![write], Vec::new()).await?.value;
        if outcome.holds { Ok(()) } else { Err(KvError::LockLost) }
    }

    /// Returns the record of an election's leader, or of a lock's holder.
    pub async fn leader(&mut self, name: impl AsRef<[u8]>) -> Result<Option<KeyRecord>, KvError> {
        Ok(self.range(oldest_contender(name.as_ref())).await?.value.records.pop())
    }

    /// Waits until the [leader](Self::leader) or its value differs from `known`, and returns it.
    pub async fn next_leader(
        &mut self,
        name: impl AsRef<[u8]>,
        known: Option<&KeyRecord>,
    ) -> Result<Option<KeyRecord>, KvError> {
        let name = name.as_ref();
        loop {
            let RangePage { mut records, revision, .. } = self.range(oldest_contender(name)).await?.value;
            if records.first() != known {
                return Ok(records.pop());
            }
            // Without a leader, any new contender becomes one. A leader changes only if its own key does.
            let keys = known.map_or_else(|| contenders(name).keys, |leader| KeyRange::key(&leader.key.canonical));
            self.wait_for_change(keys, revision).await;
        }
    }

    /// Waits until the contender whose key was created at the revision `token` is the oldest one.
    async fn wait_until_first(&mut self, name: &[u8], token: u64) -> Result<(), KvError> {
        let mut own_and_previous = contenders(name);
        own_and_previous.create_revisions = 0..=token;
        own_and_previous.is_descending = true;
        own_and_previous.limit = 2;
        loop {
            let page = self.range_with_retries(&own_and_previous).await;
            match &page.records[..] {
                [own] if own.meta.create_revision == token => return Ok(()),
                // The previous contender may give up without ever holding the lock, so read again after its change.
                [own, previous] if own.meta.create_revision == token => {
                    self.wait_for_change(KeyRange::key(&previous.key.canonical), page.revision).await;
                }
                // Our own key is gone: it was deleted, or its lease has ended.
                _ => return Err(KvError::LockLost),
            }
        }
    }

    /// Reads a range, and retries after each error. The callers stop it once their lease is lost.
    async fn range_with_retries(&mut self, query: &RangeQuery) -> RangePage {
        loop {
            match self.range(query.clone()).await {
                Ok(response) => return response.value,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until one of `keys` changes after the revision `after`. Also returns if the watch fails, which is harmless
    /// because the caller reads the keys again.
    async fn wait_for_change(&mut self, keys: KeyRange, after: u64) {
        let from = Some(after.saturating_add(1));
        let changed = async { self.watch(keys, from, EventDetail::Keys).await?.next().await };
        if changed.await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Lock {
    /// The fencing token: each later holder has a higher one. A resource that refuses tokens below the highest one it
    /// has received is safe from a holder that was paused beyond its lease.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// The key of this holder. The token is its create revision.
    #[must_use]
    pub const fn key(&self) -> &Key {
        &self.key
    }

    /// The lease of that key.
    #[must_use]
    pub const fn lease(&self) -> &KeptLease {
        &self.lease
    }

    /// A condition for [transactions](KvClient::transaction), which holds until this lock is lost.
    #[must_use]
    pub fn condition(&self) -> Condition {
        Condition::new(&self.key.canonical, Comparison::Equal, Field::CreateRevision(self.token))
    }

    /// Waits until the lease may have expired, or the key is deleted. The first call spawns a Tokio task that watches
    /// the key, until the lock is dropped.
    ///
    /// # Panics
    /// Panics outside a Tokio runtime. As for a [`KvClient`], enable its I/O and time drivers.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn lost(&self) -> KvError {
        let mut watcher = self.watcher.get_or_init(|| self.spawn_watcher()).clone();
        tokio::select! {
            error = self.lease.lost() => error,
            _ = watcher.changed() => KvError::LockLost,
        }
    }

    /// Spawns the task that watches the key. The returned channel closes when the key is deleted.
    fn spawn_watcher(&self) -> watch::Receiver<()> {
        let mut client = self.template.clone();
        let keys = KeyRange::key(&self.key.canonical);
        // A key that was deleted and created again has another create revision, and does not hold this lock.
        let mut own = RangeQuery::new(keys);
        own.create_revisions = self.token..=self.token;
        own.keys_only = true;
        let deleted = async move {
            loop {
                let page = client.range_with_retries(&own).await;
                if page.records.is_empty() {
                    return;
                }
                client.wait_for_change(own.keys.clone(), page.revision).await;
            }
        };

        let (sender, receiver) = watch::channel(());
        tokio::spawn(async move {
            tokio::select! {
                () = deleted => {}
                () = sender.closed() => {}
            }
        });
        receiver
    }
}

/// Returns the query for the keys of all contenders, the oldest first.
fn contenders(name: &[u8]) -> RangeQuery {
    let keys = KeyRange::prefix(Key::of_bytes(&[name, b"/"].concat()));
    let mut query = RangeQuery::new(keys);
    query.sort_by = SortBy::CreateRevision;
    query.keys_only = true;
    query
}

/// Returns the query for the holder of the lock, with its value.
fn oldest_contender(name: &[u8]) -> RangeQuery {
    let mut query = contenders(name);
    query.limit = 1;
    query.keys_only = false;
    query
}

/// The pause after a failed request. It prevents a busy loop, and adds at most this time to the handover of a lock.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
