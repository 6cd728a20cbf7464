//! Keeps a server that has started from an old copy of its disk from outvoting one that still has the data (fault D10).
//!
//! A restored virtual machine has the right incarnation, but has forgotten entries that it had acknowledged. Together
//! with a server that never had those entries, it could elect a leader that lacks them.
//!
//! So each greeting names the last entry that its sender knows to be committed. Every leader must have that entry
//! (§5.4.3), so a server neither campaigns nor votes for a log that is less up-to-date (§5.4.1). In a cluster whose
//! disks forget nothing, that only rules out candidates who would have lost anyway. After a start, a server first waits
//! for the greetings of the other voters and of the servers on its list, but no longer than an election timeout. It
//! keeps asking the silent members until a leader has brought it up to date.
//!
//! The entry is only kept in memory, and isn't passed on. If its last copy is gone for good, an operator can give it up
//! by restarting the remaining servers.
//!
//! # Limits
//!
//! This doesn't help if no reachable server knows that the entry is committed. A server that can tell that it has a copy
//! also waits for the unreachable ones (`copied_storage.rs`).

use alloc::vec::Vec;

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::notice::{Notice, StepDownReason};
use crate::types::{LogIndex, NodeId, Term};

impl<S: Storage> Node<S> {
    /// Returns the term and the index of the last committed entry, or zeros if the storage can't be read.
    pub(in crate::node) fn last_committed(&self) -> (Term, LogIndex) {
        let index = self.log.commit_index();
        self.log.term(&self.storage, index).map(|term| (term, index)).unwrap_or_default()
    }

    /// Records the last committed entry of a peer with this server's lineage. Ends a campaign or a leadership that it
    /// rules out.
    pub(in crate::node) fn on_committed_elsewhere(&mut self, peer: NodeId, entry: (Term, LogIndex)) {
        self.peers.record_committed(peer, entry);
        if !matches!(self.role, Role::Follower { .. }) && self.lacks_committed_entry() {
            self.step_down(self.current_term, StepDownReason::LacksCommittedEntry { peer });
        }
    }

    /// Whether a log that ends with this entry lacks one that a peer has reported as committed.
    pub(in crate::node) fn is_known_to_lag(&self, last_log_term: Term, last_log_index: LogIndex) -> bool {
        self.peers.committed().is_some_and(|(_, entry)| (last_log_term, last_log_index) < entry)
    }

    /// Whether this server's own log lacks such an entry.
    pub(in crate::node) fn lacks_committed_entry(&self) -> bool {
        self.is_known_to_lag(self.log.last().term, self.log.last().index)
    }

    /// Whether the durable part of this server's log has the entry that a peer has reported as committed.
    pub(in crate::node) fn has_stored_reported_entry(&self) -> bool {
        let (term, index) = self.last_persisted();
        !self.is_known_to_lag(term, index)
    }

    /// Whether this server follows a leader, and has stored every entry that was committed before its own start. The
    /// leader's greeting covers the entries of its term, and any entry of that term covers the earlier ones (§5.4.3).
    pub(in crate::node) fn is_updated_by_leader(&self) -> bool {
        self.leader().is_some_and(|leader| self.peers.has_greeted(leader))
            && self.last_persisted().0 == self.current_term
            && self.has_stored_reported_entry()
    }

    /// Returns the term and the index of the last durable entry, or zeros if the storage can't be read.
    fn last_persisted(&self) -> (Term, LogIndex) {
        let index = self.log.persisted_index();
        self.log.term(&self.storage, index).map(|term| (term, index)).unwrap_or_default()
    }

    /// Tells the operator once why a server doesn't campaign although it has had no leader for a while.
    pub(in crate::node) fn report_missing_entry(&mut self) {
        if self.election_elapsed != self.config.election_timeout_ticks.saturating_mul(PATIENCE_TIMEOUTS) {
            return;
        }
        let voters = self.voters_awaited_by_copy();
        if !voters.is_empty() {
            self.notify(Notice::CopyAwaitsVoters { voters });
        }
        if let Some((peer, (_, index))) = self.peers.committed()
            && !self.is_empty()
            && self.lacks_committed_entry()
        {
            self.notify(Notice::CommittedEntryAwaited { peer, index });
        }
    }

    /// Whether this server has just started or has a copy, and still waits for the greeting of another voter or listed
    /// server.
    pub(in crate::node) fn awaits_greetings(&self) -> bool {
        if !self.voters_awaited_by_copy().is_empty() {
            return true;
        }
        if self.now >= self.peers.start_wait_end() || self.is_updated_by_leader() {
            return false;
        }
        let current = self.configurations.current();
        let mut voters = current.voters().iter().chain(current.voters_outgoing());
        voters.any(|id| *id != self.config.id && !self.peers.has_greeted(*id)) || !self.ungreeted_in_list().is_empty()
    }

    /// Returns the listed servers whose greetings this server still waits for. The configuration of an old copy may lack
    /// the voters that were added since, and a copy from before its server joined has none.
    pub(crate) fn ungreeted_in_list(&self) -> Vec<NodeId> {
        if !self.lineage.is_known() || self.now >= self.peers.start_wait_end() {
            return Vec::new();
        }
        self.config
            .addresses
            .keys()
            .copied()
            .filter(|id| *id != self.config.id && !self.peers.has_greeted(*id))
            .collect()
    }
}

/// The election timeouts without a leader after which a server reports that it lacks a committed entry: 3 s by default.
/// A server that merely lags has a new leader long before that.
const PATIENCE_TIMEOUTS: u32 = 10;
