//! The network of a test cluster. It puts a message into the receiver's inbox, unless the test has cut that link.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_core::storage::Incarnation;
use raft_core::{GroupId, Message, NodeId};

use crate::executor::Executor;
use crate::inbox::host::HostInbox;
use crate::transport::HostTransport;

/// The transport of all servers: each has a clone.
#[derive(Clone, Default)]
pub(super) struct MemoryTransport(Arc<Mutex<Network>>);

/// The links between the servers, and their common clock.
#[derive(Default)]
struct Network {
    /// The connected servers. Any other neither sends nor receives.
    inboxes: BTreeMap<NodeId, HostInbox>,
    /// Each set is cut off from all servers outside of it.
    partitions: Vec<BTreeSet<NodeId>>,
    /// These servers can only send.
    unreachable: BTreeSet<NodeId>,
    /// On virtual time: the delayed messages, by their sender and receiver.
    in_flight: BTreeMap<(NodeId, NodeId), VecDeque<Delivery>>,
    /// The time that all servers have skipped.
    clock_offset: Duration,
}

/// A message with its receiver and its group.
type Delivery = (HostInbox, GroupId, Message);

impl MemoryTransport {
    /// Connects a server that starts.
    pub(super) fn connect(&self, inbox: HostInbox) {
        let mut network = self.0.lock();
        // A server that starts after a `skip` must have the same time as the others.
        set_clock_offset(&inbox, network.clock_offset);
        network.inboxes.insert(inbox.options().id, inbox);
    }

    /// Makes the coming shutdown of a server look like a crash: none of its messages arrives.
    pub(super) fn crash(&self, id: NodeId) {
        let inbox = self.0.lock().inboxes.remove(&id);
        // A shutdown normally waits until the log has a digest of the state, which cannot happen without messages.
        inbox.iter().flat_map(HostInbox::groups).for_each(|group| group.shared.queues().skips_digest_entry = true);
    }

    pub(super) fn partition(&self, ids: BTreeSet<NodeId>) {
        self.0.lock().partitions.push(ids);
    }

    pub(super) fn drop_messages_to(&self, id: NodeId) {
        self.0.lock().unreachable.insert(id);
    }

    pub(super) fn heal(&self) {
        let mut network = self.0.lock();
        network.partitions.clear();
        network.unreachable.clear();
    }

    /// Moves the clocks of all connected servers forward.
    pub(super) fn skip(&self, time: Duration) {
        let mut network = self.0.lock();
        network.clock_offset = network.clock_offset.saturating_add(time);
        network.inboxes.values().for_each(|inbox| set_clock_offset(inbox, network.clock_offset));
    }
}

impl HostTransport for MemoryTransport {
    fn send(&mut self, group: GroupId, message: Message) {
        let mut network = self.0.lock();
        let from = message.from;
        let to = message.to;
        let is_cut = network.partitions.iter().any(|inside| inside.contains(&from) != inside.contains(&to));
        let is_lost = is_cut || network.unreachable.contains(&to) || !network.inboxes.contains_key(&from);
        if is_lost {
            return;
        }
        let Some(inbox) = network.inboxes.get(&to).cloned() else { return };
        let Executor::Virtual(time) = inbox.options().executor.clone() else { return inbox.receive(group, message) };

        // Each timer delivers the oldest message of its link, which therefore keeps their order, as TCP does.
        network.in_flight.entry((from, to)).or_default().push_back((inbox, group, message));
        let network = self.0.clone();
        time.after_delay(move || {
            let oldest = network.lock().in_flight.get_mut(&(from, to)).and_then(VecDeque::pop_front);
            if let Some((inbox, group, message)) = oldest {
                inbox.receive(group, message);
            }
        });
    }

    /// The network has only one server per id.
    fn confirm_address(&mut self, _: GroupId, _: NodeId, _: Incarnation) -> bool {
        true
    }
}

fn set_clock_offset(inbox: &HostInbox, offset: Duration) {
    inbox.groups().iter().for_each(|group| group.shared.queues().clock_offset = offset);
}
