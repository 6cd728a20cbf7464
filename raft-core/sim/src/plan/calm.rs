//! Plans by hand: a calm cluster, to which a test adds faults.

use raft_core::config::LeaderLease;
use raft_core::replica::Limits;
use raft_core::{Config, NodeId};

use super::{
    ClusterShape, DiskProfile, FirstStart, InjectedFault, NetworkProfile, RunPlan, ScheduledFault, ServerLimits,
};
use crate::time::Time;

/// The longest task of a fast state machine. It is a quarter of a tick in a calm plan.
pub(super) const FAST_TASK_MAX: Time = Time::millis(5);

impl RunPlan {
    /// Returns a plan without faults: `voters` servers with the default configuration on reliable links and fast disks,
    /// and four busy clients, for ten seconds.
    ///
    /// ```
    /// use raft_core_sim::plan::{InjectedFault, RunPlan, FaultTarget};
    /// use raft_core_sim::Time;
    ///
    /// let pause = InjectedFault::Pause { target: FaultTarget::Leader, lasts: Time::secs(1) };
    /// let mut plan = RunPlan::calm(1, 3).with(Time::secs(2), pause);
    /// plan.shape.network.loss = 100;
    /// plan.shape.duration = Time::secs(4);
    /// assert_eq!(plan.faults.len(), 1);
    /// ```
    #[must_use]
    pub fn calm(seed: u64, voters: u32) -> Self {
        let shape = ClusterShape {
            application: None,
            voters,
            others: 0,
            duration: Time::secs(10),
            tick: Time::millis(20),
            election_ticks: 10,
            heartbeat_ticks: 2,
            batch_window: Time::micros(50),
            network: NetworkProfile {
                latency_min: Time::micros(200),
                latency_mean: Time::micros(500),
                loss: 0,
                duplication: 0,
                late: 0,
                late_max: Time::ZERO,
                in_order: true,
                capacity: None,
                is_stream: false,
                has_control_lane: false,
            },
            disk: DiskProfile { sync_min: Time::micros(100), sync_mean: Time::micros(500), capacity: None },
            machine_task: Time::ZERO,
            snapshot_task: Time::ZERO,
            limits: ServerLimits::default(),
            clients: 4,
            think: Time::millis(20),
            hang_ups: None,
            steady: None,
            hosting: None,
            has_moves: false,
            begins_with_init: false,
            has_large_ids: false,
            only_wrong_clock: None,
            first_start: FirstStart::Ordinary,
        };
        Self { seed, shape, faults: Vec::new() }
    }

    /// Adds a fault.
    #[must_use]
    pub fn with(mut self, at: Time, fault: InjectedFault) -> Self {
        self.faults.push(ScheduledFault { at, fault });
        self
    }

    /// Whether nothing goes wrong in this plan: it is fast, and only an operator's requests disturb it.
    pub(crate) fn is_faultless(&self) -> bool {
        self.faults.iter().all(ScheduledFault::is_request)
            && self.shape.hang_ups.is_none()
            && self.shape.first_start == FirstStart::Ordinary
            && self.is_fast()
    }

    /// Whether the links and disks are those of a [calm](Self::calm) plan, and the state machines are fast.
    pub(crate) fn is_fast(&self) -> bool {
        let shape = &self.shape;
        let calm = Self::calm(self.seed, shape.voters).shape;
        shape.network == calm.network && shape.disk == calm.disk && shape.machine_task <= FAST_TASK_MAX
    }
}

impl Default for ServerLimits {
    fn default() -> Self {
        let config = Config::new(NodeId(1));
        let limits = Limits::default();
        Self {
            max_append_bytes: config.max_append_bytes,
            max_inflight: config.max_inflight,
            max_inflight_bytes: config.max_inflight_bytes,
            max_uncommitted_bytes: config.max_uncommitted_bytes,
            max_apply_bytes: config.max_apply_bytes,
            cache_bytes: config.cache_bytes,
            max_chunk_bytes: config.max_chunk_bytes,
            tail_entries: config.tail_entries,
            max_command_bytes: None,
            max_batch_bytes: limits.max_batch_bytes,
            snapshot_every_bytes: limits.snapshot_every_bytes,
            state_digest_every: limits.state_digest_every,
            max_state_bytes: None,
            lease_drift: None,
            segment_bytes: 16 << 10,
        }
    }
}

impl ServerLimits {
    pub(crate) fn node_config(&self, id: NodeId) -> Config {
        let mut config = Config::new(id);
        config.max_append_bytes = self.max_append_bytes;
        config.max_inflight = self.max_inflight;
        config.max_inflight_bytes = self.max_inflight_bytes;
        config.max_uncommitted_bytes = self.max_uncommitted_bytes;
        config.max_apply_bytes = self.max_apply_bytes;
        config.cache_bytes = self.cache_bytes;
        config.max_chunk_bytes = self.max_chunk_bytes;
        config.tail_entries = self.tail_entries;
        config.lease = self.lease_drift.map(LeaderLease::new);
        config
    }

    pub(crate) fn replica_limits(&self) -> Limits {
        let Self { max_batch_bytes, max_state_bytes, snapshot_every_bytes, state_digest_every, .. } = *self;
        let mut limits = Limits::default();
        limits.max_command_bytes = self.max_command_bytes.unwrap_or(limits.max_command_bytes);
        limits.max_batch_bytes = max_batch_bytes;
        limits.max_state_bytes = max_state_bytes;
        limits.snapshot_every_bytes = snapshot_every_bytes;
        limits.state_digest_every = state_digest_every;
        limits
    }
}
