//! Changes of the log, and of the configuration that is in effect with it.
//!
//! "A server always uses the latest configuration in its log, regardless of whether the entry is committed" (§6). So
//! appending or removing entries may change the members of the cluster at the same moment.
//!
//! The handlers therefore change the log through these functions. They update the log in memory, start the write, and
//! keep the configuration in line with it.

use super::Node;
use crate::node::paper::replication::{AppendOutcome, PreparedAppend};
use crate::node::state::role::Role;
use crate::traits::storage::Storage;
use crate::types::action::{Action, Write, WriteOp};
use crate::types::error::{Fault, StorageError};
use crate::types::notice::Notice;
use crate::types::quorum::Configuration;
use crate::types::{Entries, Entry, LogIndex, NodeId, Payload};

impl<S: Storage> Node<S> {
    /// Leaders 2 (Figure 2): append the entries to the local log, and send them to all followers at once. The leader
    /// counts itself only when the entries are durable, because a crash could still lose its copy (fault L13).
    pub(super) fn append_as_leader(&mut self, entries: Entries) -> Result<(), Fault> {
        self.append_to_log(entries);
        // Followers with the same `next_index` get the same request, which is built only once.
        let mut shared = None;
        for at in 0.. {
            let Some(follower) = self.follower_at(at) else { break };
            self.replicate(follower, false, &mut shared)?;
        }
        Ok(())
    }

    /// Appends a configuration entry as the leader. It also records the disks that this leader has seen, so that a
    /// member that loses its disk is recognized (`incarnation.rs`).
    pub(super) fn append_configuration(&mut self, configuration: Configuration) -> Result<(), Fault> {
        let index = self.log.last().index.next();
        let payload = Payload::Configuration(self.with_incarnations(configuration).to_bytes().into());
        self.append_as_leader([Entry { index, term: self.current_term, payload }].into())
    }

    /// Appends entries and starts to write them.
    pub(super) fn append_to_log(&mut self, entries: Entries) {
        let Some(digests) = self.log.append(&self.storage, &entries) else { return };
        let changes_members = self.configurations.append(&entries);
        let id = self.start_write();
        self.emit(|| Action::Persist(Write { id, op: WriteOp::Append { entries, digests } }));
        self.log.write_begun(id);
        if changes_members {
            self.on_configuration_changed();
        }
    }

    /// Removes the entry at `first_removed` and all later ones. A configuration among them is no longer in effect
    /// (fault M2).
    pub(super) fn truncate_log(&mut self, first_removed: LogIndex) -> Result<(), StorageError> {
        self.log.truncate(&self.storage, first_removed)?;
        self.persist(WriteOp::Truncate(first_removed));
        if self.configurations.truncate(first_removed) {
            mark!(ChangeRolledBack);
            self.on_configuration_changed();
        }
        Ok(())
    }

    /// Installs a snapshot of an entry that the log has, and removes the entries before `first_kept`.
    pub(super) fn compact_log(&mut self, snapshot_index: LogIndex, first_kept: LogIndex) {
        let op = WriteOp::InstallSnapshot { index: snapshot_index, keep_from: Some(first_kept) };
        self.last_install = self.persist(op);
        self.log.compact(snapshot_index, first_kept);
        self.notify(Notice::SnapshotInstalled { index: snapshot_index, first_index: first_kept });
    }

    /// Updates all state that depends on the members, after another configuration has taken effect.
    pub(super) fn on_configuration_changed(&mut self) {
        let index = self.configurations.index();
        let now = self.now;
        let id = self.config.id;
        let configuration = self.configurations.current();

        if let Role::Leader(leader) = &mut self.role {
            leader.set_followers(configuration.members().into_iter().filter(|member| *member != id), index, now);
            // A learner need not have responded. As a new voter it has an election timeout to do so, before the leader
            // steps down.
            let was_voter = |id| self.configurations.previous().is_none_or(|(_, previous)| previous.is_voter(id));
            for (id, progress) in leader.followers_mut() {
                if configuration.is_voter(id) && !was_voter(id) {
                    progress.last_active = now;
                }
            }
        }

        self.notify(Notice::MembershipChanged(configuration.clone().into()));
        self.replacement_report.request_check();
        self.abort_transfer_to_non_voter();
        // The responses so far may be a quorum of the new voters.
        self.confirm_reads();
    }

    /// Sends a follower the entries that it lacks, up to the limits for appends in flight, or the next snapshot chunk
    /// if the entries are compacted. An empty append is sent only if `allow_empty` is set. `shared` keeps the last
    /// request, so that the next follower can reuse it.
    pub(super) fn replicate(
        &mut self,
        follower: NodeId,
        mut allow_empty: bool,
        shared: &mut Option<PreparedAppend>,
    ) -> Result<(), Fault> {
        loop {
            match self.send_append(follower, allow_empty, shared)? {
                AppendOutcome::Done => return Ok(()),
                AppendOutcome::MoreEntries => allow_empty = false,
                AppendOutcome::Compacted => return self.send_snapshot_chunks(follower),
            }
        }
    }
}
