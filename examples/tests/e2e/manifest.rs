//! Three servers with the environment of `docs/deploy/kubernetes.yaml`. Only the addresses and the paths differ.

use std::io::read_to_string;
use std::process::Command;

use crate::support::{Cluster, Process, free_ports, http, program, run_program, wait_for, wait_until};

#[test]
fn m10_servers_that_lose_their_volumes_in_turn_return_as_voters_with_all_writes() {
    let pods = Pods::new();
    let mut servers = IDS.map(|id| pods.start(id));
    run_program(pods.command(1, "client").args(["--timeout=60s", "init"]), "").code(0);
    IDS.into_iter().for_each(|id| pods.wait_until_ready(id, || ()));

    // The writer gets its next command once it has answered the last one. Each command has its own key.
    let writer = Process::start(&mut pods.cluster.client_command(1));
    let mut sent = 0;
    let mut keep_writing = || {
        if writer.output().len() == sent {
            writer.send(format!("put {sent} {sent}"));
            sent += 1;
        }
    };

    for (id, server) in IDS.into_iter().zip(&mut servers) {
        let answered = writer.output().len();
        wait_until("more writes", || {
            keep_writing();
            writer.output().len() >= answered + WRITES_BETWEEN_LOSSES
        });
        keep_writing();
        server.child.kill().unwrap();
        server.wait();
        pods.cluster.delete_files(id);
        *server = pods.start(id);
        pods.wait_until_ready(id, &mut keep_writing);
    }

    // A majority has run all the time, so each write must have succeeded. None of the first disks is left.
    let answers = writer.answers();
    assert!(answers.len() == sent && answers.iter().all(|answer| answer["ok"] == true), "{answers:?}");
    pods.cluster.assert_stored("--timeout=30s", (0..sent).zip(0..));

    // The cluster is healthy, but each loss has left a trace.
    let status = || run_program(pods.command(1, "client").arg("status"), "");
    let status = wait_for("a healthy cluster", || Some(status()).filter(|ran| ran.status.success()));
    for id in IDS {
        assert!(status.stdout.contains(&format!("server {id}: rejoin: ")), "{status:?}");
        assert!(pods.get(id, "/metrics").contains("\nraft_disk_resets_total 1\n"));
    }
}

#[test]
fn the_pod_for_a_restore_prepares_the_volume_of_the_first_server() {
    let pods = Pods::new();
    let servers = IDS.map(|id| pods.start(id));
    let client = |words: &[&str]| run_program(pods.command(1, "client").arg("--timeout=60s").args(words), "").code(0);
    let backup = pods.cluster.dir.path().join("backup").display().to_string();
    client(&["init"]);
    client(&["put", "1", "1"]);
    client(&["backup", &backup]);
    drop(servers);
    IDS.into_iter().for_each(|id| pods.cluster.delete_files(id));

    let mut restore = pods.command_in(RESTORE, 1, "server");
    run_program(restore.args(["1", "--restore", &backup, "--assume-stopped", "2,3"]), "").code(0);
    let _servers = IDS.map(|id| pods.start(id));
    for id in [2, 3] {
        client(&["add", &id.to_string(), &pods.on_this_machine(id, &format!("raft-{id}.raft-peers:8001"))]);
    }
    IDS.into_iter().for_each(|id| pods.wait_until_ready(id, || ()));
    pods.cluster.assert_stored("--timeout=30s", [(1, 1)].into_iter());
}

#[test]
fn the_rehearsal_has_the_same_container_as_the_restore() {
    let container = |manifest: &'static str| manifest.split_once("containers:").unwrap().1.split("volumes:").next();
    assert_eq!(container(REHEARSAL), container(RESTORE));
}

#[test]
fn the_image_is_tagged_with_the_release_number() {
    let tag = format!(":{}", env!("CARGO_PKG_VERSION").trim_end_matches("-dev"));
    for file in [MANIFEST, RESTORE, REHEARSAL, include_str!("../../../docs/operations/kubernetes.md")] {
        let tags: Vec<_> = file.lines().filter_map(|line| Some(line.split_once("registry.example/raft")?.1)).collect();
        assert_eq!(tags, [&tag]);
    }
}

/// Runs programs as the pods of the manifest would.
struct Pods {
    /// Provides the directories, the certificates and the clients.
    cluster: Cluster,
    http_base_port: u16,
    etcd_base_port: u16,
}

impl Pods {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        cluster.create_certificates(0);
        Self { cluster, http_base_port: free_ports(3), etcd_base_port: free_ports(3) }
    }

    /// Starts a server. Its liveness probe must pass even while it is no member, or Kubernetes would restart it.
    fn start(&self, id: u16) -> Process {
        let server = Process::start(&mut self.command(id, "server"));
        wait_until("the liveness probe", || self.probe(id, "/livez"));
        server
    }

    /// Waits for the readiness probe of a pod, as Kubernetes does. Calls `meanwhile` before each check.
    fn wait_until_ready(&self, id: u16, mut meanwhile: impl FnMut()) {
        wait_until("the readiness probe", || {
            meanwhile();
            self.probe(id, "/readyz")
        });
    }

    fn probe(&self, id: u16, path: &str) -> bool {
        self.get(id, path).starts_with("HTTP/1.1 200")
    }

    fn get(&self, id: u16, path: &str) -> String {
        http(self.http_base_port + id, &format!("GET {path}"), "", "").and_then(read_to_string).unwrap_or_default()
    }

    /// Returns `raftkv` with a subcommand, in the environment of a pod.
    fn command(&self, id: u16, subcommand: &str) -> Command {
        self.command_in(MANIFEST, id, subcommand)
    }

    fn command_in(&self, manifest: &str, id: u16, subcommand: &str) -> Command {
        let mut command = program(subcommand);
        // These come from the ordinal of the pod, and from the image.
        command.env("RAFT_ID", id.to_string()).env("RAFT_DATA_DIR", self.cluster.data_dir());
        let entries = manifest.lines().filter_map(|line| line.trim().strip_prefix("- {name: ")?.strip_suffix("\"}"));
        for (name, value) in entries.filter_map(|entry| entry.split_once(", value: \"")) {
            command.env(name, self.on_this_machine(id, value));
        }
        command
    }

    /// Replaces the addresses and the paths in the value of a variable.
    fn on_this_machine(&self, id: u16, value: &str) -> String {
        let base_port = self.cluster.base_port;
        match value {
            "0.0.0.0:8001" => format!("127.0.0.1:{}", base_port + id),
            "0.0.0.0:9001" => format!("127.0.0.1:{}", self.http_base_port + id),
            "2379" => (self.etcd_base_port + id).to_string(),
            _ => {
                let mut value = value.replace("$(RAFT_ID)", &id.to_string()).replace("$(NAMESPACE)", "default");
                for peer in IDS {
                    let address = format!("localhost:{}", base_port + peer);
                    value = value.replace(&format!("raft-{peer}.raft-peers:8001"), &address);
                }
                value.replace("/tls", self.cluster.certificates().to_str().unwrap())
            }
        }
    }
}

const MANIFEST: &str = include_str!("../../../docs/deploy/kubernetes.yaml");
const RESTORE: &str = include_str!("../../../docs/deploy/kubernetes-restore.yaml");
const REHEARSAL: &str = include_str!("../../../docs/deploy/kubernetes-rehearsal.yaml");
const IDS: [u16; 3] = [1, 2, 3];
const WRITES_BETWEEN_LOSSES: usize = 20;
