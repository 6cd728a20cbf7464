//! Keeps a server running while its disk is full (fault D6). A failed write would halt it.
//!
//! `growth.rs` refuses most commands earlier, so that deletes still fit. This file is the last line of defence.
//!
//! The replica refuses or drops everything that needs free space before a write can fail:
//!
//! * Every server refuses commands, and still answers queries.
//! * A leader drops forwarded commands. It tries to transfer leadership, but only once until it has
//!   had free space, so that servers with full disks do not pass leadership around forever.
//! * A follower drops new commands and snapshot chunks, which the leader sends again. It still accepts all other
//!   entries, so that a new leader can commit an entry of its term.
//! * Terms and votes are written to reserved space.
//! * A snapshot that no longer fits is deleted. The follower accepts it again only once there is more free space than
//!   the cancelled attempt had used, so that it does not repeat a failed transfer endlessly.

use super::Snapshots;
use crate::node::Node;
use crate::replica::decoding::needs_of_entry;
use crate::replica::effects::Effects;
use crate::replica::request::length_of;
use crate::traits::storage::Storage;
use crate::types::action::RoleName;
use crate::types::event::Event;
use crate::types::message::{Body, Message};
use crate::types::{Entry, Payload};

impl Snapshots {
    /// Returns whether the node may get this message. It's dropped if this server lacks the disk space or the permit
    /// for its data.
    pub(in crate::replica) fn admit(
        &mut self,
        node: &Node<impl Storage>,
        message: &Message,
        effects: &mut Effects,
    ) -> bool {
        let has_space = self.has_space_for(node, message);
        // Only a few groups of a host may work on snapshots at once. The leader repeats a dropped chunk.
        if has_space && !self.take_permit_for(node, &message.body) {
            return false;
        }

        match &message.body {
            // An append without entries does not show whether entries would fit.
            Body::AppendEntries(append) if append.entries.is_empty() => {}
            // This append fits, but follows a gap in the log. So it does not replace the dropped entries.
            Body::AppendEntries(append) if has_space && append.prev_log_index > node.log().last().index => {}
            _ if message.carries_data() => self.is_dropping_data = !has_space,
            _ => {}
        }
        if !has_space {
            mark!(FullDiskLoses);
            self.drop_for_space(node, message, effects);
        }
        has_space
    }

    /// Whether the last message with entries or a chunk was dropped for lack of space.
    pub(in crate::replica) const fn is_dropping_data(&self) -> bool {
        self.is_dropping_data
    }

    /// Whether this server can store the data of a message. Otherwise the caller drops the message, and its sender
    /// repeats it later.
    fn has_space_for(&self, node: &Node<impl Storage>, message: &Message) -> bool {
        match &message.body {
            // An append without entries needs no space. But after a response to such a probe, the leader would send the
            // dropped entries again and again. So it is dropped too, until they would fit.
            Body::AppendEntries(probe) if probe.entries.is_empty() => {
                let is_at_end = probe.prev_log_index == node.log().last().index;
                let invites_dropped_entries = self.is_dropping_data && is_at_end;
                !invites_dropped_entries || (node.has_free_space() && !self.is_saving_space(node))
            }
            Body::AppendEntries(append) => {
                let storage = node.storage();
                let is_new =
                    |entry: &Entry| entry.index >= storage.first_index() && storage.term(entry.index) != Ok(entry.term);
                let is_command = |entry: &Entry| matches!(entry.payload, Payload::Command(_));
                let may_grow =
                    |entry| needs_of_entry(self.check_command, entry, self.versions).is_ok_and(|it| it.may_grow);

                // Entries that the log already has, or that a snapshot covers, need no space.
                let mut new = append.entries.iter().filter(|entry| is_new(entry));
                if node.has_free_space() {
                    // A follower whose disk is nearly full keeps the rest for deletes and a snapshot (`growth.rs`).
                    !(self.is_saving_space(node) && new.any(may_grow))
                } else {
                    // Other entries are still accepted, so that a new leader can commit an entry of its term.
                    !new.any(is_command)
                }
            }
            Body::InstallSnapshot(chunk) => {
                // A snapshot that did not fit would fail at the same point again. So its first chunk needs as much
                // space as the cancelled attempt.
                let (cancelled, needed) = self.compaction.cancelled;
                let begins_again = chunk.offset == 0 && chunk.meta.last_included_index == cancelled;
                let bytes = length_of(chunk.data.len()).max(if begins_again { needed } else { 0 });
                node.storage().has_space_for_snapshot(bytes)
            }
            Body::Forward(_) => node.has_free_space(),
            _ => true,
        }
    }

    /// Cleans up after a message that was dropped for lack of space. If it is a chunk of a snapshot, the earlier chunks
    /// are useless and are deleted.
    fn drop_for_space(&mut self, node: &Node<impl Storage>, message: &Message, effects: &mut Effects) {
        let Body::InstallSnapshot(chunk) = &message.body else { return };
        if let Some((index, bytes)) = node.incoming_progress() {
            self.compaction.cancelled = (index, bytes.saturating_add(length_of(chunk.data.len())));
            effects.tell_node(Event::SnapshotOutOfSpace);
        }
    }

    /// If the disk is full, makes a leader try to pass on its leadership.
    pub(in crate::replica) fn check_free_space(&mut self, node: &Node<impl Storage>, effects: &mut Effects) {
        if node.has_free_space() {
            self.transferred_when_full = false;
            return;
        }

        // Each server tries only once. If all disks are full, the leadership would otherwise move forever.
        if !self.transferred_when_full && node.role() == RoleName::Leader {
            self.transferred_when_full = true;
            effects.tell_node(Event::ResignLeadership);
        }
    }
}
