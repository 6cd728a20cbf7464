//! Reaching a group from any host with [`route`], and the probes of a host.

use std::time::Duration;

use futures_util::future::join_all;
use raft_core::NodeId;
use raft_core::error::Refusal;
use raft_net_tcp::{Application, BlockFiles, ClientError, Host, Monitor, Options, Queries, Query, Raft, Routed, route};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::cluster::PATIENCE;
use crate::embedding::{Counter, options};

/// Counts its commands. Each has some padding, and asks for a reply of some length.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Echo(u64);

#[derive(Serialize, Deserialize)]
struct Count;

impl Application for Echo {
    type Command = (String, usize);
    type Reply = String;

    const QUERIES: Queries<Self> = Queries::of::<Count>();

    fn apply(&mut self, (_, length): (String, usize)) -> String {
        self.0 += 1;
        "x".repeat(length)
    }
}

impl Query<Echo> for Count {
    type Answer = u64;

    fn answer(self, echo: &Echo) -> u64 {
        echo.0
    }
}

const SMALL: (String, usize) = (String::new(), 0);

/// Hosts with the ids 1, 2, 3, … that only list themselves.
struct Hosts {
    options: Vec<Options>,
    running: Vec<Host<BlockFiles>>,
    _dir: tempfile::TempDir,
}

impl Hosts {
    async fn start(test: u8, count: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut options = options(test, &Vec::from_iter(1..=count), &dir);
        for options in &mut options {
            let id = options.raft.id;
            options.raft.members.retain(|(listed, _)| *listed == id);
        }
        let running =
            join_all(options.iter().map(async |options| raft_net_tcp::host(options.clone()).await.unwrap())).await;
        Self { options, running, _dir: dir }
    }

    fn host(&self, id: usize) -> &Host<BlockFiles> {
        &self.running[id - 1]
    }

    fn list(&self, ids: &[usize]) -> Vec<(NodeId, String)> {
        ids.iter().map(|id| self.options[id - 1].raft.members[0].clone()).collect()
    }

    async fn create(&self, group: u64, ids: &[usize]) -> Raft<Echo> {
        for id in ids {
            self.host(*id).create(group, self.list(ids), Echo::default()).await.unwrap();
        }
        until(async || ids.iter().all(|id| !self.host(*id).status().not_ready.contains(&group.into()))).await;
        self.host(ids[0]).get(group).unwrap().with_timeout(PATIENCE)
    }

    fn route(&self, from: usize, group: u64, servers: &[usize]) -> Routed<Echo> {
        route(self.host(from), group, &self.list(servers)).with_timeout(PATIENCE)
    }

    /// Moves a group with one member, and deletes its old replica.
    async fn move_group(&self, group: u64, from: usize, to: usize) {
        self.host(to).open(group, Echo::default()).await.unwrap();
        let old = self.host(from).get::<Echo>(group).unwrap().with_timeout(PATIENCE);
        // The old member may leave before it learns the outcome.
        drop(old.set_members(self.list(&[to]), vec![]).await);
        until(async || self.host(from).delete(group).await.is_ok()).await;
    }
}

async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, wait).await.unwrap();
}

#[tokio::test]
async fn a_group_is_found_among_the_given_servers_and_the_peers() {
    let hosts = Hosts::start(120, 3).await;
    hosts.create(1, &[1]).await;
    hosts.create(2, &[1, 2]).await;
    // Host 1 has a replica, and host 2 shares another group with it.
    for (from, servers) in [(1, &[][..]), (2, &[]), (3, &[2, 1])] {
        hosts.route(from, 1, servers).write(&SMALL).await.unwrap();
    }
    assert_eq!(hosts.route(3, 1, &[]).read(&Count).await, Ok(3), "the host remembers where the group is");

    let unknown = hosts.route(2, 9, &[3]).write(&SMALL).await.unwrap_err();
    assert!(unknown.to_string().contains("no group 9") && !unknown.is_unknown(), "{unknown}");
    let other_type = route::<Counter>(hosts.host(1), 1, &[]).write(&crate::embedding::CounterCommand::Add(1)).await;
    assert!(matches!(other_type, Err(ClientError::Malformed { .. })), "{other_type:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c1_each_write_is_applied_once_while_its_group_moves() {
    let hosts = Hosts::start(121, 4).await;
    hosts.create(1, &[1]).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    // The group moves from host 1 to host 2, and then to host 3. The writers only have the address of host 1.
    let writers = [1, 1, 2, 4, 4].map(|from| {
        let group = hosts.route(from, 1, &[1]);
        let stopped = stopped.clone();
        tokio::spawn(async move {
            let (mut acknowledged, mut unknown) = (0, 0);
            while !*stopped.borrow() {
                match group.write(&SMALL).await {
                    Ok(_) => acknowledged += 1,
                    Err(error) if error.is_unknown() => unknown += 1,
                    Err(error) => panic!("{error}"),
                }
                sleep(Duration::from_millis(2)).await;
            }
            (acknowledged, unknown)
        })
    });
    hosts.move_group(1, 1, 2).await;
    hosts.move_group(1, 2, 3).await;
    stop.send_replace(true);

    let counts: Vec<(u64, u64)> = join_all(writers).await.into_iter().map(Result::unwrap).collect();
    let (acknowledged, unknown) = counts.iter().fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1));
    let applied = hosts.route(4, 1, &[]).read(&Count).await.unwrap();
    assert!((acknowledged..=acknowledged + unknown).contains(&applied), "{applied} after {counts:?}");
    assert_eq!((counts[3].1, counts[4].1), (0, 0), "a remote write has a session");
}

#[tokio::test]
async fn both_paths_have_the_limits_of_a_remote_client() {
    let hosts = Hosts::start(122, 2).await;
    hosts.create(1, &[1]).await;
    let limit = hosts.options[0].raft.limits.max_command_bytes;
    for from in [1, 2] {
        let group = hosts.route(from, 1, &[1]);
        assert_eq!(group.write(&(String::new(), 1 << 20)).await.unwrap().len(), 1 << 20);
        let lost = group.write(&(String::new(), 2 << 20)).await;
        assert!(matches!(lost, Err(ClientError::ReplyLost { .. })), "{:?}", lost.map(|it| it.len()));
        // This would fit without the header of a session.
        let refused = group.write(&("x".repeat(limit - 30), 0)).await;
        assert!(matches!(refused, Err(ClientError::Refused(Refusal::TooLarge { .. }))), "{refused:?}");
    }
    assert_eq!(hosts.route(1, 1, &[]).read(&Count).await, Ok(4));
}

#[tokio::test]
async fn the_probes_of_a_host_cover_all_its_groups() {
    let mut hosts = Hosts::start(123, 3).await;
    hosts.create(1, &[1, 2, 3]).await;
    let probe = async |host: &Host<BlockFiles>, path| {
        let response = Monitor::of_host(host).respond(path).await;
        (response.status().as_u16(), response.into_body())
    };
    for path in ["/livez", "/readyz", "/stoppable", "/metrics"] {
        until(async || probe(hosts.host(3), path).await.0 == 200).await;
    }

    hosts.host(3).shutdown().await.unwrap();
    assert_eq!(probe(hosts.host(3), "/livez").await, (503, "the server has stopped; nothing was done\n".into()));
    let (status, reason) = probe(hosts.host(1), "/stoppable").await;
    assert!(status == 503 && reason.starts_with("group 1: "), "{reason}");

    std::fs::remove_dir_all(&hosts.options[2].files.dir).unwrap();
    hosts.running[2] = raft_net_tcp::host(hosts.options[2].clone()).await.unwrap();
    until(async || matches!(probe(hosts.host(3), "/readyz").await, (503, reason) if reason.contains("missing: 1")))
        .await;
    assert_eq!(probe(hosts.host(3), "/livez").await.0, 200);
}

#[tokio::test]
async fn a_host_finds_a_group_that_has_left_it() {
    let hosts = Hosts::start(125, 2).await;
    hosts.create(1, &[1]).await;
    let group = hosts.route(1, 1, &[]);
    group.write(&SMALL).await.unwrap();
    hosts.move_group(1, 1, 2).await;
    assert_eq!(group.read(&Count).await, Ok(1));
}
