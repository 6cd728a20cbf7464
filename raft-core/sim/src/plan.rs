//! Plans: the complete input of a run, as data.
//!
//! A plan is drawn from a seed ([`RunPlan::draw`]), written by hand ([`RunPlan::calm`]), or read from a JSON file.
//! Equal plans give equal runs.

use raft_core::NodeId;
use raft_core::replica::ClusterRequest;
use serde::{Deserialize, Serialize};

use crate::time::Time;

mod applications;
mod calm;
mod draw;
mod hosting;
mod scenarios;
mod steady;

pub use hosting::Hosting;

/// Everything that a run depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunPlan {
    /// The seed for all random choices during the run.
    pub seed: u64,
    /// The cluster and its environment.
    pub shape: ClusterShape,
    /// The faults, sorted by time.
    pub faults: Vec<ScheduledFault>,
}

/// A fault and its time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// When the fault begins.
    pub at: Time,
    /// The fault.
    pub fault: InjectedFault,
}

/// The cluster of a run and its environment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterShape {
    /// For a program that simulates several applications: the one that this plan is for. The simulator ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// The number of initial voters, with the ids from 1 on.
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
    pub disk: DiskProfile,
    /// How long a task of the state machine takes ([`raft_core::replica::MachineTask`]).
    #[serde(default)]
    pub machine_task: Time,
    /// How long it takes to write or verify a snapshot ([`raft_core::replica::SnapshotTask`]).
    #[serde(default)]
    pub snapshot_task: Time,
    /// The configuration of the servers.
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
    pub steady: Option<SteadyLoad>,
    /// `None`: one group, without deletes and without a preferred leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosting: Option<Hosting>,
}

/// Makes the commands and snapshots of any application costly: see [`RunPlan::steady`].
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

    pub(crate) fn servers(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.voters.saturating_add(self.others)).map(NodeId)
    }
}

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
    pub is_stream: bool,
    /// Whether small messages overtake those that [carry data](raft_core::message::Body::carries_data).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_control_lane: bool,
}

/// The properties of all disks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskProfile {
    /// The minimum time of a write with its sync.
    pub sync_min: Time,
    /// The average time above the minimum.
    pub sync_mean: Time,
}

/// The configuration of the servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerLimits {
    /// [`raft_core::Config::max_append_bytes`].
    pub max_append_bytes: usize,
    /// [`raft_core::Config::max_inflight`].
    pub max_inflight: usize,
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
    /// If set, leader leases are used, with this bound on clock drift in ticks. Plans with leases must not contain
    /// drift, jumps and pauses.
    #[serde(default)]
    pub lease_drift: Option<u32>,
    /// The segment size of the block log.
    #[serde(default = "segment_bytes")]
    pub segment_bytes: u64,
}

/// Old plans do not contain the field.
const fn segment_bytes() -> u64 {
    16 << 10
}

/// The server that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultTarget {
    /// The server with this id.
    Server(u32),
    /// The leader of the highest term at the time of the fault. Without a leader the fault is skipped.
    Leader,
}

/// A fault, or an action of the operator.
///
/// In all variants, `target` is the affected server, `lasts` is the duration of the fault, and `down` is the time until
/// the server is started again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the enum describes the common fields")]
pub enum InjectedFault {
    /// The process crashes. The disk may lose data that was not synced.
    Crash { target: FaultTarget, down: Time },
    /// The process crashes at a write.
    CrashAtWrite {
        target: FaultTarget,
        /// The number of the write, counted from 1 after the fault.
        writes: u32,
        /// `true`: the write is durable, but not reported yet. `false`: the write has just begun.
        durable: bool,
        down: Time,
    },
    /// The process is stopped (SIGSTOP) and continues later (SIGCONT).
    Pause { target: FaultTarget, lasts: Time },
    /// The state machine finishes no task, while the rest of the server continues (fault A6).
    HungMachine { target: FaultTarget, lasts: Time },
    /// The clock runs too fast or too slowly.
    Drift {
        target: FaultTarget,
        /// The speed in thousandths. 1000 is correct.
        permille: u32,
        lasts: Time,
    },
    /// The server gets this number of ticks at once, and its wall clock jumps to any other time.
    Jump { target: FaultTarget, ticks: u32 },
    /// A bit flips in the memory of the state machine, until the server restarts or installs a snapshot. Responses stay
    /// correct. The server must never be the only voter, because its state would then be that of the majority.
    AlteredState { target: FaultTarget },
    /// The server restarts with a release that has the same version, but applies the commands differently that a digest in its
    /// log covers (fault A1). It must halt. Its next start has the previous release.
    ChangedApply { target: FaultTarget, down: Time },
    /// The server restarts with the new release. Skipped without an [old one](crate::Simulation::old_release).
    Upgrade { target: FaultTarget, down: Time },
    /// The server restarts with the old release. Skipped once a leader has begun to activate the new version.
    Rollback { target: FaultTarget, down: Time },
    /// The database of the state machine has an I/O error. The server halts until a supervisor restarts it.
    FailedDatabase {
        target: FaultTarget,
        /// The number of calls that succeed before.
        calls: u32,
    },
    /// The connections of the server break. The messages on their way are lost, and the transports report that.
    Disconnect {
        target: FaultTarget,
        /// Whether its first new handshake is refused, as by a server of another release.
        is_refused: bool,
    },
    /// Only servers of the same side can communicate. A server on no side is isolated.
    Partition {
        /// A server may be on several sides and connect them.
        sides: Vec<Vec<u32>>,
        lasts: Time,
    },
    /// The server can neither send nor receive.
    Isolate { target: FaultTarget, lasts: Time },
    /// The server can either send or receive, but not both.
    OneWay {
        target: FaultTarget,
        /// `true`: messages from the server are lost.
        #[serde(rename = "says")]
        outgoing: bool,
        lasts: Time,
    },
    /// Each server can communicate only with the servers whose ids are next to its own.
    Chain { lasts: Time },
    /// A link holds back all messages and delivers them at once when the fault ends.
    Clog { from: u32, to: u32, lasts: Time },
    /// Messages on a link take a longer route. They stay in order, but messages sent after the fault overtake them.
    Detour {
        from: u32,
        to: u32,
        lasts: Time,
        /// The additional latency.
        longer: Time,
    },
    /// Writes take longer.
    SlowDisk {
        target: FaultTarget,
        /// The factor, at least 2.
        factor: u32,
        lasts: Time,
    },
    /// Writes do not finish before the fault ends.
    StuckDisk { target: FaultTarget, lasts: Time },
    /// The next write or its sync fails. The server halts until a supervisor restarts it.
    FailedWrite { target: FaultTarget, down: Time },
    /// Reads fail.
    FailedReads { target: FaultTarget, lasts: Time },
    /// The operating system lacks a resource, such as file descriptors. Writes are repeated until it is available again,
    /// and reads fail.
    LackingResources { target: FaultTarget, lasts: Time },
    /// The disk is full.
    FullDisk { target: FaultTarget, lasts: Time },
    /// Bits, a sector or a page of a file change, except for the last unsealed writes. If the server does not start, the
    /// operator replaces the disk.
    BitRot { target: FaultTarget, down: Time },
    /// The server loses all files and restarts with an empty disk.
    LostFiles {
        target: FaultTarget,
        down: Time,
        /// Whether the server also crashes while it creates the new files.
        #[serde(default)]
        torn: bool,
    },
    /// All servers but `target` restart with empty disks, as initial members. In the end the operator forces a new
    /// cluster on `target`.
    WipedMajority { target: FaultTarget, lasts: Time },
    /// All servers crash, and the operator forces a new cluster on `target`. The others return with their files.
    ForcedRecovery { target: FaultTarget, down: Time },
    /// Like `ForcedRecovery`, but `target` gets a new disk with an earlier backup of its data.
    Restore { target: FaultTarget, down: Time },
    /// The operator changes the members.
    Membership {
        voters: Vec<u32>,
        learners: Vec<u32>,
        /// Whether new voters receive the log before the change begins.
        catch_up: bool,
    },
    /// The operator asks the leader to transfer leadership to this server.
    Transfer { to: u32 },
    /// The leader prepares to stop and transfers leadership to a server of its choice.
    HandOver,
    /// The operator asks any server to change the members, the leader or the version.
    Request { target: FaultTarget, change: ClusterRequest },
    /// The operator requests a snapshot.
    Snapshot { target: FaultTarget },
    /// The operator requests a snapshot as soon as the server has applied another entry.
    NextSnapshot { target: FaultTarget },
    /// The operator asks the server whether it may be stopped, and restarts it if so.
    PlannedRestart { target: FaultTarget, down: Time },
    /// The operator copies the snapshot of the server, one chunk per tick.
    Backup { target: FaultTarget },
}

/// The part of the world that a fault affects.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultCategory {
    Process,
    Network,
    Disk,
    Operator,
    Disaster,
}

impl ScheduledFault {
    pub(crate) fn end(&self) -> Time {
        self.at + self.fault.duration().unwrap_or(Time::ZERO)
    }
}

impl InjectedFault {
    /// Returns the kind of the fault, for tables.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Crash { .. } => "crash",
            Self::CrashAtWrite { .. } => "crash at a write",
            Self::Pause { .. } => "pause",
            Self::HungMachine { .. } => "hung state machine",
            Self::Drift { .. } => "clock drift",
            Self::Jump { .. } => "clock jump",
            Self::AlteredState { .. } => "altered state",
            Self::ChangedApply { .. } => "changed apply",
            Self::Upgrade { .. } => "upgrade",
            Self::Rollback { .. } => "rollback",
            Self::FailedDatabase { .. } => "failed database",
            Self::Disconnect { .. } => "disconnect",
            Self::Partition { .. } => "partition",
            Self::Isolate { .. } => "isolation",
            Self::OneWay { .. } => "one-way cut",
            Self::Chain { .. } => "chain of servers",
            Self::Clog { .. } => "clog",
            Self::Detour { .. } => "detour",
            Self::SlowDisk { .. } => "slow disk",
            Self::StuckDisk { .. } => "stuck disk",
            Self::FailedWrite { .. } => "failed write",
            Self::FailedReads { .. } => "failed reads",
            Self::LackingResources { .. } => "lacking resources",
            Self::FullDisk { .. } => "full disk",
            Self::BitRot { .. } => "bit rot",
            Self::LostFiles { .. } => "lost files",
            Self::WipedMajority { .. } => "wiped majority",
            Self::ForcedRecovery { .. } => "forced recovery",
            Self::Restore { .. } => "restore",
            Self::Membership { .. } => "membership change",
            Self::Transfer { .. } => "leadership transfer",
            Self::HandOver => "handover",
            Self::Request { change: ClusterRequest::Activate { .. }, .. } => "activation request",
            Self::Request { .. } => "cluster request",
            Self::Snapshot { .. } | Self::NextSnapshot { .. } => "snapshot",
            Self::PlannedRestart { .. } => "planned restart",
            Self::Backup { .. } => "backup",
        }
    }

    /// Returns the duration of the fault, or the time until the server is started again. `None` if the fault has no
    /// duration.
    #[must_use]
    pub fn duration(&self) -> Option<Time> {
        self.clone().duration_mut().copied()
    }

    /// Mutable access to [`duration`](Self::duration).
    #[must_use]
    pub const fn duration_mut(&mut self) -> Option<&mut Time> {
        match self {
            Self::Crash { down: lasts, .. }
            | Self::CrashAtWrite { down: lasts, .. }
            | Self::PlannedRestart { down: lasts, .. }
            | Self::ChangedApply { down: lasts, .. }
            | Self::Upgrade { down: lasts, .. }
            | Self::Rollback { down: lasts, .. }
            | Self::FailedWrite { down: lasts, .. }
            | Self::BitRot { down: lasts, .. }
            | Self::LostFiles { down: lasts, .. }
            | Self::ForcedRecovery { down: lasts, .. }
            | Self::Restore { down: lasts, .. }
            | Self::WipedMajority { lasts, .. }
            | Self::Pause { lasts, .. }
            | Self::HungMachine { lasts, .. }
            | Self::Drift { lasts, .. }
            | Self::Partition { lasts, .. }
            | Self::Isolate { lasts, .. }
            | Self::OneWay { lasts, .. }
            | Self::Chain { lasts }
            | Self::Clog { lasts, .. }
            | Self::Detour { lasts, .. }
            | Self::SlowDisk { lasts, .. }
            | Self::StuckDisk { lasts, .. }
            | Self::FailedReads { lasts, .. }
            | Self::LackingResources { lasts, .. }
            | Self::FullDisk { lasts, .. } => Some(lasts),
            Self::Jump { .. }
            | Self::FailedDatabase { .. }
            | Self::AlteredState { .. }
            | Self::Membership { .. }
            | Self::Transfer { .. }
            | Self::HandOver
            | Self::Request { .. }
            | Self::Snapshot { .. }
            | Self::NextSnapshot { .. }
            | Self::Disconnect { .. }
            | Self::Backup { .. } => None,
        }
    }

    pub(crate) const fn category(&self) -> FaultCategory {
        match self {
            Self::Crash { .. }
            | Self::CrashAtWrite { .. }
            | Self::Pause { .. }
            | Self::HungMachine { .. }
            | Self::ChangedApply { .. }
            | Self::Drift { .. }
            | Self::Jump { .. }
            | Self::Upgrade { .. }
            | Self::Rollback { .. }
            | Self::FailedDatabase { .. }
            | Self::AlteredState { .. }
            | Self::Disconnect { .. } => FaultCategory::Process,
            Self::Partition { .. }
            | Self::Isolate { .. }
            | Self::OneWay { .. }
            | Self::Chain { .. }
            | Self::Clog { .. }
            | Self::Detour { .. } => FaultCategory::Network,
            Self::SlowDisk { .. }
            | Self::StuckDisk { .. }
            | Self::FailedWrite { .. }
            | Self::FailedReads { .. }
            | Self::LackingResources { .. }
            | Self::FullDisk { .. }
            | Self::BitRot { .. }
            | Self::LostFiles { .. } => FaultCategory::Disk,
            Self::Membership { .. }
            | Self::Transfer { .. }
            | Self::HandOver
            | Self::Request { .. }
            | Self::Snapshot { .. }
            | Self::NextSnapshot { .. }
            | Self::PlannedRestart { .. }
            | Self::Backup { .. } => FaultCategory::Operator,
            Self::WipedMajority { .. } | Self::ForcedRecovery { .. } | Self::Restore { .. } => FaultCategory::Disaster,
        }
    }

    pub(crate) const fn target(&self) -> Option<FaultTarget> {
        match self {
            Self::Crash { target, .. }
            | Self::CrashAtWrite { target, .. }
            | Self::Pause { target, .. }
            | Self::HungMachine { target, .. }
            | Self::ChangedApply { target, .. }
            | Self::Drift { target, .. }
            | Self::Jump { target, .. }
            | Self::AlteredState { target }
            | Self::Upgrade { target, .. }
            | Self::Rollback { target, .. }
            | Self::FailedDatabase { target, .. }
            | Self::Isolate { target, .. }
            | Self::OneWay { target, .. }
            | Self::SlowDisk { target, .. }
            | Self::StuckDisk { target, .. }
            | Self::FailedWrite { target, .. }
            | Self::FailedReads { target, .. }
            | Self::LackingResources { target, .. }
            | Self::FullDisk { target, .. }
            | Self::BitRot { target, .. }
            | Self::LostFiles { target, .. }
            | Self::WipedMajority { target, .. }
            | Self::ForcedRecovery { target, .. }
            | Self::Restore { target, .. }
            | Self::Request { target, .. }
            | Self::Snapshot { target }
            | Self::NextSnapshot { target }
            | Self::Disconnect { target, .. }
            | Self::PlannedRestart { target, .. }
            | Self::Backup { target } => Some(*target),
            Self::Partition { .. } | Self::Chain { .. } | Self::Clog { .. } | Self::Detour { .. } => None,
            Self::Membership { .. } | Self::Transfer { .. } | Self::HandOver => None,
        }
    }
}
