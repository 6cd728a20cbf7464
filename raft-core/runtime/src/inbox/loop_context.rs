//! The interface between the event loop and its groups. Neither needs the types of the other.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::mem::replace;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use raft_core::GroupId;
use raft_core::host::Scheduler;

use crate::error::ServerError;
use crate::threads::busy_warning::BusyWarning;
use crate::transport::{HostTransport, Outbox, SharedTransport};

/// The parts of the event loop that a group uses during a poll.
pub(crate) struct LoopContext {
    pub(crate) transport: RefCell<SharedTransport>,
    pub(crate) scheduler: RefCell<Scheduler>,
    /// The number of ticks since the start.
    pub(crate) ticks: Cell<u64>,
    /// The ticks that were missed just before the last one.
    pub(crate) skipped_ticks: Cell<u32>,
    /// A group sets this if it waits for more writes for its batch (`policy/open_batch.rs`).
    pub(crate) needs_pause: Cell<bool>,
    /// A group sets this if it needs no poll before that tick, unless it is woken.
    pub(crate) end_of_rest: Cell<Option<u64>>,
    pub(crate) is_last_poll: Cell<bool>,
    pub(crate) busy: RefCell<BusyWarning>,
}

/// Starts a group. The caller that opens it passes this to the event loop.
pub(crate) type StartGroup = Box<dyn FnOnce(Rc<LoopContext>) -> GroupFuture + Send>;

/// Returns the reason for which the group has stopped.
pub(crate) type GroupFuture = Pin<Box<dyn Future<Output = ServerError>>>;

impl LoopContext {
    pub(crate) fn new(transport: Box<dyn HostTransport>) -> Self {
        Self {
            transport: SharedTransport::new(transport).into(),
            scheduler: RefCell::default(),
            ticks: 0.into(),
            skipped_ticks: 0.into(),
            needs_pause: false.into(),
            end_of_rest: None.into(),
            is_last_poll: false.into(),
            busy: BusyWarning::new().into(),
        }
    }

    /// Ends this poll, and waits for the next one. Returns the number of ticks between them.
    pub(crate) async fn next_poll(&self) -> u64 {
        let ticks = self.ticks.get();
        let mut has_waited = false;
        poll_fn(|_| if replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        self.ticks.get() - ticks
    }

    pub(crate) async fn wait_ticks(&self, count: u32) {
        for _ in 0..count {
            while self.next_poll().await == 0 {}
        }
    }

    /// Blocks the event loop while it has no heartbeats to send.
    pub(crate) fn block<R>(&self, work: impl FnOnce() -> R) -> R {
        let result = work();
        self.busy.replace(BusyWarning::new());
        result
    }

    /// The last group of a pass flushes at once, so that the other servers work while it replies to its callers.
    pub(crate) fn send(&self, group: GroupId, outbox: &mut Outbox) {
        let mut transport = self.transport.borrow_mut();
        transport.send(group, outbox);
        if self.is_last_poll.get() {
            transport.flush();
        }
    }
}
