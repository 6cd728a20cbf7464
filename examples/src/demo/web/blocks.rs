//! The newest blocks of a log for the page, newest first.

use raft_core::{Digest, Entry, LogIndex, NodeId, Term};
use raft_kv::log::link;
use raft_net_tcp::{Client, ServerView};
use serde_json::{Value, json};

use crate::client::execute::merged;
use crate::common::block_text::Content;
use crate::server::Server;

/// The blocks of server `id` up to `last`, with their commands.
pub(super) async fn with_contents(operator: &mut Client, id: NodeId, last: LogIndex) -> Option<Vec<Value>> {
    let (previous, entries) = operator.blocks(id, first_shown(last), last).await.ok()?;
    let mut previous = previous.unwrap_or(NO_HASH);
    let mut blocks = Vec::new();
    for entry in &entries {
        let hash = link(&previous, entry);
        blocks.insert(0, merged(header(entry.index, entry.term, previous, hash), contents(entry)));
        previous = hash;
    }
    Some(blocks)
}

/// The blocks of this server. It does not read their contents, so no key or value can appear.
pub(super) async fn without_contents(server: &Server) -> Option<Vec<Value>> {
    server.raft.status().borrow().as_ref()?;
    let headers = |server: &mut dyn ServerView| {
        let last = server.storage().last_index();
        let hash = |index| server.digest(index).unwrap_or(NO_HASH);
        let block = |index| Some(header(index, server.storage().term(index).ok()?, hash(index.prev()), hash(index)));
        (first_shown(last).0..=last.0).rev().map(LogIndex).map_while(block).collect()
    };
    server.raft.inbox().inspect(headers).await.ok()
}

fn first_shown(last: LogIndex) -> LogIndex {
    LogIndex(last.0.saturating_sub(BLOCKS - 1).max(1))
}

fn header(index: LogIndex, term: Term, previous: Digest, hash: Digest) -> Value {
    json!({
        "height": index.0,
        "term": term.0,
        "hash": format!("{hash:.16}"),
        "previous": format!("{previous:.16}"),
        "commands": [],
        "note": "",
    })
}

fn contents(entry: &Entry) -> Value {
    match Content::of(entry.payload.kind(), entry.payload.bytes()) {
        Content::Requests(commands) => json!({ "commands": commands }),
        Content::Internal(note) => json!({ "note": note }),
    }
}

/// Number of blocks that the page shows.
const BLOCKS: u64 = 16;

const NO_HASH: Digest = Digest([0; 32]);
