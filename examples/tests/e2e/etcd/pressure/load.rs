//! Clients that send bursts of costly requests, and hang up after a random time. Each burst has a new connection.
//!
//! All ports use the same keys: ten groups `d/G/`, each with many small pairs, some large values and some long keys. A burst mostly
//! repeats one encoded request, so that the clients need little processor time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::thread::JoinHandle;

use futures_util::future::join_all;
use raft_core::GroupId;
use raft_kv::internals::KvCommand;
use raft_kv::log::ClusterId;
use raft_kv::store::{Key, KeyRange, KvQuery, Operation, RangeQuery, Value};
use raft_net_tcp::internals::handshake::Role;
use raft_net_tcp::internals::protocol::RequestBody;
use raft_net_tcp::internals::{ClientConnection, Identity};
use rand::prelude::*;
use redis::cmd;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, copy, sink};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::*;

/// Runs on a thread of its own.
pub(super) struct Load {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<usize>,
}

#[derive(Clone, Copy)]
pub(super) struct Ports {
    pub(super) native: u16,
    pub(super) redis: u16,
    pub(super) etcd: u16,
}

/// Its methods return `None` after an error.
struct Burst<'a> {
    random: StdRng,
    ports: Ports,
    group: String,
    /// The number of requests.
    size: usize,
    reads_responses: bool,
    counts: &'a Counts,
}

type Counts = RefCell<BTreeMap<&'static str, usize>>;

impl Load {
    pub(super) fn start(seed: u64, servers: [Ports; 3]) -> Self {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let counts = Counts::default();
            let clients = (0..CLIENTS).map(|client| run_client(seed * CLIENTS + client, servers, &counts));
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                tokio::select! {
                    _ = join_all(clients) => {}
                    _ = stopped => {}
                }
            });
            println!("requests begun: {:#?}", counts.borrow());
            counts.take().len()
        });
        Self { stop, thread }
    }

    /// Ends the clients, and prints the numbers of their requests. Returns whether each kind was among them.
    pub(super) fn finish(self) -> bool {
        drop(self.stop);
        self.thread.join().unwrap() == KINDS
    }
}

async fn run_client(seed: u64, servers: [Ports; 3], counts: &Counts) {
    let mut random = StdRng::seed_from_u64(seed);
    loop {
        let mut burst = Burst {
            random: StdRng::seed_from_u64(random.random()),
            ports: servers[random.random_range(0..3)],
            group: format!("d/{}/", random.random_range(0..10)),
            size: 1 << random.random_range(2..8),
            reads_responses: random.random(),
            counts,
        };
        let patience = Duration::from_millis(10 << random.random_range(0..9));
        let send = async {
            match random.random_range(0..6) {
                0 => burst.native().await,
                1 => burst.gateway().await,
                2 | 3 => burst.redis().await,
                _ => burst.grpc().await,
            }
        };
        if timeout(patience, send).await.is_err() {
            burst.count("hang-ups", 1);
        }
        sleep(PAUSE).await;
    }
}

impl Burst<'_> {
    async fn grpc(&mut self) -> Option<()> {
        let client = EtcdClient::connect(self.ports.etcd).await.ok()?;
        let keys = prefix(&self.group);
        let delete = DeleteRangeRequest {
            key: keys.key.clone(),
            range_end: keys.range_end.clone(),
            prev_kv: self.random.random(),
        };
        let undone = [
            RequestOp { request_delete_range: Some(delete.clone()), ..Default::default() },
            RequestOp { request_put: Some(PutRequest { lease: 1, ..put("no lease", "") }), ..Default::default() },
        ];
        let undone = TxnRequest { success: undone.into(), ..Default::default() };
        let read = RequestOp { request_range: Some(keys), ..Default::default() };
        let reads = TxnRequest { success: vec![read; 16], ..Default::default() };
        let sorted = RangeRequest { sort_target: self.random.random_range(0..5), sort_order: 2, ..prefix("d/") };
        let watch =
            WatchRequest { create_request: Some(watch_of("d/", self.random.random_range(0..2))), ..Default::default() };
        let large = put("", &"v".repeat(self.value_bytes()));
        let (name, method, send): (_, _, &dyn Fn(&mut EtcdCall, String) -> _) = match self.random.random_range(0..17) {
            0 => ("gRPC: delete of a prefix", DELETE, &|call, _| call.send(&delete)),
            1..4 => ("gRPC: delete that is undone", TXN, &|call, _| call.send(&undone)),
            4..6 => ("gRPC: many ranges", TXN, &|call, _| call.send(&reads)),
            6..8 => ("gRPC: sorted range", RANGE, &|call, _| call.send(&sorted)),
            8..11 => ("gRPC: 8 watches", WATCH, &|call, _| (0..8).try_for_each(|_| call.send(&watch))),
            11 => ("gRPC: short lease", GRANT, &|call, _| call.send(&LeaseGrantRequest { ttl: 2, id: 0 })),
            12 => {
                self.size *= 16;
                ("gRPC: count", RANGE, &|call, _| call.send(&RangeRequest { count_only: true, ..prefix("d/") }))
            }
            _ => ("gRPC: large put", PUT, &|call, key| call.send(&PutRequest { key: key.into(), ..large.clone() })),
        };
        let mut calls = Vec::new();
        for _ in 0..self.size {
            let mut call = client.open(method).await.ok()?;
            send(&mut call, self.key()).ok()?;
            self.count(name, 1);
            calls.push(call);
        }
        self.wait_unless_reading().await;
        for mut call in calls {
            drop(call.next::<()>().await);
        }
        Some(())
    }

    async fn gateway(&mut self) -> Option<()> {
        // In base64: from `d/` to `d0`.
        let all = json!({"key": "ZC8=", "range_end": "ZDA="});
        let undone = json!([{"request_delete_range": all}, {"request_put": {"key": "eA==", "lease": 1}}]);
        let (name, path, body) = match self.random.random_range(0..4) {
            0 => ("JSON: range", "kv/range", all),
            1 => ("JSON: watch", "watch", json!({"create_request": all})),
            2 => ("JSON: delete that is undone", "kv/txn", json!({"success": undone})),
            _ => ("JSON: many fields", "kv/txn", json!({"success": vec![json!({}); 8000]})),
        };
        let body = body.to_string();
        let request = format!("POST /v3/{path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        self.count(name, self.size / 4);
        join_all((0..self.size / 4).map(|_| self.send(self.ports.etcd, request.as_bytes()))).await.pop()?
    }

    async fn redis(&mut self) -> Option<()> {
        let key = self.key();
        let size = self.size;
        let each = |line: &dyn Fn(usize) -> String| String::from_iter((0..size).map(|n| line(n) + "\r\n")).into_bytes();
        let (name, request) = match self.random.random_range(0..8) {
            0 => ("Redis: KEYS", each(&|_| "KEYS *1*2*".into())),
            1 => ("Redis: SETRANGE of 1 MB", each(&|n| format!("SETRANGE {key}/{n} 1000000 x"))),
            2 => {
                ("Redis: MGET", each(&|_| format!("SETRANGE {key} 1000000 x\r\nMGET{}", format!(" {key}").repeat(50))))
            }
            3 => {
                let long = "k".repeat(60_000);
                let set = |n| cmd("SETEX").arg(format!("{key}/{long}{n}")).arg(20).arg(1).get_packed_command();
                ("Redis: long key", Vec::from_iter((0..size).map(set)).concat())
            }
            _ => {
                let pairs = |n| String::from_iter((0..100).map(|pair| format!(" {key}/{n}/{pair} 1")));
                ("Redis: MSET of 100 keys", each(&|n| format!("MSET{}", pairs(n))))
            }
        };
        self.count(name, size);
        self.send(self.ports.redis, &request).await
    }

    async fn native(&mut self) -> Option<()> {
        let identity = Identity {
            cluster: ClusterId::from_name("example").0,
            group: GroupId(0),
            client: 1,
            role: Role::Client,
            tls: None,
            streams: None,
        };
        let address = format!("127.0.0.1:{}", self.ports.native);
        let mut connection = ClientConnection::connect(&address, None, &identity, Duration::MAX).await.ok()?;
        let keys = KeyRange::prefix(&Key::of_bytes(self.group.as_bytes()).canonical);
        let mut query = RangeQuery::new(keys.clone());
        query.limit = 0;
        query.counts_all = true;
        let count = KvQuery::Range(query.into());
        let large = Operation::put(Key::of_bytes(self.key().as_bytes()), Value::of_bytes(&vec![0; self.value_bytes()]));
        let direct = |operation: Operation| KvCommand::Direct { operation: operation.into() }.encode();
        let (name, body) = match self.random.random_range(0..4) {
            0 => ("native: range", RequestBody::Query(&KvQuery::Range(RangeQuery::new(keys).into()).encode())),
            1 => ("native: count in the log", RequestBody::Forward(&direct(Operation::read(count)))),
            2 => ("native: session", RequestBody::Forward(&KvCommand::OpenSession { client: 1, nonce: 0 }.encode())),
            _ => ("native: large put", RequestBody::Forward(&direct(large))),
        };
        for _ in 0..self.size {
            self.count(name, 1);
            connection.enqueue(body.clone());
            connection.flush().await.ok()?;
        }
        self.wait_unless_reading().await;
        for _ in 0..self.size {
            connection.receive().await.ok()?;
        }
        Some(())
    }

    async fn send(&self, port: u16, request: &[u8]) -> Option<()> {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        socket.write_all(request).await.ok()?;
        self.wait_unless_reading().await;
        copy(&mut socket, &mut sink()).await.ok().map(drop)
    }

    async fn wait_unless_reading(&self) {
        if !self.reads_responses {
            pending().await
        }
    }

    fn key(&mut self) -> String {
        format!("{}{}", self.group, self.random.random_range(0..100))
    }

    fn value_bytes(&mut self) -> usize {
        1_500_000 >> self.random.random_range(0..6)
    }

    fn count(&self, name: &'static str, requests: usize) {
        *self.counts.borrow_mut().entry(name).or_default() += requests;
    }
}

/// The kinds of requests, and hang-ups.
const KINDS: usize = 22;

const CLIENTS: u64 = 6;

const PAUSE: Duration = Duration::from_millis(100);
