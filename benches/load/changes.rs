//! Writes at a fixed rate, and calculates from the responses which keys exist at each revision.
//!
//! Of ten writes, one deletes a key, one creates a deleted key again, and eight overwrite a key.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use raftkv::client::load_generator::key_bytes;
use tokio::time::{Instant, sleep_until};

use crate::LoadArgs;
use crate::client::Client;

pub(crate) type Key = [u8; 16];

pub(crate) struct Changes {
    /// The number of keys before the first change.
    keys: u64,
    /// In the order of their revisions.
    log: Vec<Change>,
    /// The achieved rate, which is lower than the intended one if the servers fall behind.
    pub(crate) per_second: f64,
}

struct Change {
    revision: i64,
    key: Key,
    is_delete: bool,
}

impl Changes {
    /// Writes while `continues` accepts the number of the next write. Fails if a write fails, because the keys are
    /// then unknown.
    pub(crate) async fn write_while(args: &LoadArgs, continues: impl Fn(&u32) -> bool) -> Result<Self> {
        let client = &Client::connect(args.port, args.user.as_deref()).await?;
        let value = &vec![b'x'; args.value_bytes];
        let keys = u64::from(args.keys);
        let start = Instant::now();
        let write = |number: u32| async move {
            sleep_until(start + INTERVAL * number).await;
            let is_delete = number.is_multiple_of(10);
            let undone_delete = number.checked_sub(DELETED_FOR_WRITES).filter(|earlier| earlier.is_multiple_of(10));
            let key = key_bytes(u64::from(undone_delete.unwrap_or(number)) * STRIDE % keys);
            let revision = client.change(&key, if is_delete { None } else { Some(value) }).await?;
            anyhow::Ok(Change { revision, key, is_delete })
        };
        let writes = stream::iter((0..).take_while(continues)).map(write);
        let mut log: Vec<Change> = writes.buffer_unordered(PENDING_WRITES_MAX).try_collect().await?;
        let per_second = log.len() as f64 / start.elapsed().as_secs_f64();
        log.sort_by_key(|change| change.revision);
        Ok(Self { keys, log, per_second })
    }

    /// Returns the keys that exist at a revision, in ascending order.
    pub(crate) fn keys_at(&self, revision: i64) -> Vec<Key> {
        let mut deleted = BTreeSet::new();
        for change in self.log.iter().take_while(|change| change.revision <= revision) {
            if change.is_delete {
                deleted.insert(change.key);
            } else {
                deleted.remove(&change.key);
            }
        }
        (0..self.keys).map(key_bytes).filter(|key| !deleted.contains(key)).collect()
    }
}

const INTERVAL: Duration = Duration::from_millis(1);

/// Sustains the rate up to a latency of a quarter of a second.
const PENDING_WRITES_MAX: usize = 250;

/// A deleted key is missing during many pages. This is no multiple of ten, because those writes are deletes.
const DELETED_FOR_WRITES: u32 = 505;

/// A prime, which spreads the writes over all keys.
const STRIDE: u64 = 7919;
