//! Executes the commands with which a Redis client controls a transaction.
//!
//! `MULTI` begins to queue commands, `EXEC` applies them atomically, and `DISCARD` drops them. `WATCH` comes before
//! `MULTI`, and makes `EXEC` fail if one of its keys is written meanwhile. `UNWATCH` cancels that.
//!
//! [`RedisTransaction`] has the state, and builds the operations. This file sends the requests to the store, and
//! replies.

use std::time::Instant;

use raft_kv::store::{KvQuery, Operation, OperationOutcome};
use raft_typed::codec;
use tokio::task::yield_now;

use super::RedisConnection;
use crate::local::request_log::Request;
use crate::local::{Consistency, LocalError};
use crate::resp::command::{RedisCommand, UNEXPECTED_REPLY};
use crate::resp::store::error_reply;
use crate::resp::transaction::{RedisTransaction, TransactionCommand, query_replies};

impl RedisConnection {
    /// Executes one of these commands, and appends its reply. The effect depends on whether `MULTI` has opened a
    /// transaction.
    pub(super) async fn control_transaction(&mut self, command: TransactionCommand) {
        let result = match (command, self.transaction.is_open()) {
            (TransactionCommand::Multi, false) => {
                self.transaction.open();
                Ok(())
            }
            (TransactionCommand::Exec, true) => {
                return self.execute_transaction().await.unwrap_or_else(|error| self.replies.error(&error));
            }
            // Both forget the watched keys. `DISCARD` also drops the queue.
            (TransactionCommand::Discard, true) | (TransactionCommand::Unwatch, false) => {
                self.transaction = RedisTransaction::default();
                Ok(())
            }
            (TransactionCommand::Watch(queries), false) => match self.watch(queries).await {
                Ok(()) => Ok(()),
                Err(error) => return self.transaction.refuse_watch(&error, &mut self.replies),
            },
            (TransactionCommand::RefusedWatch(error), _) => {
                return self.transaction.refuse_watch(&error, &mut self.replies);
            }
            // As in Redis, an `EXEC` that is refused itself, for example because it has arguments, ends the
            // transaction.
            (TransactionCommand::RefusedExec(error), _) => {
                self.transaction = RedisTransaction::default();
                let reason = error.trim_start_matches("ERR ");
                return self.replies.error(&format!("EXECABORT Transaction discarded because of: {reason}"));
            }
            (TransactionCommand::Exec, false) => Err("ERR EXEC without MULTI"),
            (TransactionCommand::Discard, false) => Err("ERR DISCARD without MULTI"),
            (TransactionCommand::Multi, true) => Err("ERR MULTI calls can not be nested"),
            (TransactionCommand::Watch(_), true) => {
                return self.transaction.refuse_watch("ERR WATCH inside MULTI is not allowed", &mut self.replies);
            }
            // As in Redis, it is queued like any other command, and has its own reply in that of `EXEC`.
            (command @ TransactionCommand::Unwatch, true) => {
                return self.transaction.queue(RedisCommand::Transaction(command), &mut self.replies);
            }
        };
        match result {
            Ok(()) => self.replies.simple("OK"),
            Err(error) => self.replies.error(error),
        }
    }

    /// Executes `WATCH`: reads the last write of each key, which `EXEC` will compare.
    async fn watch(&mut self, queries: Vec<KvQuery>) -> Result<(), String> {
        self.transaction.check_room(queries.len(), 0)?;
        self.reserve_pipeline().map_err(|error| error_reply(&error))?;
        let start = Instant::now();
        let replies = self.store.read_all(queries.iter().collect()).await;
        self.log_read(&queries, 0, start.elapsed(), replies.as_ref().err());
        let replies = replies.map_err(|error| error_reply(&error))?;
        // The status may be of a later state than the replies. The watch of the missing keys then begins there, which
        // is still before the client receives the reply.
        let status = self.store.status(Consistency::Local).await.map_err(|error| error_reply(&error))?;
        Ok(self.transaction.watch(queries, replies, &status)?)
    }

    /// Executes `EXEC`. The transaction and its watches end, whatever the result is.
    async fn execute_transaction(&mut self) -> Result<(), String> {
        let mut transaction = core::mem::take(&mut self.transaction);
        // The transaction has left the connection, but must stay in the budget. It counts twice: as operations, and as
        // the encoded command.
        self.pipeline_bytes += 2 * transaction.memory_bytes();
        self.reserve_pipeline().map_err(|error| error_reply(&error))?;

        let operations = transaction.operations()?;
        let start = Instant::now();
        let outcome = self.store.execute(&operations).await;
        self.store.log_request(Request {
            name: "transaction",
            key: Request::default().with_operations(&operations).key,
            bytes: operations.iter().map(Operation::bytes).sum::<usize>()
                + outcome.as_ref().map_or(0, codec::encoded_len),
            duration: start.elapsed(),
            denial: outcome.as_ref().err().and_then(LocalError::denial),
        });
        drop(operations);

        let Some(results) = transaction.results(outcome.map_err(|error| error_reply(&error))?) else {
            // Nothing was applied: a watched key was written, or a `CAS` did not swap.
            self.replies.null_array();
            return Ok(());
        };
        self.replies.array(results.len());
        for (command, outcomes) in results {
            self.reply_to_queued(command, outcomes).await;
        }
        Ok(())
    }

    /// Appends the reply to one command of a transaction that was applied.
    async fn reply_to_queued(&mut self, command: RedisCommand, outcomes: Vec<OperationOutcome>) {
        match command {
            RedisCommand::Write(write) => write.reply(&outcomes, &mut self.replies),
            RedisCommand::Read(read) => {
                read.reply(&query_replies(outcomes), &self.cursors, &mut self.replies);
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
