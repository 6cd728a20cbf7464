//! A transport for servers with one group, as a user would write it. It sends only to the reported addresses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{Message, NodeId, Transport};
use raft_runtime::{BlockingStorage, Inbox, Raft, RaftOptions, StorageContext};
use raft_typed::codec;

use crate::hosts::Table;
use crate::support::{Journal, virtual_options};

#[derive(Clone, Default)]
pub(crate) struct Network {
    /// The servers by their addresses, which are their ids.
    inboxes: Arc<Mutex<BTreeMap<String, Inbox>>>,
    disks: Arc<Mutex<BTreeMap<u32, Table>>>,
    is_dropped: Arc<Mutex<Option<Filter>>>,
    /// The messages of each flush that had any.
    flushed: Arc<Mutex<Vec<Vec<Message>>>>,
}

type Filter = fn(&Message) -> bool;

struct Link {
    network: Network,
    peers: BTreeMap<NodeId, PeerAddress>,
    unflushed: Vec<Message>,
}

impl Network {
    /// Starts a server on its disk. It lists the servers 1 to 3, unless `change` gives it another list.
    pub(crate) async fn start(&self, id: u32, change: impl FnOnce(&mut RaftOptions)) -> Raft<Journal> {
        self.start_as(id, Journal::default(), change).await
    }

    /// Like `start`, with this initial state.
    pub(crate) async fn start_as(
        &self,
        id: u32,
        initial: Journal,
        change: impl FnOnce(&mut RaftOptions),
    ) -> Raft<Journal> {
        let mut options = virtual_options(id, 3);
        change(&mut options);
        let disk = self.disks.lock().unwrap().entry(id).or_default().clone();
        let storage = move |context: &StorageContext| Ok(BlockingStorage::open(disk.clone(), context)?);
        let network = self.clone();
        let transport = move |inbox| {
            network.inboxes.lock().unwrap().insert(id.to_string(), inbox);
            Ok(Link { network, peers: BTreeMap::new(), unflushed: Vec::new() })
        };
        Raft::builder(options).storage(storage).transport(transport).start(initial).await.unwrap()
    }

    /// Stops a server if it runs, and starts it with an empty disk.
    pub(crate) async fn wipe(&self, raft: &Raft<Journal>, change: fn(&mut RaftOptions)) -> Raft<Journal> {
        raft.shutdown().await.unwrap();
        let id = raft.id().0.try_into().unwrap();
        self.disks.lock().unwrap().remove(&id);
        self.start(id, change).await
    }

    pub(crate) fn drop_if(&self, is_dropped: Filter) {
        *self.is_dropped.lock().unwrap() = Some(is_dropped);
    }

    /// Returns the messages of each flush since the last call, including those that were dropped.
    pub(crate) fn take_flushed(&self) -> Vec<Vec<Message>> {
        std::mem::take(&mut self.flushed.lock().unwrap())
    }

    pub(crate) fn heal(&self) {
        *self.is_dropped.lock().unwrap() = None;
    }
}

impl Transport for Link {
    fn send(&mut self, message: Message) {
        self.unflushed.push(message.clone());
        let is_dropped = self.network.is_dropped.lock().unwrap().is_some_and(|is_dropped| is_dropped(&message));
        let Some(peer) = self.peers.get(&message.to) else { return };
        if !is_dropped && let Some(inbox) = self.network.inboxes.lock().unwrap().get(&peer.address) {
            inbox.receive(codec::decode(&codec::encode(&message)).unwrap());
        }
    }

    fn flush(&mut self) {
        if !self.unflushed.is_empty() {
            self.network.flushed.lock().unwrap().push(std::mem::take(&mut self.unflushed));
        }
    }

    fn set_peers(&mut self, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.peers.clone_from(peers);
    }

    /// Only one server runs at each address.
    fn confirm_address(&mut self, _: NodeId, _: Incarnation) -> bool {
        true
    }
}

/// Whether server `ID` is the sender or the receiver.
pub(crate) fn involves<const ID: u64>(message: &Message) -> bool {
    message.from == NodeId(ID) || message.to == NodeId(ID)
}

pub(crate) fn lists_only_itself(options: &mut RaftOptions) {
    options.members = vec![(options.id, options.id.to_string())];
}
