//! A cluster on several machines. Each is a network namespace with its own address and host name.
//!
//! Needs root, `ip` and `nft`: `cargo test-all --test e2e hosts -- --ignored`

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Process, ProgramOutput, free_ports, program, run, run_program, wait_for};

const SERVERS: [u16; 3] = [1, 2, 3];

/// The machine of the client.
const CLIENT: u16 = 4;

/// Namespaces `raft-N` on one switch, with the addresses 10.77.0.N and the names dbN.
struct Hosts {
    servers: Vec<Process>,
    dir: tempfile::TempDir,
}

fn etc(host: u16) -> PathBuf {
    format!("/etc/netns/raft-{host}").into()
}

impl Hosts {
    fn start() -> Self {
        let hosts = Self { servers: Vec::new(), dir: tempfile::tempdir().unwrap() };
        let names: String = (1..=CLIENT).map(|host| format!("10.77.0.{host} db{host}\n")).collect();
        run("ip", "netns add raft-switch");
        run("ip", "-n raft-switch link add switch type bridge");
        run("ip", "-n raft-switch link set switch up");
        for host in 1..=CLIENT {
            std::fs::create_dir_all(etc(host)).unwrap();
            std::fs::write(etc(host).join("hosts"), &names).unwrap();
            run("ip", &format!("netns add raft-{host}"));
            run("ip", &format!("link add eth0 netns raft-{host} type veth peer name port{host} netns raft-switch"));
            run("ip", &format!("-n raft-switch link set port{host} master switch up"));
            run("ip", &format!("-n raft-{host} address add 10.77.0.{host}/24 dev eth0"));
            run("ip", &format!("-n raft-{host} link set eth0 up"));
        }
        run_program(program("server").arg("certs").arg(hosts.dir.path().join(CERTIFICATES)).arg(PEERS), "").code(0);
        hosts
    }

    fn command(&self, host: u16, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &format!("raft-{host}"), program]);
        command
    }

    fn tls(&self, owner: &str) -> String {
        format!("--tls={}/{owner}.pem", self.dir.path().join(CERTIFICATES).display())
    }

    fn start_server(&mut self, id: u16) {
        let mut command = self.command(id, env!("CARGO_BIN_EXE_server"));
        command.args([&id.to_string(), PEERS, &self.tls(&format!("server-{id}"))]);
        command.arg(format!("--listen=0.0.0.0:{}", 8000 + id)).arg("--data-dir").arg(self.dir.path());
        self.servers.push(Process::start(&mut command));
    }

    fn client(&self, words: &[&str]) -> ProgramOutput {
        let mut command = self.command(CLIENT, env!("CARGO_BIN_EXE_client"));
        command.args(["1", PEERS, &self.tls("client-1"), "-o", "json"]).args(words);
        run_program(&mut command, "")
    }

    fn leader(&self) -> u16 {
        wait_for("a leader", || {
            let status = self.client(&["--timeout=2s", "status"]);
            let line: serde_json::Value = serde_json::from_str(status.stdout.trim()).ok()?;
            let servers = line["result"].as_array()?.clone();
            Some(servers.iter().find(|server| server["role"] == "leader")?["server"].as_u64()? as u16)
        })
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.servers.clear();
        for host in (1..=CLIENT).map(|host| host.to_string()).chain(["switch".into()]) {
            let _ = Command::new("ip").args(["netns", "delete", &format!("raft-{host}")]).status();
            let _ = std::fs::remove_dir_all(format!("/etc/netns/raft-{host}"));
        }
    }
}

/// Where the certificates of all machines are.
const CERTIFICATES: &str = "certificates";

const PEERS: &str = "--peers=1=db1:8001,2=db2:8002,3=db3:8003";

#[test]
fn a_server_is_not_open_to_other_machines_by_mistake() {
    run_program(program("server").args(["1", "--listen=0.0.0.0:0"]), "").code(1).logs("add --insecure");
}

#[test]
#[ignore = "needs root, ip and nft"]
fn a_cluster_on_three_machines_survives_partitions() {
    let mut hosts = Hosts::start();
    SERVERS.into_iter().for_each(|id| hosts.start_server(id));
    let put = |hosts: &Hosts, value: &str| hosts.client(&["--timeout=20s", "put", "'k'", value]).ok();
    put(&hosts, "1");

    // The leader can send to the others, but receives nothing from them.
    let first = hosts.leader();
    let filter = |rule: &str| run("ip", &format!("netns exec raft-{first} nft {rule}"));
    filter("add table ip faults");
    filter("add chain ip faults input { type filter hook input priority 0 ; }");
    for other in SERVERS.into_iter().filter(|id| *id != first) {
        filter(&format!("add rule ip faults input ip saddr 10.77.0.{other} drop"));
    }
    put(&hosts, "2");
    let second = wait_for("another leader", || Some(hosts.leader()).filter(|leader| *leader != first));
    filter("delete table ip faults");

    // The next leader is not reachable at all.
    run("ip", &format!("-n raft-{second} link set eth0 down"));
    put(&hosts, "3");
    run("ip", &format!("-n raft-{second} link set eth0 up"));
    assert_eq!(hosts.client(&["get", "'k'"]).ok()["result"], "3");
    wait_for("all servers to have the last block", || {
        let status = hosts.client(&["status"]).lines().remove(0);
        let servers = status["result"].as_array()?.clone();
        servers.iter().all(|server| server["applied"] == servers[0]["applied"]).then_some(())
    });
}

/// Like a container: a process without a terminal, whose root directory is read-only except for the data.
#[test]
#[ignore = "needs root"]
fn the_container_file_runs_a_server_with_a_read_only_root() {
    let file = include_str!("../../../docs/deploy/Containerfile");
    let (name, _) = file.lines().find_map(|line| line.strip_prefix("ENV ")?.split_once("=/data")).unwrap();
    assert!(file.ends_with("ENTRYPOINT [\"/usr/local/bin/raftkv\", \"server\"]\n"));
    let script = "mount -t tmpfs data /mnt && mount -o remount,bind,ro / && exec \"$0\" server 1 --servers=1";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_raftkv")]);
    command.env(name, "/mnt").env("RAFT_BASE_PORT", free_ports(1).to_string());
    let mut server = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(server.stderr.take().unwrap()).lines().map_while(Result::ok);
    let listens = log.find(|line| line.contains("files in"));
    kill_process(Pid::from_child(&server), Signal::TERM).unwrap();
    assert!(listens.is_some_and(|line| line.contains("/mnt/server-1")) && server.wait().unwrap().success());
}
