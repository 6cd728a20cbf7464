//! Linearizable reads (§8): the state that serves a read has every entry that was committed when the read arrived.

use raft_core::LogIndex;
use raft_core::message::ReadId;
use raft_core::status::RoleName;

use crate::properties::NO_STALE_READS;
use crate::state::ClusterState;
use crate::steps::Input;
use crate::{ClusterModel, Defect};

/// A read that no server has served or refused yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingRead {
    pub(crate) read: ReadId,
    /// The index of its server.
    pub(crate) at: usize,
    /// The highest index that any server had committed when the read arrived.
    pub(crate) committed: LogIndex,
}

/// An event has ended a read.
pub(crate) enum ReadEnd {
    /// The read sees the state after the entry at `applied`.
    Served { read: ReadId, applied: LogIndex },
    /// The server cannot serve the read.
    Refused { read: ReadId },
}

impl ClusterModel {
    /// Passes a new read to a server. Call this after the read is deducted from the remaining bounds.
    pub(crate) fn read(&self, state: &mut ClusterState, at: usize) {
        let node = &state.servers[at].node;
        let leads = node.role() == RoleName::Leader;
        let applied = node.last_applied();
        // Each kind of read has its own ids, so that both orders of two reads can lead to the same state.
        let left = if leads { state.remaining.leader_reads } else { state.remaining.follower_reads };
        let read = ReadId(2 * u64::from(left) + u64::from(leads));
        let committed = LogIndex(state.past.committed.len() as u64);
        state.past.pending_reads.push(PendingRead { read, at, committed });
        state.past.pending_reads.sort_by_key(|pending| pending.read);

        if leads && self.defect == Defect::SkipsReadRound {
            state.record_read_end(&ReadEnd::Served { read, applied });
        } else {
            self.step(state, at, Input::Read(read));
        }
    }
}

impl ClusterState {
    /// Records the end of a read, and checks that a served one is not stale.
    pub(crate) fn record_read_end(&mut self, end: &ReadEnd) {
        let (ReadEnd::Served { read, .. } | ReadEnd::Refused { read }) = end;
        let place = self.past.pending_reads.iter().position(|pending| pending.read == *read);
        let pending = self.past.pending_reads.remove(place.expect("a read ends only once"));
        if let ReadEnd::Served { applied, .. } = end {
            self.past.served_reads += 1;
            if *applied < pending.committed {
                self.past.broken.get_or_insert(NO_STALE_READS);
            }
        }
    }
}
