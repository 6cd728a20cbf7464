//! The result of the readiness check, which `replica/readiness.rs` computes.
//!
//! A rolling restart uses it to wait for one server before it stops the next. A server that merely runs is not enough
//! for that: it may still be far behind.

use core::fmt;

use serde::{Deserialize, Serialize};

/// Whether a server is ready for requests, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Readiness {
    /// It has a leader, and has applied everything that was committed until a few seconds ago. It takes part in
    /// writes, as far as its role requires.
    Ready,
    /// It has no leader.
    NoLeader,
    /// It lacks committed entries, or the leader has not confirmed yet that it has them.
    CatchingUp,
    /// It waits to be added, was removed, or has lost its disk.
    NoMember,
    /// A fault has stopped it.
    Halted,
    /// The servers have different states, and none has a majority.
    StatesDiffer,
    /// It was a voter, has lost or discarded its disk, and does not have its vote again yet.
    Rejoining,
    /// Its disk has completed no pending write for 5 s, or for ten election timeouts if that is longer.
    DiskStalled,
    /// It leads, but has committed no pending entry for as long.
    CommitStalled,
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ready => "ready",
            Self::NoLeader => "there is no leader",
            Self::CatchingUp => "this server has not caught up with the leader",
            Self::NoMember => "this server is not a member, or has lost its disk",
            Self::Halted => "this server has halted",
            Self::StatesDiffer => "the servers have different states, and none has a majority",
            Self::Rejoining => "this server is rejoining, and does not have its vote yet",
            Self::DiskStalled => "the disk of this server hangs, and completes no write",
            Self::CommitStalled => "this leader commits nothing, because no quorum stores its entries",
        })
    }
}
