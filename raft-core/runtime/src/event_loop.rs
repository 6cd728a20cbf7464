//! The event loop of a host, with its only timer.
//!
//! ```text
//!   wait for a tick or a wake-up ──> poll each group that has work ──> flush the transport ──> let it read its sockets
//! ```
//!
//! One such round is a *pass*. At a tick, all groups have work, so their heartbeats share one write per peer. Only an idle group
//! [rests](raft_core::host::Scheduler::end_of_rest): it gets its ticks with its next poll, because most of its cost is to load its memory into the cache.
//!
//! A group is a future (`group/supervisor.rs`), which the loop *polls*. One poll handles the inputs that wait at that moment, which its
//! shares of the budgets limit. It hands all work that may block to a pool.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::{replace, swap};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use raft_core::GroupId;
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{Span, info_span, warn};

use crate::error::ServerError;
use crate::inbox::Shared;
use crate::inbox::host::{HostKind, HostShared, Work};
use crate::inbox::host_status::HostStatus;
use crate::inbox::loop_context::{GroupFuture, LoopContext};
use crate::policy::open_batch::PAUSE;
use crate::threads::lock;
use crate::transport::HostTransport;

pub(crate) mod thread;

struct EventLoop {
    host: Arc<HostShared>,
    groups: BTreeMap<GroupId, OpenGroup>,
    context: Rc<LoopContext>,
    /// Empty between passes. It is swapped with that of the host, to reuse its memory.
    work: Work,
    reported: HostStatus,
    last_tick: Instant,
}

struct OpenGroup {
    shared: Arc<Shared>,
    future: GroupFuture,
    waker: Waker,
    span: Span,
    end_of_rest: Option<u64>,
}

impl EventLoop {
    fn new(host: Arc<HostShared>, transport: Box<dyn HostTransport>) -> Self {
        let context = Rc::new(LoopContext::new(transport));
        let reported = HostStatus::default();
        Self { host, groups: BTreeMap::new(), context, work: Work::default(), reported, last_tick: Instant::now() }
    }

    /// Ticks that are missed while the process is stopped are skipped (fault P1).
    async fn run(mut self) -> ServerError {
        let mut ticks = interval(self.host.options.tick());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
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
            if self.host.is_stopping() && self.host.groups().iter_mut().len() == 0 && self.host.pools.storage.is_idle()
            {
                return ServerError::ShutDown;
            }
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

    fn take_work(&mut self) {
        swap(&mut self.work, &mut lock(&self.host.work));
        for (shared, start) in self.work.opened.drain(..) {
            let id = shared.options.group;
            let span = match self.host.kind {
                HostKind::OneGroup => Span::none(),
                HostKind::ManyGroups => info_span!("group", message = %id),
            };
            let future = start(self.context.clone());
            self.groups.insert(id, OpenGroup { future, waker: shared.waker(), shared, span, end_of_rest: None });
            self.work.ready.push(id);
        }
        for (group, response) in self.work.responses.drain(..) {
            let address = self.host.options.listed_address(response.to);
            self.context.transport.borrow_mut().respond(group, response, address);
        }
    }

    fn tick(&mut self) {
        let HostShared { options, pools, kind, .. } = &*self.host;
        self.context.busy.borrow_mut().tick(options);
        self.context.ticks.update(|ticks| ticks + 1);
        self.context.scheduler.borrow_mut().tick(self.groups.len());
        let now = Instant::now();
        let elapsed_ticks = (now - replace(&mut self.last_tick, now)).div_duration_f32(options.tick()) as u32;
        self.context.skipped_ticks.set(elapsed_ticks.saturating_sub(1));
        pools.tick(now, self.groups.len());
        // After a pause, heartbeats are due at once.
        let is_due = |end| end <= self.context.ticks.get() || elapsed_ticks > 1;
        let due = self.groups.iter().filter(|(_, group)| group.end_of_rest.is_none_or(is_due));
        self.work.ready.extend(due.map(|(id, _)| id));
        self.work.ready.sort_unstable();
        self.work.ready.dedup();
        if self.context.ticks.get().is_multiple_of(options.ticks(RESPONSE_PEERS_MAX_AGE).into()) {
            self.context.transport.borrow_mut().keep_peers_of(|group| self.groups.contains_key(&group));
        }
        if *kind == HostKind::ManyGroups
            && self.context.ticks.get().is_multiple_of(options.ticks(REPORT_INTERVAL).into())
            && replace(&mut self.reported, self.host.status()) != self.reported
        {
            self.reported.report();
        }
    }

    /// Returns a reason if the host stops together with a group.
    fn poll_ready_groups(&mut self) -> Option<ServerError> {
        let mut needs_pause = !self.work.ready.is_empty();
        let mut ready = self.work.ready.drain(..);
        while let Some(id) = ready.next() {
            self.context.is_last_poll.set(ready.len() == 0);
            if let Some(Poll::Ready(reason)) = self.groups.get_mut(&id).map(|group| group.poll(&self.context)) {
                match reason {
                    _ if self.host.kind == HostKind::OneGroup => return Some(reason),
                    ServerError::ShutDown | ServerError::Removed => {}
                    _ => warn!("group {id} has stopped: {reason}"),
                }
                self.groups.remove(&id);
                self.context.transport.borrow_mut().set_peers(id, BTreeMap::new());
                self.host.close_group(id, reason);
            }
            // A pause would delay a group that does not wait for writes.
            needs_pause &= self.context.needs_pause.take();
        }
        self.context.transport.borrow_mut().flush();
        if needs_pause {
            std::thread::sleep(PAUSE);
        }
        None
    }
}

impl OpenGroup {
    fn poll(&mut self, context: &LoopContext) -> Poll<ServerError> {
        let _span = self.span.enter();
        self.shared.begin_poll();
        let result = self.future.as_mut().poll(&mut Context::from_waker(&self.waker));
        self.end_of_rest = context.end_of_rest.take();
        result
    }
}

/// Lets the other tasks read their sockets even if `event` is ready, so that their requests share one disk write.
async fn yield_until<R>(event: impl Future<Output = R>) -> R {
    let mut event = pin!(event);
    let Poll::Ready(result) = poll_fn(|context| Poll::Ready(event.as_mut().poll(context))).await else {
        return event.await;
    };
    yield_now().await;
    result
}

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A closed group keeps the address of a server that it has responded to for at most this time.
const RESPONSE_PEERS_MAX_AGE: Duration = Duration::from_secs(10);
