//! Requests that change the members or the leader, and their messages. `replica/members.rs` explains the protocol.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::entry::skip::ApplyStep;
use crate::types::error::{Obstacle, Refusal};
use crate::types::event::MembershipChange;
use crate::types::quorum::Configuration;
use crate::types::version::Versions;
use crate::types::{LogIndex, NodeId, Term};

/// A change of the members, the leader or the version: see [`Replica::request`](crate::Replica::request).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Replaces the members, so that several change at once. This cancels a change that waits for its new voters. It would also undo
    /// concurrent changes, so a new leader begins it again only if the configuration is unchanged.
    SetMembers(MembershipChange),
    /// Makes another voter the leader.
    TransferLeadership {
        /// The next leader. `None`: any other voter.
        target: Option<NodeId>,
    },
    /// Activates a [version](crate::StateMachine::versions) of the state machine, once all members support it. This cannot be
    /// undone.
    Activate {
        /// The version.
        version: u32,
    },
    /// Skips a step that has [panicked](crate::error::Fault::Panicked), on all servers. It waits while a member may have applied the
    /// step. This cannot be undone.
    Skip(ApplyStep),
    /// Ends the [suspension](crate::machine::MachineCall::Advance) of the timers.
    ResumeTimers,
}

/// A message about the members of the cluster, from one [`Replica`](crate::Replica) to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMessage {
    /// The sender's address, or the leader's in response to a request that a follower has received.
    pub(crate) contact: Option<Contact>,
    /// The versions of the state machine that the sender supports.
    pub(crate) versions: Versions,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contact {
    pub(crate) id: NodeId,
    pub(crate) address: String,
    /// The entry that has set this address; 0 if none has.
    pub(crate) added_at: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    /// The message only carries its contact and its versions.
    Address,
    Request(Attempt),
    Response(Response),
    /// Asks for an `Address`.
    AskVersions,
    /// Asks for a `Health` with this token.
    AskHealth(Token),
    Health(Health),
    /// Why the state must not grow, if there is a reason (`replica/disk/growth.rs`).
    Shortage(Option<Refusal>),
    /// The leader asks for the digest of the state after this entry (`replica/apply/comparison.rs`).
    AskDigest(LogIndex),
    /// Asks the leader to record a digest that covers this entry.
    AskDigestEntry(LogIndex),
    /// The sender awaits a decision about this step (`replica/members/skips.rs`).
    Blocked(ApplyStep),
    /// Asks an older release to decode the payload of a batch (`replica/members/trials.rs`).
    Trial(Token, Bytes),
    /// The response: the positions of the commands that have failed.
    Tried(Token, Vec<usize>),
}

/// The state of a server, for the check whether another one may be stopped (`replica/members/stop_check.rs`), and for a
/// leader whose state machine is stalled (`stall.rs`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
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

/// The state of a leader. It increases with every change that begins, and with every election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Version {
    pub(crate) term: Term,
    pub(crate) configuration_index: LogIndex,
    /// The number of changes that the leader has begun since its start. A leadership transfer appends no configuration.
    pub(crate) changes: u64,
}

/// The leader's response to an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) token: Token,
    pub(crate) verdict: Verdict,
    pub(crate) version: Version,
    pub(crate) commit_index: LogIndex,
    /// Whether the receiver is a member.
    pub(crate) is_member: bool,
    /// Why a change that has begun makes no progress.
    pub(crate) obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// The leader would begin the change in its current version.
    Ready,
    /// The change is in progress.
    Begun,
    /// An earlier copy may have begun the change, and another change may have undone it since.
    Overtaken,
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

    /// The address of server `id` if the request makes it a member; empty if the request has none.
    pub(crate) fn address_of_added(&self, id: NodeId) -> Option<String> {
        let Self::SetMembers(change) = self else { return (self.member() == Some(id)).then(|| self.address().into()) };
        let members = change.configuration();
        members.is_member(id).then(|| members.address(id).unwrap_or_default().into())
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

impl fmt::Display for ClusterMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.content {
            Content::AskVersions => f.write_str("which versions?"),
            Content::AskHealth(token) => write!(f, "health {}?", token.sequence),
            Content::Health(health) => write!(f, "health {}", health.token.sequence),
            Content::AskDigest(index) => write!(f, "digest after {index}?"),
            Content::AskDigestEntry(index) => write!(f, "record a digest after {index}"),
            Content::Address => f.write_str("address"),
            Content::Request(Attempt { token, change, version }) => {
                write!(f, "request {}: {}{change}", token.sequence, if version.is_some() { "" } else { "check " })
            }
            Content::Blocked(step) => write!(f, "blocked at {step}"),
            Content::Trial(token, _) => write!(f, "trial {}?", token.sequence),
            Content::Tried(token, failed) => write!(f, "trial {}: {} failed", token.sequence, failed.len()),
            Content::Shortage(shortage) => write!(f, "shortage: {shortage:?}"),
            Content::Response(response) => write!(f, "response {}: {:?}", response.token.sequence, response.verdict),
        }
    }
}
