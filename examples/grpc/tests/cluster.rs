//! Runs the example as processes with random 64-bit ids.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use grpc_counter::glue::streams;
use grpc_counter::load_tls;
use raft_net_tcp::raft_core::NodeId;
use raft_net_tcp::{Client, ClientOptions, Readiness, ServerStatus};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

struct Cluster {
    dir: TempDir,
    /// Three founders and a fourth server, by ascending id.
    servers: Vec<(u64, String)>,
    running: BTreeMap<usize, Child>,
}

impl Cluster {
    fn new() -> Self {
        let mut ids: [u64; 4] = rand::random();
        ids.sort_unstable();
        let ports = ids.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
        let servers = ids.into_iter().zip(ports.iter().map(|port| port.local_addr().unwrap().to_string())).collect();
        let dir = tempfile::tempdir().unwrap();
        let names =
            ids.map(|id| format!("server-{id}")).into_iter().chain(["operator", "client-1", "guest"].map(Into::into));
        create_certificates(&dir.path().join("certs"), names);
        Self { dir, servers, running: BTreeMap::new() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_grpc-counter"));
        command.current_dir(&self.dir).args(arguments);
        command
    }

    fn serve(&self, server: usize) -> Command {
        let listed = if server < 3 { &self.servers[..3] } else { &self.servers[3..] };
        let peers = Vec::from_iter(listed.iter().map(|(id, address)| format!("{id}={address}"))).join(",");
        self.command(&["serve", &self.servers[server].0.to_string(), "--peers", &peers])
    }

    fn start(&mut self, server: usize) {
        self.running.insert(server, self.serve(server).spawn().unwrap());
    }

    fn kill(&mut self, server: usize) {
        let mut process = self.running.remove(&server).unwrap();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    fn wipe(&self, server: usize) {
        fs::remove_dir_all(self.dir.path().join(format!("data/grpc-{}", self.servers[server].0))).unwrap();
    }

    #[track_caller]
    fn call(&self, server: usize, arguments: &[&str]) -> String {
        let output = self.command(arguments).args(["--server", &self.servers[server].1]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().into()
    }

    fn client(&self, server: usize, certs: &str, name: &str) -> Client {
        let mut options = ClientOptions::default();
        options.id = Some(1);
        options.deadline = Duration::from_secs(2);
        options.streams = Some(streams(load_tls(&self.dir.path().join(certs), name).unwrap().0));
        let (id, address) = &self.servers[server];
        Client::new([(NodeId(*id), address)], options)
    }

    async fn wait_for(&self, server: usize, is_reached: fn(&ServerStatus) -> bool) -> ServerStatus {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.client(server, "certs", "client-1").status(NodeId(self.servers[server].0)).await {
                Ok(status) if is_reached(&status) => return status,
                other => assert!(Instant::now() < deadline, "{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn ready(&self, server: usize) -> ServerStatus {
        self.wait_for(server, |status| status.readiness == Readiness::Ready && status.leader.is_some()).await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        Vec::from_iter(self.running.keys().copied()).into_iter().for_each(|server| self.kill(server));
    }
}

fn create_certificates(dir: &Path, names: impl IntoIterator<Item = String>) {
    fs::create_dir(dir).unwrap();
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    fs::write(dir.join("ca.pem"), authority.pem()).unwrap();
    for name in names {
        let host = name.starts_with("server-").then(|| "127.0.0.1".to_string());
        let params = CertificateParams::new(Vec::from_iter(host.into_iter().chain([name.clone()]))).unwrap();
        let key = KeyPair::generate().unwrap();
        fs::write(dir.join(format!("{name}.pem")), params.signed_by(&key, &authority).unwrap().pem()).unwrap();
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

#[tokio::test]
async fn no_write_is_lost_through_a_crash_a_wiped_disk_a_new_member_and_a_restore() {
    let mut cluster = Cluster::new();
    for server in 0..3 {
        cluster.start(server);
        cluster.wait_for(server, |_| true).await;
    }
    assert_eq!(cluster.call(0, &["init"]), "created the cluster");
    assert_eq!(cluster.call(1, &["add", "1"]), "the counter is 1");

    let leader = cluster.ready(0).await.leader.unwrap();
    let leader = cluster.servers.iter().position(|(id, _)| NodeId(*id) == leader).unwrap();
    cluster.kill(leader);
    assert_eq!(cluster.call((leader + 1) % 3, &["add", "2"]), "the counter is 3");
    cluster.wipe(leader);
    cluster.start(leader);
    cluster.ready(leader).await;
    assert_eq!(cluster.call(leader, &["add", "4"]), "the counter is 7");

    cluster.start(3);
    cluster.wait_for(3, |_| true).await;
    let (id, address) = &cluster.servers[3];
    cluster.call(2, &["add-member", &id.to_string(), address]);
    assert_eq!(cluster.call(3, &["add", "8"]), "the counter is 15");
    cluster.call(3, &["backup", "backup"]);

    (0..3).for_each(|server| cluster.kill(server));
    cluster.wipe(0);
    let refused = cluster.serve(0).args(["--restore", "backup"]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("responds, so the cluster is not lost"), "{refused:?}");
    cluster.kill(3);
    cluster.running.insert(0, cluster.serve(0).args(["--restore", "backup"]).spawn().unwrap());
    cluster.ready(0).await;
    assert_eq!(cluster.call(0, &["add", "16"]), "the counter is 31");
}

#[tokio::test]
async fn strangers_are_refused_and_a_client_is_no_operator() {
    let mut cluster = Cluster::new();
    cluster.start(3);
    cluster.wait_for(3, |_| true).await;
    // It trusts the cluster's authority, but its own certificate is from another one.
    let foreign = cluster.dir.path().join("foreign");
    create_certificates(&foreign, ["operator".into()]);
    fs::copy(cluster.dir.path().join("certs/ca.pem"), foreign.join("ca.pem")).unwrap();

    for (certs, name, is_admitted) in [
        ("foreign", "operator", false),
        ("certs", "guest", false),
        ("certs", "client-1", false),
        ("certs", "operator", true),
    ] {
        let status = cluster.client(3, certs, name).operator().status(NodeId(cluster.servers[3].0)).await;
        assert_eq!(status.is_ok(), is_admitted, "{certs}/{name}: {status:?}");
    }
}
