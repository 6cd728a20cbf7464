//! Fetches damaged or missing blocks from the other servers, one gap after the other.
//!
//! Only the intact block after a gap proves that the fetched blocks are correct. So all blocks of a gap come from one
//! peer, and if they do not fit, the next peer starts from the beginning of the gap.
//!
//! Fetching is impossible if no peer has the blocks, either permanently or for [`LACKED_TIMEOUTS`]. Then this server
//! may have had the only copy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use raft_core::{LogIndex, NodeId};
use raft_kv::repair::{AddBlocksError, Repair};
use tokio::time::sleep;

use super::{RETRY_PAUSE, RecoveryContext, RepairError};
use crate::client::Client;
use crate::protocol::FetchedBlocks;

pub(super) enum FetchResult {
    Complete(BTreeMap<NodeId, u64>),
    Impossible(String),
}

enum PeerResult {
    Filled(u64),
    Never(String),
    NotYet(String),
    Unavailable(String),
}

impl RecoveryContext {
    pub(super) async fn fetch(
        &self,
        repair: &mut Repair,
        report: &mut impl FnMut(String),
    ) -> Result<FetchResult, RepairError> {
        let mut client = self.client();
        let mut fetched = BTreeMap::new();
        while let Some(gap) = repair.missing() {
            let (first, last) = gap;
            if self.peers.is_empty() {
                return Err(self.no_peers(format!("blocks {first} to {last} are damaged")));
            }
            let Some((peer, count)) = self.fill_gap(&mut client, repair, gap, report).await? else {
                return Ok(FetchResult::Impossible(format!("no other server has blocks {first} to {last} any more")));
            };
            *fetched.entry(peer).or_default() += count;
        }
        Ok(FetchResult::Complete(fetched))
    }

    async fn fill_gap(
        &self,
        client: &mut Client,
        repair: &mut Repair,
        (first, last): (LogIndex, LogIndex),
        report: &mut impl FnMut(String),
    ) -> Result<Option<(NodeId, u64)>, RepairError> {
        let (mut candidates, mut reported) = (BTreeSet::from_iter(self.peers.keys()), BTreeSet::new());
        let mut report_once = |line: String| {
            if reported.insert(line.clone()) {
                report(line);
            }
        };
        let mut last_unavailable = Instant::now();
        loop {
            let mut waiting_for = None;
            for peer in candidates.clone() {
                match fetch_gap(client, repair, *peer).await? {
                    PeerResult::Filled(count) => return Ok(Some((*peer, count))),
                    PeerResult::Never(reason) => {
                        candidates.remove(peer);
                        report_once(format!("server {peer}: {reason}"));
                    }
                    PeerResult::NotYet(reason) => waiting_for = Some(format!("server {peer}: {reason}")),
                    PeerResult::Unavailable(reason) => {
                        waiting_for = Some(format!("server {peer}: {reason}"));
                        last_unavailable = Instant::now();
                    }
                }
                repair.discard_blocks()?;
            }
            let is_nowhere = last_unavailable.elapsed() > self.election_timeout.saturating_mul(LACKED_TIMEOUTS);
            let Some(reason) = waiting_for.filter(|_| !is_nowhere) else { return Ok(None) };
            report_once(format!("blocks {first} to {last} are damaged: waiting for a server that has them ({reason})"));
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn fetch_gap(client: &mut Client, repair: &mut Repair, peer: NodeId) -> Result<PeerResult, RepairError> {
    let (mut count, mut is_committed) = (0_u64, true);
    while let Some((first, last)) = repair.missing() {
        let (entries, commit_index) = match client.blocks(peer, first, last).await {
            Ok(FetchedBlocks::Held { entries, commit_index, .. }) if !entries.is_empty() => (entries, commit_index),
            Ok(FetchedBlocks::Compacted { first: held }) => {
                return Ok(PeerResult::Never(format!("its log begins with block {held}")));
            }
            Ok(FetchedBlocks::Behind { .. }) => {
                return Ok(PeerResult::NotYet("its log does not reach them yet".into()));
            }
            Ok(FetchedBlocks::Held { .. } | FetchedBlocks::Unable) => {
                return Ok(PeerResult::Unavailable("it cannot read them, or has halted".into()));
            }
            Err(error) => return Ok(PeerResult::Unavailable(error.to_string())),
        };
        let end = entries.last().map_or(first, |entry| entry.index);
        is_committed &= end <= commit_index;
        match repair.add_blocks(&entries) {
            Ok(()) => count = count.saturating_add(entries.len() as u64),
            Err(AddBlocksError::ChainMismatch(misfit)) if is_committed => {
                return Ok(PeerResult::Never(misfit.to_string()));
            }
            // The peer may still replace its uncommitted blocks with the correct ones.
            Err(AddBlocksError::ChainMismatch(misfit)) => return Ok(PeerResult::NotYet(misfit.to_string())),
            Err(AddBlocksError::Open(error)) => return Err(error.into()),
        }
        if repair.is_anchored() {
            break;
        }
    }
    Ok(PeerResult::Filled(count))
}

const LACKED_TIMEOUTS: u32 = 100;
