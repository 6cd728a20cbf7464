//! The event loop of a host: one thread that runs the Raft protocol of all its groups, with one timer.
//!
//! ```text
//!   wait for a tick or a wake-up ──> poll each group that has work ──> flush the transport ──> let it read its sockets
//! ```
//!
//! One such cycle is a *pass*. A *tick* is the protocol's unit of time. At a tick, all groups have work, so their
//! heartbeats share one write per peer. A group that is idle, or whose host is busy, rests (`Scheduler::rest`): it gets
//! several ticks with one poll. That saves loading its memory into the cache, which is most of its cost.
//!
//! A group is a future (`group/supervisor.rs`), which the loop *polls*. One poll handles the inputs that wait at that
//! moment, as far as the group's shares of the budgets allow. The loop sends the heartbeats, so a group hands all work
//! that may block to a pool. `event_loop/thread.rs` starts the loop.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::swap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use raft_core::GroupId;
use raft_core::internals::PAUSE;
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{Span, info_span, warn};

use crate::error::ServerError;
use crate::inbox::Shared;
use crate::inbox::host::{HostKind, HostShared, Work};
use crate::inbox::host_status::HostStatus;
use crate::inbox::loop_context::{GroupFuture, LoopContext};
use crate::threads::memory::Memory;
use crate::transport::HostTransport;

pub(crate) mod thread;

struct EventLoop {
    host: Arc<HostShared>,
    groups: BTreeMap<GroupId, OpenGroup>,
    context: Rc<LoopContext>,
    /// Empty between passes. It is swapped with that of the host, to reuse its memory.
    work: Work,
    /// The summary of the groups that was last logged.
    reported: HostStatus,
    last_tick: Instant,
}

/// A group that the loop polls.
struct OpenGroup {
    shared: Arc<Shared>,
    future: GroupFuture,
    /// Requests another poll of this group.
    waker: Waker,
    /// Names the group in its log lines.
    span: Span,
    /// The group needs each tick from this one on.
    end_of_rest: u64,
    /// The memory of its replica, as of the last poll.
    run_memory: Memory,
}

impl EventLoop {
    fn new(host: Arc<HostShared>, transport: Box<dyn HostTransport>) -> Self {
        let context = Rc::new(LoopContext::new(transport));
        let reported = HostStatus::default();
        let last_tick = host.options.executor.now();
        Self { host, groups: BTreeMap::new(), context, work: Work::default(), reported, last_tick }
    }

    /// Runs passes until the host stops, and returns the reason.
    async fn run(mut self) -> ServerError {
        let mut ticks = interval(self.host.options.tick());
        // Ticks that are missed while the process is paused are skipped. A burst of them would start an election before
        // the waiting heartbeats are read (fault P1). A late tick does not delay the next ones: the timers of Windows
        // advance by 15.6 ms, which would stretch each tick of 20 ms to 31 ms.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // Otherwise the first tick would come at once.
        ticks.reset();

        let mut is_tick = false;
        loop {
            self.take_work();
            if is_tick {
                self.tick();
            }
            if let Some(reason) = self.poll_ready_groups() {
                return reason;
            }
            if self.is_shutdown_complete() {
                return ServerError::ShutDown;
            }

            // The timer comes first, so that constant wake-ups cannot delay a tick.
            is_tick = yield_until(async {
                tokio::select! {
                    biased;
                    _ = ticks.tick() => true,
                    () = self.host.woken.notified() => false,
                }
            })
            .await;
        }
    }

    /// Whether the host was asked to stop, and nothing uses its storage any more. A task such as a delete may still do
    /// so after all groups have closed.
    fn is_shutdown_complete(&self) -> bool {
        self.host.is_stopping() && self.host.groups().iter_mut().len() == 0 && self.host.pools.storage.is_idle()
    }

    /// Takes the work that other threads have left: starts the new groups, and sends the responses for groups without a
    /// replica. The woken groups remain in `work.ready`.
    fn take_work(&mut self) {
        swap(&mut self.work, &mut self.host.work.lock());
        for (shared, start) in self.work.opened.drain(..) {
            let id = shared.options.group;
            let span = match self.host.kind {
                HostKind::OneGroup => Span::none(),
                HostKind::ManyGroups => info_span!("group", message = %id),
            };
            let future = start(self.context.clone());
            let waker = shared.waker();
            self.groups
                .insert(id, OpenGroup { shared, future, waker, span, end_of_rest: 0, run_memory: Memory::default() });
            self.work.ready.push(id);
        }
        for (group, response) in self.work.responses.drain(..) {
            let address = self.host.options.listed_address(response.to);
            self.context.transport.borrow_mut().respond(group, response, address);
        }
        for ping in self.work.pings.drain(..) {
            // Fails if the caller has given up.
            let _ = ping.send(());
        }
    }

    /// Counts a tick, marks the groups that need it as ready, and does the periodic work of the host.
    fn tick(&mut self) {
        let HostShared { options, pools, kind, .. } = &*self.host;
        self.context.ticks.update(|ticks| ticks + 1);
        self.context.scheduler.borrow_mut().tick(self.groups.len());

        // More than one tick has elapsed if the process was paused, or the loop was busy.
        let now = options.executor.now();
        let elapsed_ticks = (now - self.last_tick).div_duration_f32(options.tick()) as u32;
        self.last_tick = now;
        self.context.skipped_ticks.set(elapsed_ticks.saturating_sub(1));

        // Virtual time has no threads that could be busy or slow.
        if !options.executor.is_virtual() {
            self.context.busy.borrow_mut().tick(options);
            pools.tick(now, self.groups.len());
        }

        // Skipped ticks end all rests, because heartbeats are then due at once.
        let ticks = self.context.ticks.get();
        let due = self.groups.iter().filter(|(_, group)| group.end_of_rest <= ticks || elapsed_ticks > 1);
        self.work.ready.extend(due.map(|(id, _)| id));
        // A group that was also woken needs only one poll.
        self.work.ready.sort_unstable();
        self.work.ready.dedup();

        let is_time_for = |period: Duration| ticks.is_multiple_of(options.ticks(period).into());
        if is_time_for(RESPONSE_PEERS_MAX_AGE) {
            self.context.transport.borrow_mut().keep_peers_of(|group| self.groups.contains_key(&group));
        }
        if is_time_for(options.election_timeout) {
            self.host.groups().expire_missing();
        }
        if *kind == HostKind::ManyGroups && is_time_for(REPORT_INTERVAL) {
            let status = self.host.status();
            if status != self.reported {
                status.report(&self.reported);
                self.reported = status;
            }
        }
    }

    /// Polls each ready group, closes those that have stopped, and flushes the transport. Returns a reason if the host
    /// stops together with its only group.
    fn poll_ready_groups(&mut self) -> Option<ServerError> {
        let mut needs_pause = !self.work.ready.is_empty();
        let mut ready = self.work.ready.drain(..);
        while let Some(id) = ready.next() {
            self.context.is_last_poll.set(ready.len() == 0);
            if let Some(next) = ready.as_slice().first().and_then(|next| self.groups.get(next)) {
                next.prefetch();
            }
            // A wake-up may arrive after its group has closed.
            let polled = self.groups.get_mut(&id).map(|group| group.poll(&self.context));
            // Waking a thread costs more than a poll, so several groups share that.
            if ready.len().is_multiple_of(POLLS_PER_WAKE) {
                self.host.pools.wake_for_tasks();
                self.context.replies.borrow_mut().send(&self.host);
            }
            if let Some(Poll::Ready(reason)) = polled {
                match reason {
                    // `HostShared::close` publishes the end of this group, once the transport is closed too.
                    _ if self.host.kind == HostKind::OneGroup => return Some(reason),
                    // A planned end needs no warning.
                    ServerError::ShutDown | ServerError::Removed => {}
                    _ => warn!("group {id} has stopped: {reason}"),
                }
                self.groups.remove(&id);
                self.context.transport.borrow_mut().set_peers(id, BTreeMap::new());
                self.host.close_group(id, reason);
            }
            // The loop pauses only if all polled groups wait for more writes. It would delay any other group.
            needs_pause &= self.context.needs_pause.take();
        }

        self.context.transport.borrow_mut().flush();
        // Gives callers a moment to add their writes to the open batches. Linux adds up to 50 µs.
        if needs_pause {
            std::thread::sleep(PAUSE);
        }
        None
    }
}

impl OpenGroup {
    /// Polls the future of the group once, and notes how long it may rest.
    fn poll(&mut self, context: &LoopContext) -> Poll<ServerError> {
        let _span = self.span.enter();
        self.shared.begin_poll();
        let result = self.future.as_mut().poll(&mut Context::from_waker(&self.waker));
        self.end_of_rest = context.end_of_rest.take();
        self.run_memory = context.run_memory.take();
        result
    }

    /// Begins to load the memory for the next poll into the CPU cache.
    fn prefetch(&self) {
        Memory::of(&*self.shared).prefetch();
        self.run_memory.prefetch();
    }
}

/// Waits for `event`, and yields at least once. So the other tasks of this thread read their sockets even if the event
/// is ready, and their inputs share one disk write.
async fn yield_until<R>(event: impl Future<Output = R>) -> R {
    let mut event = pin!(event);
    let first_poll = poll_fn(|context| Poll::Ready(event.as_mut().poll(context))).await;
    let Poll::Ready(result) = first_poll else {
        // The wait itself lets the other tasks run.
        return event.await;
    };
    yield_now().await;
    result
}

/// The most polls whose tasks and replies wait for each other. That's about a millisecond, after which other cores can
/// work beside a long pass.
const POLLS_PER_WAKE: usize = 256;

/// How often a host with many groups checks whether its summary has changed. This limits the summaries in the log to
/// one per second.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A closed group keeps the address of a server that it has responded to for at most this time. Without a limit, such
/// addresses would accumulate in the transport.
const RESPONSE_PEERS_MAX_AGE: Duration = Duration::from_secs(10);
