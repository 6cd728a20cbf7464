//! Hosts in memory, for the unit tests of a service with many groups.

use std::collections::BTreeMap;

use raft_core::NodeId;

use super::disks::TestDisk;
use super::network::MemoryTransport;
use super::{TestCluster, address, options_of_test};
use crate::handle::host::Host;
use crate::options::RaftOptions;

/// [`Host`]s with the ids 1, 2, 3, … that need no ports and no files. They use the clock of the test, as the servers of a
/// [`TestCluster`] do. The test or the code under test creates, opens and moves their groups.
///
/// ```
/// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter(u64);
/// # impl raft_runtime::Application for Counter {
/// #     type Command = u64;
/// #     type Reply = ();
/// #     fn apply(&mut self, amount: u64) { self.0 += amount; }
/// # }
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), raft_runtime::Cause> {
/// let hosts = raft_runtime::TestCluster::start_hosts(2).await;
/// let old = hosts.host(1).create(7, hosts.members([1]), Counter::default()).await?;
/// old.write(5).await?;
///
/// let new = hosts.host(2).open(7, Counter::default()).await?;
/// old.set_members(hosts.members([2]), vec![]).await?;
/// assert_eq!(new.read(|counter| counter.0).await?, 5);
/// # Ok(())
/// # }
/// ```
///
/// # Panics
/// The methods fail the test if a host does not exist or cannot start.
pub struct TestHosts {
    /// The handle and the disk of each host, also of a stopped one.
    hosts: BTreeMap<NodeId, (Host<TestDisk>, TestDisk)>,
    network: MemoryTransport,
    /// The options of host 1. The other hosts get a copy with their own id and address.
    options: RaftOptions,
}

impl TestCluster<()> {
    /// Starts this many hosts without any groups. Each one lists all of them.
    pub async fn start_hosts(hosts: u32) -> TestHosts {
        Self::start_hosts_with(hosts, |_| ()).await
    }

    /// Like [`start_hosts`](Self::start_hosts), but `configure` changes the options of all hosts.
    pub async fn start_hosts_with(hosts: u32, configure: impl FnOnce(&mut RaftOptions)) -> TestHosts {
        let options = options_of_test(hosts, configure);
        let mut cluster = TestHosts { hosts: BTreeMap::new(), network: MemoryTransport::default(), options };
        for id in 1..=hosts {
            cluster.start(id.into(), TestDisk::default()).await;
        }
        cluster
    }
}

impl TestHosts {
    /// Returns the handle of a host. After a restart, get the new one.
    #[must_use]
    pub fn host(&self, id: impl Into<NodeId>) -> Host<TestDisk> {
        self.find(id.into()).0.clone()
    }

    /// Returns these ids with their addresses, for [`Host::create`] and [`Raft::set_members`](crate::Raft::set_members).
    pub fn members(&self, ids: impl IntoIterator<Item = impl Into<NodeId>>) -> Vec<(NodeId, String)> {
        ids.into_iter().map(Into::into).map(|id| (id, address(id))).collect()
    }

    /// Starts a host with the next id. It lists all earlier hosts, which only list it after their next restart.
    pub async fn add_host(&mut self) -> Host<TestDisk> {
        let id = NodeId(self.hosts.keys().last().map_or(1, |last| last.0.saturating_add(1)));
        self.options.members.push((id, address(id)));
        self.start(id, TestDisk::default()).await
    }

    /// Cuts these hosts off from all others. Earlier partitions remain.
    pub fn partition(&self, ids: impl IntoIterator<Item = impl Into<NodeId>>) {
        self.network.partition(ids.into_iter().map(Into::into).collect());
    }

    /// A one-way partition: the host can send, but receives nothing.
    pub fn drop_messages_to(&self, id: impl Into<NodeId>) {
        self.network.drop_messages_to(id.into());
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.network.heal();
    }

    /// Stops a host, and keeps its data. To the others this looks like a crash.
    pub async fn stop(&self, id: impl Into<NodeId>) {
        let id = id.into();
        self.network.crash(id);
        // It may have stopped before, for any reason.
        drop(self.host(id).shutdown().await);
    }

    /// Stops a host if it runs, and starts it again with its data. Its groups are closed until you open them.
    pub async fn restart(&mut self, id: impl Into<NodeId>) -> Host<TestDisk> {
        let id = id.into();
        self.stop(id).await;
        self.start(id, self.find(id).1.clone()).await
    }

    /// Stops a host if it runs, and starts it with an empty disk.
    pub async fn wipe(&mut self, id: impl Into<NodeId>) -> Host<TestDisk> {
        let id = id.into();
        self.stop(id).await;
        self.start(id, TestDisk::default()).await
    }

    async fn start(&mut self, id: NodeId, disk: TestDisk) -> Host<TestDisk> {
        let options = RaftOptions { id, address: Some(address(id)), ..self.options.clone() };
        let transport = self.network.clone();
        let connect = move |inbox| {
            transport.connect(inbox);
            Ok(transport)
        };
        let started = Host::start(options, disk.clone(), connect).await;
        let host = started.unwrap_or_else(|error| panic!("host {id} cannot start: {error}"));
        self.hosts.insert(id, (host.clone(), disk));
        host
    }

    fn find(&self, id: NodeId) -> &(Host<TestDisk>, TestDisk) {
        self.hosts.get(&id).unwrap_or_else(|| panic!("the test cluster has no host {id}"))
    }
}
