//! `raftkv` accepts every server id that the library accepts.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::support::{Cluster, Process, free_ports, program, run_program, wait_for};

/// The first three are the founders. The lower halves of the two after 65536 are equal.
const IDS: [u64; 4] = [65_536, u64::MAX, u32::MAX as u64 + (1 << 32), 1 << 32];

/// Servers with [`IDS`], at the ports of the servers 1 to 4 of a cluster with TLS.
struct Servers {
    running: BTreeMap<u64, Process>,
    cluster: Cluster,
}

impl Servers {
    fn address(&self, id: u64) -> String {
        let (number, _) = (1..).zip(IDS).find(|(_, other)| *other == id).unwrap();
        self.cluster.address(number)
    }

    fn peers(&self, ids: &[u64]) -> String {
        let entries: Vec<String> = ids.iter().map(|id| format!("{id}={}", self.address(*id))).collect();
        format!("--peers={}", entries.join(","))
    }

    fn start(&mut self, id: u64) {
        let mut command = program("server");
        command.arg(id.to_string()).arg("--data-dir").arg(self.cluster.data_dir());
        command.arg(self.cluster.tls_option(&format!("server-{id}")));
        if id == IDS[3] {
            command.arg(self.peers(&IDS)).arg("--join");
        } else {
            command.arg(self.peers(&IDS[..3]));
        }
        self.running.insert(id, Process::start(&mut command));
    }

    fn client(&self, words: &[&str]) -> Value {
        let mut command = program("client");
        command.args(["-o", "json", "--timeout=30s", &self.peers(&IDS[..3]), &self.cluster.tls_option("operator")]);
        run_program(command.args(words), "").ok()
    }
}

#[test]
fn a_cluster_with_large_ids_survives_a_crash_a_lost_disk_and_a_restart_and_grows() {
    let mut servers = Servers { running: BTreeMap::new(), cluster: Cluster::new(4) };
    run_program(program("server").arg("certs").arg(servers.cluster.certificates()).arg(servers.peers(&IDS)), "")
        .code(0);
    IDS.into_iter().for_each(|id| servers.start(id));
    servers.client(&["put", "'a'", "1"]);

    let members = servers.client(&["add", &IDS[3].to_string(), &servers.address(IDS[3])]);
    assert!(members["result"].as_array().unwrap().iter().any(|member| member["server"] == IDS[3]), "{members}");

    // The console names a link by the other server's port.
    let address = servers.address(u64::MAX);
    let (_, port) = address.rsplit_once(':').unwrap();
    for (command, state) in [("failLink", "cut"), ("fixLink", "restored")] {
        let answer = format!("the link to server {} is {state}", u64::MAX);
        servers.running[&IDS[0]].console(format!("{command} {port}"), |line| line.contains(&answer));
    }

    // The leader crashes and loses its disk.
    let leader = wait_for("a leader", || servers.client(&["members"])["leader"].as_u64());
    servers.running.remove(&leader);
    std::fs::remove_dir_all(servers.cluster.data_dir().join(format!("server-{leader}"))).unwrap();
    servers.client(&["put", "'b'", "2"]);
    servers.start(leader);
    servers.client(&["remove", &IDS[0].to_string()]);

    // Only servers with large ids are left, so the votes on their disks are for large ids too.
    servers.client(&["put", "'c'", "3"]);
    servers.running.clear();
    IDS[1..].iter().for_each(|id| servers.start(*id));
    for (key, value) in [("'a'", "1"), ("'b'", "2"), ("'c'", "3")] {
        assert_eq!(servers.client(&["get", key])["result"], value);
    }
}

#[test]
fn a_new_store_with_small_ids_accepts_a_large_one() {
    let cluster = Cluster::storing(2, "'a'", "1");
    let address = format!("127.0.0.1:{}", free_ports(1) + 1);
    let mut command = program("server");
    command.args([
        &u64::MAX.to_string(),
        "--join",
        &format!("{},{}={address}", cluster.peers_option(&[1, 2]), u64::MAX),
    ]);
    let _joiner = Process::start(command.arg("--data-dir").arg(cluster.data_dir()));

    cluster.client(9, &["add", &u64::MAX.to_string(), &address]).ok();
}

#[test]
fn a_large_id_has_no_default_port() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = program("server");
    command.args([&u64::MAX.to_string(), "--join", "--data-dir"]).arg(dir.path());
    run_program(&mut command, "").logs("list the servers with --peers");
}
