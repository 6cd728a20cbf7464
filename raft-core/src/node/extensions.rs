//! Our additions to Raft, mostly for faults that the paper rules out.
//!
//! * `forwarding.rs`: a follower forwards proposals to its leader.
//! * `greeting.rs`: servers compare their settings and lineages before they work together.
//! * `incarnation.rs`: a server that has lost its disk no longer counts as a member.
//! * `init.rs`: an operator creates a cluster of servers that all wait to join one.
//! * `lineage.rs`: servers whose logs have different origins never work together.
//! * `recovery.rs`: a running server helps a peer to repair its damaged storage.
//! * `slow_link.rs`: a large message on a narrow link causes no election.
//! * `state_digest.rs`: servers compare their states, to detect one that has diverged.

mod forwarding;
pub(crate) mod greeting;
pub(crate) mod incarnation;
mod init;
pub(crate) mod lineage;
pub(crate) mod recovery;
pub(crate) mod slow_link;
pub(crate) mod state_digest;
