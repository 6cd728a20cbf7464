//! Passes writes to the replica: in the order of their arrival while it has room, and otherwise in that of `fair_queue.rs`.

use std::collections::VecDeque;

use raft_core::Storage;
use raft_typed::Replicated;

use super::Run;
use super::callers::Caller;
use crate::inbox::Write;

impl<A: Replicated, S: Storage + 'static> Run<A, S> {
    /// Takes all `arrived` writes.
    pub(super) fn submit(&mut self, arrived: &mut VecDeque<Write>) {
        while let Some(write) = arrived.pop_front_if(|write| !self.has_deferred && self.has_room_for(write)) {
            self.submit_one(write);
        }
        for write in arrived.drain(..) {
            let load = write.needs.map_or(1, |needs| self.replica.load_of(write.command.len(), &needs));
            self.shared.queues().deferred.push(write.lane, load, write);
            self.has_deferred = true;
        }
        while self.has_deferred
            && let Some(write) = self.next_deferred()
        {
            self.submit_one(write);
        }
    }

    fn next_deferred(&mut self) -> Option<Write> {
        let deferred = &mut self.shared.queues().deferred;
        self.has_deferred = !deferred.is_empty();
        deferred.pop_if(|write| write.caller.sender.is_closed() || self.has_room_for(write))
    }

    /// A write that the replica refuses in any case needs no room.
    fn has_room_for(&self, write: &Write) -> bool {
        let replica = &self.replica;
        let fits = |needs| replica.has_room(write.command.len(), &needs) && self.shared.has_room_for_replies();
        write.needs.is_none_or(fits)
            || replica.is_halted()
            || replica.blocking_panic().is_some()
            || replica.dispute().is_some()
    }

    fn submit_one(&mut self, Write { command, needs, term, caller, .. }: Write) {
        self.batch.count_request();
        if !caller.sender.is_closed() {
            let request = self.callers.insert(Caller::Write(caller));
            self.replica.submit_checked(request, &command, needs, term);
        }
    }
}
