//! Gives one group of a running host a new lineage, for a restore or a forced recovery (`handle/host/restore.rs`).
//!
//! A *lineage* is all logs that grew from one beginning. If another host still ran the old one, the group would exist
//! twice, and both would accept writes. So this host first asks the others, and takes no silent one for stopped
//! (fault C7):
//!
//! ```text
//!   find the old members ──> ask whether they run the group ──> write the storage
//! ```
//!
//! This work takes the place of the group's replica on the event loop. It therefore receives the answers, and nobody
//! can open the group meanwhile.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raft_core::config::{AddressSource, PeerAddress};
use raft_core::internals::{OpenMode, StopProbe, cannot_greet};
use raft_core::{Configuration, NodeId, Transport as _};

use crate::error::{Rejection, ServerError};
use crate::inbox::Shared;
use crate::inbox::loop_context::LoopContext;
use crate::options::{ELECTION_TICKS, HEARTBEAT_TICKS, RaftOptions};
use crate::transport::Outbox;

/// Work that may block, on the opener of the storage.
type Step<S, R> = Box<dyn FnOnce(&mut S) -> Result<R, ServerError> + Send>;

/// A restore or a forced recovery. The two differ only in `find_members` and `write`.
pub(crate) struct NewLineage<S> {
    /// The opener of the group's storage.
    pub(crate) storage: S,
    /// Returns the newest members of the old lineage.
    pub(crate) find_members: Step<S, Configuration>,
    /// Writes the new lineage to the storage.
    pub(crate) write: Step<S, ()>,
    /// The servers that need not answer.
    pub(crate) assume_stopped: Vec<NodeId>,
}

impl<S: Send + 'static> NewLineage<S> {
    /// Runs in place of the group that `shared` describes. The group is closed when this returns.
    pub(crate) async fn run(self, shared: Arc<Shared>, mode: OpenMode) -> Result<(), ServerError> {
        // No replica will take requests from this inbox.
        shared.close(&Rejection::Recovering.into());
        let group = shared.clone();
        let (sender, result) = tokio::sync::oneshot::channel();
        let perform = async move |context: Rc<LoopContext>| {
            drop(sender.send(self.perform(&group, &context).await));
            // The event loop takes this for a planned end of the group. The real result goes through the channel.
            ServerError::ShutDown
        };
        shared.host.open_group(&shared, mode, Box::new(|context| Box::pin(perform(context))))?;

        // Wait until the host has closed the group, so that the caller can open it. There is no result if the host has
        // stopped before the work was done.
        let reason = shared.stopped().await;
        result.await.unwrap_or(Err(reason))
    }

    /// Checks that no other server runs the group, and then writes the storage.
    async fn perform(self, shared: &Shared, context: &LoopContext) -> Result<(), ServerError> {
        let Self { mut storage, find_members, write, assume_stopped } = self;
        let (members, mut storage) = shared.on_storage_pool(move || (find_members(&mut storage), storage)).await?;
        let members = members?;
        let RaftOptions { id: this, group, .. } = shared.options;

        // The group may have moved since these members were recorded, so the listed servers are asked too.
        let listed = shared.options.members.iter().map(|(id, _)| *id);
        let mut probe = StopProbe::new(this, members.members().into_iter().chain(listed));

        let listed = listed_addresses(&shared.options);
        let recorded = recorded_addresses(&members);
        // The list and the log may have different addresses for a server. Either may be the current one, and an old
        // machine at the other may answer first. So both are asked, each for the full time.
        let is_ambiguous = listed
            .iter()
            .any(|(id, one)| *id != this && recorded.get(id).is_some_and(|other| other.address != one.address));
        // In each map, the addresses of the second source replace those of the first.
        let by_list = recorded.clone().into_iter().chain(listed.clone()).collect();
        let by_log = listed.into_iter().chain(recorded).collect();
        ask(&mut probe, by_list, is_ambiguous, shared, context).await;
        if is_ambiguous {
            ask(&mut probe, by_log, is_ambiguous, shared, context).await;
        }

        if shared.is_stopping() {
            return Err(ServerError::ShutDown);
        } else if let Some(id) = probe.running() {
            return Err(ServerError::GroupRuns { group, id });
        } else if let Some(id) = probe.silent().find(|id| !assume_stopped.contains(id)) {
            return Err(ServerError::GroupMayRun { group, id });
        }

        // Set this before the write. One that fails may leave files, which only a delete removes.
        shared.has_storage.store(true, Relaxed);
        tokio::select! {
            biased;
            result = shared.on_storage_pool(move || write(&mut storage)) => result?,
            never = keep_answering(&mut probe, shared, context) => match never {},
        }
    }
}

/// Sends the probe's questions to `addresses`, once per heartbeat interval. Ends if a server runs the group, the time
/// is up, or this host stops. Without `takes_full_time`, it also ends once all have answered.
async fn ask(
    probe: &mut StopProbe,
    mut addresses: BTreeMap<NodeId, PeerAddress>,
    takes_full_time: bool,
    shared: &Shared,
    context: &LoopContext,
) {
    addresses.remove(&shared.options.id);
    let mut outbox = Outbox::default();
    outbox.set_peers(&addresses);

    for _ in 0..PROBE_TICKS / HEARTBEAT_TICKS {
        let is_complete = probe.silent().next().is_none() && !takes_full_time;
        if is_complete || probe.running().is_some() || shared.is_stopping() {
            return;
        }
        probe.questions().for_each(|question| outbox.send(question));
        context.send(shared.options.group, &mut outbox);
        context.wait_ticks(HEARTBEAT_TICKS).await;
        receive(probe, shared);
    }
}

/// The addresses in this host's list of servers.
fn listed_addresses(options: &RaftOptions) -> BTreeMap<NodeId, PeerAddress> {
    let listed = |address: &String| PeerAddress { address: address.clone(), source: AddressSource::List };
    options.members.iter().map(|(id, address)| (*id, listed(address))).collect()
}

/// The addresses that the old lineage has recorded for its members.
fn recorded_addresses(members: &Configuration) -> BTreeMap<NodeId, PeerAddress> {
    let recorded = |id| {
        let source = AddressSource::Log(members.member(id)?.added_at);
        Some((id, PeerAddress { address: members.address(id)?.into(), source }))
    };
    members.members().into_iter().filter_map(recorded).collect()
}

/// Passes the received messages to the probe, and responds to the questions of other hosts.
fn receive(probe: &mut StopProbe, shared: &Shared) {
    let messages = shared.queues().messages.take_all();
    for message in messages {
        // An empty server that looks for a cluster needs a response too, or it could create a second one.
        if let Some(response) = probe.receive(&message).or_else(|| cannot_greet(&message)) {
            shared.host.respond(shared.options.group, response);
        }
    }
}

/// Responds to other hosts while the storage is written, so that none begins the same work. Never returns.
async fn keep_answering(probe: &mut StopProbe, shared: &Shared, context: &LoopContext) -> Infallible {
    loop {
        context.wait_ticks(1).await;
        receive(probe, shared);
    }
}

/// How long `ask` waits for answers. It is long enough to connect: 3 s by default.
const PROBE_TICKS: u32 = 10 * ELECTION_TICKS;
