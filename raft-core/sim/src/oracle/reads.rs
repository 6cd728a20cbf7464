//! A linearizable read sees every entry that was committed when it arrived (faults R1 to R5 of
//! raft-core/tests/faults.md).
//!
//! The history of the clients shows a stale read only if the missing entry changes its result, and another client has
//! already seen that change. This check needs neither. A read *arrives* when the
//! replica accepts it, and an entry is committed once any server of the lineage has committed
//! it, even one that has crashed since.
//!
//! Lease reads are not exempt, because a plan with leader leases has no wrong clocks. Reads of an *outsider*
//! are, because its indexes belong to another lineage (`recovery.rs`). All servers crash before a new lineage begins,
//! so no read spans two lineages.

use raft_core::NodeId;
use raft_core::replica::{Outcome, Reply, RequestId};

use super::Oracle;
use super::past::check;
use crate::report::Failure;

impl Oracle {
    /// Records the last committed entry for a new read.
    pub(crate) fn read_arrived(&mut self, id: NodeId, request: RequestId) {
        let committed = self.committed();
        if let Some(server) = self.servers.get_mut(&id)
            && !server.disk_history.is_outsider
        {
            server.reads.insert(request, committed);
        }
    }

    /// Ends the read to which `reply` belongs, if any. Checks that a confirmed read has a state that is recent enough.
    pub(super) fn check_read(&mut self, id: NodeId, reply: &Reply) -> Result<(), Failure> {
        let Some(server) = self.servers.get_mut(&id) else { return Ok(()) };
        let Some(committed) = server.reads.remove(&reply.request) else { return Ok(()) };
        let Outcome::Readable { index, kind } = reply.outcome else { return Ok(()) };
        // The caller reads the state after the reply, so that state has at least the entry at `index`.
        check(index >= committed, "no stale reads", || {
            format!(
                "server {id} serves a read ({kind:?}) from entry {index}; {committed} was committed when it arrived"
            )
        })
    }
}
