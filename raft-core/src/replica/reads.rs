//! Linearizable reads (§8). The replica confirms that its state is recent enough, and the caller then reads that state.
//!
//! `read` passes the request to the node. The node confirms the leader, waits until the state has all entries that were
//! committed before, and then returns `ReadReady`. That normally becomes the reply `Readable` at once.
//!
//! Timers are the exception. A state learns the date only from log entries, and dates also pass while there is no
//! leader. After an election, a read could therefore see a key that has long expired (fault K4). If a timer is pending,
//! the read is *held* until the first entry with the time of the new leader is applied. That wait is limited, because
//! reads must work even if the leader cannot write.

use alloc::collections::{BTreeMap, VecDeque};

use super::Replica;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::ReadId;
use crate::types::action::ReadKind;
use crate::types::error::Refusal;
use crate::types::event::Event;

/// The reads that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct WaitingReads {
    /// The caller's id for each read, including the held ones.
    requests: BTreeMap<ReadId, RequestId>,
    /// The id of the newest read.
    last: ReadId,
    /// Oldest first, so the deadlines are in order.
    held: VecDeque<HeldRead>,
}

/// A confirmed read that waits for the time of the leader.
#[derive(Clone, Copy, Debug)]
struct HeldRead {
    read: ReadId,
    kind: ReadKind,
    /// The tick at which the wait ends in any case.
    until: u64,
}

impl WaitingReads {
    /// Drops the read of a request, which then gets no reply.
    pub(super) fn forget(&mut self, request: RequestId) {
        self.requests.retain(|_, waiting| *waiting != request);
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a confirmation, which serves all reads that have arrived before it.
    pub(super) fn read(&mut self, request: RequestId) {
        // A server that is blocked after a panic cannot catch up, and a disputed state may be wrong. A halted server
        // reports the halt instead: the node refuses the read.
        if !self.node.is_halted()
            && let Some(refusal) = self.check_not_blocked().err().or(self.dispute())
        {
            return self.reply_to_read(request, Outcome::Refused(refusal));
        }
        if self.reads.requests.len() >= READS_MAX {
            return self.reply_to_read(request, Outcome::Refused(Refusal::Overloaded));
        }

        self.reads.last = ReadId(self.reads.last.0.saturating_add(1));
        self.reads.requests.insert(self.reads.last, request);
        self.handle(Event::Read(self.reads.last));
    }

    /// Replies to a read that the node has confirmed, or holds it until the state has the time of the leader.
    pub(super) fn on_read_ready(&mut self, read: ReadId, kind: ReadKind) {
        if self.must_hold_reads() {
            let until = self.node.now().saturating_add(self.node.election_timeouts(HOLD_TIMEOUTS));
            self.reads.held.push_back(HeldRead { read, kind, until });
        } else {
            self.end_read(read, Outcome::Readable { index: self.node.last_applied(), kind });
        }
    }

    /// Replies to the held reads that need not wait any longer, or whose wait has timed out.
    pub(super) fn release_held_reads(&mut self) {
        while let Some(&HeldRead { read, kind, until }) = self.reads.held.front()
            && (until <= self.node.now() || !self.must_hold_reads())
        {
            self.reads.held.pop_front();
            // This server can't be blocked: that only happens at its start, and it then accepts no read.
            self.end_read(read, Outcome::Readable { index: self.node.last_applied(), kind });
        }
    }

    /// Whether a timer is pending, and the entry with the time of the leader can still arrive. A server with a full
    /// disk cannot store that entry, and a halted one does not apply it.
    fn must_hold_reads(&self) -> bool {
        super::views::timers(&self.apply_state, &self.facts, &self.node).has_time_of_earlier_term
            && self.node.has_free_space()
            && !self.node.is_halted()
    }

    /// Replies to a read with `outcome`, or with a refusal if a dispute has begun while the read was waiting.
    pub(super) fn end_read(&mut self, read: ReadId, outcome: Outcome) {
        if let Some(request) = self.reads.requests.remove(&read) {
            // A halted server reports the halt instead, as it does for a write.
            let dispute = if self.node.is_halted() { None } else { self.dispute() };
            self.reply_to_read(request, dispute.map_or(outcome, Outcome::Refused));
        }
    }

    /// Turns the confirmations that the caller has not taken yet into refusals. Call it when the state may be wrong:
    /// the caller reads the state only after it has taken the reply.
    pub(super) fn revoke_reads(&mut self, refusal: Refusal) {
        for reply in self.untaken_replies().filter(|reply| matches!(reply.outcome, Outcome::Readable { .. })) {
            reply.outcome = Outcome::Refused(refusal);
        }
    }
}

/// Bounds the memory of the reads that cannot be confirmed. One request serves many queries, so few are normally
/// waiting.
const READS_MAX: usize = 16_384;

/// A read waits for the time of the leader for at most this number of election timeouts. A longer wait would delay
/// reads further while the leader cannot write; after a shorter one, more reads would see an old date.
const HOLD_TIMEOUTS: u64 = 4;
