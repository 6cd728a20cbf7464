//! A transport and a storage for many groups, as a user would write them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use raft_core::config::PeerAddress;
use raft_core::storage::Incarnation;
use raft_core::{Bytes, Message, NodeId};
use raft_runtime::{
    BackendChange, BlockingBackend, BlockingStorage, Cause, GroupId, Host, HostInbox, HostStorage, HostTransport,
    OpenStorage, RaftOptions, StorageContext, StoredGroups,
};

#[derive(Clone)]
pub(crate) struct Network {
    /// The hosts by their addresses.
    hosts: Arc<Mutex<BTreeMap<String, HostInbox>>>,
    /// Each host gets a copy with its own id.
    options: RaftOptions,
}

/// Sends only to the reported addresses, and only at a flush.
struct Link {
    network: Network,
    peers: BTreeMap<GroupId, BTreeMap<NodeId, PeerAddress>>,
    queued: Vec<(HostInbox, GroupId, Message)>,
}

#[derive(Clone, Default)]
pub(crate) struct Disks {
    tables: Arc<Mutex<BTreeMap<GroupId, Table>>>,
    deleted: Arc<Mutex<BTreeSet<GroupId>>>,
    types: Arc<Mutex<BTreeMap<GroupId, String>>>,
}

#[derive(Clone, Default)]
pub(crate) struct Table(pub(crate) Arc<Mutex<BTreeMap<Vec<u8>, Bytes>>>);

impl Network {
    pub(crate) fn new(options: RaftOptions) -> Self {
        Self { hosts: Arc::default(), options }
    }

    pub(crate) async fn start(&self, id: u32, disks: &Disks) -> Host<Disks> {
        let mut options = self.options.clone();
        options.id = id.into();
        options.address = Some(id.to_string());
        let network = self.clone();
        let connect = move |inbox| {
            network.hosts.lock().unwrap().insert(id.to_string(), inbox);
            Ok(Link { network, peers: BTreeMap::new(), queued: Vec::new() })
        };
        Host::start(options, disks.clone(), connect).await.unwrap()
    }
}

impl HostTransport for Link {
    fn send(&mut self, group: GroupId, message: Message) {
        let peer = self.peers.get(&group).and_then(|peers| peers.get(&message.to));
        let inbox = peer.and_then(|peer| self.network.hosts.lock().unwrap().get(&peer.address).cloned());
        self.queued.extend(inbox.map(|inbox| (inbox, group, message)));
    }

    fn flush(&mut self) {
        self.queued.drain(..).for_each(|(inbox, group, message)| inbox.receive(group, message));
    }

    /// Only one host runs at each address.
    fn confirm_address(&mut self, _: GroupId, _: NodeId, _: Incarnation) -> bool {
        true
    }

    fn set_peers(&mut self, group: GroupId, peers: &BTreeMap<NodeId, PeerAddress>) {
        self.peers.insert(group, peers.clone());
    }
}

impl Disks {
    pub(crate) fn table(&self, group: GroupId) -> Table {
        self.tables.lock().unwrap().entry(group).or_default().clone()
    }
}

impl HostStorage for Disks {
    type Group = Self;

    fn open(&mut self) -> Result<StoredGroups, Cause> {
        let stored = self.tables.lock().unwrap().keys().copied().collect();
        let types = self.types.lock().unwrap().clone();
        let mut groups = StoredGroups::default();
        groups.stored = stored;
        groups.types = types;
        groups.deleted = self.deleted.lock().unwrap().clone();
        Ok(groups)
    }

    fn group(&self, _: GroupId) -> Self {
        self.clone()
    }

    fn store_type(&self, id: GroupId, text: &str) -> Result<(), Cause> {
        self.types.lock().unwrap().insert(id, text.into());
        Ok(())
    }

    fn delete(&self, id: GroupId) -> Result<(), Cause> {
        self.deleted.lock().unwrap().insert(id);
        self.types.lock().unwrap().remove(&id);
        self.table(id).0.lock().unwrap().clear();
        self.tables.lock().unwrap().remove(&id);
        Ok(())
    }
}

impl OpenStorage for Disks {
    type Storage = BlockingStorage<Table>;

    fn open(&mut self, context: &StorageContext) -> Result<Self::Storage, Cause> {
        Ok(BlockingStorage::open(self.table(context.group), context)?)
    }
}

impl BlockingBackend for Table {
    type Error = Infallible;

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.0.lock().unwrap().get(key).map(|value| value.to_vec()))
    }

    fn commit(&self, changes: &[BackendChange]) -> Result<(), Infallible> {
        let mut values = self.0.lock().unwrap();
        for change in changes {
            match change {
                BackendChange::Put { key, value } => drop(values.insert(key.clone(), value.clone())),
                BackendChange::Delete(range) => values.retain(|key, _| !range.contains(key)),
            }
        }
        Ok(())
    }
}
