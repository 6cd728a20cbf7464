//! Linearizable reads (§8). The replica confirms that its state is recent enough, and the caller then reads that state.
//!
//! This part owns the reads that have no reply yet, and promises each of them exactly one. The node confirms the
//! leader, waits until the state has all entries that were committed before, and then returns `ReadReady`. That
//! normally becomes the reply `Readable` at once.
//!
//! Timers are the exception. A state learns the date only from log entries, and dates also pass while there is no
//! leader. After an election, a read could therefore see a key that has long expired (fault K4). If a timer is pending,
//! the read is *held* until the first entry with the time of the new leader is applied. That wait is limited, because
//! reads must work even if the leader cannot write.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;

use super::effects::Effects;
use super::pipelining::Pipeline;
use super::request::{Outcome, Reply, RequestId};
use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::ReadId;
use crate::types::action::ReadKind;
use crate::types::error::Refusal;
use crate::types::event::Event;

/// The reads that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// The caller's id for each read, including the held ones.
    requests: BTreeMap<ReadId, RequestId>,
    /// The id of the newest read.
    last: ReadId,
    /// Oldest first, so the deadlines are in order.
    held: VecDeque<HeldRead>,
    /// The number of the newest heartbeat round or `ReadIndex` request in flight, as of the last poll.
    newest_in_flight: Option<u64>,
    pipeline: Pipeline,
}

/// Whether the state can answer a confirmed read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Freshness {
    /// Whether a timer is pending, and the entry with the time of the leader can still arrive.
    pub(super) awaits_leader_time: bool,
    /// `Some` if the state may be wrong.
    pub(super) refusal: Option<Refusal>,
}

/// A confirmed read that waits for the time of the leader.
#[derive(Clone, Copy, Debug)]
struct HeldRead {
    read: ReadId,
    kind: ReadKind,
    /// The tick at which the wait ends in any case.
    until: u64,
}

impl Reads {
    /// Begins a confirmation, which serves all reads that have arrived before it.
    pub(super) fn begin(&mut self, request: RequestId, effects: &mut Effects) -> Result<(), Refusal> {
        if self.requests.len() >= READS_MAX {
            return Err(Refusal::Overloaded);
        }
        self.last = ReadId(self.last.0.saturating_add(1));
        self.requests.insert(self.last, request);
        effects.tell_node(Event::Read(self.last));
        Ok(())
    }

    /// Returns the reply to a read that the node has confirmed, or holds it until the state has the time of the leader.
    pub(super) fn confirm(
        &mut self,
        node: &Node<impl Storage>,
        read: ReadId,
        kind: ReadKind,
        freshness: Freshness,
    ) -> Option<Reply> {
        if !freshness.awaits_leader_time {
            return self.end(read, Outcome::Readable { index: node.last_applied(), kind }, freshness);
        }
        let until = node.now().saturating_add(node.election_timeouts(HOLD_TIMEOUTS));
        self.held.push_back(HeldRead { read, kind, until });
        None
    }

    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the reply to the next held read that need not wait any longer, or whose wait has timed out.
    pub(super) fn release(&mut self, node: &Node<impl Storage>, freshness: Freshness) -> Option<Reply> {
        let is_due = |held: &mut HeldRead| held.until <= node.now() || !freshness.awaits_leader_time;
        loop {
            let HeldRead { read, kind, .. } = self.held.pop_front_if(is_due)?;
            if let Some(reply) = self.end(read, Outcome::Readable { index: node.last_applied(), kind }, freshness) {
                return Some(reply);
            }
        }
    }

    /// Returns the reply with `outcome`, or with a refusal if a dispute has begun while the read was waiting. A
    /// forgotten read has none.
    pub(super) fn end(&mut self, read: ReadId, outcome: Outcome, freshness: Freshness) -> Option<Reply> {
        let request = self.requests.remove(&read)?;
        Some(Reply { request, outcome: freshness.refusal.map_or(outcome, Outcome::Refused) })
    }

    /// Drops the read of a request, which then gets no reply.
    pub(super) fn forget(&mut self, request: RequestId) {
        self.requests.retain(|_, waiting| *waiting != request);
    }

    /// Returns the monotonic time at which a further round or request is due, if reads are waiting for one.
    pub(super) fn next_round_at(&self, node: &Node<impl Storage>) -> Option<Duration> {
        if node.may_pipeline_reads() { Some(self.pipeline.next_at()) } else { None }
    }

    /// Records the newest round or request, which the node may have begun by itself. Returns whether a further one is
    /// due.
    pub(super) fn follow_rounds(&mut self, node: &Node<impl Storage>, time: Duration) -> bool {
        let newest = node.newest_read_in_flight();
        if newest != self.newest_in_flight {
            self.newest_in_flight = newest;
            self.pipeline.record_start(time);
        }
        self.pipeline.is_due(time) && node.may_pipeline_reads()
    }
}

/// Bounds the memory of the reads that cannot be confirmed. One request serves many queries, so few are normally
/// waiting.
const READS_MAX: usize = 16_384;

/// A read waits for the time of the leader for at most this number of election timeouts. A longer wait would delay
/// reads further while the leader cannot write; after a shorter one, more reads would see an old date.
const HOLD_TIMEOUTS: u64 = 4;
