//! A server whose storage [is a copy](Storage::is_copy) takes part in no election until it knows what it may have
//! forgotten (fault D10).
//!
//! Any server could be running on an old copy, so all of them wait briefly for greetings after a start (`old_copy.rs`).
//! That wait must end, or a single stopped voter would block every restart. A server that can tell that it has a copy
//! doesn't give up, because the voter that is down may be the only one with a write. It neither votes nor campaigns
//! until one of two things has happened:
//!
//! * All other voters have greeted it, apart from those that the operator
//!   [assumes to be stopped](crate::Config::assume_stopped).
//! * A leader has brought it up to date.
//!
//! The reports are only kept in memory. So the storage stays a copy, across restarts too, until its log has every entry
//! that was reported as committed.

use alloc::vec::Vec;

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::NodeId;

impl<S: Storage> Node<S> {
    /// Returns the voters whose greetings a copy still needs. Empty if the storage is no copy.
    pub(in crate::node) fn voters_awaited_by_copy(&self) -> Vec<NodeId> {
        if !self.storage.is_copy() {
            return Vec::new();
        }
        let current = self.configurations.current();
        let mut voters = current.members();
        voters.retain(|id| current.is_voter(*id));
        // The copy is from before this server joined, so only its list names the others.
        if voters.is_empty() {
            voters.extend(self.config.addresses.keys());
        }
        voters.retain(|id| {
            *id != self.config.id && !self.peers.has_greeted(*id) && !self.config.assume_stopped.contains(id)
        });
        voters
    }

    /// Lets the storage record that it's this server's own, as soon as it lacks nothing that the others know about.
    pub(in crate::node) fn tick_copy(&mut self) {
        if !self.storage.is_copy() {
            return;
        }
        // An empty log doesn't show who the voters are, so greetings can't prove that it lacks nothing.
        let has_all_reports = !self.is_empty() && !self.awaits_greetings();
        if self.is_updated_by_leader() || (has_all_reports && self.has_stored_reported_entry()) {
            mark!(CopyAccepted);
            self.storage.accept_copy();
        }
    }
}
