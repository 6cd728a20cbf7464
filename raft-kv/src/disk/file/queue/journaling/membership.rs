//! A group's membership in the journal: a writer thread joins it, makes the checkpoints, and leaves it.
//!
//! The numbered rules are those of `journaling.rs`.

use std::mem::take;
use std::sync::Arc;

use parking_lot::MutexGuard;
use tracing::warn;

use super::super::{Owner, QueueState, QueuedOperation, WriteQueue, perform};
use super::{Journaling, log_write};
use crate::disk::DiskError;
use crate::disk::file::journal::{Journal, Marker, Member};

/// Work that the journal wants from a member. Leaving includes a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::disk::file) enum Request {
    Checkpoint,
    Leave,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Membership {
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
    pub(in crate::disk::file::queue) const fn needs_writer(&self, is_closing: bool) -> bool {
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

impl WriteQueue {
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

    /// The first part of a writer's job: does all that the journal requires before `operations` are performed.
    pub(in crate::disk::file::queue) fn update_journal(
        self: &Arc<Self>,
        operations: &[QueuedOperation],
    ) -> Result<(), DiskError> {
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
    pub(in crate::disk::file::queue) fn strand(&self, mut queue: MutexGuard<'_, QueueState>) {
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
