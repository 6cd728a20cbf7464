//! Servers with [`BlockFiles`] repair and reset themselves, over a transport without sockets.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::error::StorageError;
use raft_core::{MemStorage, Message, NodeId, Transport};
use raft_kv::log::{DiskError, FileDisk};
use raft_net_tcp::BlockFiles;
use raft_runtime::{Application, Cause, Inbox, OpenStorage, Raft, RaftOptions, ServerError, StorageContext};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Lines(Vec<String>);

impl Application for Lines {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, line: String) {
        self.0.push(line);
    }
}

#[derive(Clone, Default)]
struct Network(Arc<Mutex<BTreeMap<NodeId, Inbox>>>);

impl Transport for Network {
    fn send(&mut self, message: Message) {
        if let Some(inbox) = self.0.lock().unwrap().get(&message.to) {
            inbox.receive(message);
        }
    }
}

impl Network {
    fn spawn(&self, id: u32, storage: impl OpenStorage) -> Raft<Lines> {
        let network = self.clone();
        let connect = move |inbox| {
            network.0.lock().unwrap().insert(id.into(), inbox);
            Ok(network)
        };
        let builder = Raft::builder(RaftOptions::new(id, [(1, "a"), (2, "b"), (3, "c")]));
        builder.storage(storage).transport(connect).spawn(Lines::default()).unwrap()
    }
}

struct Cluster {
    network: Network,
    servers: BTreeMap<u32, Raft<Lines>>,
    dir: TempDir,
}

const LINES: usize = 9;

fn line(number: usize) -> String {
    format!("this is line {number}.")
}

async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(60), polling).await.unwrap_or_else(|_| panic!("waited in vain for {what}"));
}

impl Cluster {
    async fn with_lines() -> Self {
        let mut cluster = Self { network: Network::default(), servers: BTreeMap::new(), dir: TempDir::new().unwrap() };
        (1..=3).for_each(|id| cluster.start(id));
        for number in 0..LINES {
            wait_until("a write", async || {
                let leader = cluster.servers[&1].status().borrow().as_ref().and_then(|status| status.leader);
                let Some(leader) = leader else { return false };
                cluster.servers[&u32::try_from(leader.0).unwrap()].write(line(number)).await.is_ok()
            })
            .await;
            // A slow follower would write several lines in one frame, and damage to one of them would destroy all.
            cluster.wait_for_first_lines(number + 1).await;
        }
        cluster
    }

    async fn stopped_with_lines() -> Self {
        let mut cluster = Self::with_lines().await;
        for raft in std::mem::take(&mut cluster.servers).into_values() {
            raft.shutdown().await.unwrap();
        }
        cluster
    }

    fn dir(&self, id: u32) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn segment(&self, id: u32) -> PathBuf {
        self.dir(id).join("segment-0000000000000001")
    }

    fn start(&mut self, id: u32) {
        self.servers.insert(id, self.network.spawn(id, BlockFiles::new(self.dir(id))));
    }

    fn damage(&self, id: u32, number: usize) {
        let bytes = std::fs::read(self.segment(id)).unwrap();
        let text = line(number);
        let at = bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
        let file = std::fs::File::options().write(true).open(self.segment(id)).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, b"?", at as u64).unwrap();
    }

    async fn wait_for_remark(&self, id: u32, text: &str) {
        wait_until(text, async || self.servers[&id].inbox().remarks().iter().any(|remark| remark.contains(text))).await;
    }

    async fn wait_for_lines(&self) {
        self.wait_for_first_lines(LINES).await;
    }

    async fn wait_for_first_lines(&self, count: usize) {
        let has_all = |lines: &Lines| (0..count).all(|number| lines.0.contains(&line(number)));
        for raft in self.servers.values() {
            wait_until("all lines", async || raft.read_local(has_all).await.unwrap_or(false)).await;
        }
    }
}

/// The number of repaired blocks varies, because a slow follower writes several in one frame.
const REPAIRED: &str = "repaired: damage in 1 place;";

#[tokio::test]
async fn d14_two_damaged_servers_repair_each_other_without_the_third() {
    let mut cluster = Cluster::stopped_with_lines().await;
    for (id, number) in [(1, 3), (2, 6)] {
        cluster.damage(id, number);
        cluster.start(id);
    }
    cluster.wait_for_remark(1, REPAIRED).await;
    cluster.wait_for_remark(2, REPAIRED).await;
    cluster.wait_for_lines().await;
}

#[tokio::test]
async fn d2_the_scrubber_finds_damage_in_a_running_server() {
    let cluster = Cluster::with_lines().await;
    cluster.wait_for_remark(3, "scrub: no damage in").await;
    cluster.damage(3, 4);
    cluster.servers[&3].inbox().check_storage().await.unwrap();
    cluster.wait_for_remark(3, REPAIRED).await;
    cluster.wait_for_lines().await;
}

#[tokio::test]
async fn d7_a_repair_that_waits_for_its_peers_locks_the_directory_until_a_shutdown() {
    let mut cluster = Cluster::stopped_with_lines().await;
    cluster.damage(3, 4);
    cluster.start(3);
    wait_until("the repair", async || cluster.dir(3).join("repairing").exists()).await;
    assert!(matches!(FileDisk::open(cluster.dir(3), || ()), Err(DiskError::InUse { .. })));
    cluster.servers[&3].shutdown().await.unwrap();
    assert!(FileDisk::open(cluster.dir(3), || ()).is_ok());
}

#[tokio::test]
async fn d8_a_server_that_has_lost_its_promises_is_reset() {
    let mut cluster = Cluster::stopped_with_lines().await;
    std::fs::remove_file(cluster.segment(3)).unwrap();
    (1..=3).for_each(|id| cluster.start(id));
    cluster.wait_for_remark(3, "reset: the files of the log are gone").await;
    assert!(cluster.dir(3).join("aside-1/seal").exists());
    cluster.wait_for_lines().await;
    let names = || std::fs::read_dir(cluster.dir(3)).unwrap().flatten().map(|file| file.file_name());
    wait_until("the rejoin", async || !names().any(|name| name.to_string_lossy().starts_with("rejoining"))).await;
}

#[tokio::test]
async fn d13_a_storage_without_repair_is_opened_again_after_a_shortage_and_stops_the_server_after_damage() {
    let damage = StorageError::Damaged { place: "here".into(), what: "a bit".into() };
    let mut errors = vec![damage.clone(), StorageError::Exhausted { what: "too many open files".into() }];
    let open = move |_: &StorageContext| Err::<MemStorage, Cause>(errors.pop().unwrap().into());
    let error = Network::default().spawn(1, open).started().await.unwrap_err();
    assert!(matches!(&error, ServerError::Storage(cause) if cause.downcast_ref() == Some(&damage)), "{error}");
}
