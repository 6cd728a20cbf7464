//! Kills one of three members, and compares the member list and the cluster's health check with those of etcd.

use std::process::Command;

use super::super::members::MEMBER_LIST;
use super::*;
use crate::support::{Process, run_program, wait_until};

#[tokio::test]
#[ignore = "needs etcd and etcdctl"]
async fn a_dead_member_stays_listed_and_fails_the_health_check_as_in_etcd() {
    let mut cluster = EtcdCluster::start(3, &[]);
    cluster.wait_for_updates(3, 1);
    let ours = observe([1, 2, 3].map(|id| cluster.port(id)), |id, starts| {
        if starts { cluster.servers.start_server(id) } else { cluster.servers.kill(id) }
    })
    .await;
    cluster.servers.kill_all();

    let base = free_ports(6);
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let peers = [1, 2, 3].map(|id| format!("server-{id}={}", url(base + 3 + id))).join(",");
    let start = |id: u16| {
        let mut command = Command::new("etcd");
        command.current_dir(&cluster.servers.dir).args([
            "--name",
            &format!("server-{id}"),
            "--initial-cluster",
            &peers,
        ]);
        command.args(["--listen-client-urls", &url(base + id), "--advertise-client-urls", &url(base + id)]);
        command.args(["--listen-peer-urls", &url(base + 3 + id), "--initial-advertise-peer-urls", &url(base + 3 + id)]);
        Process::start(&mut command)
    };
    let mut members = [1, 2, 3].map(|id| Some(start(id)));
    let theirs = observe([1, 2, 3].map(|id| base + id), |id, starts| {
        members[usize::from(id) - 1] = if starts { Some(start(id)) } else { None };
    })
    .await;

    assert_eq!(ours, theirs);
    assert_eq!(ours, [(Some(1), true); 2]);
}

/// Kills member 3, and then restarts the others. After each step, records the exit code of the health check, and
/// whether the member list is unchanged. `set_running` starts or kills a member.
async fn observe(ports: [u16; 3], mut set_running: impl FnMut(u16, bool)) -> Vec<(Option<i32>, bool)> {
    let health = |option: &str| {
        let mut command = Command::new("etcdctl");
        command.arg(format!("--endpoints=127.0.0.1:{}", ports[0])).args(["endpoint", "health", option]);
        run_program(&mut command, "")
    };
    let members = async || {
        let client = EtcdClient::connect(ports[0]).await.unwrap();
        client.call::<MemberListResponse>(MEMBER_LIST, &()).await.unwrap().members
    };
    wait_until("three healthy members", || {
        let ran = health("--cluster");
        ran.status.success() && (ran.stdout + &ran.stderr).matches(" is healthy").count() == 3
    });
    let before = members().await;

    let mut observed = Vec::new();
    for steps in [&[(3, false)][..], &[(1, false), (2, false), (1, true), (2, true)]] {
        steps.iter().for_each(|(id, starts)| set_running(*id, *starts));
        wait_until("member 1 to be healthy", || health("--cluster=false").status.success());
        observed.push((health("--cluster").status.code(), members().await == before));
    }
    observed
}
