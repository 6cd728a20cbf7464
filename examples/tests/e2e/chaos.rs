//! Five servers under random faults, while clients check that every read is linearizable.
//!
//! ```text
//! cargo test --release -p raft-examples --test e2e chaos -- --ignored --nocapture    # MINUTES=30, as root
//! ```
//!
//! The servers are killed, paused and disconnected. Their disks become full (each has a small file system of its own) or
//! slow (`strace` delays each `fdatasync` by up to three election timeouts).
//!
//! Each key has one writer, which writes increasing numbers. A read must return at least the last number that was
//! acknowledged or read before it began, and at most the last number that was sent before it ended. With one writer per
//! key, this is linearizability.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_core::NodeId;
use raft_kv::literal::Literal;
use raft_kv::{Key, Value};
use raft_net_kv::KvClient;
use raft_net_tcp::{Client, ClientOptions};
use rustix::process::Signal;

use crate::support::{Cluster, Process, random_below};

const SERVERS: u16 = 5;
const KEYS: usize = 16;
const READERS: usize = 8;
const DISK_MIB: u64 = 400;

/// Pause of a client between two requests, which leaves time for the servers.
const PAUSE: Duration = Duration::from_millis(5);

/// The numbers under one key, in the order of time.
#[derive(Default)]
struct Register {
    sent: AtomicU64,
    /// The highest number that was acknowledged or read.
    seen: AtomicU64,
}

#[derive(Default)]
struct Checked {
    registers: [Register; KEYS],
    writes: AtomicU64,
    reads: AtomicU64,
    failed: AtomicU64,
    stop: AtomicBool,
}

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

fn client(base_port: u16, number: usize) -> KvClient {
    let address = |id: u16| (NodeId(id.into()), SocketAddr::from(([127, 0, 0, 1], base_port + id)));
    let (cluster, id, deadline) = ("example".into(), Some(number as u64 + 1), Duration::from_secs(20));
    KvClient::new(Client::new(
        (1..=SERVERS).map(address),
        ClientOptions { cluster, id, deadline, ..ClientOptions::default() },
    ))
}

fn literal(number: u64) -> Literal {
    Literal::parse(&number.to_string()).unwrap()
}

/// Runs all clients until they have to stop. Then each key is read once more.
async fn run_clients(base_port: u16, checked: Arc<Checked>) {
    let mut clients = tokio::task::JoinSet::new();
    for key in 0..KEYS {
        clients.spawn(write(client(base_port, key), key, checked.clone()));
    }
    for reader in 0..READERS {
        clients.spawn(read(client(base_port, KEYS + reader), checked.clone()));
    }
    clients.join_all().await;
    let mut last = client(base_port, KEYS + READERS);
    for key in 0..KEYS {
        assert!(read_one(&mut last, key, &checked).await, "the cluster has not recovered");
    }
}

async fn write(mut client: KvClient, key: usize, checked: Arc<Checked>) {
    let register = &checked.registers[key];
    while !checked.stop.load(Ordering::SeqCst) {
        let number = register.sent.fetch_add(1, Ordering::SeqCst) + 1;
        let put = client.put(Key::from(&literal(key as u64)), Value::from(&literal(number))).await;
        if put.is_ok() {
            register.seen.fetch_max(number, Ordering::SeqCst);
            checked.writes.fetch_add(1, Ordering::Relaxed);
        } else {
            checked.failed.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read(mut client: KvClient, checked: Arc<Checked>) {
    while !checked.stop.load(Ordering::SeqCst) {
        read_one(&mut client, random_below(KEYS as u64) as usize, &checked).await;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn read_one(client: &mut KvClient, key: usize, checked: &Checked) -> bool {
    let register = &checked.registers[key];
    let before = register.seen.load(Ordering::SeqCst);
    let Ok(answer) = client.get(literal(key as u64).key().into()).await else {
        checked.failed.fetch_add(1, Ordering::Relaxed);
        return false;
    };
    let value = answer.value.as_ref().map(|value| Literal::decode(&value.0).unwrap().to_string());
    let number = value.map_or(0, |text| text.parse().unwrap());
    let sent = register.sent.load(Ordering::SeqCst);
    if !(before..=sent).contains(&number) {
        eprintln!("VIOLATION: key {key} was {number}, but {before} was seen before, and {sent} was sent: {answer:?}");
        std::process::abort();
    }
    register.seen.fetch_max(number, Ordering::SeqCst);
    checked.reads.fetch_add(1, Ordering::Relaxed);
    true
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

#[test]
#[ignore = "takes half an hour, see the comment at the beginning of this file"]
fn reads_are_linearizable_under_faults() {
    let minutes: u64 = std::env::var("MINUTES").ok().and_then(|minutes| minutes.parse().ok()).unwrap_or(30);
    let mut cluster = Cluster::new(SERVERS);
    cluster.options.push("--snapshot-mib=1");
    let disks: Vec<SmallDisk> = (1..=SERVERS).map(|id| SmallDisk::new(cluster.server_dir(id))).collect();
    cluster.start_all();
    let checked = Arc::new(Checked::default());
    let clients = std::thread::spawn({
        let (base_port, checked) = (cluster.base_port, checked.clone());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        move || runtime.block_on(run_clients(base_port, checked))
    });
    let (start, mut counts, mut reported) = (Instant::now(), [0; 5], 0);
    let report = |counts: &[u64; 5]| {
        let [kills, pauses, cuts, full, slow] = counts;
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        println!(
            "{} s: {} writes and {} reads checked, {} had no result; {kills} kills, {pauses} pauses, {cuts} cut links, \
             {full} full disks, {slow} slow disks",
            start.elapsed().as_secs(),
            of(&checked.writes),
            of(&checked.reads),
            of(&checked.failed)
        );
    };
    while start.elapsed().as_secs() < minutes * 60 {
        inject_fault(&mut cluster, &disks, &mut counts);
        std::thread::sleep(Duration::from_millis(random_below(2000)));
        if start.elapsed().as_secs() / 60 > reported {
            reported = start.elapsed().as_secs() / 60;
            report(&counts);
        }
    }
    checked.stop.store(true, Ordering::SeqCst);
    clients.join().unwrap();
    cluster.converged();
    report(&counts);
}
