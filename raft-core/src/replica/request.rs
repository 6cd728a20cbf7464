//! The types that a caller exchanges with a [`Replica`](crate::Replica): the limits for its requests, and their
//! replies.
//!
//! The caller gives each request a [`RequestId`], and later takes exactly one [`Reply`] with that id. Its [`Outcome`]
//! tells whether the request has taken effect, and so whether a retry is safe.

use alloc::boxed::Box;

use bytes::Bytes;

use crate::traits::state_machine::Position;
use crate::types::LogIndex;
use crate::types::action::ReadKind;
use crate::types::error::{Obstacle, Refusal};

/// Limits of a [`Replica`](crate::Replica). All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Limits {
    /// Maximum size of a command.
    pub max_command_bytes: usize,
    /// Maximum size of the commands in one log entry. A single larger command gets an entry of its own.
    pub max_batch_bytes: usize,
    /// Maximum size of the submitted commands that are not applied yet. A single larger command is accepted. A leader
    /// queues as many bytes of forwarded commands.
    pub max_queued_bytes: usize,
    /// The quota of the state: from this [size](crate::machine::MachineUsage::size) on, the cluster refuses the
    /// commands that may grow it. The lowest quota of the running members applies. `None`: no quota.
    ///
    /// The quota only sees applied commands, so those in flight can exceed it: per server, by a 64th of its quota and
    /// one command.
    pub max_state_bytes: Option<u64>,
    /// Size of the applied entries after which a snapshot is created. The first one may come after half of this, so
    /// that the servers do so at different times. `None`: only on request.
    pub snapshot_every_bytes: Option<usize>,
    /// Under load, the servers compare their states after this number of entries, or later if digests are expensive.
    /// They also compare them soon after the last write, and at a shutdown. `None` or 0: never, and the digests in the
    /// log are ignored. Servers with different values refuse each other.
    pub state_digest_every: Option<u64>,
}

/// Identifies a request. The caller chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The reply to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    /// The request.
    pub request: RequestId,
    /// Its outcome.
    pub outcome: Outcome,
}

/// Outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command was committed and applied.
    Applied {
        /// Its position in the log.
        position: Position,
        /// The reply of the state machine.
        reply: Bytes,
    },
    /// The [read](crate::Replica::read) is confirmed. From now on, the state includes every command that was committed
    /// before the read began.
    Readable {
        /// The last entry that was applied at the confirmation.
        index: LogIndex,
        /// How the leadership was confirmed.
        kind: ReadKind,
    },
    /// The request was not executed and never will be. A retry is safe.
    Refused(Refusal),
    /// The command may have been executed, or may be executed later, because it was cancelled after it was sent, or
    /// this server halted or has a [dispute](crate::Replica::dispute).
    Unknown,
    /// The command was applied, but its reply is lost: this server received a snapshot in place of the entry.
    ReplyLost,
    /// The [`ClusterRequest`](crate::replica::ClusterRequest) has taken effect, or the dry run has succeeded.
    Done,
    /// The [`ClusterRequest`](crate::replica::ClusterRequest) has begun, but a new voter does not get its vote, or this
    /// server has not migrated. The change continues once the obstacle is removed. Also the failure of a
    /// [dry run](crate::Replica::dry_run).
    Blocked(Box<Obstacle>),
}

impl Limits {
    /// Whether the servers compare the digests of their states.
    pub(crate) const fn compares_states(&self) -> bool {
        matches!(self.state_digest_every, Some(1..))
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_command_bytes: 3 << 20,
            max_batch_bytes: 1 << 20,
            max_queued_bytes: 64 << 20,
            max_state_bytes: None,
            snapshot_every_bytes: None,
            state_digest_every: Some(1024),
        }
    }
}
