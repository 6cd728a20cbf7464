//! A group from its opening to its end, as a future on the event loop of its host.
//!
//! ```text
//!     ┌──> open the storage ──> run a replica ──> stopped or removed: the end
//!     │           │                 │
//!     │           └────────┬────────┘ damaged storage, a wrong state, a panic in `apply`, or a lack of resources
//!     │                    v
//!     └── repair the storage, reset the server, or try again (recovery.rs)
//! ```
//!
//! Each cycle is a *run*. The inbox outlasts the runs. Opening, repairing and closing may block, so they run on a pool.

use std::convert::{Infallible, identity};
use std::future::poll_fn;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::Poll;

use raft_core::host::{OpenMode, cannot_greet};
use raft_core::{Config, LogIndex};
use raft_typed::Replicated;

use crate::error::ServerError;
use crate::group::recovery::RecoveryDriver;
use crate::group::run::Run;
use crate::inbox::client_thread::collect_requests;
use crate::inbox::host::{HostKind, HostShared};
use crate::inbox::loop_context::LoopContext;
use crate::inbox::{Inbox, ServerState, Shared};
use crate::options::{ELECTION_TICKS, RaftOptions};
use crate::storage::OpenStorage;
use crate::threads::lock;

/// The locks pass these parts to the threads of a pool.
pub(crate) struct Parts<A, S> {
    pub(crate) initial: Arc<Mutex<A>>,
    initial_command: Option<Vec<u8>>,
    opener: Arc<Mutex<S>>,
}

struct Supervisor<A, S> {
    shared: Arc<Shared>,
    context: Rc<LoopContext>,
    parts: Arc<Parts<A, S>>,
    recovery: RecoveryDriver<S>,
    /// The last entry that any run has applied.
    applied: LogIndex,
}

/// Adds a group to a host, which starts it in its next pass.
pub(crate) fn open<A: Replicated, S: OpenStorage>(
    host: &Arc<HostShared>,
    options: RaftOptions,
    mode: OpenMode,
    parts: Parts<A, S>,
) -> Result<Inbox, ServerError> {
    let shared = Shared::new::<A>(host.clone(), options);
    let inbox = Inbox::new(shared.clone());
    let supervisor = move |context: Rc<LoopContext>| {
        let recovery = RecoveryDriver::new(shared.clone(), context.clone(), parts.opener.clone());
        Supervisor { shared, context, parts: Arc::new(parts), recovery, applied: LogIndex(0) }
    };
    host.open_group(&inbox.shared, mode, Box::new(|context| Box::pin(catch_panic(supervisor(context).supervise()))))?;
    let shared = inbox.shared.clone();
    inbox.spawn(|| collect_requests(shared));
    Ok(inbox)
}

impl<A: Replicated, S: OpenStorage> Parts<A, S> {
    pub(crate) fn new(initial: A, opener: S) -> Result<Self, ServerError> {
        let initial_command = initial.initial_command().map_err(|error| ServerError::InitialState(Arc::new(error)))?;
        Ok(Self { initial: Arc::new(Mutex::new(initial)), initial_command, opener: Arc::new(Mutex::new(opener)) })
    }

    fn open(&self, shared: Arc<Shared>, config: Config) -> Result<Box<Run<A, S::Storage>>, ServerError> {
        let mut opener = lock(&self.opener);
        let storage = opener.open(&shared.storage_context()).map_err(ServerError::from_storage)?;
        shared.has_storage.store(true, Relaxed);
        let config = Config { rejoin: opener.former_membership(&storage), ..config };
        Run::new(shared, config, storage, &*lock(&self.initial), self.initial_command.clone()).map(Box::new)
    }

    fn close(&self, mut run: Run<A, S::Storage>) {
        lock(&self.opener).close(run.storage());
        run.close(&lock(&self.initial));
    }
}

impl<A: Replicated, S: OpenStorage> Supervisor<A, S> {
    async fn supervise(mut self) -> ServerError {
        let reason = loop {
            self.shared.open();
            let end = self.run_once().await.unwrap_or_else(identity);
            let Some(step) = self.recovery.next_step(&end) else { break end };
            self.shared.close(&end.while_recovering());
            self.shared.end_run(ServerState::Recovering);
            // Boxed, because it is rare and would enlarge the future of each group.
            if let Err(error) = Box::pin(self.recovery.perform(step, end)).await {
                break error;
            }
        };
        let Self { shared, context, parts, recovery, .. } = self;
        shared.close(&reason.clone().into());
        drop(recovery);
        without_replica(&shared, &context, move || drop(parts)).await.err().unwrap_or(reason)
    }

    /// Returns the reason for which the run has ended. Fails if the storage cannot be opened or closed.
    async fn run_once(&mut self) -> Result<ServerError, ServerError> {
        let Self { shared, context, parts, recovery, applied } = self;
        let opened = parts.clone();
        let group = shared.clone();
        let config = recovery.begin_run();
        let mut run = without_replica(shared, context, move || opened.open(group, config)).await??;
        let policy = recovery.run_started(&run);
        let end = catch_panic(run.drive(context, applied, policy, |replica| recovery.check(replica))).await;
        recovery.end_run(&run).await;
        let has_database = run.has_database();
        let closed = parts.clone();
        tokio::select! {
            biased;
            result = shared.on_storage_pool(move || closed.close(*run)) => result.map(|()| end),
            never = report_busy_database(shared, context), if has_database => match never {},
            never = refuse_messages(shared, context) => match never {},
        }
    }
}

/// Runs work that may block. A host with one group has nothing else to do meanwhile, so it runs the work in place. Its clients then wait
/// for the start, instead of being refused.
async fn without_replica<R: Send + 'static>(
    shared: &Shared,
    context: &LoopContext,
    work: impl FnOnce() -> R + Send + 'static,
) -> Result<R, ServerError> {
    if shared.host.kind == HostKind::OneGroup {
        return Ok(context.block(work));
    }
    tokio::select! {
        biased;
        result = shared.on_storage_pool(work) => result,
        never = refuse_messages(shared, context) => match never {},
    }
}

/// Messages wait for a replica for at most one election timeout. The group may have data, so greetings need a response (fault M12).
async fn refuse_messages(shared: &Shared, context: &LoopContext) -> Infallible {
    loop {
        context.wait_ticks(ELECTION_TICKS).await;
        let messages = take(&mut shared.queues().messages);
        for response in messages.iter().filter_map(cannot_greet) {
            shared.host.respond(shared.options.group, response);
        }
    }
}

/// Ends a waiting shutdown with an error (fault A8).
async fn report_busy_database(shared: &Shared, context: &LoopContext) -> Infallible {
    loop {
        context.wait_ticks(shared.options.ticks(shared.options.close_timeout())).await;
        if shared.is_stopping() {
            shared.state.send_replace(ServerState::Halted(ServerError::DatabaseBusy));
        }
    }
}

/// Turns a panic into the reason for which a group stops.
async fn catch_panic(future: impl Future<Output = ServerError>) -> ServerError {
    let mut future = pin!(future);
    poll_fn(|context| {
        catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))).unwrap_or(Poll::Ready(ServerError::Panicked))
    })
    .await
}
