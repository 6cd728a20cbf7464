//! A transaction whose results are too large for one command, such as a large delete with `prev_kv` (fault N16).
//!
//! All servers apply a command, but only one needs its results. So this server reads them from the history afterwards: at the revision
//! before the transaction, or at the one after it. Only a read between two writes of its keys must stay in the command.

use raft_kv::store::{KeyRange, KvQuery, Operation, OperationOutcome, QueryReply, RangePage, RangeQuery, StoreError};
use tokio::task::coop::consume_budget;
use tonic::Status;

use super::txn::OPERATIONS_MAX;
use super::{Handler, error};
use crate::local::{Consistency, unexpected_reply};

struct DeferredRead {
    /// Its position among the operations.
    index: usize,
    query: RangeQuery,
    follows_write: bool,
}

impl Handler {
    /// Returns the outcome of each operation, and then the status of the store.
    pub(super) async fn write_then_read(
        &self,
        mut operations: Vec<Operation>,
    ) -> Result<Vec<OperationOutcome>, Status> {
        let mut reads = Vec::new();
        for index in 0..operations.len() {
            reads.extend(defer(&mut operations, index));
            consume_budget().await;
        }
        // Only nesting allows more reads than two full branches. A small request could then scan the store thousands of times (fault P9).
        if reads.is_empty() || reads.len() > 2 * OPERATIONS_MAX {
            return Err(error::of_store(StoreError::TooMuchWork));
        }
        operations.insert(0, Operation::read(KvQuery::Status));
        operations.push(Operation::read(KvQuery::Status));
        let mut outcomes = Vec::from(self.write(operations.into()).await?).into_iter();
        let Some(OperationOutcome::Read { reply: QueryReply::Status(before), .. }) = outcomes.next() else {
            return Err(unexpected_reply().into());
        };
        let mut outcomes: Vec<_> = outcomes.collect();
        for DeferredRead { index, mut query, follows_write } in reads {
            // The other reads are in branches that were skipped.
            let Some(OperationOutcome::Read { reply, .. }) = outcomes.get_mut(index) else { continue };
            let revision = match reply {
                QueryReply::Status(status) => status.revision,
                QueryReply::Range(page) => page.revision,
                _ => return Err(unexpected_reply().into()),
            };
            query.revision.get_or_insert(if follows_write { revision } else { before.revision });
            let page = self.read_range(query, Consistency::Local).await.map_err(|cause| error::results_lost(&cause))?;
            *reply = QueryReply::Range(RangePage { revision, ..page }.into());
        }
        Ok(outcomes)
    }
}

/// Replaces a read by one without records. That still checks its revision, and returns the current one.
fn defer(operations: &mut [Operation], index: usize) -> Option<DeferredRead> {
    let (earlier, [read, later @ ..]) = operations.split_at_mut_checked(index)? else { return None };
    let Operation::Read { query, .. } = read else { return None };
    let KvQuery::Range(query) = KvQuery::clone(query) else { return None };
    let follows_write = may_write(earlier, &query.keys);
    if query.revision.is_none() && follows_write && may_write(later, &query.keys) {
        return None;
    }
    let empty = RangeQuery { revision: query.revision, limit: 0, ..RangeQuery::new(KeyRange::key(&query.keys.start)) };
    *read = Operation::read(if query.revision.is_some() { KvQuery::Range(empty.into()) } else { KvQuery::Status });
    Some(DeferredRead { index, query: *query, follows_write })
}

fn may_write(operations: &[Operation], read: &KeyRange) -> bool {
    operations.iter().any(|operation| match operation {
        Operation::Write { key, .. } => read.contains(&key.canonical),
        Operation::DeleteRange { keys, .. } => read.contains(&keys.start) || keys.contains(&read.start),
        _ => false,
    })
}
