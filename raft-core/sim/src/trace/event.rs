//! The events of which a trace consists.

use raft_core::status::RoleName;
use raft_core::{NodeId, Term};

use crate::time::Time;

/// An event and its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceEntry {
    /// Simulated time.
    pub at: Time,
    /// The event.
    pub event: TraceEvent,
}

/// An event of a run.
///
/// In all variants, `message` is the id of a message in this run, and `words` is a description for people.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the enum and its variants describe the fields")]
pub enum TraceEvent {
    /// A server starts. `boot_id` counts its starts, from 1 on.
    Started { server: NodeId, boot_id: u64 },
    /// A server crashes.
    Crashed { server: NodeId },
    /// A server stops by itself, or fails to start, with the error `why`.
    Halted { server: NodeId, why: String },
    /// A process is paused.
    Paused { server: NodeId },
    /// A paused process continues.
    Resumed { server: NodeId },
    /// The role or term of a server changes to these values.
    Role { server: NodeId, role: RoleName, term: Term },
    /// A server sends a message in its current term. The description is the text of its body.
    Sent { message: u64, from: NodeId, to: NodeId, term: Term, words: String },
    /// A copy of a message arrives.
    Delivered { message: u64 },
    /// A copy of a message is lost.
    Lost { message: u64 },
    /// The commit index of a server increases to `index`.
    Committed { server: NodeId, index: u64 },
    /// Another event of a server, such as a snapshot or a new configuration.
    Server { server: NodeId, words: String },
    /// A fault begins or ends, or the operator acts.
    Fault { words: String },
    /// A client sends a request or receives a response.
    Client { client: u32, words: String },
    /// All faults end. From now on the cluster must recover.
    Healed,
    /// A rule is broken. The run ends.
    Violation { words: String },
}

impl TraceEvent {
    /// The server whose state the event describes.
    pub(super) const fn server(&self) -> Option<NodeId> {
        match self {
            Self::Started { server, .. }
            | Self::Crashed { server }
            | Self::Halted { server, .. }
            | Self::Paused { server }
            | Self::Resumed { server }
            | Self::Role { server, .. }
            | Self::Committed { server, .. }
            | Self::Server { server, .. } => Some(*server),
            _ => None,
        }
    }
}
