//! Three servers with the environment of `docs/deploy/kubernetes.yaml`. Only the addresses and the paths differ.

use std::io::read_to_string;
use std::process::Command;

use crate::support::{Cluster, Process, free_ports, http, program, run_program, wait_until};

#[test]
fn m10_servers_that_lose_their_volumes_in_turn_return_as_voters_with_all_writes() {
    let pods = Pods::new();
    let mut servers = IDS.map(|id| pods.start(id));
    run_program(pods.command(1, "client").args(["--timeout=60s", "init"]), "").code(0);
    pods.wait_for_three_voters(|| ());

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
        pods.wait_for_three_voters(&mut keep_writing);
    }

    // A majority has run all the time, so each write must have succeeded. None of the first disks is left.
    let answers = writer.answers();
    assert!(answers.len() == sent && answers.iter().all(|answer| answer["ok"] == true), "{answers:?}");
    pods.cluster.assert_stored("--timeout=30s", (0..sent).zip(0..));
    wait_until("a healthy cluster", || run_program(pods.command(1, "client").arg("status"), "").status.success());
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

    /// Waits until any one server may fail. Calls `meanwhile` before each check.
    fn wait_for_three_voters(&self, mut meanwhile: impl FnMut()) {
        // Readiness comes first: until the new disk is a member, the other servers may still count the old one.
        for path in ["/readyz", "/stoppable"] {
            wait_until(&format!("{path} of all servers"), || {
                meanwhile();
                IDS.into_iter().all(|id| self.probe(id, path))
            });
        }
        wait_until("three voters", || {
            meanwhile();
            let members = self.cluster.client(9, &["members"]).ok();
            members["result"].as_array().unwrap().iter().filter(|member| member["standing"] == "votes").count() == 3
        });
    }

    fn probe(&self, id: u16, path: &str) -> bool {
        let response = http(self.http_base_port + id, &format!("GET {path}"), "", "").and_then(read_to_string);
        response.is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
    }

    /// Returns `raftkv` with a subcommand, in the environment of a pod.
    fn command(&self, id: u16, subcommand: &str) -> Command {
        let mut command = program(subcommand);
        // These come from the ordinal of the pod, and from the image.
        command.env("RAFT_ID", id.to_string()).env("RAFT_DATA_DIR", self.cluster.data_dir());
        let entries = MANIFEST.lines().filter_map(|line| line.trim().strip_prefix("- {name: ")?.strip_suffix("\"}"));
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
                let mut value = value.replace("$(RAFT_ID)", &id.to_string());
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
const IDS: [u16; 3] = [1, 2, 3];
const WRITES_BETWEEN_LOSSES: usize = 20;
