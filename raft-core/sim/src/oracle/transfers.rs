//! Invariant 24: log compaction does not restart the transfer of a snapshot that makes progress (fault S14 of
//! raft-core/tests/faults.md).
//!
//! A check of the follower's progress would rarely notice this. The interval between snapshots grows with the state, so
//! the second transfer usually ends in time.

use std::collections::{BTreeMap, VecDeque};

use raft_core::message::Body;
use raft_core::status::Notice;
use raft_core::storage::SnapshotChunk;
use raft_core::{Action, Event, LogIndex, NodeId};

use super::Oracle;

/// The snapshots that one process is sending.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The followers that have accepted a chunk, and have not been sent the last one.
    open: BTreeMap<NodeId, Transfer>,
    /// The last entry that this process has applied or restored.
    applied: LogIndex,
    /// The snapshots that the operator has requested, and that are not installed yet: the entry that each must cover,
    /// oldest first. They do not wait for transfers.
    requested_snapshots: VecDeque<LogIndex>,
    /// Whether the current event is the response to a chunk. A chunk that follows a timeout shows no progress.
    is_after_response: bool,
}

/// The transfer of a snapshot to one follower.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    /// The last entry that the snapshot covers.
    snapshot: LogIndex,
    /// The offset of the last chunk that a response has caused, in bytes.
    offset: u64,
    /// The leader's last applied entry at the first progress. A snapshot of a later entry has begun during the
    /// transfer.
    applied_at_start: LogIndex,
    /// Ticks since a response has caused a chunk.
    idle_ticks: u32,
}

impl Oracle {
    /// Exempts the next snapshot of a server from invariant 24. Call this before
    /// [`Replica::create_snapshot`](raft_core::Replica::create_snapshot).
    pub(crate) fn snapshot_requested(&mut self, id: NodeId) {
        if let Some(server) = self.servers.get(&id) {
            let transfers = &mut server.tap.borrow_mut().transfers;
            transfers.requested_snapshots.push_back(transfers.applied);
        }
    }
}

impl Transfers {
    /// Records the event that the node is about to handle.
    pub(super) fn observe(&mut self, event: &Event) {
        self.is_after_response =
            matches!(event, Event::Message(message) if matches!(message.body, Body::InstallSnapshotResponse(..)));
        match event {
            Event::Tick => self.open.values_mut().for_each(|open| open.idle_ticks = open.idle_ticks.saturating_add(1)),
            Event::Applied(index) | Event::Restored(index) => self.applied = *index,
            _ => {}
        }
    }

    /// Checks and records an action of the node. The error continues a sentence that begins with the server.
    pub(super) fn check(&mut self, action: &Action) -> Result<(), String> {
        match action {
            Action::Send(message) => match &message.body {
                Body::InstallSnapshot(chunk) => return self.check_chunk(message.to, chunk),
                // The leader replicates from its log again, so the transfer has ended.
                Body::AppendEntries(_) => {
                    self.open.remove(&message.to);
                }
                _ => {}
            },
            Action::Notice(Notice::SnapshotInstalled { index, .. }) if !self.requested_snapshots.is_empty() => {
                // A snapshot that was already in progress may lack the entry, so another one follows it.
                self.requested_snapshots.pop_front_if(|covered| *covered <= *index);
                self.open.clear();
            }
            // A snapshot that began before a transfer does not wait for it.
            Action::Notice(Notice::SnapshotInstalled { index, .. }) => {
                self.open.retain(|_, open| *index > open.applied_at_start || *index <= open.snapshot);
            }
            Action::Notice(Notice::RoleChanged { .. }) => self.open.clear(),
            Action::Notice(Notice::MembershipChanged(members)) => self.open.retain(|id, _| members.is_member(*id)),
            _ => {}
        }
        Ok(())
    }

    /// Checks that the chunk does not replace an active transfer by that of a snapshot that has begun during it.
    fn check_chunk(&mut self, to: NodeId, chunk: &SnapshotChunk) -> Result<(), String> {
        let snapshot = chunk.meta.last_included_index;
        let previous = self.open.remove(&to);
        let active = previous.filter(|open| open.idle_ticks < IDLE_TICKS_MAX);
        if let Some(open) = active
            && snapshot > open.applied_at_start.max(open.snapshot)
            && self.requested_snapshots.is_empty()
        {
            let Transfer { snapshot: old, offset, .. } = open;
            return Err(format!(
                "sends snapshot {snapshot} to {to}, while snapshot {old} makes progress at offset {offset}"
            ));
        }
        // The first chunk shows no progress yet, and the last one ends the transfer.
        if chunk.offset > 0 && !chunk.done {
            let applied_at_start = active.map_or(self.applied, |open| open.applied_at_start);
            let advanced = Transfer { snapshot, offset: chunk.offset, applied_at_start, idle_ticks: 0 };
            let current = if self.is_after_response { Some(advanced) } else { previous };
            self.open.extend(current.map(|transfer| (to, transfer)));
        }
        Ok(())
    }
}

/// The ticks without progress after which a leader may abandon a transfer. A leader waits for at least 16 election
/// timeouts, each of at least two ticks.
const IDLE_TICKS_MAX: u32 = 32;
