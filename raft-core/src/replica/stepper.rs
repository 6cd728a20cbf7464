//! Steps the node, and carries out its writes.
//!
//! It owns the numbers of the writes that have begun and that are durable, and the timer of the seal. Each storage
//! error becomes `WriteFailed`, which halts the node. The remaining messages of that step are still safe to send,
//! because the node releases a message only after its write is durable.

use alloc::vec::Vec;

use super::effects::Effects;
use crate::node::Node;
use crate::traits::storage::Storage;
use crate::types::WriteId;
use crate::types::action::{Action, RoleName, Write};
use crate::types::event::Event;
use seal_timer::SealTimer;

mod seal_timer;

/// The state between a node and its storage.
#[derive(Debug)]
pub(super) struct Stepper<S> {
    /// The buffer for the actions of one step. It is empty between steps, and only kept to save allocations.
    actions: Vec<Action>,
    observer: Option<StepObserver<S>>,
    /// The last write that has begun. Equal to `durable` when the disk is idle.
    begun: WriteId,
    /// The last write that the storage has reported as durable.
    durable: WriteId,
    seal: SealTimer,
    /// Whether the next poll has to start an election, because this server is the only voter after a start.
    is_campaign_due: bool,
    /// Whether this server was the leader after the last change of its role or its leader.
    was_leader: bool,
}

/// The functions of [`Replica::with_step_observer`](crate::Replica::with_step_observer).
#[derive(Debug)]
pub(super) struct StepObserver<S> {
    pub(super) before: fn(&mut S, &Event),
    pub(super) after: fn(&mut S, &[Action]),
}

impl<S: Storage> Stepper<S> {
    pub(super) fn new(node: &Node<S>) -> Self {
        Self {
            actions: Vec::new(),
            observer: None,
            begun: WriteId(0),
            durable: WriteId(0),
            seal: SealTimer::default(),
            is_campaign_due: node.is_only_voter(),
            was_leader: false,
        }
    }

    pub(super) const fn observe(&mut self, observer: StepObserver<S>) {
        self.observer = Some(observer);
    }

    /// Passes an event to the node, and returns its actions. Hand the emptied buffer to [`reuse`](Self::reuse).
    #[inline]
    pub(super) fn step(&mut self, node: &mut Node<S>, event: Event) -> Vec<Action> {
        let mut actions = core::mem::take(&mut self.actions);
        if let Some(observer) = &self.observer {
            (observer.before)(node.storage_mut(), &event);
        }
        node.step_into(event, &mut actions);
        if let Some(observer) = &self.observer {
            (observer.after)(node.storage_mut(), &actions);
        }
        actions
    }

    pub(super) fn reuse(&mut self, buffer: Vec<Action>) {
        self.actions = buffer;
    }

    /// Returns `true` once, if this server needn't wait for its first election.
    pub(super) const fn take_campaign(&mut self) -> bool {
        core::mem::replace(&mut self.is_campaign_due, false)
    }

    /// Records the role after a change of the role or the leader. Returns whether this server has led until then.
    pub(super) fn record_role(&mut self, role: RoleName) -> bool {
        core::mem::replace(&mut self.was_leader, role == RoleName::Leader)
    }

    pub(super) fn begin_write(&mut self, storage: &mut S, write: Write, effects: &mut Effects) {
        self.begun = write.id;
        if let Err(error) = storage.write(write) {
            effects.halt_node(Event::WriteFailed(error));
        }
    }

    /// Returns the event for the node if further writes have become durable, or the storage has failed.
    pub(super) fn poll_storage(&mut self, storage: &mut S) -> Option<Event> {
        match storage.persisted() {
            Ok(durable) if durable > self.durable => {
                self.durable = durable;
                Some(Event::Persisted(durable))
            }
            Ok(_) => None,
            Err(error) => Some(Event::WriteFailed(error)),
        }
    }

    pub(super) const fn begun(&self) -> WriteId {
        self.begun
    }

    pub(super) const fn durable(&self) -> WriteId {
        self.durable
    }

    pub(super) fn is_writing(&self) -> bool {
        self.durable != self.begun
    }

    /// Seals the log if that is due. It waits for a while if the disk `is_busy`.
    pub(super) fn tick_seal(&mut self, node: &mut Node<S>, is_busy: bool) {
        let is_due = self.seal.tick((self.durable, node.commit_index()), is_busy);
        if is_due && !node.is_halted() {
            seal(node);
        }
    }
}

/// *Seals* the log: records in the storage where its durable part ends, so that damage there is not taken for an
/// interrupted write.
pub(super) fn seal(node: &mut Node<impl Storage>) {
    let commit_index = node.commit_index();
    node.storage_mut().seal(commit_index);
}
