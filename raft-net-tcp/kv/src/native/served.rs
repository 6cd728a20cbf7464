//! Describes the finished requests of our own port for the log (`local/request_log.rs`).
//!
//! This port passes commands and queries on as bytes. So it decodes a request only after its size, its duration or its
//! reply has shown that it may get a line. It decodes the reply of each write, for the number of deleted keys.

use std::sync::LazyLock;
use std::time::Duration;

use raft_kv::internals::KvReply;
use raft_kv::store::{InlineList, KvQuery, Operation, OperationOutcome, Outcomes, QueryReply};
use raft_kv::users::UserError;
use raft_net_tcp::internals::ServedRequest;
use raft_typed::codec;
use raft_typed::internals::SessionCommand;
use raft_typed::session::DIRECT_PREFIX;
use serde::de::DeserializeOwned;

use crate::local::LocalStore;
use crate::local::download_log::DownloadLog;
use crate::local::request_log::{MANY_KEYS, Request, deleted_count};

/// Logs a request unless it is ordinary, and adds it to the download of its connection if it is a part of one.
pub(super) fn log_served(store: &LocalStore, downloads: &DownloadLog, served: ServedRequest<'_>, duration: Duration) {
    let measured = |bytes, denial| Request { name: "unknown", key: &[], bytes, duration, denial };
    match served {
        ServedRequest::Command { head, length, reply } => {
            let request = measured(length + reply.len(), command_denial(reply));
            let deleted = outcomes_of(head, reply).map_or(0, |outcomes| deleted_count(&outcomes));
            if request.is_ordinary() && deleted < MANY_KEYS {
                return;
            }
            let command = decode_head::<SessionCommand<FirstOf<Operation>>>(head, length);
            let request = match &command {
                Some(
                    SessionCommand::Write { operation: (_, first), .. }
                    | SessionCommand::Direct { operation: (_, first) },
                ) => request.with_operations(std::slice::from_ref(first)),
                Some(SessionCommand::OpenSession { .. }) => Request { name: "new session", ..request },
                None => request,
            };
            store.log_request(request);
            // Only the first operation is left. In a transaction, its key need not be among the deleted ones.
            store.log_delete(if request.name == "delete" { "range" } else { "transaction" }, request.key, deleted);
        }
        ServedRequest::Query { head, length, reply } => {
            let request = measured(length + reply.len(), query_denial(reply));
            let may_be_slice = reply.len() >= SLICE_BYTES_MIN;
            if request.is_ordinary() && !may_be_slice {
                return;
            }
            let Some((_, query)) = decode_head::<FirstOf<KvQuery>>(head, length) else {
                return store.log_request(request);
            };
            let request = request.with_query(&query);
            store.log_request(request);
            if may_be_slice && matches!(query, KvQuery::Range(_)) {
                downloads.add_page(store, request);
            }
        }
        ServedRequest::Snapshot { length } => downloads.add_chunk(store, length, duration),
        ServedRequest::Entries { length } => downloads.add_entries(length),
    }
}

/// The start of an encoded [`InlineList`]: its length, and its first item.
type FirstOf<T> = (u16, T);

/// Decodes the start of a request of which only `head` is left. Zeros replace the rest: they are valid in any field,
/// and lie behind the part of the key that a line shows.
fn decode_head<T: DeserializeOwned>(head: &[u8], length: usize) -> Option<T> {
    let mut request = head.to_vec();
    request.resize(length, 0);
    codec::decode_next(&mut &request[..]).ok()
}

/// Decodes the reply to the command that begins with `head`. `None` unless that is a write, and was applied.
fn outcomes_of(head: &[u8], reply: &[u8]) -> Option<Outcomes> {
    if head.starts_with(DIRECT_PREFIX) {
        return codec::decode(reply).ok();
    }
    let KvReply::Done { outcome, .. } = KvReply::decode(reply).ok()? else { return None };
    Some(outcome)
}

/// Returns the denial in the reply to a query. It compares bytes, because decoding would copy the value of each get.
fn query_denial(reply: &[u8]) -> Option<UserError> {
    static REPLIES: LazyLock<[(UserError, Vec<u8>); DENIALS.len()]> =
        LazyLock::new(|| DENIALS.map(|it| (it, codec::encode(&InlineList::from(QueryReply::Failed(it.into()))))));
    REPLIES.iter().find(|(_, denied)| reply == denied).map(|(denial, _)| *denial)
}

/// Returns the denial in the reply to a command.
fn command_denial(reply: &[u8]) -> Option<UserError> {
    static OUTCOMES: LazyLock<[(UserError, Vec<u8>); DENIALS.len()]> =
        LazyLock::new(|| DENIALS.map(|it| (it, codec::encode(&Outcomes::from(OperationOutcome::Failed(it.into()))))));
    let (denial, outcomes) = OUTCOMES.iter().find(|(_, denied)| reply.ends_with(denied))?;
    // A session puts its own fields before the outcomes. Such a reply is decoded, because a value may end in the same
    // bytes.
    let is_denied = reply == outcomes
        || matches!(KvReply::decode(reply), Ok(KvReply::Done { outcome, .. }) if outcome.error().is_some());
    if is_denied { Some(*denial) } else { None }
}

/// The errors for which [`UserError::is_denial`] holds.
const DENIALS: [UserError; 3] = [UserError::NoUser, UserError::InvalidToken, UserError::PermissionDenied];

/// A smaller reply is no part of a download. A full slice has thousands of keys or 1 MiB, so this omits at most the
/// last slice of a range.
const SLICE_BYTES_MIN: usize = 32 << 10;
