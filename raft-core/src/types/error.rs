//! The errors of this crate, separated by who can correct them.
//!
//! | error | meaning | next step |
//! |---|---|---|
//! | [`Refusal`] | a request had no effect | the caller retries or changes it |
//! | [`ConfigError`], [`StartError`] | a server cannot start | the caller or an operator removes the cause |
//! | [`StorageError`] | a storage cannot read or write | depends on the variant |
//! | [`PeerFault`] | a peer has sent an invalid message | the server drops it, and continues |
//! | [`Mismatch`], [`Obstacle`] | two servers cannot work together | an operator corrects one of them |
//! | [`Fault`] | a server cannot continue safely | it *halts*: it refuses all requests, and keeps its files |
//!
//! A state machine returns [`DecodeError`], [`RestoreError`] and [`DatabaseError`] to the library. Operators read the
//! texts of all errors, so a text names the next step where there is one.

use alloc::boxed::Box;
use alloc::string::{String, ToString};

use serde::{Deserialize, Serialize};

use crate::types::entry::skip::{ApplyStep, MachinePanic};
use crate::types::version::Versions;
use crate::types::{LineageId, LogIndex, NodeId};

mod application_text;
mod refusal;

pub(crate) use application_text::printable;
pub use refusal::Refusal;

/// An invalid [`Config`](crate::Config).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The heartbeat interval is zero, or not shorter than the election timeout.
    #[error("heartbeat_ticks ({heartbeat}) must be at least 1 and below election_timeout_ticks ({election})")]
    Timeouts {
        /// The heartbeat interval, in ticks.
        heartbeat: u32,
        /// The election timeout, in ticks.
        election: u32,
    },
    /// The [drift bound](crate::config::LeaderLease::drift_ticks) of leader leases is zero, or longer than the election
    /// timeout.
    #[error("drift_ticks ({drift}) must be at least 1 and at most election_timeout_ticks ({election})")]
    Drift {
        /// The drift bound, in ticks.
        drift: u32,
        /// The election timeout, in ticks.
        election: u32,
    },
    /// The id or a limit is zero.
    #[error("{name} must be at least 1")]
    Zero {
        /// The field.
        name: &'static str,
    },
    /// A [`Replica`](crate::Replica) has no [boot id](crate::Config::boot_id), which it needs to tell its writes from
    /// those of an earlier run.
    #[error("boot_id is missing: set it to a number that differs at each start, for example a random one")]
    NoBootId,
    /// The range of [`StateMachine::versions`](crate::StateMachine::versions) is empty, or begins at 0.
    #[error("the oldest supported version must be at least 1, and at most the newest one")]
    Versions,
    /// The state machine does not support [`Config::initial_version`](crate::Config::initial_version).
    #[error("a new cluster cannot begin with version {version}: this program supports {supported}")]
    InitialVersion {
        /// The requested version.
        version: u32,
        /// The versions of this program.
        supported: Versions,
    },
}

/// Why a [`Node`](crate::Node) or [`Replica`](crate::Replica) cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The storage cannot be read.
    #[error("storage: {0}")]
    Storage(#[from] StorageError),
    /// The state machine rejects the stored snapshot.
    #[error("the snapshot of entry {index}: {error}: start the program that wrote it, or replace this server")]
    Snapshot {
        /// The last entry that it covers.
        index: LogIndex,
        /// The state machine's error.
        error: RestoreError,
    },
    /// The log contains an entry that this program cannot decode.
    #[error(transparent)]
    Unreadable(#[from] UnreadableEntry),
    /// The log or the snapshot needs another release.
    #[error(transparent)]
    Version(#[from] UnsupportedVersion),
    /// The database of the state machine cannot be opened.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The database of the state machine was written together with another log, so the entries of this log do not
    /// continue it (fault S12).
    #[error(
        "the database belongs to another log. Both are unchanged: check their paths, and give each server and each \
         group a database of its own. If other servers have the data, delete both and let this server join them"
    )]
    ForeignDatabase,
    /// The database of the state machine has data that came from no log, so the other servers lack them (fault A9).
    #[error(
        "the database has data that are not replicated; they are unchanged. To begin a new cluster with them, call \
         `import` on its first server. All other servers need an empty database"
    )]
    UnreplicatedData,
    /// The database for an import is empty. Opening a wrong path usually creates such a one.
    #[error("the database has no data to import: check its path. An empty database needs no import")]
    NothingToImport,
    /// The database of the state machine lacks entries that the log no longer has, so it cannot catch up.
    #[error(
        "the database ends at entry {applied}, but the log was compacted up to entry {compacted}: use the right path of \
         the database. If other servers have the data, delete both and let this server join them"
    )]
    DatabaseBehind {
        /// The last entry in the database.
        applied: LogIndex,
        /// The last entry that it must have.
        compacted: LogIndex,
    },
    /// The server neither is an initial member nor joins a cluster.
    #[error("server {id} is not an initial member: let it join the cluster, or add it to the list of a new cluster")]
    NoMember {
        /// The server.
        id: NodeId,
    },
    /// The state machine has panicked while it computed its size or its digest, as in [`Fault::InspectionPanicked`].
    #[error("after entry {index}, {what}. Start a corrected release")]
    InspectionPanicked {
        /// The last entry that the state includes.
        index: LogIndex,
        /// The call, and the message of the panic.
        what: String,
    },
    /// An earlier run has halted with [`Fault::OtherCluster`].
    #[error(
        "this server has founded a cluster of its own, but it was a member of another cluster before. Its files are \
         unchanged: save any writes that only they have, and then start it with an empty directory and the option join \
         (--join)"
    )]
    OtherCluster,
    /// The storage's own log records its disk as that of another server, for example because two volumes were swapped.
    #[error(
        "these are the files of server {owner}, but this is server {id}: start it with its own directory, or with the id \
         {owner}"
    )]
    OtherOwner {
        /// This server.
        id: NodeId,
        /// The server to which the storage belongs.
        owner: NodeId,
    },
}

/// An intact entry that this program cannot decode. A server that skipped it would have another state than those that
/// apply it (fault V1).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "entry {index} cannot be decoded ({what}). This server stops instead of skipping it, and keeps its files: start a \
     version of the program that can decode the entry"
)]
#[non_exhaustive]
pub struct UnreadableEntry {
    /// The entry.
    pub index: LogIndex,
    /// The reason.
    pub what: String,
}

/// A version of the state machine that is active, but that this program does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "entry {index} needs version {version} of the state machine, but this program supports {supported}. This server stops, \
     and keeps its files: start a release that supports version {version}"
)]
#[non_exhaustive]
pub struct UnsupportedVersion {
    /// An entry at which the version is active.
    pub index: LogIndex,
    /// The version.
    pub version: u32,
    /// The versions of this program.
    pub supported: Versions,
}

/// Errors of a [`Storage`](crate::Storage). A missing or damaged entry is an error, never a default value: a default
/// could seem to match another log (fault L7), or to be the end of this one (fault D9).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// Log compaction has removed the entry.
    #[error("entry {index} is compacted: the log begins at {first}")]
    Compacted {
        /// The requested index.
        index: LogIndex,
        /// The first index in the log.
        first: LogIndex,
    },
    /// The entry is beyond the end of the log.
    #[error("entry {index} does not exist: the log ends at {last}")]
    OutOfRange {
        /// The requested index.
        index: LogIndex,
        /// The last index in the log.
        last: LogIndex,
    },
    /// The snapshot does not exist, or is too short.
    #[error("there is no snapshot of entry {index}, or nothing at byte {offset} of it")]
    NoSnapshot {
        /// The last entry that it covers.
        index: LogIndex,
        /// The requested offset.
        offset: u64,
    },
    /// The data is not what was written.
    #[error("damaged at {place}: {what}")]
    Damaged {
        /// File and offset.
        place: String,
        /// The damage.
        what: String,
    },
    /// The write does not continue the stored state.
    #[error("write out of order: {what}")]
    OutOfOrder {
        /// The expected write.
        what: String,
    },
    /// An earlier write or sync failed, so the storage accepts no more writes. A repeated sync could succeed although
    /// the data is lost (fault D3).
    #[error("the storage is poisoned by an earlier failure: {what}")]
    Poisoned {
        /// The first failure.
        what: String,
    },
    /// The operating system lacks a resource for now, such as file descriptors or memory. The data is
    /// unharmed: start the server again.
    #[error("{what}")]
    Exhausted {
        /// The operation and its error.
        what: String,
    },
    /// The device or the file system failed.
    #[error("{what}")]
    Io {
        /// The operation and its error.
        what: String,
    },
}

/// Why a message from a peer was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerFault {
    /// The message has a wrong sender or receiver.
    #[error("the message is not for this server")]
    Misrouted,
    /// The indexes or terms in the message are impossible.
    #[error("the message contains an invalid sequence of entries")]
    Malformed,
    /// The sender has the id of a member, but not its disk (fault M10).
    #[error(
        "the sender has another disk than the member with that id. An empty one rejoins by itself. Stop an old one, \
         or start it with an empty directory"
    )]
    OtherIncarnation,
    /// The state machine rejects the received snapshot.
    #[error("the snapshot is not valid for this state machine")]
    InvalidSnapshot,
    /// Two servers claim to lead the same term (§5.2).
    #[error("two servers claim to lead the same term")]
    SecondLeader,
    /// The term exceeds the receiver's by more than any cluster holds elections.
    #[error("its term is impossibly high")]
    TermTooHigh,
    /// A forwarded command cannot be decoded here. In the log, it would halt this server.
    #[error("it has a command that this server cannot decode: a release with new commands must raise its VERSION")]
    Undecodable,
}

/// Why a server refuses to work with a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// Their logs belong to different [lineages](LineageId), in which the same index and term name different entries. A
    /// server that followed the other could discard acknowledged writes (faults M12, M13).
    #[error(
        "it belongs to another lineage ({other}; this server: {own}). Both keep their files. If its address is right, the \
         cluster was recovered, restored or created a second time: stop the servers of the lineage that you give up, and \
         let them join the other with empty directories"
    )]
    Lineage {
        /// The lineage of this server.
        own: LineageId,
        /// That of the peer.
        other: LineageId,
    },
    /// A setting differs that must be equal on all servers (fault N10).
    #[error("it differs in the setting \"{name}\" ({other}; this server: {own}). Use the same value on all servers")]
    Setting {
        /// The name in [`SharedSettings`](crate::config::SharedSettings).
        name: String,
        /// The value of this server.
        own: String,
        /// That of the peer.
        other: String,
    },
}

/// Why a change of the cluster does not complete.
///
/// Most variants concern a server that is being added. It stays a learner, and continues once the cause is removed. The
/// last three concern the activation of a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants; `id` is the server that they concern")]
pub enum Obstacle {
    #[error("server {id} is refused: {mismatch}")]
    Refused { id: NodeId, mismatch: Mismatch },
    #[error(
        "server {id} at {address} does not respond: check the address, and start the server or open the group there"
    )]
    Silent { id: NodeId, address: String },
    #[error("server {id} cannot restore the leader's snapshot: run the same release on both")]
    SnapshotRejected { id: NodeId },
    #[error("the log of server {id} differs from the leader's: start it with an empty directory")]
    Diverged { id: NodeId },
    #[error("the disk of server {id} is full: free some space")]
    DiskFull { id: NodeId },
    /// The leader has begun the change, but would refuse it now.
    #[error(transparent)]
    Other(Refusal),
    /// The result of a [dry run](crate::replica::Operation::DryRun) that has not succeeded. The cluster is unchanged.
    #[error("the dry run of version {version} has not passed, so nothing was changed: {reason}")]
    DryRun { version: u32, reason: String },
    #[error("version {version} is active, but server {id} is still migrating: repeat the call to wait for it")]
    Migrating { id: NodeId, version: u32 },
    #[error("the activation is committed, but server {id} has halted before it reached version {version}: {fault}")]
    Halted { id: NodeId, version: u32, fault: Box<Fault> },
}

/// Why a member with a new disk is not back in its cluster yet (fault M10). The server keeps asking.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum RejoinDelay {
    /// No leader responds to the request.
    #[default]
    #[error("no leader responds: a majority of the members must run with their disks")]
    NoResponse,
    /// The recorded disk still responds to the leader.
    #[error("another process responds as this member: stop one of the two")]
    OldDiskResponds,
    /// The leader's transport has not [confirmed](crate::Transport::confirm_address) this server's address.
    #[error(
        "the leader cannot confirm that the member's address reaches this process: start the server at that address, \
         or remove it and add it again. With a custom transport, check that it implements `Transport::confirm_address`"
    )]
    AddressUnconfirmed,
    /// The member no longer has the disk that this server replaces.
    #[error("another disk has replaced this server: start the server on that disk, or remove it and add it again")]
    OtherDisk,
    /// The leader refuses the next step.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// Why a node has halted. It then refuses all requests, and keeps its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The storage could not be read or written.
    #[error("storage: {0}")]
    Storage(#[from] StorageError),
    /// A majority has another entry than this leader, whose log is damaged.
    #[error("the log differs from the majority's at entry {index}: save this server's files, and replace it")]
    Diverged {
        /// The first entry that differs.
        index: LogIndex,
    },
    /// The other servers have replaced an entry that this server knows to be committed (fault D10).
    #[error(
        "the other servers have lost entry {index}, although it was committed, and later ones: acknowledged writes are \
         missing there. This server stops, and keeps them: save its files before you replace it"
    )]
    CommittedEntryLost {
        /// The first lost entry.
        index: LogIndex,
    },
    /// A majority had another state after the same entry.
    #[error(
        "the state differs from the majority's after entry {index}: if this server runs a new release, start the \
         previous one. Otherwise restart it; if this happens again, replace it with an empty directory"
    )]
    StateDiverged {
        /// The entry.
        index: LogIndex,
    },
    /// This server has applied old entries, and its state differs from the one that they gave before (fault A1).
    #[error(
        "applying the log up to entry {index} gives another state or other replies than it gave before. Probably this \
         release has changed `apply` without a new VERSION, or `apply` is not deterministic. Turning serde_json's \
         feature `preserve_order` on or off also changes the digest of a `Value`. This server stops, and keeps its files: \
         start the previous release. To change `apply`, raise VERSION, and keep the old behaviour until `migrate`"
    )]
    ReplayDiffers {
        /// The entry.
        index: LogIndex,
    },
    /// The state changed in memory while a snapshot was written.
    #[error(
        "the state after entry {index} changed in memory: restart this server; if this happens again, test its memory"
    )]
    StateCorrupted {
        /// The last entry that the snapshot covers.
        index: LogIndex,
    },
    /// This program cannot decode a committed entry.
    #[error(transparent)]
    Unreadable(UnreadableEntry),
    /// A committed entry or a received snapshot needs another release.
    #[error(transparent)]
    Version(UnsupportedVersion),
    /// The database of the state machine has failed. The other servers continue.
    #[error("{0}. Correct the cause, and start this server again")]
    Database(DatabaseError),
    /// This program has replaced its state by a received snapshot, but the result is not the state of the sender
    /// (fault V3).
    #[error(
        "the snapshot of entry {index} has another digest here than on the leader. This server stops, and keeps its files: \
         start the release that the leader runs"
    )]
    SnapshotDigest {
        /// The last entry that the snapshot covers.
        index: LogIndex,
    },
    /// The state machine has panicked (fault A5). The server continues if an operator
    /// [skips](crate::replica::ClusterRequest::Skip) the step.
    #[error("{0}. {advice}", advice = .0.step.advice())]
    Panicked(MachinePanic),
    /// The state machine has panicked in an entry that other servers or an earlier release have applied.
    #[error(
        "{0}. The cluster has applied this entry, so it cannot be skipped. Start the release that has applied it: that of \
         the other servers, or the previous one. If this server runs it already, restart it; if this happens again, replace it"
    )]
    PanickedOnApplied(MachinePanic),
    /// This server has applied a step before it received the decision to skip it.
    #[error("this server has applied step {step}, which an operator has skipped, so it must discard its state")]
    SkipMissed {
        /// The step that an operator has skipped.
        step: ApplyStep,
        /// Whether its snapshot or its database has the effect of the step.
        is_stored: bool,
    },
    /// The state machine has panicked while it computed its size or its digest.
    #[error("after entry {index}, {what}. Start a corrected release")]
    InspectionPanicked {
        /// The last entry that the state includes.
        index: LogIndex,
        /// The call, and the message of the panic.
        what: String,
    },
    /// This server has founded a cluster alone, but another cluster has a member with its id (fault M12).
    #[error(
        "this server has founded a cluster of its own, but server {peer} belongs to a cluster in which it had another disk. \
         This server stops, and keeps its files: save any writes that only they have, and then start it with an empty \
         directory and the option join (--join)"
    )]
    OtherCluster {
        /// A member of the other cluster.
        peer: NodeId,
    },
}

/// The bytes are not a command of this state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a command of this state machine: {what}")]
#[non_exhaustive]
pub struct DecodeError {
    /// The reason.
    pub what: String,
}

impl DecodeError {
    /// Creates the error from its reason.
    pub fn new(what: impl ToString) -> Self {
        Self { what: printable(&what.to_string()) }
    }
}

/// The bytes are not a snapshot of this state machine.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a snapshot of this state machine: {what}")]
#[non_exhaustive]
pub struct RestoreError {
    /// The reason.
    pub what: String,
}

impl RestoreError {
    /// Creates the error from its reason.
    pub fn new(what: impl ToString) -> Self {
        Self { what: printable(&what.to_string()) }
    }
}

/// The database of a [`DurableState`](crate::machine::DurableState) has failed, for example because its disk is full.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, thiserror::Error)]
#[error("the database has failed: {what}")]
#[non_exhaustive]
pub struct DatabaseError {
    /// The reason.
    pub what: String,
}

impl DatabaseError {
    /// Creates the error from its reason.
    pub fn new(what: impl ToString) -> Self {
        Self { what: printable(&what.to_string()) }
    }
}
