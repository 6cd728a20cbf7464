//! Executes `EXEC`: applies the queued commands of a Redis client's transaction, and replies to them.
//!
//! A client may send many transactions without waiting for their replies. Those that have already arrived form a
//! *group*, which shares one commit like the writes in `write_groups.rs`. If the store refuses a group because of one
//! transaction, the group is split, so that the others still succeed.

use std::collections::VecDeque;
use std::mem::take;
use std::slice;
use std::time::Instant;

use raft_kv::store::{Operation, OperationOutcome, Outcomes, TRANSACTION_BYTES_MAX};
use raft_typed::codec;
use tokio::task::yield_now;

use super::write_groups::GROUPED_OPERATIONS_MAX;
use super::{ConnectionClosed, RedisConnection};
use crate::local::LocalError;
use crate::local::request_log::Request;
use crate::resp::command::{RedisCommand, UNEXPECTED_REPLY};
use crate::resp::reply_buffer::ReplyBuffer;
use crate::resp::store::{error_reply, is_invalid, lacks_space};
use crate::resp::transaction::{RedisTransaction, TransactionCommand, query_replies};

/// A transaction whose `EXEC` has arrived.
struct CompleteTransaction {
    transaction: RedisTransaction,
    /// The replies to the commands after its `EXEC` that were read ahead: the next `MULTI`, and those that it queued.
    later_replies: ReplyBuffer,
}

impl RedisConnection {
    /// Executes the open transaction and those that share its commit. A transaction and its watches end, whatever the
    /// result is.
    pub(super) async fn exec(&mut self) -> Result<(), ConnectionClosed> {
        if let Err(error) = self.transaction.finish() {
            self.transaction = RedisTransaction::default();
            self.replies.error(error);
            return Ok(());
        }

        let mut group = self.group_transactions();
        let mut part_len = group.len();
        while !group.is_empty() {
            part_len = part_len.min(group.len());
            let outcomes = match self.apply_transactions(group.range(..part_len)).await {
                // With these errors nothing was applied, so a retry is safe. A full store must still accept a
                // transaction that only deletes (fault D17).
                Err(error) if part_len > 1 && (is_invalid(&error) || lacks_space(&error)) => {
                    part_len /= 2;
                    continue;
                }
                outcomes => outcomes,
            };
            self.reply_to_transactions(group.drain(..part_len), outcomes).await;
            // The transaction that caused a split may be done, so the parts grow again.
            part_len *= 2;
            if !group.is_empty() {
                // Each part may return megabytes of values, so apply backpressure before the next one.
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Takes the open transaction and the complete ones that directly follow it, as many as fit into one command. A
    /// further one may be left open.
    fn group_transactions(&mut self) -> VecDeque<CompleteTransaction> {
        let mut group = VecDeque::new();
        let mut count = self.transaction.operations().len();
        let mut bytes = self.transaction.bytes();
        loop {
            let transaction = take(&mut self.transaction);
            // The transaction has left the connection, but must stay in the budget. It counts twice: as operations, and
            // as the encoded command.
            self.pipeline_bytes += 2 * transaction.memory_bytes();
            let mut later_replies = ReplyBuffer::default();
            let is_next_complete = transaction.can_be_grouped() && self.queue_next_transaction(&mut later_replies);
            group.push_back(CompleteTransaction { transaction, later_replies });

            count += self.transaction.operations().len();
            bytes += self.transaction.bytes();
            let fits = count <= GROUPED_OPERATIONS_MAX && bytes <= TRANSACTION_BYTES_MAX;
            if !(is_next_complete && fits && self.transaction.can_be_grouped()) {
                return group;
            }
            // The next transaction joins the group, which takes care of its `EXEC`.
            self.next_command = None;
        }
    }

    /// Opens a transaction if the next command is `MULTI`, and queues the commands that have arrived. Returns whether
    /// its `EXEC` is next.
    fn queue_next_transaction(&mut self, replies: &mut ReplyBuffer) -> bool {
        // The parser repeats an error, so the next pipeline reports it.
        while let Ok(Some(command)) = self.next_command() {
            match (command, self.transaction.is_open()) {
                (RedisCommand::Transaction(TransactionCommand::Multi), false) => {
                    self.transaction.open();
                    replies.simple("OK");
                }
                (command @ (RedisCommand::Read(_) | RedisCommand::Write(_)), true) => {
                    self.transaction.queue(command, replies);
                }
                (other, is_open) => {
                    let is_exec = matches!(other, RedisCommand::Transaction(TransactionCommand::Exec));
                    self.next_command = Some(other);
                    return is_open && is_exec;
                }
            }
        }
        false
    }

    /// Applies these transactions as one command.
    async fn apply_transactions(
        &mut self,
        part: impl ExactSizeIterator<Item = &CompleteTransaction>,
    ) -> Result<Outcomes, LocalError> {
        self.reserve_pipeline()?;
        let is_single = part.len() == 1;
        let operations: Vec<&Operation> = part.flat_map(|complete| complete.transaction.operations()).collect();
        let start = Instant::now();
        let outcomes = self.store.execute(&operations).await;
        // An invalid or denied group is split and retried, which finds the transactions that deserve a line.
        if is_single || !outcomes.as_ref().is_err_and(is_invalid) {
            let first = operations.first().copied().map(slice::from_ref).unwrap_or_default();
            self.store.log_request(Request {
                name: "transaction",
                key: Request::default().with_operations(first).key,
                bytes: operations.iter().map(|operation| operation.bytes()).sum::<usize>()
                    + outcomes.as_ref().map_or(0, codec::encoded_len),
                duration: start.elapsed(),
                denial: outcomes.as_ref().err().and_then(LocalError::denial),
            });
        }
        outcomes
    }

    /// Appends the replies to the `EXEC` of transactions that were one command, and to the commands between them.
    async fn reply_to_transactions(
        &mut self,
        part: impl Iterator<Item = CompleteTransaction>,
        outcomes: Result<Outcomes, LocalError>,
    ) {
        let is_committed = outcomes.as_ref().is_ok_and(Outcomes::is_committed);
        let mut outcomes = outcomes.map(|outcomes| Vec::from(outcomes).into_iter());
        for CompleteTransaction { transaction, later_replies } in part {
            match &mut outcomes {
                Err(error) => self.replies.error(&error_reply(error)),
                Ok(outcomes) => match transaction.results(outcomes) {
                    Some(results) if is_committed => {
                        self.replies.array(results.len());
                        for (command, outcomes) in results {
                            self.reply_to_queued(command, outcomes).await;
                        }
                    }
                    // Nothing was applied: a watched key was written, or a `CAS` did not swap.
                    _ => self.replies.null_array(),
                },
            }
            self.replies.append(later_replies);
        }
    }

    /// Appends the reply to one command of a transaction that was applied.
    async fn reply_to_queued(&mut self, command: RedisCommand, outcomes: Vec<OperationOutcome>) {
        match command {
            RedisCommand::Write(write) => write.reply(&outcomes, &mut self.replies),
            RedisCommand::Read(read) => {
                self.append_reply(&read, &query_replies(outcomes)).await;
                if read.is_slow() {
                    yield_now().await;
                }
            }
            // Such a command has no operations, so it runs only now. A transaction may have thousands, so other tasks
            // run between them.
            RedisCommand::Server(spec, words) => {
                self.execute_on_server(spec, &words).await;
                yield_now().await;
            }
            RedisCommand::Invalid(error) => self.replies.error(&error),
            // `UNWATCH`, which has no effect after the checks.
            RedisCommand::Transaction(_) => self.replies.simple("OK"),
            // These are never queued.
            RedisCommand::Refused(_) | RedisCommand::Http => self.replies.error(UNEXPECTED_REPLY),
        }
    }
}
