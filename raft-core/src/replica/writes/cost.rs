//! Admission control for writes: bounds the work and the growth that the log holds unapplied.
//!
//! A command in the log cannot be taken back, and all later writes wait for it. Without a bound, clients could fill the
//! log with costly commands, hang up, and send more (fault P8). So `push` asks `fits` first.
//!
//! Each command has a *cost*: one number for its work, its size and its growth. It counts at the *origin*, the server
//! that has accepted the command, from the submission until that server has applied the command, or a later one.
//! Neither a caller that leaves nor a new leader changes this. An origin accepts commands only up to its *capacity*. So
//! the log holds at most one capacity per server, and the other writes wait outside of it, where they can be reordered
//! and taken back.
//!
//! A command must leave as much of the capacity free as it takes. So costly commands never use up the room for cheap
//! ones.
//!
//! The quota of the state only sees writes that are applied, so those in flight can exceed it. To bound that, a byte
//! costs so much that the capacity is full once the unapplied commands could add 1/64 of the quota ([`QUOTA_SHARES`]).
//! So the state exceeds the quota by at most that part and one command, for each start of a server.
//!
//! An origin may apply faster than the leader, and then has room again too early. So a leader that falls
//! behind appends no forwarded batches.

use super::TargetState;
use super::Writes;
use crate::node::Node;
use crate::replica::request::Limits;
use crate::replica::request::length_of;
use crate::traits::state_machine::CommandNeeds;
use crate::traits::storage::Storage;
use crate::types::entry::batch::Batch;

/// The cost of the commands that this server has accepted, and that it may still have to apply.
#[derive(Debug, Default)]
pub(super) struct PendingCost {
    /// The limit of `total`. All costs are in the units of [`CommandNeeds::work`].
    capacity: u64,
    /// The cost for a byte of a command, or of its growth, if the state has a size.
    per_byte: u64,
    /// Invariant: the cost of the unsent and sent batches, plus `abandoned` and `applying`.
    total: u64,
    /// The cost of the *abandoned* batches: their requests are cancelled and they are not sent again, but they may be
    /// in a log.
    abandoned: u64,
    /// The number of the last abandoned batch.
    last_abandoned: u64,
    /// The cost that is released when the running task of the state machine ends.
    applying: u64,
}

impl Writes {
    /// Whether a write of this size should be passed now, or would be refused anyway.
    pub(in crate::replica) fn has_room(
        &self,
        node: &Node<impl Storage>,
        bytes: usize,
        needs: &CommandNeeds,
        state: TargetState,
    ) -> bool {
        let is_refused = bytes > self.limits.max_command_bytes || state.refusal.is_some();
        is_refused || (self.fits(bytes, needs, state) && !self.should_hold_back(node, needs))
    }

    /// Whether a command stays within the limits for the [size](Limits::max_queued_bytes) of the unapplied commands,
    /// and for their [cost](Self::cost_of). Always `true` once the submitted commands are applied.
    pub(super) fn fits(&self, bytes: usize, needs: &CommandNeeds, state: TargetState) -> bool {
        let waiting = self.own.bytes();
        let with_command = waiting.saturating_add(Batch::counted_bytes(&[])).saturating_add(bytes);
        // A single command may exceed the limit. Otherwise it could never be accepted.
        let size_fits = waiting == 0 || with_command <= self.queued_bytes;
        size_fits && self.own.pending_cost.has_room(self.cost_of(bytes, needs, state))
    }

    /// Returns the *cost* of a command: one number for its work, its size and its growth, in the units of
    /// [`CommandNeeds::work`]. It counts until the command is applied, also after it was cancelled.
    pub(in crate::replica) fn cost_of(&self, bytes: usize, needs: &CommandNeeds, state: TargetState) -> u64 {
        let pending = &self.own.pending_cost;
        // A state that reports no size has no quota to protect.
        let per_byte = if state.has_size { pending.per_byte } else { 1 };
        let memory = length_of(bytes.saturating_add(needs.growth)).saturating_mul(per_byte);
        let cost = length_of(needs.work).saturating_add(COMMAND_WORK).saturating_add(memory);

        // Most commands stay far below their estimate, but a scan of many keys really reaches the limit. Such a command
        // takes at least an eighth of the capacity, so that only a few of them fit.
        let least = if needs.work >= CommandNeeds::WORK_MAX { pending.capacity / 8 } else { 0 };
        cost.max(least).min(pending.command_max())
    }
}

impl PendingCost {
    /// Derives the capacity and the cost per byte from the quota.
    pub(super) fn new(limits: &Limits) -> Self {
        let quota = limits.max_state_bytes.unwrap_or(u64::MAX);
        // The work of a command includes its reply, which needs memory. So a small quota lowers the capacity.
        let capacity = (quota / 8).clamp(CAPACITY_MAX / 3, CAPACITY_MAX);
        let unapplied_growth_max = (quota / QUOTA_SHARES).max(1);
        Self { capacity, per_byte: capacity.div_ceil(unapplied_growth_max), ..Self::default() }
    }

    pub(super) const fn add(&mut self, cost: u64) {
        self.total = self.total.saturating_add(cost);
    }

    pub(super) const fn remove(&mut self, cost: u64) {
        self.total = self.total.saturating_sub(cost);
    }

    /// Counts the sent batch with this number as abandoned. Returns `false` if too much is abandoned already: the batch
    /// must then be sent until it applies.
    pub(super) fn try_abandon(&mut self, number: u64, cost: u64) -> bool {
        let abandoned = self.abandoned.saturating_add(cost);
        // Only a later batch shows that an abandoned one will not apply, so there must remain room for any command. The
        // costliest one needs 4/5 of the capacity, which leaves 1/5.
        if abandoned > self.command_max() / 2 {
            return false;
        }
        self.abandoned = abandoned;
        self.last_abandoned = number;
        true
    }

    /// Records that the batch with this number is passed to the state machine. `cost` is 0 if it was abandoned.
    pub(super) fn begin_applying(&mut self, number: u64, cost: u64) {
        // No batch applies after one with a higher number. So from here on, no abandoned batch can cause more work.
        let abandoned = if number >= self.last_abandoned { core::mem::take(&mut self.abandoned) } else { 0 };
        self.applying = self.applying.saturating_add(cost).saturating_add(abandoned);
    }

    /// Releases the cost of the batches in the task that has just ended.
    pub(super) fn finish_applying(&mut self) {
        self.total = self.total.saturating_sub(core::mem::take(&mut self.applying));
    }

    /// Whether a command fits, and leaves as much room as it takes.
    const fn has_room(&self, cost: u64) -> bool {
        self.total.saturating_add(cost.saturating_mul(2)) <= self.capacity
    }

    /// The highest cost with which a command counts. Twice this fits into the capacity, so every command is accepted
    /// eventually. Three times this does not, so only one such command fits at a time.
    const fn command_max(&self) -> u64 {
        self.capacity / 5 * 2
    }
}

/// The capacity with a large quota, or none: 24 times 10 ms, so about a quarter of a second of work. A new write waits
/// at most about that long for the earlier ones of its server.
const CAPACITY_MAX: u64 = 24 * CommandNeeds::WORK_MAX as u64;

/// The unapplied commands of one server may add the quota divided by this. A higher value would enforce the quota more
/// exactly, but allow fewer bytes in flight.
const QUOTA_SHARES: u64 = 64;

/// The least work of a command: about a microsecond.
const COMMAND_WORK: u64 = 1024;
