//! The requests that Redis connections send to the store, and the translation of its errors into Redis errors.

use std::time::Duration;

use raft_core::error::Refusal;
use raft_kv::KvMachine;
use raft_kv::internals::Right;
use raft_kv::store::{KvQuery, LeaseId, Lifetime, Operation, Outcomes, QueryReply, StoreError};
use raft_kv::users::{Access, UserError};
use raft_net_tcp::{Error, Rejection, ServerError};

use super::command::{OneOrMore, keys};
use super::server_commands::{NO_AUTH, ServerInfo};
use super::transaction;
use crate::local::{Consistency, LocalError, LocalStore, invalid, unexpected_reply};

impl LocalStore {
    /// Collects the data for `INFO`. Only a caller who may read all keys gets their number.
    pub(super) async fn info(&self, clients: usize) -> Result<ServerInfo, LocalError> {
        let count_keys = |store: &KvMachine| {
            let may_count = store.users().authorize(&self.caller, Right::Keys(&keys::all(), Access::Read)).is_ok();
            store.users().authorize(&self.caller, Right::User).map(|()| if may_count { store.status().keys } else { 0 })
        };
        // `INFO` must also describe a server whose state cannot be read. It then shows no keys.
        let keys = self.read(Consistency::Local, count_keys).await.unwrap_or(Ok(0))?;
        Ok(ServerInfo { status: self.inbox.inspect(|server| server.status()).await?, keys, clients })
    }

    /// Executes the operations of an `EXEC`. A transaction that only reads becomes a query. In the log, its reads would
    /// cost every server time, and again at every replay (fault P6).
    pub(super) async fn execute(&self, operations: &[&Operation]) -> Result<Outcomes, LocalError> {
        let Some(queries) = transaction::only_queries(operations) else {
            return self.write(operations.iter().copied().collect()).await;
        };
        let replies = if queries.is_empty() { Vec::new() } else { self.read_all(queries).await? };
        Ok(transaction::outcome_of_reads(operations, replies))
    }

    /// Answers the queries with a linearizable read. Returns at least one reply, and as many more as fit into a
    /// response. All are from the same state. A status reply carries the current date rather than the last entry's.
    pub(super) async fn read_all(&self, queries: OneOrMore<&KvQuery>) -> Result<Vec<QueryReply>, LocalError> {
        let mut replies =
            self.read_permitted(&queries, Consistency::Linearizable, |store| store.read(&queries)).await?;
        for reply in &mut replies[..] {
            if let QueryReply::Status(status) = reply {
                status.advance_to(self.inbox.unix_time());
            }
        }
        match &replies[..] {
            [] => Err(unexpected_reply()),
            [QueryReply::Malformed { what }] => Err(invalid(what)),
            _ => Ok(replies.into()),
        }
    }

    /// Returns the replies to the queries of `TTL`, with the key's lease replaced by the date at which it ends unless
    /// it is renewed. Only the replies name the lease, so this needs another read. A local one is recent enough,
    /// because this server has produced the replies.
    pub(super) async fn resolve_lease(
        &self,
        id: LeaseId,
        replies: &[QueryReply],
    ) -> Result<[QueryReply; 2], LocalError> {
        let [QueryReply::Range(page), QueryReply::Status(status)] = replies else { return Err(unexpected_reply()) };
        let QueryReply::Lease(found) = self.query(&KvQuery::Lease { id, keys_from: None }, Consistency::Local).await?
        else {
            return Err(unexpected_reply());
        };
        // The lease may have ended or been renewed since the replies.
        let remaining =
            found.lease.map_or(Duration::ZERO, |lease| status.remaining(lease.deadline, status.unix).min(lease.ttl));

        let mut page = page.clone();
        for record in &mut page.records {
            record.meta.lifetime = Lifetime::Until(status.unix.saturating_add(remaining));
        }
        Ok([QueryReply::Range(page), QueryReply::Status(status.clone())])
    }
}

/// Returns the Redis error for a failed request. Its first word is a code that clients act on (`docs/store/redis.md`):
/// `TRYAGAIN` means that a retry is safe, `UNKNOWN` that the write may have been applied, and `ERR` that a retry would
/// fail too.
pub(super) fn error_reply(error: &LocalError) -> String {
    let code = match error {
        LocalError::Server(Error::OutcomeUnknown | Error::ReplyLost) => "UNKNOWN",
        // `KEYS` and a large `MGET` read one revision in several steps, and the store has discarded it meanwhile.
        LocalError::Store(StoreError::Compacted { .. }) => {
            return "TRYAGAIN too much was written while the keys were read: retry, or use SCAN".into();
        }
        LocalError::Store(StoreError::User(UserError::NoUser | UserError::InvalidToken)) => return NO_AUTH.into(),
        LocalError::Store(StoreError::User(UserError::WrongPassword | UserError::NotEnabled)) => {
            return "WRONGPASS invalid username-password pair or user is disabled.".into();
        }
        _ if lacks_permission(error) => "NOPERM",
        _ if matches!(refusal(error), Some(Refusal::QuotaExceeded { .. })) => "OOM",
        // A halted server refuses all requests, so a retry is useless.
        LocalError::Server(Error::Stopped(ServerError::Halted(_))) => "ERR",
        _ if is_invalid(error) => "ERR",
        _ => "TRYAGAIN",
    };
    format!("{code} {error}")
}

/// Whether nothing was applied, because of an operation in the request.
pub(super) fn is_invalid(error: &LocalError) -> bool {
    use Refusal::{InactiveVersion, TooLarge, TooMuchWork, Undecodable};
    use Rejection::{Invalid, Panicked};
    matches!(error, LocalError::Store(_) | LocalError::Server(Error::NotApplied(Invalid { .. } | Panicked { .. })))
        || matches!(refusal(error), Some(TooLarge { .. } | TooMuchWork | Undecodable | InactiveVersion { .. }))
}

pub(super) const fn lacks_permission(error: &LocalError) -> bool {
    matches!(error, LocalError::Store(StoreError::User(UserError::PermissionDenied)))
}

/// Whether a write was refused because a disk or the quota is full.
pub(super) fn lacks_space(error: &LocalError) -> bool {
    refusal(error).is_some_and(crate::monitor::lacks_space)
}

pub(super) const fn is_overloaded(error: &LocalError) -> bool {
    matches!(refusal(error), Some(Refusal::Overloaded))
}

const fn refusal(error: &LocalError) -> Option<&Refusal> {
    if let LocalError::Server(Error::NotApplied(Rejection::Refused(refusal))) = error { Some(refusal) } else { None }
}
