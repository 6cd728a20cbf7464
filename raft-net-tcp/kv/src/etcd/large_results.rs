//! Runs a transaction whose results are too large for one command, such as a large delete with `prev_kv` (fault N16).
//!
//! Every server applies a command, so the store limits its work, and undoes a command that exceeds the limit. `txn.rs`
//! then tries again here.
//!
//! Only this server needs the results of the reads. So it *defers* them: it takes them out of the command, and runs
//! them afterwards on the history, at the revision before the transaction or at the one after it. Only a read between
//! two writes of its keys must stay in the command, because no revision has the state that it sees.

use raft_kv::store::{KeyRange, KvQuery, Operation, OperationOutcome, QueryReply, RangePage, RangeQuery, StoreError};
use tokio::task::coop::consume_budget;
use tonic::Status;

use super::txn::SCANS_MAX;
use super::{Handler, error};
use crate::local::{Consistency, unexpected_reply};

/// A read that was taken out of the command.
struct DeferredRead {
    /// Its position among the operations.
    index: usize,
    query: RangeQuery,
    /// Whether an earlier operation of the transaction may write its keys.
    follows_write: bool,
}

impl Handler {
    /// Applies the operations without their reads, and then runs the reads. Returns the outcome of each operation,
    /// followed by the status of the store.
    pub(super) async fn write_then_read(
        &self,
        mut operations: Vec<Operation>,
    ) -> Result<Vec<OperationOutcome>, Status> {
        let mut reads = Vec::new();
        for index in 0..operations.len() {
            reads.extend(defer(&mut operations, index));
            // Each call of `defer` may scan all operations, so other tasks get a chance to run.
            consume_budget().await;
        }
        // Without a deferred read, the command would fail again. And `prev_kv` and nesting allow more reads than two
        // full branches of scans: a small request could then scan the store thousands of times (fault P9).
        if reads.is_empty() || reads.len() > 2 * SCANS_MAX {
            return Err(error::of_store(StoreError::TooMuchWork));
        }

        // These reads return the revisions before and after the transaction.
        operations.insert(0, Operation::read(KvQuery::Status));
        operations.push(Operation::read(KvQuery::Status));
        let mut outcomes = Vec::from(self.write(operations.into()).await?).into_iter();
        let Some(OperationOutcome::Read { reply: QueryReply::Status(before), .. }) = outcomes.next() else {
            return Err(unexpected_reply().into());
        };

        let mut outcomes: Vec<_> = outcomes.collect();
        for DeferredRead { index, mut query, follows_write } in reads {
            // A read in a branch that was not taken has the outcome `Skipped`.
            let Some(OperationOutcome::Read { reply, .. }) = outcomes.get_mut(index) else { continue };
            // The placeholder has returned the revision at its position in the transaction.
            let revision = match reply {
                QueryReply::Status(status) => status.revision,
                QueryReply::Range(page) => page.revision,
                _ => return Err(unexpected_reply().into()),
            };
            // A read without a revision of its own sees the writes before it, but must not see those after it.
            query.revision.get_or_insert(if follows_write { revision } else { before.revision });
            // The write is applied by now, so an error must not suggest otherwise.
            let page = self.read_range(query, Consistency::Local).await.map_err(|cause| error::results_lost(&cause))?;
            *reply = QueryReply::Range(RangePage { revision, ..page }.into());
        }
        Ok(outcomes)
    }
}

/// Replaces the range read at `index` by a cheap placeholder, and returns the read. Returns `None`, and changes
/// nothing, for another operation or a read that must stay in the command.
fn defer(operations: &mut [Operation], index: usize) -> Option<DeferredRead> {
    let (earlier, [read, later @ ..]) = operations.split_at_mut_checked(index)? else { return None };
    let Operation::Read { query, .. } = read else { return None };
    let KvQuery::Range(query) = KvQuery::clone(query) else { return None };

    let follows_write = may_write(earlier, &query.keys);
    let sees_intermediate_state = query.revision.is_none() && follows_write && may_write(later, &query.keys);
    if sees_intermediate_state {
        return None;
    }

    // Both placeholders return the current revision. The empty read also checks the requested one, so that a compacted
    // or future revision still fails the transaction.
    let mut empty = RangeQuery::new(KeyRange::key(&query.keys.start));
    empty.revision = query.revision;
    empty.limit = 0;
    let placeholder = if query.revision.is_some() { KvQuery::Range(empty.into()) } else { KvQuery::Status };
    *read = Operation::read(placeholder);
    Some(DeferredRead { index, query: *query, follows_write })
}

/// Whether one of the operations, in any branch, puts or deletes a key in the range `read`.
fn may_write(operations: &[Operation], read: &KeyRange) -> bool {
    operations.iter().any(|operation| match operation {
        // Two ranges overlap if one contains the start of the other.
        Operation::DeleteRange { keys, .. } => read.contains(&keys.start) || keys.contains(&read.start),
        other => other.key().is_some_and(|key| read.contains(&key.canonical)),
    })
}
