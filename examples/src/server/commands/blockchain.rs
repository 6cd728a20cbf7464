//! `print blockchain`: the log of a server as a table, with one row per block.

use raft_core::{Digest, Entry, LogIndex, Term};
use raft_kv::log::FileDisk;
use raft_kv::{BlockLog, KvMachine};
use raft_net_tcp::internals::ServerView;
use raft_typed::session::Sessions;

use super::Output;
use crate::common::block_text::{Content, ONLY_REQUESTS, RetryMarker};
use crate::common::options::CLIENT_MAX;
use crate::common::terminal::print_line;
use crate::server::Server;

/// Prints the table in parts, so that the server's event loop is blocked only briefly. Returns the lines below it.
pub(super) async fn print(server: &Server, is_in_demo: bool) -> Output {
    const BLOCKS_PER_PART: u64 = 200;
    let inbox = server.raft.inbox();
    // Read first: a block that is committed later may have replaced the printed one.
    let commit_index = server.status().await?.commit_index;
    let genesis = |server: &mut dyn ServerView| {
        let block = server.storage_mut().downcast_ref::<BlockLog<FileDisk>>()?.genesis().block();
        Some(row(LogIndex(0), Term(0), None, Some(block.hash), Content::of(block.kind, &block.payload)))
    };
    print_line(&format!("{HEADING}\n{}", inbox.inspect(genesis).await?.unwrap_or_default()));
    let mut next = LogIndex(1);
    let mut marker = RetryMarker::default();
    loop {
        // The marker moves to the event loop and back, because a retry may be in a later part than its first copy.
        let part;
        (part, marker) =
            inbox.inspect(move |server| (rows(server, next, BLOCKS_PER_PART, &mut marker), marker)).await?;
        let Some((rows, last)) = part? else { break };
        print_line(&rows);
        next = last.next();
    }
    let committed = if next.prev() <= commit_index {
        "All blocks are committed.".into()
    } else {
        format!("The blocks after {commit_index} are not known to be committed.")
    };
    let (client, remark) = if is_in_demo { (CLIENT_MAX, ", the demo") } else { (2, "") };
    // Without users, no request is ever denied.
    let had_users = inbox.read_local(|store: &Sessions<KvMachine>| store.machine().users().revision() > 1).await;
    let denials =
        if matches!(had_users, Ok(false)) { String::new() } else { format!("\nWith users, {ONLY_REQUESTS}.") };
    Ok(format!(
        "{committed}{denials}\n* is a user's request: ({client}, 1) is write 1 in a session of client {client}{remark}."
    ))
}

/// Returns at most `count` rows, and the index of their last block; `None` after the end of the log.
fn rows(
    server: &dyn ServerView,
    first: LogIndex,
    count: u64,
    marker: &mut RetryMarker,
) -> Result<Option<(String, LogIndex)>, String> {
    let status = server.status();
    if first > status.last_index {
        return Ok(None);
    }
    if first < status.first_index {
        let last = status.first_index.prev();
        return Ok(Some((format!("blocks {first} to {last} are in the snapshot"), last)));
    }
    let last = status.last_index.min(LogIndex(first.0.saturating_add(count.saturating_sub(1))));
    let entries = server.entries(first, last).map_err(|error| format!("block {first} cannot be read: {error}"))?;
    let row_of = |Entry { index, term, payload }: &Entry| {
        let content = marker.content(*index, payload);
        row(*index, *term, server.digest(index.prev()), server.digest(*index), content)
    };
    let rows: Vec<String> = entries.iter().map(row_of).collect();
    Ok(entries.last().map(|last| (rows.join("\n"), last.index)))
}

/// Each further request of the block gets a line of its own.
fn row(index: LogIndex, term: Term, prev: Option<Digest>, hash: Option<Digest>, content: Content) -> String {
    let [prev, hash] = [prev, hash].map(|digest| digest.map_or_else(|| "-".into(), |digest| format!("{digest:.8}")));
    let columns = format!("{:>5} {:>4}  {prev:8}  {hash:8}", index.0, term.0);
    match content {
        Content::Internal(phrase) => format!("{columns}    {phrase}"),
        Content::Requests(requests) => {
            let separator = format!("\n{}  * ", " ".repeat(columns.len()));
            format!("{columns}  * {}", requests.join(&separator))
        }
    }
}

const HEADING: &str = "block term  prev      hash        content";
