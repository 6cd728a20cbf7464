//! A server whose storage [is a copy](Storage::is_copy) takes part in no election until it knows what it may have
//! forgotten (fault D10).
//!
//! Any server could be running on an old copy, so all of them wait briefly for greetings after a start (`old_copy.rs`).
//! That wait must end, or a single stopped voter would block every restart. A server that can tell that it has a copy
//! doesn't give up, because the voter that is down may be the only one with a write. It neither votes nor campaigns
//! until one of two things has happened:
//!
//! * All other voters have greeted it with their data, apart from those that the operator
//!   [assumes to be stopped](crate::Config::assume_stopped).
//! * A leader has brought it up to date.
//!
//! The reports are only kept in memory. So the storage stays a copy, across restarts too, until its log has every entry
//! that was reported as committed.

use alloc::vec::Vec;

use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::NodeId;
use crate::types::message::Message;

impl<S: Storage> Node<S> {
    /// Returns the voters whose greetings a copy still needs. Empty if the storage is no copy.
    pub(crate) fn voters_awaited_by_copy(&self) -> Vec<NodeId> {
        if !self.storage.is_copy() {
            return Vec::new();
        }
        let current = self.configurations.current();
        let mut voters = current.members();
        voters.retain(|id| *id != self.config.id && current.is_voter(*id));
        // The copy may lack a membership change. Another voter would have had to store it, but if the copy is from
        // before this server joined or its cluster grew, only its list names the others.
        if voters.is_empty() {
            voters.extend(self.config.addresses.keys().filter(|id| **id != self.config.id));
        }
        voters.retain(|id| !self.copy_witnesses.contains(id) && !self.config.assume_stopped.contains(id));
        voters
    }

    /// Ends a copy's wait for the sender of a greeting. `has_data` is whether the sender has entries of this lineage.
    pub(in crate::node) fn on_greeting_for_copy(&mut self, greeting: &Message, has_data: bool) {
        // An empty disk under a voter's id proves nothing, because the voter's own volume may just not be mounted.
        let is_recorded = self.configurations.current().incarnation(greeting.from).matches(greeting.from_incarnation);
        if (has_data || is_recorded) && self.voters_awaited_by_copy().contains(&greeting.from) {
            self.copy_witnesses.push(greeting.from);
        }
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
