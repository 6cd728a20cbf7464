//! Clients that check that every read is linearizable.
//!
//! Each key has one writer, which writes increasing numbers. A read must return at least the last number that was
//! acknowledged or read before it began, and at most the last number that was sent before it ended. With one writer per
//! key, this is linearizability.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raft_kv::literal::Literal;
use raft_kv::store::{Key, Value};
use raft_net_kv::KvClient;
use tokio::sync::watch;

use super::random_below;

/// The load on one key, which has one writer and one reader.
#[derive(Clone, Copy)]
pub struct KeyLoad {
    /// Spaces after the number in each value.
    pub padding_bytes: usize,
    /// The mean pause of a client before a request.
    pub pause: Duration,
}

/// The running clients. It displays their figures.
pub struct CheckingClients {
    counts: Arc<Counts>,
    stop: watch::Sender<()>,
    thread: JoinHandle<()>,
}

#[derive(Default)]
struct Counts {
    writes: AtomicU64,
    written_bytes: AtomicU64,
    slowest_write_ms: AtomicU64,
    reads: AtomicU64,
    failed: AtomicU64,
}

/// The numbers under one key, in the order of time.
struct Register {
    key: Literal,
    load: KeyLoad,
    counts: Arc<Counts>,
    stop: watch::Receiver<()>,
    sent: AtomicU64,
    /// The highest number that was acknowledged or read.
    seen: AtomicU64,
}

impl CheckingClients {
    /// `client` creates the client with this id.
    pub fn start(keys: Vec<KeyLoad>, client: impl Fn(u64) -> KvClient + Send + 'static) -> Self {
        let counts = Arc::<Counts>::default();
        let (stop, stopped) = watch::channel(());
        let register = |(key, load): (usize, KeyLoad)| {
            let key = Literal::parse(&key.to_string()).unwrap();
            let (sent, seen) = Default::default();
            Register { key, load, counts: counts.clone(), stop: stopped.clone(), sent, seen }
        };
        let registers: Vec<Register> = keys.into_iter().enumerate().map(register).collect();
        let thread = std::thread::spawn(move || {
            let mut tasks = tokio::task::JoinSet::new();
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                for (register, id) in registers.into_iter().zip((1..).step_by(2)) {
                    tasks.spawn(register.run(client(id), client(id + 1)));
                }
                tasks.join_all().await;
            });
        });
        Self { counts, stop, thread }
    }

    /// The number of requests that have had no result so far.
    pub fn failures(&self) -> u64 {
        self.counts.failed.load(Ordering::Relaxed)
    }

    /// Reads each key once more, which finds lost writes. Returns the final figures.
    pub fn finish(self) -> String {
        self.stop.send_replace(());
        self.thread.join().unwrap();
        self.counts.to_string()
    }
}

impl Register {
    async fn run(self, mut writer: KvClient, mut reader: KvClient) {
        let write = async {
            while self.pause().await {
                self.write(&mut writer).await;
            }
        };
        let read = async {
            while self.pause().await {
                self.read(&mut reader).await;
            }
        };
        tokio::join!(write, read);
        assert!(self.read(&mut reader).await, "the cluster has not recovered");
    }

    /// Returns `false` if the clients have to stop.
    async fn pause(&self) -> bool {
        let pause = Duration::from_micros(random_below(2 * self.load.pause.as_micros() as u64));
        tokio::time::timeout(pause, self.stop.clone().changed()).await.is_err()
    }

    async fn write(&self, client: &mut KvClient) {
        let number = self.sent.fetch_add(1, Ordering::SeqCst) + 1;
        let text = format!("'{number}{}'", " ".repeat(self.load.padding_bytes));
        let value = Value::from(&Literal::parse(&text).unwrap());
        let start = Instant::now();
        match client.put(Key::from(&self.key), value).await {
            Ok(_) => {
                self.seen.fetch_max(number, Ordering::SeqCst);
                self.counts.writes.fetch_add(1, Ordering::Relaxed);
                self.counts.written_bytes.fetch_add(text.len() as u64, Ordering::Relaxed);
                self.counts.slowest_write_ms.fetch_max(start.elapsed().as_millis() as u64, Ordering::Relaxed);
            }
            Err(_) => drop(self.counts.failed.fetch_add(1, Ordering::Relaxed)),
        }
    }

    async fn read(&self, client: &mut KvClient) -> bool {
        let key = &self.key;
        let before = self.seen.load(Ordering::SeqCst);
        let Ok(answer) = client.get(key.key()).await else {
            self.counts.failed.fetch_add(1, Ordering::Relaxed);
            return false;
        };
        let value = answer.value.as_ref().map(|value| Literal::decode(&value.0).unwrap().to_string());
        let number = value.map_or(0, |text| text.trim_matches(['\'', ' ']).parse().unwrap());
        let sent = self.sent.load(Ordering::SeqCst);
        let server = answer.server;
        let block = answer.index;
        if !(before..=sent).contains(&number) {
            eprintln!(
                "VIOLATION: key {key} was {number} on server {server} at block {block}, but {before} was seen before, and {sent} \
                 was sent"
            );
            std::process::abort();
        }
        self.seen.fetch_max(number, Ordering::SeqCst);
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
        true
    }
}

impl fmt::Display for CheckingClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.counts.fmt(f)
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [writes, bytes, slowest, reads, failed] =
            [&self.writes, &self.written_bytes, &self.slowest_write_ms, &self.reads, &self.failed]
                .map(|count| count.load(Ordering::Relaxed));
        let megabytes = bytes / 1_000_000;
        write!(
            f,
            "{writes} writes ({megabytes} MB, the slowest in {slowest} ms) and {reads} reads checked, {failed} had no result"
        )
    }
}
