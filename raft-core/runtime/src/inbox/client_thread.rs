//! The threads that serve remote clients, so that their requests delay no heartbeat, whatever they cost (fault P9).
//!
//! A host has one or more, beside its event loop. They are numbered from 0, and each has a Tokio runtime of its own. A
//! task, such as the connection of a client, stays on its thread. The tasks that exist once per server run on the first
//! one, so a further thread without connections never wakes.
//!
//! A thread switch costs as much as a small request, so requests and replies change threads together (`handover.rs`):
//!
//! ```text
//!   client thread   read sockets ── collect requests ──┐                  ┌──> wake the tasks ── write sockets
//!   event loop                                         └──> replicate ────┘
//!                                                 one wake-up        one wake-up per thread
//! ```

use std::io;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::thread::JoinHandle;

use raft_core::Bytes;
use raft_core::machine::Position;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio::time::sleep;

use crate::inbox::availability::check_periodically;
use crate::inbox::host::HostShared;
use crate::inbox::{ConfirmedState, Shared, Waiting};
use crate::threads::{LINGER, new_runtime, spawn_thread};

/// The channels to the client threads of a host, by their numbers. They accept work before the threads run.
pub(crate) struct ClientThreads(Vec<Channels>);

/// The sending ends of the channels of a [`ClientThread`].
struct Channels {
    closures: UnboundedSender<Closure>,
    collecting: UnboundedSender<Arc<Shared>>,
}

/// A client thread that does not run yet.
pub(crate) struct ClientThread {
    number: usize,
    closures: UnboundedReceiver<Closure>,
    /// The groups for which this thread has begun to collect requests.
    collecting: UnboundedReceiver<Arc<Shared>>,
}

/// Owns the threads. Dropping it ends their tasks, and waits until their sockets are closed.
pub(crate) struct RunningThreads {
    stop: watch::Sender<()>,
    threads: Vec<JoinHandle<()>>,
}

/// The successful replies that the event loop has collected.
#[derive(Default)]
pub(crate) struct OutgoingReplies {
    /// Those for the client threads, by their numbers.
    remote: Vec<Replies>,
    /// Those for the application's own threads.
    local: Replies,
}

/// Callers, each with its reply.
#[derive(Default)]
struct Replies {
    writes: Vec<(Waiting<WriteReply>, WriteReply)>,
    reads: Vec<(Waiting<ConfirmedState>, ConfirmedState)>,
}

type WriteReply = (Position, Bytes);

/// Runs on a client thread, to spawn a task or to deliver replies.
type Closure = Box<dyn FnOnce() + Send>;

tokio::task_local! {
    /// The address of the host whose clients the current thread serves, and the number of that thread. On virtual time,
    /// this describes the current task.
    pub(super) static CURRENT: (usize, usize);
}

impl ClientThreads {
    pub(super) fn new(count: usize) -> (Self, Vec<ClientThread>) {
        let create = |number| {
            let (closure_sender, closures) = unbounded_channel();
            let (collecting_sender, collecting) = unbounded_channel();
            let channels = Channels { closures: closure_sender, collecting: collecting_sender };
            (channels, ClientThread { number, closures, collecting })
        };
        let (channels, threads) = (0..count).map(create).unzip();
        (Self(channels), threads)
    }

    /// Runs a closure on a thread, after the earlier ones. Drops it if that thread has stopped, or does not exist.
    pub(super) fn run(&self, thread: usize, run: impl FnOnce() + Send + 'static) {
        if let Some(channels) = self.0.get(thread) {
            drop(channels.closures.send(Box::new(run)));
        }
    }

    /// Lets a thread hand over its requests for `group` at the end of its current pass over the sockets.
    pub(super) fn hand_over_after_pass(&self, thread: usize, group: Arc<Shared>) {
        if let Some(channels) = self.0.get(thread) {
            // Fails only while the thread drops its tasks, and with them the callers.
            drop(channels.collecting.send(group));
        }
    }
}

impl ClientThread {
    /// The number of the thread for the tasks that exist once per server.
    pub(super) const FIRST: usize = 0;

    /// Returns the number of the caller's thread, if that is a client thread of this host.
    pub(super) fn current(host: &Arc<HostShared>) -> Option<usize> {
        let (address, number) = CURRENT.try_get().ok()?;
        if address == Arc::as_ptr(host).addr() { Some(number) } else { None }
    }

    /// Replaces the thread on virtual time.
    pub(crate) async fn run_as_task(self, host: &Arc<HostShared>, stop: watch::Receiver<()>) {
        CURRENT.scope((Arc::as_ptr(host).addr(), self.number), self.serve(host, stop)).await;
    }

    fn start(self, host: Arc<HostShared>, stop: watch::Receiver<()>) -> io::Result<JoinHandle<()>> {
        let runtime = new_runtime()?;
        spawn_thread(host.options.id, "-clients", move || {
            CURRENT.sync_scope((Arc::as_ptr(&host).addr(), self.number), || runtime.block_on(self.serve(&host, stop)));
            // Does not wait for a query that hangs.
            runtime.shutdown_background();
        })
    }

    /// Runs the closures, and the tasks that they spawn, until `stop` changes or closes.
    async fn serve(mut self, host: &Arc<HostShared>, mut stop: watch::Receiver<()>) {
        let run_closures = async {
            spawn_local(hand_over(self.number, self.collecting));
            if self.number == Self::FIRST {
                spawn_local(check_periodically(host.clone()));
            }
            let mut stopped = pin!(stop.changed());
            loop {
                // The closures come first, so that the last replies reach their callers before the thread stops.
                tokio::select! {
                    biased;
                    Some(run) = self.closures.recv() => run(),
                    _ = &mut stopped => break,
                }
            }
            // Lets the tasks send their last responses.
            sleep(LINGER).await;
        };
        LocalSet::new().run_until(run_closures).await;
    }
}

impl RunningThreads {
    pub(crate) fn start(host: &Arc<HostShared>, threads: Vec<ClientThread>) -> io::Result<Self> {
        let mut running = Self { stop: watch::Sender::new(()), threads: Vec::new() };
        for thread in threads {
            running.threads.push(thread.start(host.clone(), running.stop.subscribe())?);
        }
        Ok(running)
    }
}

impl Drop for RunningThreads {
    fn drop(&mut self) {
        self.stop.send_replace(());
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl OutgoingReplies {
    pub(crate) fn push_write(&mut self, caller: Waiting<WriteReply>, reply: WriteReply) {
        self.of_thread(caller.thread).writes.push((caller, reply));
    }

    pub(crate) fn push_read(&mut self, caller: Waiting<ConfirmedState>, state: ConfirmedState) {
        self.of_thread(caller.thread).reads.push((caller, state));
    }

    /// Passes the replies to their callers, through their client threads if they have any. A thread without replies
    /// does not wake.
    pub(crate) fn send(&mut self, host: &HostShared) {
        for (thread, replies) in self.remote.iter_mut().enumerate() {
            if !replies.writes.is_empty() || !replies.reads.is_empty() {
                let mut replies = take(replies);
                host.client_threads.run(thread, move || replies.finish());
            }
        }
        self.local.finish();
    }

    fn of_thread(&mut self, thread: Option<usize>) -> &mut Replies {
        let Some(thread) = thread else { return &mut self.local };
        if self.remote.len() <= thread {
            self.remote.resize_with(thread + 1, Replies::default);
        }
        self.remote.get_mut(thread).unwrap_or(&mut self.local)
    }
}

impl Replies {
    fn finish(&mut self) {
        self.writes.drain(..).for_each(|(caller, reply)| caller.finish(Ok(reply)));
        self.reads.drain(..).for_each(|(caller, state)| caller.finish(Ok(state)));
    }
}

/// Hands the requests of this thread to the event loop, after the pass over the sockets in which the first has arrived.
async fn hand_over(thread: usize, mut collecting: UnboundedReceiver<Arc<Shared>>) {
    while let Some(first) = collecting.recv().await {
        // The other connections that have input run first, and add their requests.
        yield_now().await;

        first.hand_over_from(thread);
        while let Ok(group) = collecting.try_recv() {
            group.hand_over_from(thread);
        }
    }
}
