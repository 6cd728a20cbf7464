//! The newest blocks of a log for the page, newest first.

use raft_core::{Digest, LogIndex, Term};
use raft_kv::internals::link;
use raft_net_tcp::internals::ServerView;
use raft_net_tcp::{Client, ServerStatus};
use serde_json::{Value, json};

use super::excerpt::excerpt;
use crate::client::execute::merged;
use crate::common::block_text::{Content, RetryMarker};
use crate::server::Server;

/// Reads blocks with their requests. These may have megabytes, so it reads them again only after the log has changed.
pub(super) struct BlockReader {
    operator: Client,
    /// The hashes are chained, so the log's first index and last hash identify the blocks.
    log: Option<(LogIndex, Digest)>,
    blocks: Vec<Value>,
}

impl BlockReader {
    pub(super) const fn new(operator: Client) -> Self {
        Self { operator, log: None, blocks: Vec::new() }
    }

    /// The blocks of the server with this status.
    pub(super) async fn read(&mut self, status: &ServerStatus) -> Option<Vec<Value>> {
        let log = Some((status.first_index, status.head?));
        if log != self.log {
            self.blocks = with_contents(&mut self.operator, status).await?;
            self.log = log;
        }
        Some(self.blocks.clone())
    }
}

async fn with_contents(operator: &mut Client, status: &ServerStatus) -> Option<Vec<Value>> {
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
        Content::Requests(requests) => {
            let mut lines: Vec<String> = requests.iter().take(REQUESTS_MAX).map(|request| excerpt(request)).collect();
            if requests.len() > lines.len() {
                lines.push(format!("… and {} more", requests.len() - lines.len()));
            }
            json!({ "commands": lines })
        }
        Content::Internal(purpose) => json!({ "note": purpose }),
    }
}

/// Number of blocks that the page shows.
const BLOCKS: u64 = 16;

/// Number of requests that the page shows per block. Under load a block has hundreds, which would hide the others.
const REQUESTS_MAX: usize = 5;
