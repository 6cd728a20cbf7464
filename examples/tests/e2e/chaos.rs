//! Five servers under random faults, while clients check that every read is linearizable. Users are on.
//!
//! ```text
//! .ci/long chaos    # MINUTES=30, as root
//! ```
//!
//! The servers are killed, paused and disconnected. Their disks become full (each has a small file system of its own) or
//! slow (`strace` delays each `fdatasync` by up to three election timeouts).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_kv::users::Access;
use raft_net_kv::KvClient;
use raft_net_tcp::{Client, ClientOptions};
use rustix::process::Signal;

use crate::support::{CheckingClients, Cluster, KeyLoad, PASSWORD, Process, minutes_to_run, random_below, token};

const SERVERS: u16 = 5;
const USER: &str = "ada";
const KEYS: usize = 16;
const DISK_MIB: u64 = 400;

/// Pause of a client between two requests, which leaves time for the servers.
const PAUSE: Duration = Duration::from_millis(5);

/// A file system for one server.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn new(dir: PathBuf) -> Self {
        std::fs::create_dir_all(&dir).unwrap();
        let size = format!("size={DISK_MIB}m");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "chaos"]).arg(&dir).status().unwrap();
        assert!(mounted.success(), "this test mounts file systems, so it needs root");
        Self(dir)
    }

    fn fill(&self) {
        // The error is the purpose: no space is left.
        let _ = std::fs::write(self.0.join("filler"), vec![0; (DISK_MIB << 20) as usize]);
    }

    fn free(&self) {
        std::fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn client(base_port: u16, id: u64) -> KvClient {
    let address = |id: u16| (NodeId(id.into()), SocketAddr::from(([127, 0, 0, 1], base_port + id)));
    let cluster = "example".into();
    let id = Some(id);
    let deadline = Duration::from_secs(20);
    let mut options = ClientOptions::default();
    options.cluster = cluster;
    options.id = id;
    options.deadline = deadline;
    KvClient::new(Client::new((1..=SERVERS).map(address), options).with_token(token(USER).as_bytes()))
}

fn slow_down(pid: u32, delay_ms: u64) -> Process {
    let inject = format!("inject=fdatasync:delay_enter={}", delay_ms * 1000);
    let mut strace = Command::new("strace");
    strace.args(["-qq", "-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject, "-p", &pid.to_string()]);
    Process::start(&mut strace)
}

/// Makes one or two servers fail for up to three seconds.
fn inject_fault(cluster: &mut Cluster, disks: &[SmallDisk], counts: &mut [u64; 5]) {
    let first = 1 + random_below(SERVERS.into()) as u16;
    let second = first % SERVERS + 1;
    let ids = if random_below(3) == 0 { vec![first, second] } else { vec![first] };
    let kind = random_below(5) as usize;
    counts[kind] += 1;
    let wait = || std::thread::sleep(Duration::from_millis(random_below(3000)));
    let signal = |signal| ids.iter().for_each(|id| cluster.server(*id).signal(signal));
    match kind {
        0 => {
            ids.iter().for_each(|id| cluster.kill(*id));
            wait();
            ids.iter().for_each(|id| cluster.start_damaged_server(*id));
        }
        1 => {
            signal(Signal::STOP);
            wait();
            signal(Signal::CONT);
        }
        2 => {
            let links = |command: &str| {
                for &id in &ids {
                    for other in (1..=SERVERS).filter(|other| *other != id) {
                        cluster.server(id).send(format!("{command} {}", cluster.base_port + other));
                    }
                }
            };
            links("failLink");
            wait();
            links("fixLink");
        }
        3 => {
            ids.iter().for_each(|id| disks[usize::from(*id) - 1].fill());
            wait();
            ids.iter().for_each(|id| disks[usize::from(*id) - 1].free());
        }
        _ => {
            let delay_ms = 100 + random_below(800);
            let mut tracers: Vec<_> =
                ids.iter().map(|id| slow_down(cluster.server(*id).child.id(), delay_ms)).collect();
            wait();
            for tracer in &mut tracers {
                tracer.signal(Signal::TERM);
                tracer.wait();
            }
        }
    }
}

/// Acts as the supervisor. A disk that fills up suddenly can fail a write, and its server then exits.
fn restart_after_failed_writes(cluster: &mut Cluster) {
    for id in 1..=SERVERS {
        if cluster.server(id).log_line_count("poisoned") > 0 {
            assert_eq!(cluster.wait_for_exit(id).code(), Some(1));
            cluster.start_damaged_server(id);
        }
    }
}

#[test]
#[ignore = "takes half an hour: run .ci/long chaos"]
fn reads_are_linearizable_under_faults() {
    let minutes = minutes_to_run(30);
    let mut cluster = Cluster::new(SERVERS);
    cluster.options.push("--snapshot-mib=1");
    let disks: Vec<SmallDisk> = (1..=SERVERS).map(|id| SmallDisk::new(cluster.server_dir(id))).collect();
    cluster.start_all();
    cluster.enable_users(&[(USER, Access::ReadWrite, "")]);
    cluster.script(1, &[&format!("--user=root:{PASSWORD}")], &format!("role grant {USER} readwrite all keys")).code(0);
    let base_port = cluster.base_port;
    let load = KeyLoad { padding_bytes: 0, pause: PAUSE };
    let clients = CheckingClients::start(vec![load; KEYS], move |id| client(base_port, id));
    let start = Instant::now();
    let mut counts = [0; 5];
    let mut reported = 0;
    let report = |figures: String, [kills, pauses, cuts, full, slow]: [u64; 5]| {
        println!(
            "{} s: {figures}; {kills} kills, {pauses} pauses, {cuts} cut links, {full} full disks, {slow} slow disks",
            start.elapsed().as_secs(),
        );
    };
    while start.elapsed().as_secs() < minutes * 60 {
        inject_fault(&mut cluster, &disks, &mut counts);
        std::thread::sleep(Duration::from_millis(random_below(2000)));
        restart_after_failed_writes(&mut cluster);
        if start.elapsed().as_secs() / 60 > reported {
            reported = start.elapsed().as_secs() / 60;
            report(clients.to_string(), counts);
        }
    }
    let figures = clients.finish();
    cluster.converged();
    report(figures, counts);
}
