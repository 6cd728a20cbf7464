//! Executes the commands with which a Redis client controls a transaction.
//!
//! `MULTI` begins to queue commands, `EXEC` applies them atomically, and `DISCARD` drops them. `WATCH` comes before
//! `MULTI`, and makes `EXEC` fail if one of its keys is written meanwhile. `UNWATCH` cancels that.
//!
//! [`RedisTransaction`] has the state, and builds the operations. This file replies to the commands, except for
//! a valid `EXEC`, which is in `exec.rs`.

use std::time::Instant;

use raft_kv::store::KvQuery;

use super::RedisConnection;
use crate::local::Consistency;
use crate::resp::command::RedisCommand;
use crate::resp::store::error_reply;
use crate::resp::transaction::{RedisTransaction, TransactionCommand};

impl RedisConnection {
    /// Executes one of these commands, other than the `EXEC` of an open transaction, and appends its reply.
    pub(super) async fn control_transaction(&mut self, command: TransactionCommand) {
        let result = match (command, self.transaction.is_open()) {
            (TransactionCommand::Multi, false) => {
                self.transaction.open();
                Ok(())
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
            (TransactionCommand::Exec, _) => Err("ERR EXEC without MULTI"),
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
}
