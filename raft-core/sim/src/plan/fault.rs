//! The faults that a plan can inject.

use raft_core::replica::ClusterRequest;
use serde::{Deserialize, Serialize};

use crate::time::Time;

/// The server that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
#[non_exhaustive]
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
    /// Like the first `Upgrade` of a server, but the release fills a new field too early, until it is rolled back.
    FaultyUpgrade { target: FaultTarget, down: Time },
    /// The server restarts with the old release. Skipped once a leader has begun to activate the new version.
    Rollback { target: FaultTarget, down: Time },
    /// The database of the state machine has an I/O error. The server halts until a supervisor restarts it.
    FailedDatabase {
        target: FaultTarget,
        /// The number of calls that succeed before.
        calls: u32,
    },
    /// The server's transport reports that its leader has stopped, although that still works.
    FalseReport { target: FaultTarget },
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
    /// The log loses up to three ranges of entries, but still proves the server's vote and its last entry. The server
    /// fetches the entries from the others, or resets its disk if none has them.
    LostEntries { target: FaultTarget, down: Time },
    /// The server loses all files and restarts with an empty disk.
    LostFiles {
        target: FaultTarget,
        down: Time,
        /// Whether the server also crashes while it creates the new files.
        #[serde(default)]
        torn: bool,
    },
    /// The disk of the server is copied. After `age`, all servers crash, and this one restarts from the copy.
    OldCopy { target: FaultTarget, age: Time },
    /// A leader with another history contacts the server, which must halt.
    ForeignLeader { target: FaultTarget, down: Time },
    /// One voter after another gets an empty disk, each as soon as all members are ready. Then all servers restart, and
    /// some run on their old disks for this time.
    RollingReplacement { lasts: Time },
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
    /// The operator takes a backup from the server.
    Backup { target: FaultTarget },
    /// The migration fails in the next dry run of the server, after it has changed the state.
    FailedDryRun { target: FaultTarget },
    /// The application tells the server to start an election now.
    Campaign { target: FaultTarget },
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
            Self::FaultyUpgrade { .. } => "faulty upgrade",
            Self::FailedDryRun { .. } => "failed dry run",
            Self::Rollback { .. } => "rollback",
            Self::FailedDatabase { .. } => "failed database",
            Self::Disconnect { .. } => "disconnect",
            Self::FalseReport { .. } => "false report",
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
            Self::LostEntries { .. } => "lost entries",
            Self::LostFiles { .. } => "lost files",
            Self::OldCopy { .. } => "old copy",
            Self::ForeignLeader { .. } => "foreign leader",
            Self::RollingReplacement { .. } => "rolling replacement",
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
            Self::Campaign { .. } => "campaign",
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
    #[doc(hidden)]
    pub const fn duration_mut(&mut self) -> Option<&mut Time> {
        match self {
            Self::Crash { down: lasts, .. }
            | Self::CrashAtWrite { down: lasts, .. }
            | Self::PlannedRestart { down: lasts, .. }
            | Self::ChangedApply { down: lasts, .. }
            | Self::Upgrade { down: lasts, .. }
            | Self::FaultyUpgrade { down: lasts, .. }
            | Self::Rollback { down: lasts, .. }
            | Self::FailedWrite { down: lasts, .. }
            | Self::BitRot { down: lasts, .. }
            | Self::LostEntries { down: lasts, .. }
            | Self::LostFiles { down: lasts, .. }
            | Self::OldCopy { age: lasts, .. }
            | Self::ForeignLeader { down: lasts, .. }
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
            | Self::RollingReplacement { lasts }
            | Self::Clog { lasts, .. }
            | Self::Detour { lasts, .. }
            | Self::SlowDisk { lasts, .. }
            | Self::StuckDisk { lasts, .. }
            | Self::FailedReads { lasts, .. }
            | Self::LackingResources { lasts, .. }
            | Self::FullDisk { lasts, .. } => Some(lasts),
            Self::Jump { .. }
            | Self::FailedDryRun { .. }
            | Self::FailedDatabase { .. }
            | Self::AlteredState { .. }
            | Self::Membership { .. }
            | Self::Transfer { .. }
            | Self::HandOver
            | Self::Request { .. }
            | Self::Snapshot { .. }
            | Self::NextSnapshot { .. }
            | Self::Disconnect { .. }
            | Self::FalseReport { .. }
            | Self::Backup { .. }
            | Self::Campaign { .. } => None,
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
            | Self::FaultyUpgrade { .. }
            | Self::FailedDryRun { .. }
            | Self::Rollback { .. }
            | Self::FailedDatabase { .. }
            | Self::AlteredState { .. }
            | Self::OldCopy { .. }
            | Self::ForeignLeader { .. }
            | Self::FalseReport { .. }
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
            | Self::LostEntries { .. }
            | Self::LostFiles { .. } => FaultCategory::Disk,
            Self::Membership { .. }
            | Self::Transfer { .. }
            | Self::HandOver
            | Self::Request { .. }
            | Self::Snapshot { .. }
            | Self::NextSnapshot { .. }
            | Self::PlannedRestart { .. }
            | Self::RollingReplacement { .. }
            | Self::Backup { .. }
            | Self::Campaign { .. } => FaultCategory::Operator,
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
            | Self::FaultyUpgrade { target, .. }
            | Self::FailedDryRun { target }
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
            | Self::LostEntries { target, .. }
            | Self::LostFiles { target, .. }
            | Self::OldCopy { target, .. }
            | Self::ForeignLeader { target, .. }
            | Self::WipedMajority { target, .. }
            | Self::ForcedRecovery { target, .. }
            | Self::Restore { target, .. }
            | Self::Request { target, .. }
            | Self::Snapshot { target }
            | Self::NextSnapshot { target }
            | Self::Disconnect { target, .. }
            | Self::FalseReport { target }
            | Self::PlannedRestart { target, .. }
            | Self::Backup { target }
            | Self::Campaign { target } => Some(*target),
            Self::Partition { .. } | Self::Chain { .. } | Self::Clog { .. } | Self::Detour { .. } => None,
            Self::Membership { .. } | Self::Transfer { .. } | Self::HandOver | Self::RollingReplacement { .. } => None,
        }
    }
}
