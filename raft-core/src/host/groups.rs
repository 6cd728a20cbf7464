//! The life cycle of the groups of a host. The host asks [`Groups`] before it opens or deletes a group, and for the
//! destination of each message.
//!
//! ```text
//!   unknown ──create, open──> open <──open, close──> closed ──delete──> deleted ──open──> open
//! ```
//!
//! The main danger is that a group is created twice. Servers with empty storages *greet* the other initial members, and
//! create the group if all are empty. If other members have the data, that begins a second *lineage*: an unrelated log
//! under the same group id (fault M12). Three rules prevent that:
//!
//! 1. Only a *create* gives a replica initial members. One that is merely opened waits to be added, and no message
//!    opens one.
//! 2. The host answers the greetings for a closed or deleted group ([`cannot_greet`]). Empty servers then create no
//!    group.
//! 3. A group that is or was stored cannot be created. Otherwise two former members could create it again. So a delete
//!    leaves a *mark*, unless the disk [was never used](is_unused): no cluster can have begun with such a disk, and the
//!    group may need other initial members.

use alloc::collections::BTreeMap;

use crate::host::stop_probe::answer_probe;
use crate::traits::storage::Storage;
use crate::types::message::Message;
use crate::types::message::recovery::Content;
use crate::types::{GroupId, LogIndex, NodeId, Term};

/// All groups that a host has or had. `G` is the caller's state of an open group.
#[derive(Debug)]
pub struct Groups<G> {
    /// The id of the host.
    id: NodeId,
    open: BTreeMap<GroupId, G>,
    /// Has an entry for each open, closed and deleted group.
    lifecycles: BTreeMap<GroupId, GroupLifecycle>,
    /// The [missing](Self::missing) groups, each with the election timeouts since the last message of its leader.
    missing: BTreeMap<GroupId, u32>,
}

/// The facts that decide whether a group may be created, opened or deleted.
#[derive(Clone, Copy, Debug, Default)]
struct GroupLifecycle {
    /// The host has found files of the group at its start, or has closed the group since.
    is_stored: bool,
    /// Its replica has left the members since it was last opened.
    is_removed: bool,
    /// A delete has begun, and is not durable yet. The group cannot be opened, because its data may be partly gone.
    is_deleting: bool,
    /// A delete of the group has left a mark. This stays set if it is opened again, so that it is never created again.
    was_deleted: bool,
}

/// How a host begins to run a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// This server is an initial member of a new group.
    Create,
    /// The group continues from its files. Without any, it waits to be added.
    Open,
    /// The group gets its files from a backup. It may have been deleted before.
    Restore,
}

/// The destination of a received message.
#[derive(Debug, PartialEq, Eq)]
pub enum Route<'a, G> {
    /// Pass the message to this group.
    Deliver(&'a mut G),
    /// Send this response, with the same group id.
    Respond(Message),
    /// Drop the message.
    Drop,
}

/// The reason why a group cannot be created, opened or deleted. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum GroupError {
    #[error("group {group} is already open: `get` its handle, or shut it down first")]
    AlreadyOpen { group: GroupId },
    #[error("group {group} is not open on this server: `open` it first")]
    NotOpen { group: GroupId },
    #[error("this server already stores group {group}: `open` continues it")]
    Exists { group: GroupId },
    #[error("group {group} was deleted on this server: `open` it to join it again, or use another id for a new group")]
    Deleted { group: GroupId },
    #[error("group {group} is being deleted: complete that first")]
    Deleting { group: GroupId },
    #[error("this server has no group {group}")]
    NotFound { group: GroupId },
    #[error(
        "this server may still be a member of group {group}: remove the server from the open group and wait until \
         the group stops here, or force the delete"
    )]
    StillMember { group: GroupId },
}

impl<G> Groups<G> {
    /// Begins with the groups that host `id` finds at its start, none of which is open. A group that has joined again
    /// after a delete is in both lists.
    pub fn new(
        id: NodeId,
        stored: impl IntoIterator<Item = GroupId>,
        deleted: impl IntoIterator<Item = GroupId>,
    ) -> Self {
        let mut lifecycles = BTreeMap::<GroupId, GroupLifecycle>::new();
        for group in stored {
            lifecycles.entry(group).or_default().is_stored = true;
        }
        for group in deleted {
            lifecycles.entry(group).or_default().was_deleted = true;
        }
        Self { id, open: BTreeMap::new(), lifecycles, missing: BTreeMap::new() }
    }

    /// Returns the destination of a message that has arrived for `group`.
    pub fn route(&mut self, group: GroupId, message: &Message) -> Route<'_, G> {
        if let Some(open) = self.open.get_mut(&group) {
            return Route::Deliver(open);
        }

        // The group may have data, here or on other servers, so an empty sender must not create it (rule 2).
        let has_existed =
            self.lifecycles.get(&group).is_some_and(|lifecycle| lifecycle.is_stored || lifecycle.was_deleted);
        if has_existed && let Some(response) = cannot_greet(message) {
            return Route::Respond(response);
        }

        // Only a leader is sure to have the current members. Greetings prove nothing, because they go to every listed
        // server.
        let names_own_disk =
            message.to == self.id && message.body.is_from_leader() && message.to_incarnation.is_known();
        let has_room = self.missing.len() < MISSING_MAX || self.missing.contains_key(&group);
        if names_own_disk && !has_existed && has_room {
            self.missing.insert(group, 0);
        }

        // A host that restores the group waits until this one confirms that it does not run it.
        answer_probe(message, false).map_or(Route::Drop, Route::Respond)
    }

    /// Opens a group. Call it before the first access to its files.
    ///
    /// # Errors
    /// The group is open or is being deleted. Or it is stored or was deleted, and the mode does not allow that.
    pub fn open(&mut self, group: GroupId, mode: OpenMode, state: G) -> Result<(), GroupError> {
        let lifecycle = self.lifecycles.get(&group).copied().unwrap_or_default();
        if lifecycle.is_deleting {
            return Err(GroupError::Deleting { group });
        } else if self.open.contains_key(&group) {
            // A second replica would write to the same files as the running one.
            return Err(GroupError::AlreadyOpen { group });
        } else if mode != OpenMode::Open && lifecycle.is_stored {
            // A create or a restore begins a new lineage, and must not replace the stored one.
            return Err(GroupError::Exists { group });
        } else if mode == OpenMode::Create && lifecycle.was_deleted {
            // The group may continue on other servers (rule 3).
            return Err(GroupError::Deleted { group });
        }

        // The server may be added to the group again, so an earlier removal no longer allows a delete.
        self.lifecycles.entry(group).or_default().is_removed = false;
        self.missing.remove(&group);
        self.open.insert(group, state);
        Ok(())
    }

    /// Undoes an [`open`](Self::open) that has created no files.
    pub fn cancel_open(&mut self, group: GroupId) -> Option<G> {
        self.open.remove(&group)
    }

    /// Closes a group, which keeps its files.
    pub fn close(&mut self, group: GroupId) -> Option<G> {
        let state = self.open.remove(&group)?;
        self.lifecycles.entry(group).or_default().is_stored = true;
        Some(state)
    }

    /// Records that the replica of a group [may be deleted](crate::internals::LoopStatus::may_be_deleted).
    pub fn record_removal(&mut self, group: GroupId) {
        self.lifecycles.entry(group).and_modify(|lifecycle| lifecycle.is_removed = true);
    }

    /// Whether a [removal](Self::record_removal) is recorded.
    #[must_use]
    pub fn is_removed(&self, group: GroupId) -> bool {
        self.lifecycles.get(&group).is_some_and(|lifecycle| lifecycle.is_removed)
    }

    /// Begins or repeats a delete. The caller then closes the group, asks whether it [needs a mark](Self::decide_mark),
    /// deletes its data, and calls [`finish_delete`](Self::finish_delete).
    ///
    /// # Errors
    /// The host does not have the group, or no [removal](Self::record_removal) is recorded and the delete is not
    /// forced.
    pub fn begin_delete(&mut self, group: GroupId, is_forced: bool) -> Result<(), GroupError> {
        let is_open = self.open.contains_key(&group);
        let lifecycle = match self.lifecycles.get_mut(&group) {
            Some(lifecycle) if lifecycle.is_stored || is_open => lifecycle,
            _ => return Err(GroupError::NotFound { group }),
        };

        // The delete of a member is a lost disk for its group. A repeated delete has already passed this check.
        let may_delete = lifecycle.is_removed || lifecycle.is_deleting || is_forced;
        if !may_delete {
            return Err(GroupError::StillMember { group });
        }
        lifecycle.is_deleting = true;
        Ok(())
    }

    /// Returns whether the delete of a closed group must leave a mark. `is_disk_unused` is the result of [`is_unused`].
    /// The decision for a mark is final, because a repeated delete may find the data gone.
    pub fn decide_mark(&mut self, group: GroupId, is_disk_unused: bool) -> bool {
        let lifecycle = self.lifecycles.entry(group).or_default();
        lifecycle.was_deleted |= !is_disk_unused;
        lifecycle.was_deleted
    }

    /// Records that a delete is durable, and whether the storage has a mark for it.
    pub fn finish_delete(&mut self, group: GroupId, has_mark: bool) {
        self.lifecycles.insert(group, GroupLifecycle { was_deleted: has_mark, ..GroupLifecycle::default() });
    }

    /// The groups whose leaders count this host as a member, although it has neither stored nor deleted them. It has
    /// probably lost its disk.
    pub fn missing(&self) -> impl Iterator<Item = GroupId> {
        self.missing.keys().copied()
    }

    /// Forgets the missing groups whose leaders no longer send messages. Call it once per election timeout.
    pub fn expire_missing(&mut self) {
        self.missing.retain(|_, timeouts| {
            *timeouts += 1;
            *timeouts < MISSING_TIMEOUTS
        });
    }

    /// Whether a delete of the group has left a mark on this host.
    #[must_use]
    pub fn was_deleted(&self, group: GroupId) -> bool {
        self.lifecycles.get(&group).is_some_and(|lifecycle| lifecycle.was_deleted)
    }

    /// The state of an open group.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<&G> {
        self.open.get(&group)
    }

    /// The state of an open group.
    pub fn get_mut(&mut self, group: GroupId) -> Option<&mut G> {
        self.open.get_mut(&group)
    }

    /// The open groups, in the order of their ids.
    pub fn iter_mut(&mut self) -> impl ExactSizeIterator<Item = (GroupId, &mut G)> {
        self.open.iter_mut().map(|(group, state)| (*group, state))
    }

    /// The open and the closed groups, in the order of their ids.
    pub fn stored(&self) -> impl Iterator<Item = GroupId> {
        let stored =
            self.lifecycles.iter().filter(|(group, lifecycle)| lifecycle.is_stored || self.open.contains_key(group));
        stored.map(|(group, _)| *group)
    }
}

/// Returns the response for a group that may have data but has no running replica. It keeps an empty sender from
/// creating the group. Only a [greeting](crate::internals::Greeting) gets one.
#[must_use]
pub fn cannot_greet(message: &Message) -> Option<Message> {
    if !message.body.asks_for_greeting() {
        return None;
    }
    // The host has neither a term nor the id of a running recovery, so both are 0.
    Some(Message::new(message.to, message.from, Term(0), Content::GroupClosed.into_body(0)))
}

/// Whether this storage has no promise, no lineage and no entry, so that no cluster can depend on it. A storage that
/// can't be read counts as used.
#[must_use]
pub fn is_unused(storage: &impl Storage) -> bool {
    // A promise is stored in place of the lineage.
    let is_blank = storage.hard_state().is_ok_and(|state| state.current_term == Term(0) && !state.lineage.is_known());
    is_blank && storage.last_index() == LogIndex(0)
}

/// The limit of missing groups, so that messages with ever new ids can't fill the memory. Once the application has
/// opened these, the next ones appear.
const MISSING_MAX: usize = 4096;

/// A group stays missing for up to this number of election timeouts after a message, which bridges an election.
const MISSING_TIMEOUTS: u32 = 5;
