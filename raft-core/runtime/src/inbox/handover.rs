//! Passes the requests of a client thread to the event loop.
//!
//! A thread switch costs as much as a small request, and so can a lock that all threads need. So each client thread
//! *collects* the requests of one pass over its sockets, under a lock of its own. It then *hands them over*: it moves
//! them to the queues of the inbox (`shared.rs`), and wakes the event loop once. No thread waits for the pass of
//! another one.

use std::sync::{Arc, OnceLock};

use super::{ConfirmedState, Shared, Waiting, Write};

/// The requests of one client thread for one group, since its last handover.
#[derive(Default)]
#[repr(align(128))] // Two threads must not write to the same cache line.
pub(super) struct Collection {
    reads: Vec<Waiting<ConfirmedState>>,
    writes: Vec<Write>,
    /// The total size of the commands in `writes`.
    bytes: usize,
    /// The handover sets this to the number of the first write.
    first_number: Arc<OnceLock<u64>>,
}

/// The number by which a write can be found in the queues. It gets one when it enters them.
pub(super) enum WriteNumber {
    Queued(u64),
    /// The write has this offset in its collection.
    Collected {
        first: Arc<OnceLock<u64>>,
        offset: u64,
    },
}

impl Shared {
    /// Adds a read. That of a caller outside the client threads wakes the event loop at once.
    pub(super) fn push_read(self: &Arc<Self>, caller: Waiting<ConfirmedState>) {
        match caller.thread.and_then(|thread| Some((thread, self.collections.get(thread)?))) {
            Some((thread, collection)) => {
                let mut collection = collection.lock();
                collection.reads.push(caller);
                self.schedule_handover(thread, &mut collection);
            }
            None => self.push(|queues| queues.push_read(caller, self.refusal())),
        }
    }

    /// Adds a write. Only that of a remote client is collected: the others keep the order of their calls, also across
    /// threads.
    pub(super) fn push_write(self: &Arc<Self>, write: Write) -> WriteNumber {
        match write.caller.thread.and_then(|thread| Some((thread, self.collections.get(thread)?))) {
            Some((thread, collection)) if write.lane.client.is_some() => {
                let mut collection = collection.lock();
                let offset = collection.writes.len() as u64;
                let number = WriteNumber::Collected { first: collection.first_number.clone(), offset };
                collection.bytes += write.command.len();
                collection.writes.push(write);
                self.schedule_handover(thread, &mut collection);
                number
            }
            _ => WriteNumber::Queued(self.push(|queues| queues.push_write(write, self.refusal()))),
        }
    }

    /// Hands over the requests of one client thread. That thread calls this at the end of its pass.
    pub(super) fn hand_over_from(&self, thread: usize) {
        if let Some(collection) = self.collections.get(thread) {
            self.hand_over(&mut collection.lock());
        }
    }

    /// Hands over the requests of all client threads. Each tick does so, because a pass may take long (fault P9).
    pub(crate) fn hand_over_all(&self) {
        self.collections.iter().for_each(|collection| self.hand_over(&mut collection.lock()));
    }

    /// Makes sure that the request which was just collected reaches the event loop.
    fn schedule_handover(self: &Arc<Self>, thread: usize, collection: &mut Collection) {
        let is_full = collection.reads.len() >= READS_MAX || collection.bytes >= BYTES_MAX;
        let is_first = collection.reads.len() + collection.writes.len() == 1;
        if is_full {
            self.hand_over(collection);
        } else if is_first {
            self.host.client_threads.hand_over_after_pass(thread, self.clone());
        }
    }

    /// Empties a collection. The caller holds its lock meanwhile, so no later write of that thread can overtake.
    fn hand_over(&self, collection: &mut Collection) {
        // A tick or a full collection has come before the end of the pass.
        if collection.reads.is_empty() && collection.writes.is_empty() {
            return;
        }
        let refusal = self.refusal();
        self.push(|queues| {
            collection.reads.drain(..).for_each(|caller| queues.push_read(caller, refusal));
            for mut write in collection.writes.drain(..) {
                // The caller has given up, but could not find its write without a number.
                if write.caller.sender.is_closed() {
                    write.command = Vec::new();
                }
                let number = queues.push_write(write, refusal);
                collection.first_number.get_or_init(|| number);
            }
        });
        collection.bytes = 0;
        // A collection of only reads saves this allocation.
        if collection.first_number.get().is_some() {
            collection.first_number = Arc::default();
        }
    }
}

impl WriteNumber {
    /// Returns `None` before the handover. Call it under the lock of the queues.
    pub(super) fn get(&self) -> Option<u64> {
        match self {
            Self::Queued(number) => Some(*number),
            Self::Collected { first, offset } => Some(first.get()? + offset),
        }
    }
}

/// A collection ends at this number of reads. Reads share no disk sync, so a larger one saves little. The event loop
/// confirms these while the client thread decodes the next ones.
const READS_MAX: usize = 32;

/// A collection ends at this size of its writes. From here on, the bytes of a batch cost more than its sync. So the
/// servers write it while the client thread reads the next one.
const BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;
    use crate::inbox::client_thread::CURRENT;
    use crate::inbox::{Inbox, WriteFuture};

    fn write_on(shared: &Arc<Shared>, thread: usize, command: Vec<u8>) -> WriteFuture {
        let write = || Inbox::new(shared.clone()).write_in(Some(7), None, command);
        CURRENT.sync_scope((Arc::as_ptr(&shared.host).addr(), thread), write)
    }

    #[test]
    fn the_requests_of_one_pass_share_a_handover_unless_they_are_large() {
        let shared = Shared::without_threads();
        let queued = [1, 1, BYTES_MAX, 1].map(|bytes| {
            let _write = write_on(&shared, 0, vec![0; bytes]);
            shared.queues().writes.len()
        });
        assert_eq!(queued, [0, 0, 3, 3]);
    }

    #[derive(Clone, Debug)]
    enum Step {
        Write { thread: u8 },
        EndOfPass { thread: usize },
        GiveUp(Index),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (0..3_u8).prop_map(|thread| Step::Write { thread }),
            1 => (0..3_usize).prop_map(|thread| Step::EndOfPass { thread }),
            1 => any::<Index>().prop_map(Step::GiveUp),
        ]
    }

    proptest! {
        #[test]
        fn the_writes_of_a_thread_keep_their_order_and_exactly_the_dropped_ones_are_freed(steps in vec(step(), 0..60)) {
            let shared = Shared::without_threads();
            let mut waiting = Vec::new();
            for (time, step) in (0..).zip(steps) {
                match step {
                    Step::Write { thread } => {
                        let command = vec![thread, time];
                        waiting.push((command.clone(), write_on(&shared, thread.into(), command)));
                    }
                    Step::EndOfPass { thread } => shared.hand_over_from(thread),
                    Step::GiveUp(index) if !waiting.is_empty() => drop(waiting.remove(index.index(waiting.len()))),
                    Step::GiveUp(_) => {}
                }
            }
            shared.hand_over_all();

            let mut expected: Vec<_> = waiting.iter().map(|(command, _)| command.clone()).collect();
            expected.sort();
            let mut queued: Vec<_> = shared.queues().writes.iter().map(|write| write.command.clone()).collect();
            queued.retain(|command| !command.is_empty());
            // This sort is stable, so it keeps the order within each thread.
            queued.sort_by_key(|command| command[0]);
            prop_assert_eq!(queued, expected);
        }
    }
}
