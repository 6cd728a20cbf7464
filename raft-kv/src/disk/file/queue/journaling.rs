//! A group's side of the journal (`journal.rs`): chooses where each write goes, and makes the checkpoints.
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

use parking_lot::MutexGuard;
use tracing::warn;

use super::super::backlog::Backlog;
use super::super::journal::{Journal, LogFile, LogWrite, Marker, Member};
use super::{Owner, QueueState, QueuedOperation, WriteQueue, perform};
use crate::disk::DiskError;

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

/// Work that the journal wants from a member. Leaving includes a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::disk::file) enum Request {
    Checkpoint,
    Leave,
}

#[derive(Clone, Copy, Debug, Default)]
enum Membership {
    /// The group has no marker.
    #[default]
    Outside,
    /// The next job creates the marker.
    Joining,
    /// The group has a marker, or may have one if its queue has failed.
    Member(Member),
    /// The marker couldn't be written, so the group doesn't try again until it's reopened.
    Refused,
}

impl Journaling {
    /// Whether a writer has to join the journal, make a checkpoint, or leave it because the queue `is_closing`.
    pub(super) const fn needs_writer(&self, is_closing: bool) -> bool {
        match self.membership {
            Membership::Joining => true,
            Membership::Member(_) => is_closing || self.request.is_some(),
            Membership::Outside | Membership::Refused => false,
        }
    }

    /// Whether this operation needs a checkpoint first (rule 3).
    fn conflicts_with(&self, operation: &QueuedOperation) -> bool {
        let is_journaled = |name: &str| self.backlog.start_in(name).is_some();
        match operation {
            // Even for another file: the scrub would take a segment that continues an incomplete one for damage.
            QueuedOperation::Write { .. } => log_write(operation).is_some(),
            QueuedOperation::Rename { from, to } => is_journaled(from) || is_journaled(to),
            QueuedOperation::Create { name, .. } | QueuedOperation::Remove { name, .. } => is_journaled(name),
        }
    }

    /// The operations that write the backlog to the own files.
    fn checkpoint_operations(&self) -> Vec<QueuedOperation> {
        let writes = self.backlog.extents().iter().filter_map(|extent| {
            let (_, file) = *self.file_numbers.iter().find(|(file, _)| *file == extent.file)?;
            Some(QueuedOperation::Write {
                file,
                name: extent.file.name(),
                offset: extent.offset,
                bytes: extent.bytes.clone(),
            })
        });
        writes.collect()
    }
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

    /// Lets a writer do this soon. Writes continue to go to the journal until it begins.
    pub(in crate::disk::file) fn request(self: &Arc<Self>, request: Request) {
        let mut queue = self.queue.lock();
        // The journal repeats its requests, so this one may have crossed the checkpoint.
        if request == Request::Leave || !queue.journaling.backlog.is_empty() {
            queue.journaling.request = queue.journaling.request.max(Some(request));
        }
        self.schedule_writer(queue);
    }

    /// The marker that the directory must have. It's `None` while a writer may be creating or removing one.
    pub(in crate::disk::file) fn marker(&self) -> Option<Marker> {
        let queue = self.queue.lock();
        match queue.journaling.membership {
            Membership::Member(member) if !queue.is_writing && queue.failed.is_none() => Some(member.marker),
            _ => None,
        }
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

    /// The first part of a writer's job: does all that the journal requires before `operations` are performed.
    pub(super) fn update_journal(self: &Arc<Self>, operations: &[QueuedOperation]) -> Result<(), DiskError> {
        let Some(Owner { journal, .. }) = &self.owner else { return Ok(()) };
        let queue = self.queue.lock();
        let Journaling { membership, request, ref backlog, .. } = queue.journaling;
        let must_leave = queue.closing || request == Some(Request::Leave);
        let needs_checkpoint = !backlog.is_empty()
            && (request.is_some() || operations.iter().any(|operation| queue.journaling.conflicts_with(operation)));
        drop(queue);

        match membership {
            Membership::Outside | Membership::Refused => Ok(()),
            Membership::Joining if must_leave => {
                self.end_membership(Membership::Outside);
                Ok(())
            }
            Membership::Joining => self.join(journal),
            Membership::Member(member) if must_leave => self.leave(journal, member),
            Membership::Member(mut member) => {
                if needs_checkpoint {
                    self.write_backlog()?;
                    journal.record_checkpoint(&mut member);
                    self.queue.lock().journaling.membership = Membership::Member(member);
                }
                // Rule 2, and the end of rule 3. A job without operations needn't wait: the next one will, and the
                // journal keeps its own records in order.
                let is_in_order = operations.is_empty() || journal.wait_for(member, || !self.queue.lock().closing);
                if is_in_order { Ok(()) } else { self.leave(journal, member) }
            }
        }
    }

    /// Leaves the backlog of a closed queue to the journal, if a failure has kept it from removing its marker.
    pub(super) fn strand(&self, mut queue: MutexGuard<'_, QueueState>) {
        let Journaling { membership, backlog, .. } = take(&mut queue.journaling);
        let failure = queue.failed.clone();
        drop(queue);
        if let (Some(Owner { group, journal, .. }), Membership::Member(member), Some(error)) =
            (&self.owner, membership, failure)
        {
            self.span.in_scope(|| warn!("group {group} needs the journal until it's opened again: {error}"));
            self.resources.device.release(backlog.bytes() as u64);
            journal.strand(*group, member, Arc::unwrap_or_clone(backlog));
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

    /// Makes the group a member of the journal.
    fn join(self: &Arc<Self>, journal: &Arc<Journal>) -> Result<(), DiskError> {
        let Some(member) = journal.join(self) else {
            self.end_membership(Membership::Outside);
            return Ok(());
        };
        // The group works without the journal, so a failure doesn't matter until the marker may have its name.
        if let Err(error) = perform(&*self.file_system, &member.marker.write(), || false) {
            journal.leave(member);
            let may_pass = matches!(error, DiskError::Exhausted { .. });
            self.end_membership(if may_pass { Membership::Outside } else { Membership::Refused });
            return Ok(());
        }
        self.queue.lock().journaling.membership = Membership::Member(member);
        self.perform(&[Marker::rename()])
    }

    /// Completes the own files, and removes the marker. That cancels the member's records, so it needs no journal.
    fn leave(&self, journal: &Journal, member: Member) -> Result<(), DiskError> {
        self.write_backlog()?;
        self.perform(&[Marker::remove()])?;
        journal.leave(member);
        self.end_membership(Membership::Outside);
        Ok(())
    }

    /// Writes and syncs the backlog. Readers use it until then, and no write is added while a writer has the queue.
    fn write_backlog(&self) -> Result<(), DiskError> {
        let operations = self.queue.lock().journaling.checkpoint_operations();
        self.perform(&operations)?;

        let journaling = &mut self.queue.lock().journaling;
        self.resources.device.release(take(&mut journaling.backlog).bytes() as u64);
        journaling.file_numbers.clear();
        journaling.request.take_if(|request| *request == Request::Checkpoint);
        Ok(())
    }

    /// Records that the group has no marker, and that its own files have all writes that went to the journal.
    fn end_membership(&self, next: Membership) {
        let mut queue = self.queue.lock();
        queue.durable = queue.durable.max(queue.journaling.last_journaled);
        queue.journaling.membership = next;
        queue.journaling.request = None;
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
