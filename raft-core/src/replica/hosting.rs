//! A replica's place on its [host](crate::host): the process in which several Raft groups share memory and a disk.
//!
//! This part owns the undivided *budgets*, which are the configured limits of bytes, and the record of the group's
//! activity (`hosting/activity.rs`). Before each tick, the host's scheduler gives each group a *share* of the budgets,
//! so that the sum stays bounded however many groups there are. A *heavy* group, which has many writes waiting, may get
//! a larger share for them. Without a host, a replica has all of them.

use core::time::Duration;

use super::request::Limits;
use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::action::RoleName;
use crate::types::config::Config;
use crate::types::message::Message;
use crate::types::readiness::Readiness;
use activity::Activity;
pub use rest::Rest;
use rest::Resting;

mod activity;
mod rest;

/// The budgets and the activity of one replica on its host.
#[derive(Debug)]
pub(crate) struct Hosting {
    /// The undivided budgets, from which each new share is computed.
    whole: Budgets,
    /// The arguments of the last call of `divide`.
    divisors: (usize, usize),
    /// Whether the group was counted as heavy at its last poll.
    was_heavy: bool,
    /// Whether several groups were writing at one of the last ticks.
    is_disk_busy: bool,
    activity: Activity,
}

/// The configured limits that a share replaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budgets {
    pub(super) max_queued_bytes: usize,
    pub(super) max_uncommitted_bytes: usize,
    pub(super) cache_bytes: usize,
    pub(super) tail_bytes: usize,
    pub(super) snapshot_every_bytes: Option<usize>,
}

impl Hosting {
    pub(super) fn new(config: &Config, limits: &Limits) -> Self {
        let Config { max_uncommitted_bytes, cache_bytes, tail_bytes, .. } = *config;
        let Limits { max_queued_bytes, snapshot_every_bytes, .. } = *limits;
        Self {
            whole: Budgets { max_queued_bytes, max_uncommitted_bytes, cache_bytes, tail_bytes, snapshot_every_bytes },
            divisors: (1, 1),
            was_heavy: false,
            is_disk_busy: false,
            activity: Activity::new(config),
        }
    }

    /// Divides the queued and uncommitted bytes by `write_divisor`, and the other budgets by `groups`. Returns the
    /// shares if they have changed, which is rare.
    pub(super) fn divide(&mut self, groups: usize, write_divisor: usize) -> Option<Budgets> {
        if self.divisors == (groups, write_divisor) {
            return None;
        }
        self.divisors = (groups, write_divisor);
        Some(Budgets {
            max_queued_bytes: share(self.whole.max_queued_bytes, write_divisor),
            max_uncommitted_bytes: share(self.whole.max_uncommitted_bytes, write_divisor),
            cache_bytes: share(self.whole.cache_bytes, groups),
            tail_bytes: share(self.whole.tail_bytes, groups),
            snapshot_every_bytes: self.whole.snapshot_every_bytes.map(|bytes| share(bytes, groups)),
        })
    }

    /// Records and returns whether the group is heavy: its waiting commands fill half of the smallest share that it can
    /// get.
    pub(crate) const fn weigh(&mut self, waiting_bytes: usize, groups: usize) -> bool {
        // While other groups are heavy, this one gets only half of an equal share. Half of that is a quarter.
        self.was_heavy = waiting_bytes > share(self.whole.max_queued_bytes, groups) / 4;
        self.was_heavy
    }

    pub(crate) const fn was_heavy(&self) -> bool {
        self.was_heavy
    }

    pub(crate) const fn set_disk_busy(&mut self, is_busy: bool) {
        self.is_disk_busy = is_busy;
    }

    pub(super) const fn is_disk_busy(&self) -> bool {
        self.is_disk_busy
    }

    /// Records an activity that neither a message nor the log shows, such as a request.
    pub(super) const fn record_activity(&mut self) {
        self.activity.record();
    }

    pub(super) fn record_message(&mut self, message: &Message) {
        self.activity.receive(message);
    }

    /// Counts a tick. A snapshot is an activity too, because it advances without any message.
    pub(super) fn tick(&mut self, node: &Node<impl Storage>, readiness: Readiness, has_snapshot: bool) {
        self.activity.count_tick(readiness, (node.storage().last_index(), node.last_applied()));
        if has_snapshot {
            self.activity.record();
        }
    }

    /// For how many ticks the group has had no activity. `None` unless that makes it idle.
    pub(super) const fn idle_ticks(&self) -> Option<u64> {
        self.activity.idle_ticks()
    }

    /// Plans the rest of a replica that has received the ticks of its host up to `last`. It `has_work` unless its disk
    /// and its state machine are idle.
    pub(super) fn rest(&self, node: &Node<impl Storage>, last: u64, has_callers: bool, has_work: bool) -> Rest {
        let is_idle = !has_callers && !has_work && self.activity.is_calm();
        let is_leader = node.role() == RoleName::Leader;
        // These have timers of only a few ticks: a follower that forwards calls, and a transfer on a slow link. And the
        // scheduler counts the heavy groups at each tick.
        let needs_each_tick = (has_callers && !is_leader) || node.is_transferring() || self.was_heavy;
        let is_steady = self.activity.was_ready() && node.leader().is_some();
        let may_rest = is_idle || (self.is_disk_busy && is_steady && !needs_each_tick);
        if !may_rest || node.config().lease.is_some() || node.config().tick > RESTING_TICK_MAX {
            return Rest::default();
        }

        let silent_ticks = if is_leader { 0 } else { node.election_timer().0 };
        Rest::after(last, Resting { is_idle, is_leader, silent_ticks }, node.config())
    }
}

/// The part of a host's `budget` that each of its open groups may use. It is rounded up.
#[must_use]
pub const fn share(budget: usize, open_groups: usize) -> usize {
    if open_groups == 0 { budget } else { budget.div_ceil(open_groups) }
}

/// The longest tick with which a group may rest. A rest of six ticks then stays below the 5 s that `readiness.rs` takes
/// for a pause. With longer ticks, a group costs little even without rests.
const RESTING_TICK_MAX: Duration = Duration::from_millis(500);
