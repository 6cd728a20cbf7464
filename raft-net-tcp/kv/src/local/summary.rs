//! Counts and hashes the keys of this server, so that an operator can compare it with the other servers and with a
//! backup. `KvClient::summary` asks for this.

use raft_kv::internals::DataSummary;
use raft_kv::store::{KeyRange, KvQuery, QueryReply, RangeQuery};
use tokio::task::yield_now;

use super::{Consistency, LocalError, LocalStore, unexpected_reply};

impl LocalStore {
    /// Returns the number and the hash of all keys at one revision, by default the newest. The caller needs the
    /// permission to read all keys.
    pub(crate) async fn summarize(&self, revision: Option<u64>) -> Result<DataSummary, LocalError> {
        // With only a local read, a follower could differ because it has not applied the last write yet. But a
        // linearizable read needs a leader, and a summary must also work without one.
        let has_leader = self.inbox.status().borrow().as_ref().is_some_and(|status| status.leader.is_some());
        let consistency = if has_leader { Consistency::Linearizable } else { Consistency::Local };
        let newest = self.status(consistency).await?.revision;

        // A query returns a slice of limited size. All slices read the same revision, so later writes do not change the
        // result.
        let mut summary = DataSummary::new(revision.unwrap_or(newest));
        let mut range = RangeQuery::new(KeyRange::ALL);
        range.revision = Some(summary.revision);
        loop {
            let query = KvQuery::Range(range.clone().into());
            // The query fails if the caller may not read all keys, or if the revision is compacted between two slices.
            // Otherwise the store always answers a range query with a range.
            let QueryReply::Range(slice) = self.query(&query, Consistency::Local).await? else {
                return Err(unexpected_reply());
            };
            slice.records.iter().for_each(|record| summary.add(record));
            let Some(start) = slice.next_slice else { return Ok(summary) };
            range.keys.start = start;
            // Other clients run between the slices (fault P4).
            yield_now().await;
        }
    }
}
