//! One member of a real etcd, without TLS.

use std::process::Command;

use tokio::time::sleep;

use super::*;
use crate::support::Process;

pub(super) struct RealEtcd {
    pub(super) port: u16,
    pub(super) client: Etcd,
    _process: Process,
}

impl RealEtcd {
    pub(super) async fn start(beside: &EtcdCluster) -> Self {
        let port = free_ports(2) + 1;
        let [clients, peers] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(beside.servers.dir.path().join("etcd")).args(["--listen-peer-urls", &peers]);
        command.arg("--bcrypt-cost=4");
        let process =
            Process::start(command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]));
        let connect = async {
            loop {
                if let Ok(client) = EtcdClient::connect(port).await
                    && client.call::<()>(RANGE, &prefix("k")).await.is_ok()
                {
                    return Etcd(client);
                }
                sleep(Duration::from_millis(50)).await;
            }
        };
        Self { port, client: in_time(connect).await, _process: process }
    }
}
