//! A replica's part of the resources of its [host](crate::host): the process in which several Raft groups share memory
//! and a disk. Without a host, a replica has all of them.
//!
//! The host's scheduler divides two kinds of resources, before each tick:
//!
//! * A *budget* is a configured limit of bytes. Each group gets a *share* of it, so that the sum stays bounded however
//!   many groups there are. A *heavy* group, which has many writes waiting, may get a larger share for them.
//! * A *permit* allows work that only a few groups may do at once: a snapshot, or a leadership transfer. The replica
//!   requests it, and the scheduler grants it later.

use super::Replica;
use crate::replica::request::Limits;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::config::Config;
use crate::types::event::Event;

/// The permits and the shares that one replica currently has.
#[derive(Debug)]
pub(crate) struct Shares {
    /// Whether several groups were writing at the previous tick.
    pub(crate) is_disk_busy: bool,
    /// Whether the group was counted as heavy at its last poll.
    pub(crate) was_heavy: bool,
    /// The arguments of the last call of `share_budgets`.
    divisors: (usize, usize),
    /// The undivided budgets, from which each new share is computed.
    whole: Budgets,
}

/// The configured limits that a share replaces.
#[derive(Clone, Copy, Debug)]
struct Budgets {
    max_uncommitted_bytes: usize,
    cache_bytes: usize,
    tail_bytes: usize,
    snapshot_every_bytes: Option<usize>,
}

impl Shares {
    pub(super) const fn new(config: &Config, limits: &Limits) -> Self {
        let Config { max_uncommitted_bytes, cache_bytes, tail_bytes, .. } = *config;
        let Limits { snapshot_every_bytes, .. } = *limits;
        Self {
            is_disk_busy: false,
            was_heavy: false,
            divisors: (1, 1),
            whole: Budgets { max_uncommitted_bytes, cache_bytes, tail_bytes, snapshot_every_bytes },
        }
    }
}

impl<S: Storage, T: Transport, M: StateMachine> Replica<S, T, M> {
    /// Whether the host must deliver each tick on time, even if the group is idle. That is so while a timer is pending,
    /// leader leases are on, or the group waits for the leadership or has a use for a permit.
    pub(crate) fn needs_each_tick(&self) -> bool {
        let permits = [self.snapshots.permit(), self.members.transfer_permit()];
        self.machine.facts().next_deadline.is_some()
            || self.node.config().lease.is_some()
            || self.is_seeking_leadership()
            || permits.iter().any(|permit| permit.is_in_use())
    }

    /// Divides the queued and uncommitted bytes by `write_divisor`, and the other budgets by `groups`.
    pub(crate) fn share_budgets(&mut self, groups: usize, write_divisor: usize) {
        // The scheduler calls this before each tick, and the divisors rarely change.
        if self.shares.divisors == (groups, write_divisor) {
            return;
        }
        self.shares.divisors = (groups, write_divisor);

        let whole = self.shares.whole;
        self.writes.set_queued_bytes(share(self.limits.max_queued_bytes, write_divisor));
        self.snapshots.set_interval(whole.snapshot_every_bytes.map(|bytes| share(bytes, groups)));
        self.handle(Event::SetLimits {
            max_uncommitted_bytes: share(whole.max_uncommitted_bytes, write_divisor),
            cache_bytes: share(whole.cache_bytes, groups),
            tail_bytes: share(whole.tail_bytes, groups),
        });
    }

    /// Whether the waiting commands fill half of the smallest share that this group can get.
    pub(crate) fn is_heavy(&self, groups: usize) -> bool {
        let waiting_bytes = self.writes.pending_bytes().max(self.proposal_bytes());
        // While other groups are heavy, this one gets only half of an equal share. Half of that is a quarter.
        let equal_share = share(self.limits.max_queued_bytes, groups);
        waiting_bytes > equal_share / 4
    }

    /// Whether a write is in progress, or is about to begin.
    pub(crate) fn is_writing(&self) -> bool {
        (self.stepper.is_writing() || self.proposal_bytes() > 0) && !self.node.is_halted()
    }
}

/// The part of a host's `budget` that each of its open groups may use. It is rounded up.
#[must_use]
pub const fn share(budget: usize, open_groups: usize) -> usize {
    if open_groups == 0 { budget } else { budget.div_ceil(open_groups) }
}
