//! Our additions, for faults that the paper rules out: lost and damaged disks, servers of another cluster, diverged states
//! and narrow links. Followers also forward proposals to their leader.

mod forwarding;
pub(crate) mod greeting;
pub(crate) mod incarnation;
pub(crate) mod lineage;
pub(crate) mod recovery;
pub(crate) mod slow_link;
pub(crate) mod state_digest;
