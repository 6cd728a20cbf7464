//! Detects a rewritten chain. Such a chain has valid hashes too, so only a hash that was kept elsewhere exposes it.

use raft_core::{Digest, LogIndex};
use raft_kv::internals::inspect::Inspection;

use super::{last_block, missing_blocks};

/// A committed block, as the user has noted it earlier.
#[derive(Clone, Copy, Debug)]
pub(super) struct NotedBlock {
    pub(super) height: LogIndex,
    pub(super) hash: Digest,
}

impl NotedBlock {
    /// Checks that the server's chain continues this block. Returns the first block in the directory that the hash covers.
    pub(super) fn check(self, inspection: &Inspection) -> Result<LogIndex, String> {
        let Self { height, hash } = self;
        let snapshot = inspection.snapshot().map_or(LogIndex(0), |meta| meta.last_included_index);
        let last = last_block(inspection).max(snapshot);
        if height > last {
            return Err(format!(
                "there is no block {height}: the last block is {last}. This server is behind, or the chain was rewritten: \
                 check the other servers"
            ));
        }
        let Some(block) = inspection.block(height).map_err(|error| error.to_string())? else {
            return Err(format!("{}. {NEXT_STEP}", missing_blocks(inspection, height, height)));
        };
        if block.hash != hash {
            let cause = if inspection.is_committed(height) {
                "the chain was rewritten"
            } else {
                "this server has a block that was never committed, or the chain was rewritten"
            };
            return Err(format!("{cause}: block {height} has the hash {}, and you have noted {hash}", block.hash));
        }
        // An old archive beside a rewritten log would have the noted block too.
        let first = first_linked_block(inspection)?;
        if height < first {
            return Err(format!(
                "block {height} has the noted hash, but the chain has a gap before block {first}. {NEXT_STEP}"
            ));
        }
        Ok(first)
    }
}

pub(super) fn parse_hash(text: &str) -> Result<Digest, &'static str> {
    let bytes = base16ct::mixed::decode_vec(text).ok().and_then(|bytes| bytes.try_into().ok());
    bytes
        .map(Digest)
        .ok_or("expected 64 hexadecimal digits, as `raftkv client -o json put` and `raftkv chain show` print them")
}

/// The first block from which the hashes lead without a gap to the last block, and to the snapshot.
fn first_linked_block(inspection: &Inspection) -> Result<LogIndex, String> {
    let mut first = LogIndex(0);
    let mut previous = Digest([0; 32]);
    for block in inspection.blocks(LogIndex(0), last_block(inspection)) {
        let block = block.map_err(|error| error.to_string())?;
        if previous.link(block.height, block.term, block.kind, &block.payload) != block.hash {
            first = block.height;
        }
        previous = block.hash;
    }
    // A received snapshot replaces the blocks before it, which may belong to another chain.
    if let Some(snapshot) = inspection.snapshot() {
        let block = inspection.block(snapshot.last_included_index).map_err(|error| error.to_string())?;
        if block.is_none_or(|block| Some(block.hash) != snapshot.digest) {
            first = first.max(snapshot.last_included_index.next());
        }
    }
    Ok(first)
}

const NEXT_STEP: &str = "Check a newer block, or the directory of another server";
