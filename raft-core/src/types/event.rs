//! Inputs of a [`Node`](crate::Node).
//!
//! A node has no clock, no sockets and no threads. Its caller turns all that happens into an [`Event`], and passes it
//! to `Node::step`: the passing of time, a message, the request of a client, or the completion of an earlier
//! [`Action`]. The same events always give the same actions, so the simulator can repeat a run.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::action::Action;
use crate::types::error::{Fault, Refusal, StorageError};
use crate::types::founding::Proposal;
use crate::types::message::{ForwardResponse, Message, SnapshotChunk, StateReport};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::{Incarnation, LogIndex, NodeId, ReadId, Term, WriteId};

/// An input of a [`Node`](crate::Node).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// One tick has passed. All timeouts of a [`Config`](crate::Config) are numbers of ticks.
    Tick,
    /// The process was too busy for this number of ticks. They count towards the next heartbeat, because the election
    /// timers of the followers have kept running (fault P4). They do not count towards an election here, because the
    /// leader's messages may still wait to be handled.
    TicksSkipped(u32),
    /// A message from a peer.
    Message(Message),
    /// Append these payloads, each as an entry. The same step returns
    /// [`ProposalAppended`](crate::Action::ProposalAppended) or [`ProposalRefused`](crate::Action::ProposalRefused).
    Propose(Vec<Bytes>),
    /// Start a linearizable read. This or a later step returns [`ReadReady`](crate::Action::ReadReady) or
    /// [`ReadFailed`](crate::Action::ReadFailed).
    Read(ReadId),
    /// Start an election now. A leader ignores it. If the cluster is still being founded, or this server has just started
    /// and waits for the greetings of the other voters, the election follows as soon as that is over.
    Campaign,
    /// Change the members. The same step returns [`MembershipAppended`](crate::status::Notice::MembershipAppended) or
    /// [`MembershipRefused`](crate::status::Notice::MembershipRefused).
    ChangeMembership(MembershipChange),
    /// Take the next step towards recording another disk for this member, which has lost its own (fault M10). Only a
    /// leader handles it, and only while no membership change or leadership transfer is in progress.
    #[doc(hidden)]
    ReplaceDisk(NodeId, Incarnation),
    /// Transfer leadership to this voter. A failure returns [`TransferRefused`](crate::status::Notice::TransferRefused)
    /// at once, or [`TransferAborted`](crate::status::Notice::TransferAborted) after an election timeout.
    TransferLeadership(NodeId),
    /// Transfer leadership to the most up-to-date voter.
    ResignLeadership,
    /// This write and all earlier ones are durable.
    Persisted(WriteId),
    /// A write has failed. The node halts, because the content of the disk is unknown (fault D3).
    WriteFailed(StorageError),
    /// The state machine has applied all entries up to this one.
    Applied(LogIndex),
    /// The next chunk of a snapshot that [`Node::describe_snapshot`](crate::Node::describe_snapshot) describes. It has
    /// at most [`max_chunk_bytes`](crate::Config::max_chunk_bytes), and the previous chunk must be durable.
    ///
    /// A chunk at offset 0 replaces an unfinished snapshot. The last one compacts the log and returns
    /// [`SnapshotInstalled`](crate::status::Notice::SnapshotInstalled).
    /// [`SnapshotRefused`](crate::status::Notice::SnapshotRefused), in this step or later, ends the snapshot.
    SnapshotChunk {
        /// The chunk.
        chunk: Box<SnapshotChunk>,
        /// Whether the compaction must free space, and keeps no [entries](crate::Config::tail_bytes) for lagging
        /// followers.
        discards_tail: bool,
    },
    /// The state machine has [restored](crate::Action::Restore) this snapshot.
    Restored(LogIndex),
    /// The state machine has rejected this snapshot and kept its state.
    RestoreFailed(LogIndex),
    /// The transport has lost messages to this peer.
    Unreachable(NodeId),
    /// This peer's process has ended: no connection to it remains, and its address refuses a new one. If it was the
    /// leader, its followers elect another without waiting for their timeouts. The report is optional, and a false one
    /// can't harm safety.
    PeerStopped(NodeId),
    /// This server's digest of its state after an entry.
    #[doc(hidden)]
    StateDigested(StateReport),
    /// The state machine cannot continue, for example because a majority had another state. The node halts.
    MachineFailed(Box<Fault>),
    /// The disk has no space for the unfinished snapshot. The same step returns
    /// [`SnapshotRefused`](crate::status::Notice::SnapshotRefused).
    SnapshotOutOfSpace,
    /// This server's unfinished snapshot cannot be read back or restored, for this reason (fault S11). The same step
    /// returns [`SnapshotDiscarded`](crate::status::Notice::SnapshotDiscarded).
    SnapshotUnreadable(String),
    /// The transport has reached a member that may have data but cannot respond, for example because of its version. For
    /// another [`discovery_ticks`](crate::Config::discovery_ticks), it doesn't count as absent, so nobody
    /// [stands in](crate::Config::waits_for_all_members) for it (fault M12).
    PeerCannotGreet,
    /// Replaces these limits of the [`Config`](crate::Config).
    #[allow(missing_docs, reason = "`Config` describes the fields")]
    #[doc(hidden)]
    SetLimits { max_uncommitted_bytes: usize, cache_bytes: usize, tail_bytes: usize },
    /// The transport has received a part of a message from this peer. On a narrow link, this keeps a large message from
    /// causing an election, and from being sent again (fault N12). Once per tick is enough.
    Receiving(NodeId),
    /// Send this proposal to the leader, whose node returns [`Forwarded`](crate::Action::Forwarded). It may be lost or
    /// repeated.
    Forward(Bytes),
    /// The leader's log has the proposals that this follower has forwarded. Its node returns
    /// [`ForwardConfirmed`](crate::Action::ForwardConfirmed), and receives their commit without delay.
    ConfirmForward(NodeId, ForwardResponse),
    /// Sets whether clients wait for the changes of this server's state. The leader announces each commit to a
    /// *watched* follower at once. Any other one receives the commit index with the next append or heartbeat, unless it
    /// has forwarded the entry or a read needs it. That saves half of the messages if clients write one after another.
    ///
    /// A new node is watched. `false` takes effect after an election timeout, so that a client can renew its watch
    /// meanwhile.
    SetWatched(bool),
    /// Ask the leader for its commit index, as for a read. A [`Replica`](crate::Replica) measures its lag with the
    /// response.
    #[doc(hidden)]
    RequestReadIndex,
    /// A state machine had applied the entry with this index and term before the restart. If the log has that entry,
    /// the node commits it.
    ///
    /// This neither restores a state nor skips an entry. [`Action::Apply`] still covers all entries after the snapshot:
    /// see [`Node::new`](crate::Node::new).
    AppliedBeforeRestart(LogIndex, Term),
    /// One request to found a cluster, with its members.
    #[doc(hidden)]
    Init(Option<Box<Configuration>>),
    /// The caller has made promises for the absent servers of a [stalled founding](crate::Node::stalled_founding), and
    /// has counted them in this proposal.
    #[doc(hidden)]
    StandIn(Box<Proposal>),
    /// Confirm the waiting reads with a further heartbeat round or request, before those in flight have ended. A
    /// [`Replica`](crate::Replica) has the clock that decides when.
    PipelineReads,
}

/// A request to change the members. It lists all members after the change, not the difference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChange {
    /// The voters.
    pub voters: Vec<NodeId>,
    /// The learners, which do not count towards a quorum.
    pub learners: Vec<NodeId>,
    /// Whether new voters first catch up as learners, so that they do not delay commits (dissertation §4.2.1).
    /// Otherwise they only wait until the leader has recorded their disks, so that it can later recognize a lost one
    /// (fault M10).
    ///
    /// Another `ChangeMembership` replaces a change that is waiting. If the leader fails meanwhile, request the change
    /// again.
    pub catch_up: bool,
    /// New addresses of members, in the transport's format.
    pub addresses: Vec<(NodeId, String)>,
}

impl MembershipChange {
    /// Returns the configuration after the change. A server that is in both lists is a voter.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        let learners = self.learners.iter().copied().filter(|id| !self.voters.contains(id));
        let mut members = Configuration::joint(self.voters.iter().copied(), [], learners);
        for (id, address) in &self.addresses {
            members = members.with_address(*id, address.as_str());
        }
        members
    }
}

impl Event {
    /// Returns the refusal with which a halted node answers this event, so that no caller waits forever. Returns `None`
    /// if the event needs no answer.
    pub(crate) fn refused_by_halted(&self) -> Option<Action> {
        match self {
            Self::Propose(_) => Some(Action::ProposalRefused(Refusal::Halted)),
            Self::Read(read) => Some(Action::ReadFailed { read: *read, reason: Refusal::Halted }),
            Self::SnapshotChunk { .. } | Self::SnapshotOutOfSpace => {
                Some(Action::Notice(Notice::SnapshotRefused(Refusal::Halted)))
            }
            Self::ChangeMembership(_) => Some(Action::Notice(Notice::MembershipRefused(Refusal::Halted))),
            Self::TransferLeadership(target) => {
                Some(Action::Notice(Notice::TransferRefused { target: *target, reason: Refusal::Halted }))
            }
            _ => None,
        }
    }
}

impl From<Fault> for Event {
    fn from(fault: Fault) -> Self {
        Self::MachineFailed(fault.into())
    }
}

impl From<Message> for Event {
    fn from(message: Message) -> Self {
        Self::Message(message)
    }
}
