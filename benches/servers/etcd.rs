//! etcd with three members, and the gRPC client that drives both etcd and our servers. Server N listens for it on the base port plus N.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use raft_examples::client::load_generator::LoadTarget;
use raft_net_kv::internals::etcd::{EtcdClient, PutRequest, RangeRequest, StatusResponse};

use crate::{CLIENTS_PER_CONNECTION, users};

pub(crate) struct Etcd(EtcdClient);

/// `()` is the empty message. As a response, it ignores all fields.
impl LoadTarget for Etcd {
    type Error = anyhow::Error;

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let request = PutRequest { key: key.to_vec().into(), value: value.to_vec().into(), ..Default::default() };
        Ok(self.0.call("/etcdserverpb.KV/Put", &request).await?)
    }

    async fn get(&mut self, key: &[u8]) -> Result<()> {
        let request = RangeRequest { key: key.to_vec().into(), ..Default::default() };
        Ok(self.0.call("/etcdserverpb.KV/Range", &request).await?)
    }
}

pub(crate) fn commands(dir: &Path, base_port: u16) -> Vec<Command> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let peer = |id: u16| url(base_port + 10 + id);
    let cluster: Vec<String> = (1..=3).map(|id| format!("m{id}={}", peer(id))).collect();
    let command = |id: u16| {
        let mut command = Command::new("etcd");
        command.arg("--name").arg(format!("m{id}")).arg("--data-dir").arg(dir.join(format!("m{id}")));
        for option in ["--listen-client-urls", "--advertise-client-urls"] {
            command.arg(option).arg(url(base_port + id));
        }
        for option in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
            command.arg(option).arg(peer(id));
        }
        command.arg("--initial-cluster").arg(cluster.join(","));
        command.args(["--initial-cluster-state", "new", "--heartbeat-interval", "300", "--election-timeout", "3000"]);
        command.args(["--logger", "zap", "--log-level", "error"]);
        command
    };
    (1..=3).map(command).collect()
}

/// All clients connect to the leader.
pub(crate) async fn targets(base_port: u16, clients: usize, has_users: bool) -> Result<Vec<Etcd>> {
    let mut leader = None;
    for port in base_port + 1..=base_port + 3 {
        let status: StatusResponse = connect(port).await?.call("/etcdserverpb.Maintenance/Status", &()).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(port);
        }
    }
    let port = leader.context("there is no leader")?;
    let mut targets = Vec::with_capacity(clients);
    while targets.len() < clients {
        let mut connection = connect(port).await?;
        if has_users {
            connection.log_in(users::NAME, users::PASSWORD).await?;
        }
        let share = CLIENTS_PER_CONNECTION.min(clients - targets.len());
        targets.extend((0..share).map(|_| Etcd(connection.clone())));
    }
    Ok(targets)
}

pub(crate) async fn connect(port: u16) -> Result<EtcdClient> {
    EtcdClient::connect(port).await.with_context(|| format!("gRPC at port {port}"))
}
