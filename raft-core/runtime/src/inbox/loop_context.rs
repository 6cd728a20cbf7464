//! The interface between the event loop and its groups. Neither needs the types of the other.
//!
//! Each group is a future. In one *pass*, the event loop *polls* each group that has work. `Future::poll` has no room
//! for arguments or further results, so both sides exchange them through one `LoopContext`. The loop writes the ticks
//! before a poll, and the group leaves its wishes for the next one. All of this happens on one thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use raft_core::GroupId;
use raft_core::internals::Scheduler;

use crate::error::ServerError;
use crate::inbox::client_thread::OutgoingReplies;
use crate::threads::busy_warning::BusyWarning;
use crate::threads::memory::Memory;
use crate::transport::{HostTransport, Outbox, SharedTransport};

/// The parts of the event loop that a group uses during a poll.
pub(crate) struct LoopContext {
    pub(crate) transport: RefCell<SharedTransport>,
    /// Divides the permits and the budgets of the host among its groups.
    pub(crate) scheduler: RefCell<Scheduler>,
    /// The number of ticks since the start.
    pub(crate) ticks: Cell<u64>,
    /// The ticks that were missed just before the last one, because the process was paused or the loop was busy.
    pub(crate) skipped_ticks: Cell<u32>,
    /// A group sets this if it waits for more writes for its batch.
    pub(crate) needs_pause: Cell<bool>,
    /// A group sets this to the tick before which it needs no poll, unless it is woken.
    pub(crate) end_of_rest: Cell<u64>,
    /// A group sets this to the memory that its next poll will use most.
    pub(crate) run_memory: Cell<Memory>,
    /// Whether the current poll is the last one of its pass.
    pub(crate) is_last_poll: Cell<bool>,
    /// The successful replies of the recent polls, which the event loop passes on together.
    pub(crate) replies: RefCell<OutgoingReplies>,
    pub(crate) busy: RefCell<BusyWarning>,
}

/// Starts a group. The caller that opens it passes this to the event loop.
pub(crate) type StartGroup = Box<dyn FnOnce(Rc<LoopContext>) -> GroupFuture + Send>;

/// A running group. Its output is the reason for which the group has stopped.
pub(crate) type GroupFuture = Pin<Box<dyn Future<Output = ServerError>>>;

impl LoopContext {
    pub(crate) fn new(transport: Box<dyn HostTransport>) -> Self {
        Self {
            transport: SharedTransport::new(transport).into(),
            scheduler: RefCell::default(),
            ticks: 0.into(),
            skipped_ticks: 0.into(),
            needs_pause: false.into(),
            end_of_rest: 0.into(),
            run_memory: Cell::default(),
            is_last_poll: false.into(),
            replies: RefCell::default(),
            busy: BusyWarning::new().into(),
        }
    }

    /// Ends this poll, and waits for the next one. Returns the number of ticks between them.
    pub(crate) async fn next_poll(&self) -> u64 {
        let ticks = self.ticks.get();
        let mut has_waited = false;
        // This stores no waker: the event loop polls the group at its next tick, or after `Shared::request_poll`.
        poll_fn(|_| {
            if has_waited {
                return Poll::Ready(());
            }
            has_waited = true;
            Poll::Pending
        })
        .await;
        self.ticks.get() - ticks
    }

    /// Waits for at least `count` ticks.
    pub(crate) async fn wait_ticks(&self, count: u32) {
        for _ in 0..count {
            // A poll without a tick comes from a wake-up, and does not count.
            while self.next_poll().await == 0 {}
        }
    }

    /// Passes the messages of a group to the transport.
    pub(crate) fn send(&self, group: GroupId, outbox: &mut Outbox) {
        let mut transport = self.transport.borrow_mut();
        transport.send(group, outbox);
        // No other group will add messages in this pass. Flush now, so that the other servers work while this group
        // replies to its callers.
        if self.is_last_poll.get() {
            transport.flush();
        }
    }
}
