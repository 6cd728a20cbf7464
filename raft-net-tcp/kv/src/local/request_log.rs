//! Logs the requests that an operator looks for: slow, very large and denied ones, large deletes, failed logins, and
//! backups.
//!
//! Each port describes its finished requests as a [`Request`], because only the port has their start and their end.
//! This file decides which ones get a line, and formats it. An ordinary request costs only a few comparisons.
//!
//! A `Request` has no field for a value, a password or a token, so no port can log one.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use raft_kv::internals::LogLimit;
use raft_kv::store::{CanonicalKey, Key, KvQuery, Operation, OperationOutcome, Outcomes, StoreError};
use raft_kv::users::UserError;
use raft_net_tcp::Error;

use super::{LocalError, LocalStore};

/// The log of one connection. All connections of a server share the limits, one per kind of line, so a flood of one
/// kind hides no other.
#[derive(Debug)]
pub(super) struct RequestLog {
    /// The address of the client and its protocol, such as `10.0.0.7:41234 (Redis)`.
    client: String,
    limits: Arc<Limits>,
}

#[derive(Debug)]
struct Limits {
    slow: LogLimit,
    large: LogLimit,
    deletes: LogLimit,
    denied: LogLimit,
    logins: LogLimit,
    long_passwords: LogLimit,
    backups: LogLimit,
}

/// A request that has ended.
#[derive(Clone, Copy, Default)]
pub(crate) struct Request<'a> {
    /// The kind of the request, such as `write`. Never text from the client.
    pub(crate) name: &'static str,
    /// The canonical bytes of its first key. Empty if it has none.
    pub(crate) key: &'a [u8],
    /// The size of the request and its response.
    pub(crate) bytes: usize,
    /// Zero for a request that waits on purpose, such as a watch or a lock.
    pub(crate) duration: Duration,
    pub(crate) denial: Option<UserError>,
}

impl LocalStore {
    /// Returns a handle whose lines name this client.
    pub(crate) fn with_client_address(&self, client: String) -> Self {
        Self { log: Arc::new(RequestLog { client, limits: self.log.limits.clone() }), ..self.clone() }
    }

    /// Logs a request, unless it is ordinary.
    #[inline]
    pub(crate) fn log_request(&self, request: Request<'_>) {
        if !request.is_ordinary() {
            self.log_unusual(request);
        }
    }

    /// Logs a request that cannot be slow or large, if `error` is a denial.
    pub(crate) fn log_denial(&self, name: &'static str, key: &[u8], error: &LocalError) {
        self.log_request(Request { name, key, denial: error.denial(), ..Request::default() });
    }

    /// Logs that the client has received a backup, or a part of one.
    pub(crate) fn log_backup(&self, bytes: usize, duration: Duration) {
        let RequestLog { client, limits } = &*self.log;
        let request = Request { name: "backup", bytes, duration, ..Request::default() };
        limits.backups.info(format_args!("request from {client}: {request}, sent by {}", self.caller));
    }

    /// Logs a write that has deleted `count` keys, if these are many.
    pub(crate) fn log_delete(&self, name: &'static str, key: &[u8], count: u64) {
        if count < MANY_KEYS {
            return;
        }
        let RequestLog { client, limits } = &*self.log;
        let request = Request { name, key, ..Request::default() };
        limits
            .deletes
            .warn(format_args!("large delete from {client}: {count} keys, {request}, sent by {}", self.caller));
    }

    #[cold]
    fn log_unusual(&self, request: Request<'_>) {
        let RequestLog { client, limits } = &*self.log;
        let line = format_args!("request from {client}: {request}, sent by {}", self.caller);
        match request.denial {
            // The texts of the errors are advice for the client, so the line has its own.
            Some(UserError::NoUser) => limits.denied.warn(format_args!("denied {line}: not logged in")),
            Some(UserError::InvalidToken) => limits.denied.warn(format_args!("denied {line}: invalid token")),
            Some(_) => limits.denied.warn(format_args!("denied {line}: no permission")),
            // A large request makes others slow. It must not compete with their lines, even if it is slow itself.
            None if request.is_large() => limits.large.warn(format_args!("large {line}")),
            None => limits.slow.warn(format_args!("slow {line}")),
        }
    }
}

/// The deletes of a write that may turn out to be large. Its operations are gone by the time of its outcomes.
pub(super) struct PendingDeletes {
    store: LocalStore,
    /// The position of each delete among the operations, and the start of its key.
    keys: Vec<(usize, Vec<u8>)>,
}

impl PendingDeletes {
    /// Returns `None` if these operations cannot delete many keys.
    pub(super) fn of(store: &LocalStore, operations: &[&Operation]) -> Option<Box<Self>> {
        let is_range = |it: &&Operation| matches!(it, Operation::DeleteRange { keys } if keys.single().is_none());
        if (operations.len() as u64) < MANY_KEYS && !operations.iter().any(is_range) {
            return None;
        }
        let keys = operations.iter().enumerate().filter_map(|(position, operation)| {
            let key = match operation {
                Operation::Delete { key } => &key.canonical,
                Operation::DeleteRange { keys } => &keys.start,
                _ => return None,
            };
            // One byte more than a line shows reveals that it is shortened.
            Some((position, key.as_raw().get(..=SHOWN_KEY_BYTES).unwrap_or(key.as_raw()).to_vec()))
        });
        Some(Box::new(Self { store: store.clone(), keys: keys.collect() }))
    }

    /// Logs the write if it has deleted many keys, with the key of the first of its largest deletes.
    pub(super) fn log(mut self, result: &Result<Outcomes, LocalError>) {
        // The write may still be applied, so `drop` logs it.
        if matches!(result, Err(LocalError::Server(Error::OutcomeUnknown | Error::ReplyLost))) {
            return;
        }
        let keys = std::mem::take(&mut self.keys);
        let Ok(outcomes) = result else { return };
        if let Some((_, key)) = keys.iter().rev().max_by_key(|(position, _)| outcomes.get(*position).map(deleted_by)) {
            self.store.log_delete("range", key, deleted_count(outcomes));
        }
    }
}

/// Logs a write without a result. The largest deletes take longest, so their clients are the first to give up.
impl Drop for PendingDeletes {
    fn drop(&mut self) {
        let Some((_, key)) = self.keys.first() else { return };
        let RequestLog { client, limits } = &*self.store.log;
        let request = Request { name: "range", key, ..Request::default() };
        let caller = &self.store.caller;
        limits.deletes.warn(format_args!("delete with an unknown outcome from {client}: {request}, sent by {caller}"));
    }
}

/// Returns the number of keys that a write has deleted.
pub(crate) fn deleted_count(outcomes: &[OperationOutcome]) -> u64 {
    // A command that fails is undone.
    if outcomes.last().is_some_and(OperationOutcome::aborts) { 0 } else { outcomes.iter().map(deleted_by).sum() }
}

const fn deleted_by(outcome: &OperationOutcome) -> u64 {
    match outcome {
        OperationOutcome::Deleted { existed: true } => 1,
        OperationOutcome::DeletedRange { count, .. } => *count,
        _ => 0,
    }
}

impl RequestLog {
    /// Creates the limits of a server.
    pub(super) fn new() -> Self {
        let limits = Limits {
            slow: LogLimit::new("slow requests"),
            large: LogLimit::new("large requests"),
            deletes: LogLimit::new("large deletes"),
            denied: LogLimit::new("denied requests"),
            logins: LogLimit::new("failed logins"),
            long_passwords: LogLimit::new("logins with long passwords"),
            backups: LogLimit::new("backups"),
        };
        Self { client: "this server".into(), limits: limits.into() }
    }

    pub(super) fn failed_login(&self, name: &str, is_known: bool) {
        // An unknown name may be a password that was typed into the wrong field.
        let user = if is_known { format!("user {name:?}") } else { "an unknown user".into() };
        self.limits.logins.warn(format_args!("a login of {user} from {} has failed", self.client));
    }

    /// Logs a login with a password that is too long to be set now. Its hash doesn't show that, so only a login does.
    pub(super) fn long_password(&self, name: &str) {
        self.limits.long_passwords.warn(format_args!(
            "only the first 72 bytes of the password of user {name:?} are checked: set a password of at most that length"
        ));
    }
}

impl<'a> Request<'a> {
    /// Sets the name and the key to those of a query.
    pub(crate) fn with_query(self, query: &'a KvQuery) -> Self {
        let (name, key): (_, &[u8]) = match query {
            KvQuery::Get { key } | KvQuery::Written { key } => ("read", key.as_raw()),
            KvQuery::Range(range) => ("range", range.keys.start.as_raw()),
            KvQuery::Events { keys, .. } => ("history", keys.start.as_raw()),
            KvQuery::Lease { .. } | KvQuery::Leases { .. } => ("lease", &[]),
            KvQuery::Status => ("status", &[]),
            KvQuery::Users(_) => ("users", &[]),
        };
        Self { name, key, ..self }
    }

    /// Sets the name and the key to those of the first operation of a command.
    pub(crate) fn with_operations(self, operations: &'a [Operation]) -> Self {
        // A transaction of etcd begins with an `If` even if it has no condition.
        let is_empty = |it: &Operation| matches!(it, Operation::If { conditions, .. } if conditions.is_empty());
        let Some(first) = operations.iter().find(|it| !is_empty(it)) else { return self };
        let (name, key): (_, &[u8]) = match first {
            Operation::Write { key, .. }
            | Operation::CompareAndSwap { key, .. }
            | Operation::Add { key, .. }
            | Operation::Edit { key, .. }
            | Operation::Copy { key, .. } => ("write", key.canonical.as_raw()),
            Operation::Delete { key } => ("delete", key.canonical.as_raw()),
            Operation::DeleteRange { keys } => ("delete", keys.start.as_raw()),
            Operation::Read { query, .. } => ("transaction", self.with_query(query).key),
            Operation::If { conditions, .. } => {
                ("transaction", conditions.first().map_or(&[], |it| it.keys.start.as_raw()))
            }
            Operation::GrantLease { .. } | Operation::RenewLease { .. } | Operation::RevokeLease { .. } => {
                ("lease", &[])
            }
            Operation::Compact { .. } | Operation::LimitHistory { .. } => ("compaction", &[]),
            Operation::ChangeUsers(_) => ("users", &[]),
            Operation::PublishUrls { .. } => ("members", &[]),
        };
        Self { name, key, ..self }
    }

    /// Whether the request gets no line. This needs neither its name nor its key.
    pub(crate) fn is_ordinary(&self) -> bool {
        self.denial.is_none() && !self.is_large() && self.duration < SLOW
    }

    pub(crate) const fn is_large(&self) -> bool {
        self.bytes > LARGE_BYTES
    }
}

/// For example `range b'jobs/', 5000000 bytes, 812 ms`.
impl Display for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)?;
        // Our client lists all keys from the empty one, and the clients of Redis and etcd from at most a zero byte.
        // A canonical key begins with a byte for its type.
        let is_from_start = self.name.eq_ignore_ascii_case("range") && matches!(self.key, [] | [_] | [_, 0]);
        if is_from_start {
            f.write_str(" from the first key")?;
        } else if !self.key.is_empty() {
            let shown = shorten(self.key);
            // A literal escapes all characters that are not printable.
            let key = Key { canonical: CanonicalKey::copy_from_raw(shown), literal: None };
            write!(f, " {key}{}", if shown.len() < self.key.len() { "..." } else { "" })?;
        }
        // A zero stands for a number that was not measured.
        if self.bytes > 0 {
            write!(f, ", {} bytes", self.bytes)?;
        }
        if !self.duration.is_zero() {
            write!(f, ", {} ms", self.duration.as_millis())?;
        }
        Ok(())
    }
}

impl LocalError {
    /// Returns the reason if the request was refused because of who sent it.
    pub(crate) const fn denial(&self) -> Option<UserError> {
        match self {
            Self::Store(StoreError::User(error)) if error.is_denial() => Some(*error),
            _ => None,
        }
    }
}

/// Returns the part of a key that a line shows.
fn shorten(key: &[u8]) -> &[u8] {
    let Some(start) = key.get(..SHOWN_KEY_BYTES) else { return key };
    match str::from_utf8(start) {
        // A str that ends inside a character would appear in hexadecimal.
        Err(error) if error.error_len().is_none() => start.split_at(error.valid_up_to()).0,
        _ => start,
    }
}

/// The start of a key is enough to find its application.
pub(crate) const SHOWN_KEY_BYTES: usize = 64;

/// Applications delete a few keys all the time. This many are usually a whole prefix, and may be a mistake.
pub(crate) const MANY_KEYS: u64 = 1000;

/// This is above a commit between continents. etcd's 100 ms would log each write of such a cluster.
const SLOW: Duration = Duration::from_millis(500);

/// This is above the largest value, so the put or the get of one key is not large.
const LARGE_BYTES: usize = 2 << 20;
