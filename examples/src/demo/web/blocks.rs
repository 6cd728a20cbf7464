//! The newest blocks of a log for the page, newest first.

use raft_core::{Digest, LogIndex, Term};
use raft_kv::internals::link;
use raft_net_tcp::internals::ServerView;
use raft_net_tcp::{Client, ServerStatus};
use serde_json::{Value, json};

use crate::client::execute::merged;
use crate::common::block_text::{Content, RetryMarker};
use crate::server::Server;

/// The blocks of the server with this status, with their requests.
pub(super) async fn with_contents(operator: &mut Client, status: &ServerStatus) -> Option<Vec<Value>> {
    let mut blocks = Vec::new();
    let mut marker = RetryMarker::default();
    let mut next = first_shown(status.first_index, status.last_index);
    // Large blocks need several responses.
    while next <= status.last_index {
        let (previous, entries) = operator.blocks(status.id, next, status.last_index).await.ok()?;
        let mut previous = previous?;
        for entry in &entries {
            let hash = link(&previous, entry);
            let content = marker.content(entry.index, &entry.payload);
            blocks.insert(0, merged(header(entry.index, entry.term, previous, hash), contents(content)));
            previous = hash;
        }
        next = entries.last()?.index.next();
    }
    Some(blocks)
}

/// The blocks of this server. It does not read their contents, so no key or value can appear.
pub(super) async fn without_contents(server: &Server) -> Option<Vec<Value>> {
    // A request would wait while the server opens or repairs its files.
    server.raft.status().borrow().as_ref()?;
    let headers = |server: &mut dyn ServerView| {
        let status = server.status();
        let block = |index| {
            let term = server.storage().term(index).ok()?;
            Some(header(index, term, server.digest(index.prev())?, server.digest(index)?))
        };
        let first = first_shown(status.first_index, status.last_index);
        (first.0..=status.last_index.0).rev().map(LogIndex).map_while(block).collect()
    };
    server.raft.inbox().inspect(headers).await.ok()
}

fn first_shown(first: LogIndex, last: LogIndex) -> LogIndex {
    LogIndex(last.0.saturating_sub(BLOCKS - 1)).max(first)
}

fn header(index: LogIndex, term: Term, previous: Digest, hash: Digest) -> Value {
    json!({ "height": index.0, "term": term.0, "hash": format!("{hash:.8}"), "previous": format!("{previous:.8}") })
}

fn contents(content: Content) -> Value {
    match content {
        Content::Requests(requests) => json!({ "commands": requests }),
        Content::Internal(purpose) => json!({ "note": purpose }),
    }
}

/// Number of blocks that the page shows.
const BLOCKS: u64 = 16;
