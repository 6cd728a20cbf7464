//! Describes the finished requests of our own port for the log (`local/request_log.rs`).
//!
//! This port passes commands and queries on as bytes. So it decodes a request only after its size, its duration or its
//! reply has shown that it may get a line.
//!
//! Our client reads a long range or a backup in many requests, none of which is large. Such a *download* gets one line
//! with their sum. No request marks its end, so it ends with a pause, with the next one, or with its connection.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_kv::store::{InlineList, KvQuery, KvReply, Operation, OperationOutcome, Outcomes, QueryReply};
use raft_kv::users::UserError;
use raft_net_tcp::port::ServedRequest;
use raft_typed::codec;
use raft_typed::session::SessionCommand;
use serde::de::DeserializeOwned;
use tokio::task::spawn_local;
use tokio::time::sleep;

use crate::local::LocalStore;
use crate::local::request_log::Request;

/// Logs the requests of one connection.
#[derive(Default)]
pub(super) struct ServedLog {
    download: Rc<RefCell<Option<Download>>>,
}

/// The parts of a download so far. Dropping it logs the line.
struct Download {
    store: LocalStore,
    content: Content,
    bytes: usize,
    /// The time from the start of the first part to `last_part`.
    duration: Duration,
    last_part: Instant,
}

enum Content {
    Backup,
    /// The keys at which the first and the last slice begin.
    Range {
        first: Bytes,
        last: Bytes,
    },
}

impl ServedLog {
    pub(super) fn log(&self, store: &LocalStore, served: ServedRequest<'_>, duration: Duration) {
        let measured = |bytes, denial| Request { name: "unknown", key: &[], bytes, duration, denial };
        match served {
            ServedRequest::Command { head, length, reply } => {
                let request = measured(length + reply.len(), command_denial(reply));
                if request.is_ordinary() {
                    return;
                }
                match decode_head::<SessionCommand<FirstOf<Operation>>>(head, length) {
                    Some(
                        SessionCommand::Write { operation: (_, first), .. }
                        | SessionCommand::Direct { operation: (_, first) },
                    ) => store.log_request(request.with_operations(&[first])),
                    Some(SessionCommand::OpenSession { .. }) => {
                        store.log_request(Request { name: "new session", ..request })
                    }
                    None => store.log_request(request),
                }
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
                store.log_request(request.with_query(&query));
                if may_be_slice && let KvQuery::Range(range) = query {
                    let content = Content::Range { first: range.keys.start.clone(), last: range.keys.start };
                    self.add_part(store, content, request.bytes, duration);
                }
            }
            ServedRequest::Snapshot { length } => self.add_part(store, Content::Backup, length, duration),
            // A backup always asks for the snapshot first. The page of the demo reads only entries, all the time.
            ServedRequest::Entries { length } => {
                if let Some(backup @ Download { content: Content::Backup, .. }) = &mut *self.download.borrow_mut() {
                    backup.add(length);
                }
            }
        }
    }

    /// Adds a part to the current download if it continues that, and otherwise begins a new one.
    fn add_part(&self, store: &LocalStore, content: Content, bytes: usize, duration: Duration) {
        let mut current = self.download.borrow_mut();
        match &mut *current {
            Some(download) => match (&mut download.content, &content) {
                (Content::Backup, Content::Backup) => return download.add(bytes),
                // The slices of a range ascend. A client that repeats a short list begins again each time.
                (Content::Range { last, .. }, Content::Range { first: next, .. }) if *next > *last => {
                    last.clone_from(next);
                    return download.add(bytes);
                }
                _ => {}
            },
            None => drop(spawn_local(end_after_pause(Rc::downgrade(&self.download)))),
        }
        *current = Some(Download { store: store.clone(), content, bytes, duration, last_part: Instant::now() });
    }
}

impl Download {
    fn add(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.duration += self.last_part.elapsed();
        self.last_part = Instant::now();
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        let Self { bytes, duration, .. } = *self;
        let Content::Range { first, .. } = &self.content else { return self.store.log_backup(bytes, duration) };
        let request = Request { name: "range", key: first, bytes, duration, denial: None };
        // The duration includes the pauses of the client, so only the size counts.
        if request.is_large() {
            self.store.log_request(request);
        }
    }
}

/// Ends the download of a connection once no further part follows.
async fn end_after_pause(download: Weak<RefCell<Option<Download>>>) {
    loop {
        sleep(PAUSE_MAX / 4).await;
        let Some(download) = download.upgrade() else { return };
        let ended = download.borrow_mut().take_if(|it| it.last_part.elapsed() >= PAUSE_MAX);
        if ended.is_some() {
            return;
        }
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

/// A part of 1 MiB takes this time at 4 Mbit/s. On a slower link, each part counts as a download of its own.
const PAUSE_MAX: Duration = Duration::from_secs(2);
