//! Linearizable reads (§8). The replica confirms that its state is recent enough, and the caller then reads that state.
//!
//! Dates pass while there is no leader. If a timer is pending, a read therefore also waits for the first entry with the time of the new
//! leader (fault K4). That wait is limited, because reads must work even if the leader cannot write.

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
    requests: BTreeMap<ReadId, RequestId>,
    last: ReadId,
    /// The confirmed reads that wait for the time of the leader, each until a tick.
    held: VecDeque<(ReadId, ReadKind, u64)>,
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Begins a linearizable read, on any server. After the reply [`Outcome::Readable`], read the [state machine](Self::machine).
    /// One such request serves all queries that have arrived before it.
    ///
    /// The request is refused as [`Overloaded`](Refusal::Overloaded) while 16,384 others wait.
    pub fn read(&mut self, request: RequestId) {
        if let Some(refusal) = self.check_not_blocked().err().or(self.dispute()).filter(|_| !self.is_halted()) {
            return self.reply(request, Outcome::Refused(refusal));
        }
        if self.reads.requests.len() >= READS_MAX {
            return self.reply(request, Outcome::Refused(Refusal::Overloaded));
        }
        self.reads.last = ReadId(self.reads.last.0.saturating_add(1));
        self.reads.requests.insert(self.reads.last, request);
        self.handle(Event::Read(self.reads.last));
    }

    pub(super) fn on_read_ready(&mut self, read: ReadId, kind: ReadKind) {
        if self.must_hold_reads() {
            self.reads.held.push_back((
                read,
                kind,
                self.node.now().saturating_add(self.election_timeouts(HOLD_TIMEOUTS)),
            ));
        } else {
            self.end_read(read, Outcome::Readable { index: self.node.last_applied(), kind });
        }
    }

    pub(super) fn release_held_reads(&mut self) {
        while let Some(&(read, kind, until)) = self.reads.held.front()
            && (until <= self.node.now() || !self.must_hold_reads())
        {
            self.reads.held.pop_front();
            let readable = Outcome::Readable { index: self.node.last_applied(), kind };
            self.end_read(read, self.check_not_blocked().map_or_else(Outcome::Refused, |()| readable));
        }
    }

    fn must_hold_reads(&self) -> bool {
        self.has_time_of_earlier_term() && self.has_free_space() && !self.is_halted()
    }

    pub(super) fn end_read(&mut self, read: ReadId, outcome: Outcome) {
        if let Some(request) = self.reads.requests.remove(&read) {
            self.reply(request, self.dispute().map_or(outcome, Outcome::Refused));
        }
    }

    /// The state may be wrong, so the confirmations that the caller has not taken yet become refusals.
    pub(super) fn revoke_reads(&mut self, refusal: Refusal) {
        for reply in self.replies.iter_mut().filter(|reply| matches!(reply.outcome, Outcome::Readable { .. })) {
            reply.outcome = Outcome::Refused(refusal);
        }
    }
}

const READS_MAX: usize = 16_384;

/// A read waits for the time of the leader for at most this number of election timeouts.
const HOLD_TIMEOUTS: u64 = 4;
