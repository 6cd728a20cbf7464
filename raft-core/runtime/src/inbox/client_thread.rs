//! The thread that serves remote clients, so that their requests delay no heartbeat, whatever they cost (fault P9).
//!
//! Each host has one, beside its event loop. It runs the tasks from `Inbox::spawn`, such as the connections of clients,
//! on a Tokio runtime of its own.
//!
//! A thread switch costs as much as a small request, so requests and replies change threads together
//! (`policy/handover.rs`):
//!
//! ```text
//!   client thread   read sockets ── collect requests ──┐                  ┌──> wake the tasks ── write sockets
//!   event loop                                         └──> replicate ────┘
//!                                                 one wake-up        one wake-up
//! ```

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use raft_core::Bytes;
use raft_core::machine::Position;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio::time::sleep;

use crate::inbox::availability::check_periodically;
use crate::inbox::host::HostShared;
use crate::inbox::{ConfirmedState, Shared, StartTask, Waiting};
use crate::threads::{LINGER, new_runtime, spawn_thread};

/// Owns the thread. Dropping it ends the tasks, and waits until their sockets are closed.
pub(crate) struct ClientThread(Option<(oneshot::Sender<()>, JoinHandle<()>)>);

/// The successful replies of one iteration of the event loop. They reach the client thread with one wake-up.
#[derive(Default)]
pub(crate) struct OutgoingReplies {
    pub(crate) writes: Replies<(Position, Bytes)>,
    pub(crate) reads: Replies<ConfirmedState>,
}

/// Callers on the client thread, each with its reply.
pub(crate) struct Replies<T>(Vec<(Waiting<T>, T)>);

tokio::task_local! {
    /// The address of the host whose clients the current thread serves; on virtual time, the current task.
    static HOST: usize;
}

impl ClientThread {
    /// Starts the thread, which runs each closure from `tasks`.
    pub(crate) fn start(host: Arc<HostShared>, tasks: UnboundedReceiver<StartTask>) -> io::Result<Self> {
        let runtime = new_runtime()?;
        let (stop, stopped) = oneshot::channel();
        let thread = spawn_thread(host.options.id, "-clients", move || run(runtime, &host, tasks, stopped))?;
        Ok(Self(Some((stop, thread))))
    }

    /// Whether the caller runs on the client thread of the host of this group.
    pub(crate) fn is_current(group: &Shared) -> bool {
        HOST.try_get() == Ok(Arc::as_ptr(&group.host).addr())
    }
}

impl Drop for ClientThread {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            // The closed channel is the signal to stop.
            drop(stop);
            drop(thread.join());
        }
    }
}

impl OutgoingReplies {
    /// Passes the replies to the client thread, which gives them to their callers. If there are none, nobody wakes.
    pub(crate) fn send(self, shared: &Shared) {
        let has_replies = !self.writes.0.is_empty() || !self.reads.0.is_empty();
        if has_replies {
            shared.host.on_client_thread(move || {
                self.writes.finish();
                self.reads.finish();
            });
        }
    }
}

impl<T> Replies<T> {
    /// Adds the reply for a caller on the client thread. A caller on any other thread gets its reply at once.
    pub(crate) fn push(&mut self, caller: Waiting<T>, reply: T) {
        if caller.is_remote { self.0.push((caller, reply)) } else { caller.finish(Ok(reply)) }
    }

    fn finish(self) {
        self.0.into_iter().for_each(|(caller, reply)| caller.finish(Ok(reply)));
    }
}

impl<T> Default for Replies<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

/// The body of the thread.
fn run(runtime: Runtime, host: &Arc<HostShared>, tasks: UnboundedReceiver<StartTask>, stopped: oneshot::Receiver<()>) {
    HOST.sync_scope(Arc::as_ptr(host).addr(), || runtime.block_on(serve(host, tasks, stopped)));
    // Does not wait for a query that hangs.
    runtime.shutdown_background();
}

/// Replaces the thread on virtual time.
pub(crate) async fn run_as_task(
    host: &Arc<HostShared>,
    tasks: UnboundedReceiver<StartTask>,
    stopped: oneshot::Receiver<()>,
) {
    HOST.scope(Arc::as_ptr(host).addr(), serve(host, tasks, stopped)).await;
}

/// Runs the closures from `tasks`, and the tasks that they spawn, until `stopped` completes.
async fn serve(host: &Arc<HostShared>, mut tasks: UnboundedReceiver<StartTask>, mut stopped: oneshot::Receiver<()>) {
    let start_tasks = async {
        spawn_local(check_periodically(host.clone()));
        loop {
            // The closures come first, so that the last replies reach their callers before the thread stops.
            tokio::select! {
                biased;
                Some(start) = tasks.recv() => start(),
                _ = &mut stopped => break,
            }
        }
        // Lets the tasks send their last responses.
        sleep(LINGER).await;
    };
    LocalSet::new().run_until(start_tasks).await;
}

/// Hands the requests of one group over to the event loop, until the group stops. It runs on the client thread.
pub(crate) async fn collect_requests(shared: Arc<Shared>) {
    let collecting = spawn_local(hand_over(shared.clone()));
    shared.stopped().await;
    collecting.abort();
}

/// Hands the requests to the event loop after the pass over the sockets in which the first one has arrived.
async fn hand_over(shared: Arc<Shared>) {
    loop {
        shared.collecting.notified().await;
        // The other connections that have input run first, and add their requests.
        yield_now().await;

        // A tick, a local caller or a full batch may have ended the collection already.
        let was_collecting = shared.queues().handover.finish();
        if was_collecting {
            shared.request_poll();
        }
    }
}
