//! A group's side of the journal (`journal.rs`): chooses where each write goes.
//!
//! `journaling/membership.rs` has the work of the writers: joining, the checkpoints, and leaving.
//!
//! A write to a segment or to the seal goes to the journal if the group is a member and writes little. A writer performs
//! all other operations on the group's own files. Three rules keep the two paths in order:
//!
//! 1. A write goes to the journal only when all earlier operations on the own files are durable.
//! 2. An operation on the own files begins only when all earlier writes in the journal are durable.
//! 3. Before a writer writes to a segment or the seal, or renames or removes a file with journaled writes, it makes a
//!    *checkpoint*: it writes and syncs the backlog, and then waits for a record that cancels it in the journal. So a
//!    replay never overwrites newer bytes, and the names in the journal always refer to the same files.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::super::backlog::Backlog;
use super::super::journal::{LogFile, LogWrite};
use super::{Owner, QueueState, QueuedOperation, WriteQueue};

mod membership;

use membership::Membership;
pub(in crate::disk::file) use membership::Request;

/// The part of a queue's state that concerns the journal.
#[derive(Debug, Default)]
pub(super) struct Journaling {
    membership: Membership,
    /// The writes that the own files lack. A reader or a checkpoint shares it, instead of keeping the queue locked.
    backlog: Arc<Backlog>,
    /// The number that the directory has for each file in the backlog.
    file_numbers: Vec<(LogFile, u64)>,
    /// The work that the journal has asked for.
    request: Option<Request>,
    /// The ticket of the last write that went to the journal.
    last_journaled: u64,
    /// The bytes that were appended to segments since the journal last completed a write of this group.
    appended_bytes: usize,
    /// All waiting operations after this ticket are writes to a segment or the seal.
    pub(super) last_unjournaled: u64,
}

impl QueueState {
    /// Whether the group is a member that writes little.
    pub(super) const fn prefers_journal(&self) -> bool {
        matches!(self.journaling.membership, Membership::Member(_)) && self.writes_little()
    }

    /// Takes the operations for a writer, and returns them with their last ticket. Writes at the end of the queue stay
    /// there if they can go to the journal afterwards.
    pub(super) fn take_operations(&mut self) -> (Vec<QueuedOperation>, u64) {
        // A checkpoint alone completes no ticket: until its record is durable, a replay may overwrite its newest bytes.
        let is_joining = matches!(self.journaling.membership, Membership::Joining) && self.failed.is_none();
        if is_joining || self.waiting.is_empty() {
            return (Vec::new(), self.durable);
        }
        if self.prefers_journal()
            && let Some(last) = self.waiting.iter().rposition(|operation| log_write(operation).is_none())
        {
            return (self.waiting.drain(..=last).collect(), self.journaling.last_unjournaled);
        }
        (take(&mut self.waiting), self.submitted)
    }

    const fn writes_little(&self) -> bool {
        self.group_commit_bytes < JOURNALED_GROUP_COMMIT_BYTES_MAX
    }
}

impl WriteQueue {
    /// The writes that the own files lack, if there are any.
    pub(in crate::disk::file) fn backlog(&self) -> Option<Arc<Backlog>> {
        let backlog = &self.queue.lock().journaling.backlog;
        if backlog.is_empty() { None } else { Some(Arc::clone(backlog)) }
    }

    /// The name under which the backlog has the file with this number. The disk may already list it under a new one.
    pub(in crate::disk::file) fn backlog_of(&self, number: u64) -> Option<(String, Arc<Backlog>)> {
        let journaling = &self.queue.lock().journaling;
        let (file, _) = journaling.file_numbers.iter().find(|(_, other)| *other == number)?;
        Some((file.name(), Arc::clone(&journaling.backlog)))
    }

    /// Reports that the journal has made `ticket` durable, with a write and sync that took `duration`.
    pub(in crate::disk::file) fn complete_journaled(&self, ticket: u64, duration: Duration) {
        let mut queue = self.queue.lock();
        queue.durable = queue.durable.max(ticket);
        let appended_bytes = take(&mut queue.journaling.appended_bytes);
        queue.record_group_commit(appended_bytes, duration);
        drop(queue);
        self.wake_owner();
    }

    /// Passes the write with the newest ticket to the journal, if it may go there. Returns whether it has.
    pub(super) fn journal_submitted(
        self: &Arc<Self>,
        queue: &mut QueueState,
        number: u64,
        name: &str,
        offset: u64,
        bytes: &[u8],
    ) -> bool {
        let ticket = queue.submitted;
        let Some(file) = LogFile::named(name) else {
            queue.journaling.last_unjournaled = ticket;
            return false;
        };
        // Rule 1.
        let is_next = queue.waiting.is_empty() && !queue.is_writing;
        is_next && self.journal_write(queue, number, LogWrite { file, offset, bytes }, ticket)
    }

    /// Continues after a job: passes the waiting writes to the journal, or decides to join it if the job `has_appended`
    /// to the log. Under steady load, some write is always waiting, so a group would otherwise never return there.
    pub(super) fn resume_journaling(self: &Arc<Self>, queue: &mut QueueState, has_appended: bool) {
        let Some(Owner { journal, .. }) = &self.owner else { return };
        if queue.failed.is_some() || queue.closing {
            return;
        }
        // The marker gets a job of its own, so it delays neither the write that has just completed, nor the waiting
        // writes of other groups.
        let is_outside = matches!(queue.journaling.membership, Membership::Outside);
        if is_outside && has_appended && queue.writes_little() && journal.is_open_to_members() {
            queue.journaling.membership = Membership::Joining;
        }
        if !queue.prefers_journal() || queue.waiting.iter().any(|operation| log_write(operation).is_none()) {
            return;
        }

        let mut waiting = take(&mut queue.waiting).into_iter();
        while let Some(operation) = waiting.next() {
            // Joined writes have lost their tickets, so only the last one completes any.
            let ticket = if waiting.len() == 0 { queue.submitted } else { queue.durable };
            let is_journaled =
                log_write(&operation).is_some_and(|(number, write)| self.journal_write(queue, number, write, ticket));
            if !is_journaled {
                queue.waiting = [operation].into_iter().chain(waiting).collect();
                return;
            }
        }
    }

    /// Adds a write to the journal and to the backlog, unless one of them refuses it. The backlog takes over the write's
    /// claim of free space.
    fn journal_write(self: &Arc<Self>, queue: &mut QueueState, number: u64, write: LogWrite<'_>, ticket: u64) -> bool {
        let writes_little = queue.writes_little();
        let Journaling { membership, backlog, file_numbers, appended_bytes, last_journaled, .. } =
            &mut queue.journaling;
        let (Some(Owner { journal, .. }), Membership::Member(member)) = (&self.owner, membership) else { return false };
        let fits = backlog.bytes() + write.bytes.len() <= journal.limits.backlog_bytes;
        if !writes_little || !fits || !journal.append(member, write, self, ticket) {
            return false;
        }

        *last_journaled = ticket.max(*last_journaled);
        let replaced = Arc::make_mut(backlog).add(write.file, write.offset, write.bytes);
        self.resources.device.release(replaced as u64);
        if !file_numbers.contains(&(write.file, number)) {
            file_numbers.push((write.file, number));
        }
        if !write.file.is_seal() {
            *appended_bytes += write.bytes.len();
        }
        true
    }
}

/// Returns a write to a segment or the seal in the form of the journal, with the number of its file.
fn log_write(operation: &QueuedOperation) -> Option<(u64, LogWrite<'_>)> {
    let QueuedOperation::Write { file, name, offset, bytes } = operation else { return None };
    Some((*file, LogWrite { file: LogFile::named(name)?, offset: *offset, bytes }))
}

/// The average size of a group commit from which on a group writes to its own files. Writing this much twice costs a
/// cloud disk about as much as a sync: it allows 3,000 syncs or 125 MB per second.
const JOURNALED_GROUP_COMMIT_BYTES_MAX: usize = 32 << 10;
