//! Decides which of the waiting writes pass to a [`Replica`], in which order, and how many per poll.
//!
//! The replica limits its unapplied writes, and takes fewer while commits are slow (backpressure). A poll must also be
//! short, so it takes only a *portion* of the writes. While the replica and the portion have room, writes pass in the
//! order of their arrival. The others are *deferred*, and pass in an order that is fair to all clients
//! (`intake/fair_queue.rs`).
//!
//! The writes themselves stay with the event loop, so that a caller which gives up can free its command at once. In a new
//! cluster they first wait for the initial state (`intake/initial_state.rs`).

use alloc::collections::VecDeque;
use core::ops::DerefMut;

use crate::replica::Replica;
use crate::replica::writes::portion::PORTION_BYTES_MAX;
use crate::traits::state_machine::{CommandNeeds, StateMachine};
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;

mod fair_queue;
mod initial_state;

pub use fair_queue::{FairQueue, Lane};
pub use initial_state::{InitialState, InitialStep};

/// A write that waits in front of a replica.
pub trait WaitingWrite {
    /// The sequence of writes in which it keeps its place.
    fn lane(&self) -> Lane;
    /// The size of its command.
    fn bytes(&self) -> usize;
    /// `None` if the command cannot be decoded. It's then refused, which costs almost nothing.
    fn needs(&self) -> Option<CommandNeeds>;
    /// Whether its caller has given up.
    fn is_abandoned(&self) -> bool;
}

/// The state that the intake of one replica keeps between its calls.
#[derive(Debug, Default)]
pub struct Intake {
    /// The size of the commands in the current portion.
    passed_bytes: usize,
    /// Set while there may be deferred writes. New writes must not overtake those.
    has_deferred: bool,
}

impl Intake {
    /// Returns the next write to pass to the replica. Once it returns `None`, the rest of those that have `arrived` are
    /// deferred. Abandoned writes are dropped.
    ///
    /// `deferred` may take a lock, so it's only called under overload or a bulk load. `has_room_for_replies` is whether the
    /// event loop could keep the reply.
    #[inline]
    pub fn next<W: WaitingWrite, Q: DerefMut<Target = FairQueue<W>>>(
        &mut self,
        replica: &Replica<impl Storage, impl Transport, impl StateMachine>,
        arrived: &mut VecDeque<W>,
        deferred: impl FnOnce() -> Q,
        has_room_for_replies: bool,
    ) -> Option<W> {
        let may_grow = self.passed_bytes < PORTION_BYTES_MAX && has_room_for_replies;
        let has_room =
            |write: &W| write.needs().is_none_or(|needs| may_grow && replica.has_room(write.bytes(), &needs));

        while let Some(write) = arrived.pop_front_if(|write| !self.has_deferred && has_room(write)) {
            if !write.is_abandoned() {
                return Some(self.count(write));
            }
        }
        if arrived.is_empty() && !self.has_deferred {
            return None;
        }

        let mut deferred = deferred();
        for write in arrived.drain(..) {
            let cost = write.needs().map_or(1, |needs| replica.cost_of(write.bytes(), &needs));
            deferred.push(write.lane(), cost, write);
        }
        loop {
            self.has_deferred = !deferred.is_empty();
            // An abandoned write needs no room, and must not hold up the others.
            let write = deferred.pop_if(|write| write.is_abandoned() || has_room(write))?;
            if !write.is_abandoned() {
                return Some(self.count(write));
            }
        }
    }

    fn count<W: WaitingWrite>(&mut self, write: W) -> W {
        self.passed_bytes += write.bytes();
        write
    }

    /// Ends the portion of one poll. Returns whether it was full: the replica may have room for more, so another poll must
    /// follow at once.
    pub fn end_portion(&mut self) -> bool {
        core::mem::take(&mut self.passed_bytes) >= PORTION_BYTES_MAX
    }

    /// Whether writes may be waiting for room.
    #[must_use]
    pub const fn has_deferred(&self) -> bool {
        self.has_deferred
    }
}
