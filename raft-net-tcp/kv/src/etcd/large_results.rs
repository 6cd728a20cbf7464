//! Runs a transaction whose results are too large for one command, such as a large delete with `prev_kv` (fault N16).
//!
//! Every server applies a command, so the store limits its work, and undoes a command that exceeds the limit. `txn.rs`
//! then tries again here.
//!
//! Only this server needs the results of the reads, so it takes them out of the command. It can't run them afterwards:
//! if they failed, the write would have destroyed values that the client never receives (fault C9). So everything that
//! may fail happens before the write, or undoes it:
//!
//! 1. The server copies the records of each range that is read, and reserves the memory for the response.
//! 2. The command returns the changes of these ranges since the copies, and applies the writes.
//! 3. The server applies those changes to each copy, and then the transaction's own writes up to the read.

use std::collections::BTreeMap;

use raft_core::machine::CommandNeeds;
use raft_kv::store::{
    CanonicalKey, EventDetail, EventPage, Expiry, KeyEvent, KeyRecord, KvQuery, Lifetime, Operation, OperationOutcome,
    QueryReply, RangePage, RangeQuery, RecordMeta, StoreError,
};
use tokio::task::yield_now;
use tonic::Status;

use super::kv::record_bytes;
use super::txn::SCANS_MAX;
use super::{Handler, error, on_other_thread_if};
use crate::local::{Consistency, unexpected_reply};

/// A read that was taken out of the command.
struct ExtractedRead {
    /// Its position among the operations.
    index: usize,
    query: RangeQuery,
    /// A copy of all records in the range, by their canonical keys. It ignores the filters and the limit of the query,
    /// because a change can move any record into the result.
    records: BTreeMap<CanonicalKey, KeyRecord>,
    /// The first revision whose changes the copy lacks.
    next: u64,
}

impl Handler {
    /// Applies the operations, and answers their reads on this server. Returns the outcome of each operation, followed
    /// by the status of the store.
    pub(super) async fn write_with_large_results(
        &self,
        mut operations: Vec<Operation>,
    ) -> Result<Vec<OperationOutcome>, Status> {
        let reads = self.extract_reads(&mut operations).await?;
        // JSON needs 4 bytes for 3. The records that the command adds to the copies are limited by its work.
        let copied_bytes: usize = reads.iter().flat_map(|read| read.records.values()).map(record_bytes).sum();
        self.memory.grow(copied_bytes / 3 + CommandNeeds::WORK_MAX / 2).map_err(|_| error::results_too_large())?;

        let changes = reads.iter().map(|read| Operation::read(read.changes(0)));
        let command: Vec<_> = changes.chain(operations.clone()).chain([Operation::read(KvQuery::Status)]).collect();
        let mut changes = Vec::from(self.write(command.into()).await?);
        let mut outcomes = changes.split_off(reads.len().min(changes.len()));

        let finished = on_other_thread_if(true, move || {
            for (read, changes) in reads.into_iter().zip(changes) {
                read.finish(changes, &operations, &mut outcomes)?;
            }
            Some(outcomes)
        });
        Ok(finished.await?.ok_or_else(unexpected_reply)?)
    }

    /// Replaces each range read by a read of the status, which is cheap and has the revision at that position. Returns
    /// the range reads, with recent copies of their records.
    async fn extract_reads(&self, operations: &mut [Operation]) -> Result<Vec<ExtractedRead>, Status> {
        let mut queries = Vec::new();
        for (index, operation) in operations.iter_mut().enumerate() {
            if let Operation::Read { query, .. } = operation
                && let KvQuery::Range(range) = std::mem::replace(&mut **query, KvQuery::Status)
            {
                queries.push((index, *range));
            }
        }
        // Without a read to take out, the command would fail again. And `prev_kv` and nesting allow more reads than two
        // full branches of scans: a small request could then scan the store thousands of times (fault P9).
        if queries.is_empty() || queries.len() > 2 * SCANS_MAX {
            return Err(error::of_store(StoreError::TooMuchWork));
        }

        let mut reads = Vec::new();
        for (index, query) in queries {
            reads.push(self.copy_range(index, query).await?);
        }
        // Copying takes a while, and the command has room for only a few changes.
        for read in &mut reads {
            self.catch_up(read).await?;
        }
        Ok(reads)
    }

    /// Copies the records for the read at `index`. They count towards the memory budget.
    async fn copy_range(&self, index: usize, query: RangeQuery) -> Result<ExtractedRead, Status> {
        let mut all = RangeQuery::new(query.keys.clone());
        all.revision = query.revision;
        all.keys_only = !query.returns_values() || query.limit == 0;
        // No later change affects a read of a given revision.
        let mut next = query.revision.map(|_| u64::MAX);
        let mut records = BTreeMap::new();
        loop {
            let slice = self.read_slice(&all, Consistency::Local).await?;
            let next = *next.get_or_insert(slice.revision + 1);
            let mut page = RangePage::default();
            let is_complete = all.add_slice(slice, &mut page);
            self.memory.grow(page.records.iter().map(record_bytes).sum()).map_err(|_| error::results_too_large())?;
            records.extend(page.records.into_iter().map(|record| (record.key.canonical.clone(), record)));
            // A long scan must not delay the other clients of this thread (fault P4).
            yield_now().await;
            if is_complete {
                return Ok(ExtractedRead { index, query, records, next });
            }
        }
    }

    /// Brings a copy up to this server's current revision.
    async fn catch_up(&self, read: &mut ExtractedRead) -> Result<(), Status> {
        let mut skip = 0;
        loop {
            let QueryReply::Events(page) = self.store.query(&read.changes(skip), Consistency::Local).await? else {
                return Err(unexpected_reply().into());
            };
            let added = page.events.iter().flat_map(|event| &event.new);
            self.memory.grow(added.map(record_bytes).sum()).map_err(|_| error::results_too_large())?;
            let is_current = page.next > page.revision;
            skip = page.skip;
            read.apply_changes(*page);
            if is_current {
                return Ok(());
            }
            yield_now().await;
        }
    }
}

impl ExtractedRead {
    /// Returns the query for the changes that the copy lacks, without the first `skip` changes of their first revision.
    fn changes(&self, skip: u32) -> KvQuery {
        KvQuery::Events { keys: self.query.keys.clone(), from: self.next, skip, detail: EventDetail::Values }
    }

    /// Puts the result of this read in the place of its placeholder among the `outcomes`. `changes` is the command's
    /// answer to [`changes`](Self::changes). Returns `None` if an outcome does not match its operation.
    fn finish(
        mut self,
        changes: OperationOutcome,
        operations: &[Operation],
        outcomes: &mut [OperationOutcome],
    ) -> Option<()> {
        let (earlier, [own, ..]) = outcomes.split_at_mut_checked(self.index)? else { return None };
        // A read in a branch that was not taken has the outcome `Skipped`.
        let OperationOutcome::Read { reply, .. } = own else { return Some(()) };
        let QueryReply::Status(status) = reply else { return None };
        let OperationOutcome::Read { reply: QueryReply::Events(changes), .. } = changes else { return None };

        self.apply_changes(*changes);
        if self.query.revision.is_none() {
            operations.iter().zip(earlier).for_each(|(operation, outcome)| self.apply_own_write(operation, outcome));
        }
        let page = self.query.select(self.records.into_values().collect(), status.revision);
        *reply = QueryReply::Range(page.into());
        Some(())
    }

    fn apply_changes(&mut self, page: EventPage) {
        self.next = page.next;
        for KeyEvent { key, new, .. } in page.events {
            match new {
                Some(record) => self.records.insert(key.canonical, record),
                None => self.records.remove(&key.canonical),
            };
        }
    }

    /// Repeats a put or a delete of the transaction on the copy. Ignores other operations, and those that were skipped.
    fn apply_own_write(&mut self, operation: &Operation, outcome: &OperationOutcome) {
        match (operation, outcome) {
            (Operation::DeleteRange { keys }, OperationOutcome::DeletedRange { .. }) => {
                let later = self.records.range(keys.start.clone()..).map(|(key, _)| key);
                let deleted: Vec<CanonicalKey> = later.take_while(|key| keys.contains(*key)).cloned().collect();
                for key in deleted {
                    self.records.remove(&key);
                }
            }
            (Operation::Write { key, value, expiry }, &OperationOutcome::Applied { revision })
                if self.query.keys.contains(&key.canonical) =>
            {
                let old = self.records.remove(&key.canonical);
                let meta = RecordMeta {
                    create_revision: old.as_ref().map_or(revision, |old| old.meta.create_revision),
                    mod_revision: revision,
                    version: old.as_ref().map_or(1, |old| old.meta.version + 1),
                    // A put of etcd has no date.
                    lifetime: match (expiry, &old) {
                        (Expiry::Lease(id), _) => Lifetime::Lease(*id),
                        (Expiry::Keep, Some(old)) => old.meta.lifetime,
                        _ => Lifetime::Permanent,
                    },
                };
                // A put without a value is only applied to an existing key.
                if let Some(value) = value.clone().or(old.map(|old| old.value)) {
                    self.records.insert(key.canonical.clone(), KeyRecord { key: key.clone(), value, meta });
                }
            }
            _ => {}
        }
    }
}
