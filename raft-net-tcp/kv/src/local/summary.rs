//! Counts and hashes the keys of this server, so that it can be compared with the others and with a backup.

use raft_kv::store::{DataSummary, KeyRange, KvQuery, QueryReply, RangeQuery};
use tokio::task::yield_now;

use super::{Consistency, LocalError, LocalStore, unexpected_reply};

impl LocalStore {
    /// Reads all keys at one revision, by default the newest. The caller needs the permission for that.
    pub(crate) async fn summarize(&self, revision: Option<u64>) -> Result<DataSummary, LocalError> {
        // With only a local read, a follower could differ because it has not applied the last write yet.
        let has_leader = self.inbox.status().borrow().as_ref().is_some_and(|status| status.leader.is_some());
        let consistency = if has_leader { Consistency::Linearizable } else { Consistency::Local };
        let newest = self.status(consistency).await?.revision;
        let mut summary = DataSummary::new(revision.unwrap_or(newest));
        let mut range = RangeQuery { revision: Some(summary.revision), ..RangeQuery::new(KeyRange::ALL) };
        loop {
            let query = KvQuery::Range(range.clone().into());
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
