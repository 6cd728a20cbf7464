//! Requests that change the cluster itself, and the messages that `Replica`s exchange beside the Raft protocol.
//!
//! An operator can give a [`ClusterRequest`] to any server. That server, the request's *origin*, repeats an [`Attempt`]
//! until the leader's [`Response`] ends the request. A delayed copy of an attempt must not repeat the change, so there
//! are two phases. The origin first asks whether the change is possible, and receives the leader's [`Version`]. It then
//! asks for the change in exactly that version, and the change ends the version. `replica/members.rs` has the details.
//!
//! A [`ClusterMessage`] carries these attempts and responses, and also the other small exchanges between replicas,
//! which [`Content`] lists.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::entry::skip::ApplyStep;
use crate::types::error::{Obstacle, Refusal, RejoinDelay};
use crate::types::event::MembershipChange;
use crate::types::quorum::Configuration;
use crate::types::version::Versions;
use crate::types::{Digest, Incarnation, LogIndex, NodeId, Term};

/// A change of the members, the leader or the version: see
/// [`Operation::Change`](crate::replica::Operation::Change).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ClusterRequest {
    /// Adds a server, which votes once it has caught up. For a voter, this only changes its address.
    AddVoter {
        /// The server.
        id: NodeId,
        /// Its address, in the transport's format. If it is empty, a member keeps its address.
        address: String,
    },
    /// Adds a server that receives the log, but does not vote. A voter becomes such a server.
    AddLearner {
        /// The server.
        id: NodeId,
        /// Its address, as in [`AddVoter`](Self::AddVoter).
        address: String,
    },
    /// Makes a learner a voter once it has caught up.
    Promote {
        /// The learner.
        id: NodeId,
    },
    /// Removes a member.
    Remove {
        /// The member.
        id: NodeId,
    },
    /// Replaces the members, so that several change at once. This cancels a change that waits for its new voters. It
    /// would also undo concurrent changes, so a new leader begins it again only if the configuration is unchanged.
    SetMembers(MembershipChange),
    /// Makes another voter the leader.
    TransferLeadership {
        /// The next leader. `None`: any other voter.
        target: Option<NodeId>,
    },
    /// Activates a [version](crate::StateMachine::versions) of the state machine, once all members support it and
    /// have the same state. This cannot be undone, so make a [dry run](crate::replica::Operation::DryRun)
    /// first.
    Activate {
        /// The version.
        version: u32,
    },
    /// Skips a step that has [panicked](crate::error::Fault::Panicked), on all servers. It waits while a member may
    /// have applied the step. This cannot be undone.
    Skip(ApplyStep),
    /// Ends the [suspension](crate::machine::MachineCall::Advance) of the timers.
    ResumeTimers,
}

/// A message about the members of the cluster, from one [`Replica`](crate::Replica) to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMessage {
    /// The sender's address. A follower that receives a request responds with the leader's address instead.
    pub(crate) contact: Option<Contact>,
    /// The versions of the state machine that the sender supports.
    pub(crate) versions: Versions,
    pub(crate) content: Content,
}

/// The address of a server, for a receiver whose log may not have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contact {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    /// The entry that has set this address; 0 if none has.
    pub(crate) added_at: LogIndex,
}

/// The kinds of [`ClusterMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    /// The message only carries its contact and its versions.
    Address,
    /// The origin of a request asks the leader to check it or to begin it.
    Request(Attempt),
    /// The leader's response to a `Request`.
    Response(Response),
    /// Asks which versions the receiver supports. The response is an `Address`, because every message has them.
    AskVersions,
    /// Asks for a `Health` with this token.
    AskHealth(Token),
    /// The response to `AskHealth`.
    Health(Health),
    /// Reports why the state must not grow, such as a full disk. `None` withdraws that (`replica/snapshots/growth.rs`).
    Shortage(Option<Refusal>),
    /// The leader asks for the digest of the state after this entry (`replica/machine/comparison.rs`).
    AskDigest(LogIndex),
    /// Asks the leader to compare the states, and to append a digest entry that covers this entry.
    AskDigestEntry(LogIndex),
    /// The sender's state machine has panicked in this step, and the sender awaits an operator's decision
    /// (`replica/machine/panics/skips.rs`).
    Blocked(ApplyStep),
    /// Asks an older release to decode the payload of a batch (`replica/writes/trials.rs`).
    Trial(Token, Bytes),
    /// The response to `Trial`: the positions of the commands that the sender cannot decode.
    Tried(Token, Vec<usize>),
    /// The leader asks for both halves of the digest after this entry (`replica/upgrades/upgrade_check.rs`).
    AskWholeDigest(LogIndex),
    /// The response to `AskWholeDigest`. It has no digest if the sender has passed the entry.
    WholeDigest(LogIndex, Option<Digest>),
    /// Asks which members the receiver can reach (`replica/members/stop_check.rs`).
    AskLinks(Token),
    /// The response to `AskLinks`: the members that have recently responded to the sender.
    Links(Token, Vec<NodeId>),
    /// Asks the leader to record the sender's disk in place of this one (`replica/members/rejoin.rs`).
    ReplaceDisk(OldDisk),
    /// The response to the `ReplaceDisk` that this disk has sent.
    ReplaceDiskResponse(Incarnation, Result<RecordedMember, RejoinDelay>),
    /// Asks for the receiver's wall clock (`replica/clocks/voters.rs`).
    AskClock(ClockQuestion),
    /// The response to `AskClock`, with the time since 1970.
    Clock(ClockQuestion, Duration),
}

/// Says when a server has asked for another one's wall clock. The response repeats it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClockQuestion {
    pub(crate) boot_id: u64,
    /// The monotonic time of the process with that boot id.
    pub(crate) asked_at: Duration,
}

/// The disk that a server wants to replace, and the source of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OldDisk {
    /// The server has discarded this disk in a reset.
    Discarded(Incarnation),
    /// A leader has reported this disk.
    Reported(Incarnation),
}

impl OldDisk {
    /// Names no disk, and only asks for the leader's report. A variant of its own would change the encoding.
    pub(crate) const ONLY_ASKING: Self = Self::Reported(Incarnation::UNKNOWN);
}

/// A member in the leader's committed configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedMember {
    pub(crate) disk: Incarnation,
    /// Whether it votes, or will once it has caught up.
    pub(crate) is_voter: bool,
}

/// The state of a server, for the check whether another one may be stopped (`replica/members/stop_check.rs`), and for a
/// leader whose state machine is stalled (`stall.rs`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
    /// Copied from the question, so that an old report does not count for a new check.
    pub(crate) token: Token,
    /// The last applied entry, if the server is ready, has free space, and is not stalled.
    pub(crate) applied: Option<LogIndex>,
    /// Leader only: its commit index, and its configuration if that is committed.
    pub(crate) committed: Option<(LogIndex, Configuration)>,
}

/// One attempt of a request. All its copies are equal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) token: Token,
    pub(crate) change: ClusterRequest,
    /// The leader begins the change only in this version. `None` only asks whether the change is possible.
    pub(crate) version: Option<Version>,
}

/// Identifies an [`Attempt`] of one server, also after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    pub(crate) boot_id: u64,
    pub(crate) sequence: u64,
}

/// Identifies the state in which a leader has checked a request. It increases with every change that begins, and with
/// every election. It is unrelated to the [`Versions`] of a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) term: Term,
    /// The entry of the leader's configuration.
    pub(crate) configuration_index: LogIndex,
    /// The number of changes that the leader has begun since its start. The other fields would miss a leadership
    /// transfer, which appends no configuration.
    pub(crate) changes: u64,
}

/// The leader's response to an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) token: Token,
    pub(crate) verdict: Verdict,
    /// The leader's current version, which the next attempt names.
    pub(crate) version: Version,
    pub(crate) commit_index: LogIndex,
    /// Whether the receiver is a member.
    pub(crate) is_member: bool,
    /// Why a change that has begun makes no progress.
    pub(crate) obstacle: Option<Obstacle>,
}

/// The leader's decision about an [`Attempt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// The leader would begin the change in its current version.
    Ready,
    /// The change is in progress.
    Begun,
    /// An earlier copy may have begun the change, and another change may have undone it since.
    Overtaken,
    /// The leader would not begin the change now. `Unchanged` may also mean that an earlier copy has completed it.
    Refused(Refusal),
}

impl ClusterRequest {
    /// The server whose membership changes, if the request names only one.
    pub(crate) const fn member(&self) -> Option<NodeId> {
        match self {
            Self::AddVoter { id, .. } | Self::AddLearner { id, .. } | Self::Promote { id } | Self::Remove { id } => {
                Some(*id)
            }
            Self::SetMembers(_)
            | Self::TransferLeadership { .. }
            | Self::Activate { .. }
            | Self::Skip(_)
            | Self::ResumeTimers => None,
        }
    }

    /// Returns all ids in the request.
    pub(crate) fn ids(&self) -> Vec<NodeId> {
        match self {
            Self::SetMembers(MembershipChange { voters, learners, addresses, .. }) => {
                voters.iter().chain(learners).chain(addresses.iter().map(|(id, _)| id)).copied().collect()
            }
            Self::TransferLeadership { target } => Vec::from_iter(*target),
            _ => Vec::from_iter(self.member()),
        }
    }

    /// Returns the address that the request has for server `id`, which is empty if it has none. Returns `None` if `id`
    /// is neither the request's [`member`](Self::member) nor one of the members that it sets.
    pub(crate) fn address_of_added(&self, id: NodeId) -> Option<String> {
        if let Self::SetMembers(change) = self {
            let members = change.configuration();
            if !members.is_member(id) {
                return None;
            }
            return Some(members.address(id).unwrap_or_default().into());
        }
        if self.member() == Some(id) { Some(self.address().into()) } else { None }
    }

    /// The new address of the [`member`](Self::member); empty if it does not change.
    pub(crate) fn address(&self) -> &str {
        match self {
            Self::AddVoter { address, .. } | Self::AddLearner { address, .. } => address,
            Self::Promote { .. }
            | Self::Remove { .. }
            | Self::SetMembers(_)
            | Self::TransferLeadership { .. }
            | Self::Activate { .. }
            | Self::Skip(_)
            | Self::ResumeTimers => "",
        }
    }
}

/// For example `add voter 4`.
impl fmt::Display for ClusterRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddVoter { id, .. } => write!(f, "add voter {id}"),
            Self::AddLearner { id, .. } => write!(f, "add learner {id}"),
            Self::Promote { id } => write!(f, "promote {id}"),
            Self::Remove { id } => write!(f, "remove {id}"),
            Self::SetMembers(change) => write!(f, "set the members to {}", change.configuration()),
            Self::TransferLeadership { target: Some(target) } => write!(f, "transfer leadership to {target}"),
            Self::TransferLeadership { target: None } => f.write_str("transfer leadership"),
            Self::Activate { version } => write!(f, "activate version {version}"),
            Self::Skip(step) => write!(f, "skip {step}"),
            Self::ResumeTimers => f.write_str("resume the timers"),
        }
    }
}

/// A summary in one line, for logs and traces.
impl fmt::Display for ClusterMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            Content::AskVersions => f.write_str("which versions?"),
            Content::AskHealth(token) => write!(f, "health {}?", token.sequence),
            Content::Health(health) => write!(f, "health {}", health.token.sequence),
            Content::AskLinks(token) => write!(f, "links {}?", token.sequence),
            Content::Links(token, reached) => write!(f, "links {}: {} reached", token.sequence, reached.len()),
            Content::AskDigest(index) => write!(f, "digest after {index}?"),
            Content::AskDigestEntry(index) => write!(f, "record a digest after {index}"),
            Content::AskWholeDigest(index) => write!(f, "whole digest after {index}?"),
            Content::WholeDigest(index, _) => write!(f, "whole digest after {index}"),
            Content::ReplaceDisk(old) => write!(f, "replace disk: {old:?}"),
            Content::ReplaceDiskResponse(_, result) => write!(f, "response to replace disk: {result:?}"),
            Content::Address => f.write_str("address"),
            Content::AskClock(_) => f.write_str("clock?"),
            Content::Clock(_, unix) => write!(f, "clock: {unix:?}"),
            Content::Request(Attempt { token, change, version }) => {
                let phase = if version.is_some() { "" } else { "check " };
                write!(f, "request {}: {phase}{change}", token.sequence)
            }
            Content::Blocked(step) => write!(f, "blocked at {step}"),
            Content::Trial(token, _) => write!(f, "trial {}?", token.sequence),
            Content::Tried(token, failed) => write!(f, "trial {}: {} failed", token.sequence, failed.len()),
            Content::Shortage(shortage) => write!(f, "shortage: {shortage:?}"),
            Content::Response(response) => write!(f, "response {}: {:?}", response.token.sequence, response.verdict),
        }
    }
}
