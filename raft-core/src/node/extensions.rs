//! Our additions to Raft, mostly for faults that the paper rules out.
//!
//! * `copied_storage.rs`: a server whose storage is a copy doesn't vote until it knows what it may have forgotten.
//! * `forwarding.rs`: a follower forwards proposals to its leader.
//! * `founding.rs`: empty servers agree on the first configuration of a cluster.
//! * `greeting.rs`: servers compare their settings and lineages before they work together.
//! * `incarnation.rs`: a server that has lost its disk no longer counts as a member.
//! * `initial_state.rs`: only a state that the servers have compared becomes the initial one.
//! * `lineage.rs`: servers whose logs have different origins never work together.
//! * `old_copy.rs`: a server that starts from an old copy of its disk doesn't outvote one that has the data.
//! * `recovery.rs`: a running server helps a peer to repair its damaged storage.
//! * `slow_link.rs`: a large message on a narrow link causes no election.
//! * `state_digest.rs`: servers compare their states, to detect one that has diverged.
//! * `succession.rs`: the followers of a leader whose process has stopped elect another at once.

mod copied_storage;
mod forwarding;
pub(crate) mod founding;
pub(crate) mod greeting;
pub(crate) mod incarnation;
mod initial_state;
pub(crate) mod lineage;
mod old_copy;
pub(crate) mod recovery;
pub(crate) mod slow_link;
pub(crate) mod state_digest;
pub(super) mod succession;
