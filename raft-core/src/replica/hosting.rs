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

mod activity;

/// The budgets and the activity of one replica on its host.
#[derive(Debug)]
pub(crate) struct Hosting {
    /// The undivided budgets, from which each new share is computed.
    whole: Budgets,
    /// The arguments of the last call of `divide`.
    divisors: (usize, usize),
    /// Whether the group was counted as heavy at its last poll.
    was_heavy: bool,
    /// Whether several groups were writing at the previous tick.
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

    /// Returns the tick of the host until which a group without work may rest, or `None` if it needs the tick after
    /// `now`.
    pub(super) fn end_of_rest(&self, node: &Node<impl Storage>, now: u64) -> Option<u64> {
        if node.config().lease.is_some() || node.config().tick > RESTING_TICK_MAX {
            return None;
        }
        self.activity.end_of_rest(now, node.role() == RoleName::Leader)
    }
}

/// The part of a host's `budget` that each of its open groups may use. It is rounded up.
#[must_use]
pub const fn share(budget: usize, open_groups: usize) -> usize {
    if open_groups == 0 { budget } else { budget.div_ceil(open_groups) }
}

/// The longest tick with which a group may rest. A rest of six ticks then stays below the 5 s that `readiness.rs` takes
/// for a pause. With longer ticks, an idle group costs little even without rests.
const RESTING_TICK_MAX: Duration = Duration::from_millis(500);
