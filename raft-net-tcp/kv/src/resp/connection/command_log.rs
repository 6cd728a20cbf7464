//! Describes the finished commands of a Redis connection for the log (`local/request_log.rs`).
//!
//! Each command of a pipeline counts on its own. So a long pipeline is not large, and a denial names the right key.

use std::time::Duration;

use raft_kv::store::KvQuery;
use raft_kv::users::UserError;

use super::RedisConnection;
use crate::local::request_log::Request;
use crate::local::{LocalError, LocalStore};
use crate::resp::command::{RedisCommand, WriteCommand};
use crate::resp::transaction::TransactionCommand;

impl RedisConnection {
    /// Logs a command with these queries, unless it is ordinary. `bytes` is the size of its reply.
    pub(super) fn log_read(&self, queries: &[KvQuery], bytes: usize, duration: Duration, error: Option<&LocalError>) {
        let request = Request { bytes, duration, denial: error.and_then(LocalError::denial), ..Request::default() };
        let request = with_queries(request, queries);
        self.store.log_request(request);
        // `SCAN` lists the keys in pages.
        if matches!(queries, [KvQuery::Range(range)] if range.limit > 1) {
            self.downloads.add_page(&self.store, request);
        }
    }

    /// Logs the writes of a group, unless they are ordinary.
    pub(super) fn log_writes<'a>(
        &self,
        writes: impl Iterator<Item = &'a WriteCommand>,
        duration: Duration,
        error: Option<&LocalError>,
    ) {
        let request = Request { duration, denial: error.and_then(LocalError::denial), ..Request::default() };
        // The limit of a transaction keeps a write from being large, so one check serves the whole group.
        if !request.is_ordinary() {
            for write in writes {
                self.store.log_request(Request { bytes: write.bytes(), ..request }.with_operations(&write.operations));
            }
        }
    }
}

/// Logs a command that is refused because the client has not logged in.
pub(super) fn log_missing_login(store: &LocalStore, command: &RedisCommand) {
    let denied = Request { denial: Some(UserError::NoUser), ..Request::default() };
    store.log_request(match command {
        RedisCommand::Read(read) => with_queries(denied, &read.queries),
        RedisCommand::Transaction(TransactionCommand::Watch(queries)) => with_queries(denied, queries),
        RedisCommand::Write(write) => Request { bytes: write.bytes(), ..denied }.with_operations(&write.operations),
        // Health checks and client libraries routinely send commands without keys, such as `PING`, before a login.
        _ => return,
    });
}

fn with_queries<'a>(request: Request<'a>, queries: &'a [KvQuery]) -> Request<'a> {
    queries.first().map_or(request, |first| request.with_query(first))
}
