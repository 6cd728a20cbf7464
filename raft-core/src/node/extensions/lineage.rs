//! Lineages: servers whose logs have different beginnings never work together (faults M12, M13).
//!
//! Raft compares logs by index and term. That is only valid for logs that grew from the same votes. A founding, a forced
//! recovery and a restore each begin another *lineage*, in which the same indexes and terms name other entries. A server
//! that followed a leader of another lineage would discard acknowledged writes.
//!
//! So each lineage has a random [id](crate::storage::LineageId). A server stores it with its term and vote, and sends
//! it in every message. It drops messages with another id (`greeting.rs`).
//!
//! # How a server gets its id
//!
//! A founder takes the id of the proposal that all disks have promised (`founding.rs`). Any other empty server adopts
//! the id of the first server with data that contacts it. [`force_new_cluster`](crate::recovery::force_new_cluster)
//! replaces the id by a new one.
//!
//! The id is not an entry of the log. After a forced recovery, a new member first receives the old entries, and an id
//! among them would make it refuse its leader.
//!
//! Invariants, for storages with incarnations:
//!
//! * The id is durable before the first entry of the log. A server without an id therefore has no data to lose.
//! * A server with an id and an entry never changes its id, not even after a reset.
//!
//! Release 0.4.0 wrote its first entries before the id, so its directories may have a no-op and a configuration without
//! one. They never have a command.

use crate::node::Node;
use crate::node::extensions::founding::FOUNDING_TERM;
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::config::FormerMembership;
use crate::types::error::{Fault, StartError};
use crate::types::message::Message;
use crate::types::quorum::Configuration;
use crate::types::{Incarnation, LineageId, LogIndex};

impl<S: Storage> Node<S> {
    /// Whether this server has no data that ties it to its lineage. A server that was reset is empty too, but it has
    /// acknowledged writes in its lineage.
    pub(crate) fn may_change_lineage(&self) -> bool {
        let had_lineage = self.config.rejoin.is_some_and(|former| former.lineage.is_known());
        self.is_empty() && !(self.config.was_reset() && had_lineage)
    }

    /// Handles a message with another lineage id than this server's. `expected` is the disk that its sender records
    /// under this server's id. Adopts the id, unless this server could lose data that way.
    #[cold]
    pub(in crate::node) fn on_other_lineage(&mut self, message: &Message, expected: Incarnation) -> Result<(), Fault> {
        if !message.lineage.is_known() {
            return Ok(());
        }
        // This server has probably lost the disk with which it belonged to the sender's cluster, and has then founded a
        // second one. Its clients expect the data of the first.
        let is_for_other_disk = !expected.matches(self.identity.incarnation);
        if is_for_other_disk && self.has_founded_alone() && message.settings == self.settings.digest() {
            let lineage = message.lineage;
            self.other_cluster = Some(FormerMembership { lineage, was_voter: true, disk: expected, was_reset: false });
            return Err(Fault::OtherCluster { peer: message.from });
        }

        let may_adopt = if self.awaits_lineage() {
            self.fit_first_entries_to(message.lineage)?
        } else {
            // This server has an id, or its storage has no incarnations. It must have no data, not even a part of a
            // snapshot. It gives up an id only for a leader that adds it to another cluster, for example after a forced
            // recovery.
            let is_added = message.body.is_from_leader() && !is_for_other_disk;
            self.may_change_lineage() && self.incoming_snapshot.is_none() && (is_added || !self.lineage.is_known())
        };
        if may_adopt {
            mark!(LineageAdopted);
            // The leader that this server may have belongs to another log.
            self.become_follower(self.current_term, None);
            self.enter_lineage(message.lineage);
            // Unless the cluster is just being founded, this may be an old copy from before the first term, which has
            // forgotten a promise to the leader.
            if self.founding.proposal.is_none() {
                self.renew_lease_promise();
            }
            // An old copy of a server that was waiting to join only finds out now that it has a cluster to ask.
            if self.has_joined {
                self.peers.renew_start_wait(self.now);
            }
        }
        Ok(())
    }

    /// Sets the id, and writes it. Messages need not wait for this write: it precedes all later entries, and a crash
    /// only repeats the adoption.
    pub(in crate::node) fn enter_lineage(&mut self, lineage: LineageId) {
        if self.lineage == lineage {
            return;
        }
        self.lineage = lineage;
        self.peers.forget_committed();
        // The id that is stored in term 0 is a promise. A disk with a lineage needs none, because it makes no other.
        self.founding.promise = None;
        if self.current_term < FOUNDING_TERM {
            self.become_follower(FOUNDING_TERM, None);
        }
        // If a write of the hard state is due anyway, it includes the id.
        if !self.hard_state_changed {
            self.persist(WriteOp::HardState(self.hard_state()));
        }
    }

    /// Returns the membership in another cluster that has halted this server. Like that of a rejoin, the caller stores it.
    pub(crate) const fn other_cluster(&self) -> Option<FormerMembership> {
        self.other_cluster
    }

    /// Checks that an earlier run hasn't halted for that reason. The server would serve until it's contacted again.
    pub(in crate::node) fn check_no_other_cluster(&self) -> Result<(), StartError> {
        let is_foreign = self.config.rejoin.is_some_and(|former| former.lineage.is_foreign_to(self.lineage));
        if is_foreign && self.has_founded_alone() { Err(StartError::OtherCluster) } else { Ok(()) }
    }

    /// Whether this server is the only voter of a lineage that it has founded by itself.
    fn has_founded_alone(&self) -> bool {
        let alone = Configuration::new([self.config.id]).with_incarnation(self.config.id, self.identity.incarnation);
        self.is_only_voter() && alone.hash_of_disks() == Some(self.lineage)
    }

    /// Removes the entries that release 0.4.0 has written without an id, unless they are the beginning of `lineage`.
    /// Returns `false` if they are committed, and must stay.
    fn fit_first_entries_to(&mut self, lineage: LineageId) -> Result<bool, Fault> {
        if self.is_empty() || self.configurations.current().hash_of_disks() == Some(lineage) {
            return Ok(true);
        }
        if self.log.commit_index() > LogIndex(0) {
            return Ok(false);
        }
        self.truncate_log(LogIndex(1))?;
        Ok(true)
    }
}
