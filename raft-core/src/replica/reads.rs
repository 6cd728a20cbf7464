//! Linearizable reads (§8). The replica confirms that its state is recent enough, and the caller then reads that state.

use alloc::collections::BTreeMap;

use super::Replica;
use crate::replica::request::{Outcome, RequestId};
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::ReadId;
use crate::types::error::Refusal;
use crate::types::event::Event;

/// The reads that the node has not confirmed yet.
#[derive(Debug, Default)]
pub(super) struct WaitingReads {
    requests: BTreeMap<ReadId, RequestId>,
    last: ReadId,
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
