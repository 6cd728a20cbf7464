//! Lineages: servers whose logs have different beginnings never work together (faults M12, M13).
//!
//! Raft compares logs by index and term. That is only valid for logs that grew from the same votes. A majority that
//! restarts with empty disks, a forced recovery and a restore each begin another *lineage*, in which the same indexes
//! and terms name other entries. A server that followed a leader of another lineage would discard acknowledged writes.
//!
//! So each lineage has a random [id](crate::storage::LineageId). A server stores it with its term and vote, and sends
//! it in every message. It drops messages with another id (`greeting.rs`).
//!
//! # How a server gets its id
//!
//! ```text
//!   first leader:  no-op ──> configuration with the disks of a quorum ──committed──> id ──> commands
//!   others:        the first message with an id ───────────────────────────────────> id ──> commands
//! ```
//!
//! The id is a hash of the random [incarnations](crate::storage::Incarnation) in the first configuration that records
//! any. So all leaders compute the same id. It is provisional until that entry is committed, because a new leader may
//! replace the entry. [`force_new_cluster`](crate::recovery::force_new_cluster) replaces the id by a new one.
//!
//! The id is not an entry of the log. After a forced recovery, a new member first receives the old entries, and an id
//! among them would make it refuse its leader.
//!
//! Invariants, for storages with incarnations:
//!
//! * The id is durable before the first command of the log. A server without an id therefore has no data to lose.
//! * A server learns the id no later than the first commit. Until then, a leader may replace all of its entries.
//! * At most one no-op precedes the first configuration that records disks. A server that takes over another id than
//!   its provisional one keeps only that no-op, and no lineage has data at its index and term.
//! * A server with an id and an entry never changes its id, not even after a reset.
//! * A server with an id campaigns only if its log records disks. A quorum has such a log, so this prevents no
//!   election. But servers that have lost their disks cannot begin the log again under the same id.

use crate::node::Node;
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::WriteOp;
use crate::types::error::StorageError;
use crate::types::message::{Body, Message};
use crate::types::notice::StepDownReason;
use crate::types::quorum::Configuration;
use crate::types::{LineageId, LogIndex};

impl<S: Storage> Node<S> {
    /// Returns the configuration that the winner of an election appends in place of its no-op, if the first leader has
    /// recorded no disks. It has the same members, and the disks that have voted.
    ///
    /// A further no-op would not show its lineage. It could have the index and term of a command in another lineage,
    /// and a server that joins that lineage would skip the command.
    pub(in crate::node) fn overdue_configuration(&self) -> Option<Configuration> {
        let Role::Candidate { disks, .. } = &self.role else { return None };
        let current = self.configurations.current();
        let is_overdue = self.awaits_lineage() && self.log.last().index == LogIndex(1);
        if !is_overdue {
            return None;
        }
        Some(disks.iter().fold(current.clone(), |all, (id, disk)| all.with_incarnation(*id, *disk)))
    }

    /// Whether this is the no-op before the first configuration that records disks. It commits only together with that
    /// configuration: a server that knew it to be committed could not join a lineage with another first entry.
    pub(in crate::node) fn precedes_lineage(&self, index: LogIndex) -> bool {
        index == LogIndex(1)
            && self.awaits_lineage()
            && (index < self.configurations.index() || self.configurations.current().lineage().is_none())
    }

    /// Makes the provisional id final once its configuration is committed. The leader calls this after each commit.
    pub(in crate::node) fn commit_lineage(&mut self) {
        if self.awaits_lineage()
            && self.configurations.index() <= self.log.commit_index()
            && let Some(lineage) = self.configurations.current().lineage()
        {
            self.persist_lineage(lineage);
        }
    }

    /// Whether this server has no data that ties it to its lineage. A server that was reset is empty too, but it has
    /// acknowledged writes in its lineage.
    pub(crate) fn may_change_lineage(&self) -> bool {
        let had_lineage = self.config.rejoin.is_some_and(|former| former.lineage.is_known());
        self.is_empty() && !(self.config.was_reset() && had_lineage)
    }

    /// Adopts the lineage id of a message's sender, unless this server could lose data that way. If it keeps another
    /// id, `admit` then drops the message.
    pub(in crate::node) fn adopt_lineage(&mut self, message: &Message) -> Result<(), StorageError> {
        if message.lineage == self.lineage || !message.lineage.is_known() {
            return Ok(());
        }
        // An empty sender is no evidence that the data of its lineage still exists. If empty servers passed the id on,
        // they would never create a cluster.
        if matches!(&message.body, Body::Greeting(greeting) if greeting.is_empty) {
            return Ok(());
        }

        let provisional = self.configurations.current().lineage();
        if !self.awaits_lineage() {
            // This server has a final id, or its storage has no incarnations. It must have no data, not even a part of
            // a snapshot. It gives up an id only for a leader that adds it to another cluster, for example after a
            // forced recovery.
            let may_change = self.may_change_lineage() && self.incoming_snapshot.is_none();
            let is_added = message.body.is_from_leader() && message.to_incarnation.matches(self.identity.incarnation);
            if !may_change || (self.lineage.is_known() && !is_added) {
                return Ok(());
            }
        } else if provisional.is_some_and(|provisional| provisional != message.lineage) {
            // This log leads to another id than the sender's. If its configuration is committed, that id must stay.
            if !self.has_provisional_lineage() {
                return Ok(());
            }
            // Another entry was committed in place of this one, perhaps with the same index and term.
            self.discard_provisional_lineage()?;
        }

        // Unless the message only confirms the provisional id, this server's role and leader belong to another log.
        if provisional != Some(message.lineage) {
            mark!(LineageAdopted);
            self.step_down(self.current_term, StepDownReason::OtherLineage);
        }
        self.persist_lineage(message.lineage);
        Ok(())
    }

    /// Whether the log has a first configuration with disks that is not known to be committed, and thus no commands.
    pub(in crate::node) fn has_provisional_lineage(&self) -> bool {
        self.awaits_lineage()
            && self.configurations.current().lineage().is_some()
            && self.configurations.index() > self.log.commit_index()
    }

    /// Removes the configuration with the provisional id from the log, and the no-ops after it.
    pub(in crate::node) fn discard_provisional_lineage(&mut self) -> Result<(), StorageError> {
        // The term stays, so a waiting acknowledgement of the removed entry would still be sent.
        self.gate.discard_messages();
        self.truncate_log(self.configurations.index())
    }

    /// Sets the id, and writes it. Messages need not wait for this write: it precedes all later entries, and a crash
    /// only repeats the adoption.
    fn persist_lineage(&mut self, lineage: LineageId) {
        self.lineage = lineage;
        // If a write of the hard state is due anyway, it includes the id.
        if !self.hard_state_changed {
            self.persist(WriteOp::HardState(self.hard_state()));
        }
    }
}
