//! The part of a plan that stays the same during its run: the servers, their limits, the network and the disks.

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::Hosting;
use crate::time::Time;

/// The cluster of a run and its environment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterShape {
    /// For a program that simulates several applications: the one that this plan is for. The simulator ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// The number of initial voters, with the numbers from 1 on.
    pub voters: u32,
    /// Servers that run from the beginning but are not members.
    pub others: u32,
    /// How long faults are injected.
    pub duration: Time,
    /// The length of a tick on a correct clock.
    pub tick: Time,
    /// [`raft_core::Config::election_timeout_ticks`].
    pub election_ticks: u32,
    /// [`raft_core::Config::heartbeat_ticks`].
    pub heartbeat_ticks: u32,
    /// A server handles all requests that arrive within this time as one batch.
    #[serde(rename = "turn")]
    pub batch_window: Time,
    /// All links.
    pub network: NetworkProfile,
    /// All disks.
    #[doc(hidden)]
    pub disk: DiskProfile,
    /// How long a task of the state machine takes ([`raft_core::replica::MachineTask`]).
    #[serde(default)]
    pub machine_task: Time,
    /// How long it takes to write or verify a snapshot ([`raft_core::replica::SnapshotTask`]).
    #[serde(default)]
    pub snapshot_task: Time,
    /// The configuration of the servers.
    #[doc(hidden)]
    pub limits: ServerLimits,
    /// The number of clients.
    pub clients: u32,
    /// The average pause of a client between two operations.
    pub think: Time,
    /// The commands whose client hangs up at once, in thousandths. Their server cancels them at its next tick.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hang_ups: Option<u32>,
    /// With this, the run also checks that there is no election, and that every transfer ends. Its faults must leave a majority
    /// healthy; those of the leader are skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub steady: Option<SteadyLoad>,
    /// `None`: one group, without deletes and without a preferred leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub hosting: Option<Hosting>,
    /// Whether the operator edits lists of addresses, and the old machine of a replaced server boots again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_moves: bool,
    /// Whether all servers wait to join, and the operator creates the cluster with `init`. There must be no `others`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub begins_with_init: bool,
    /// Whether all servers but the first have ids above `u32::MAX`. Faults still name a server by its number.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_large_ids: bool,
    /// The only server whose wall clock is wrong. `None` means that all are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub only_wrong_clock: Option<u32>,
    /// The variant of the first start.
    #[serde(default, skip_serializing_if = "FirstStart::is_ordinary")]
    #[doc(hidden)]
    pub first_start: FirstStart,
}

/// The ways in which the first start of a cluster may differ from the ordinary one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstStart {
    /// All founders have the same options, and wait for each other.
    #[default]
    Ordinary,
    /// Only the last founder waits to join, and `init` comes late. This needs `begins_with_init`.
    OneJoins,
    /// A majority may stand in for the founders that are down.
    SharedDirectory,
    /// The only founder lists no other server, until it refuses to grow and the operator restarts it.
    ListsOnlyItself,
    /// The servers start from old logs, whose configuration lacks the last voter's disk.
    UnrecordedDisk,
    /// The host with this number has missed the creation of its groups, and only opens them.
    OneOpens(u32),
}

impl FirstStart {
    fn is_ordinary(&self) -> bool {
        *self == Self::Ordinary
    }
}

/// Makes the commands and snapshots of any application costly: see [`super::RunPlan::steady`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteadyLoad {
    /// Bytes that are added to a command, as often as the links allow.
    pub command_bytes: usize,
    /// Bytes that are added to each snapshot.
    pub snapshot_bytes: usize,
    /// The time to apply one command.
    pub command_time: Time,
}

impl ClusterShape {
    pub(crate) fn groups(&self) -> u32 {
        self.hosting.map_or(1, |hosting| hosting.groups.max(1))
    }

    /// Whether the options of this server let it create a cluster by itself.
    pub(crate) const fn is_initial_member(&self, id: NodeId) -> bool {
        let others_found = matches!(self.first_start, FirstStart::OneJoins) && number_of(id) < self.voters;
        let opens = matches!(self.first_start, FirstStart::OneOpens(host) if host == number_of(id));
        others_found || (number_of(id) <= self.voters && !self.begins_with_init && !opens)
    }

    /// Whether the groups begin as they do with a host's `create`.
    pub(crate) const fn creates_groups(&self) -> bool {
        self.hosting.is_some() && !self.begins_with_init
    }

    /// The time of the operator's first call of `init`, if the plan begins with that.
    pub(crate) fn first_init(&self) -> Time {
        if self.first_start == FirstStart::OneJoins { Time::millis(500) } else { Time::ZERO }
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = NodeId> + use<> {
        self.first_servers(self.voters.saturating_add(self.others))
    }

    /// The ids of the servers with the numbers 1 to `count`, in ascending order.
    pub(crate) fn first_servers(&self, count: u32) -> impl Iterator<Item = NodeId> + Clone + use<> {
        let has_large_ids = self.has_large_ids;
        (1..=count).map(move |number| id_of(number, has_large_ids))
    }

    /// The id of the server with this number.
    pub(crate) const fn id_of(&self, number: u32) -> NodeId {
        id_of(number, self.has_large_ids)
    }
}

/// A large id has the server's number in its upper half. Its lower half is the id of server 1, so code that truncates
/// an id confuses the servers.
const fn id_of(number: u32, has_large_ids: bool) -> NodeId {
    if has_large_ids && number > 1 { NodeId(LARGE_ID_BITS | ((number as u64) << 32)) } else { NodeId(number as u64) }
}

/// Returns the number of a server, by which faults and the network name it.
pub(crate) const fn number_of(id: NodeId) -> u32 {
    if id.is_large() { ((id.0 & !LARGE_ID_BITS) >> 32) as u32 } else { id.0 as u32 }
}

/// The bits that all large ids share. The highest one would be the sign of an `i64`.
const LARGE_ID_BITS: u64 = (1 << 63) | 1;

/// The properties of all links.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NetworkProfile {
    /// The minimum latency.
    pub latency_min: Time,
    /// The average latency above the minimum.
    pub latency_mean: Time,
    /// Lost messages, in thousandths.
    pub loss: u32,
    /// Duplicated messages, in thousandths.
    pub duplication: u32,
    /// Late messages, in thousandths.
    pub late: u32,
    /// The maximum additional latency of late messages.
    pub late_max: Time,
    /// Whether messages stay in order, apart from late ones.
    pub in_order: bool,
    /// Bytes per millisecond and link. `None` means no limit.
    pub capacity: Option<u64>,
    /// Whether a link is like a TCP connection: its queue is long, and the receiver learns that
    /// [parts of a message arrive](raft_core::Event::Receiving).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub is_stream: bool,
    /// Whether small messages overtake those that [carry data](raft_core::Message::carries_data).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub has_control_lane: bool,
}

/// The properties of all disks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskProfile {
    /// The minimum time of a write with its sync.
    pub sync_min: Time,
    /// The average time above the minimum.
    pub sync_mean: Time,
    /// The bytes that a disk stores per millisecond, or the writes if its storage counts those. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
}

/// The configuration of the servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerLimits {
    /// [`raft_core::Config::max_append_bytes`].
    pub max_append_bytes: usize,
    /// [`raft_core::Config::max_inflight`].
    pub max_inflight: usize,
    /// [`raft_core::Config::max_inflight_bytes`]. A low value also divides the waiting batches among several polls.
    #[serde(default = "max_inflight_bytes")]
    pub max_inflight_bytes: usize,
    /// [`raft_core::Config::max_uncommitted_bytes`].
    pub max_uncommitted_bytes: usize,
    /// [`raft_core::Config::max_apply_bytes`].
    pub max_apply_bytes: usize,
    /// [`raft_core::Config::cache_bytes`].
    #[serde(rename = "window_bytes")]
    pub cache_bytes: usize,
    /// [`raft_core::Config::max_chunk_bytes`].
    pub max_chunk_bytes: usize,
    /// [`raft_core::Config::tail_entries`].
    pub tail_entries: u64,
    /// [`raft_core::replica::Limits::max_command_bytes`], if it isn't the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_command_bytes: Option<usize>,
    /// [`raft_core::replica::Limits::max_batch_bytes`].
    pub max_batch_bytes: usize,
    /// [`raft_core::replica::Limits::max_state_bytes`]. The run checks it, and its clients must accept refusals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_state_bytes: Option<u64>,
    /// [`raft_core::replica::Limits::snapshot_every_bytes`].
    pub snapshot_every_bytes: Option<usize>,
    /// [`raft_core::replica::Limits::state_digest_every`].
    #[serde(default)]
    pub state_digest_every: Option<u64>,
    /// If set, leader leases are used, with this bound on clock drift in ticks. Plans with leader leases must not contain
    /// drift and jumps.
    #[serde(default)]
    pub lease_drift: Option<u32>,
    /// The segment size of the block log.
    #[serde(default = "segment_bytes")]
    pub segment_bytes: u64,
}

/// Old plans do not contain the field.
pub(super) fn max_inflight_bytes() -> usize {
    ServerLimits::default().max_inflight_bytes
}

/// Old plans do not contain the field.
pub(super) const fn segment_bytes() -> u64 {
    16 << 10
}
