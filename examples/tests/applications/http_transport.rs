//! The tests of `http_transport.rs`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use raft_net_tcp::raft_core::{Message, NodeId, Transport};
use raft_net_tcp::{RaftOptions, TestInbox};
use raft_suite::{TransportEndpoint, TransportHarness};
use tempfile::TempDir;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::http_transport::{Http, Tls};

#[test]
fn the_http_transport_conforms() {
    raft_suite::transport(Network::new());
}

/// Servers 1 to 3, each behind a proxy that stands for its host name.
struct Network {
    servers: BTreeMap<NodeId, TestInbox>,
    proxies: BTreeMap<NodeId, Proxy>,
    replaced: Option<TestInbox>,
    certs: TempDir,
    /// Keep other tests from taking the servers' ports.
    reserved: Vec<TcpSocket>,
    runtime: Runtime,
    start: Instant,
}

/// Connects each new connection to the current target.
struct Proxy {
    address: SocketAddr,
    target: watch::Sender<SocketAddr>,
}

impl TransportHarness for Network {
    fn routes(&self) -> Vec<(NodeId, NodeId)> {
        [(1, 2), (2, 1), (3, 1)].map(|(from, to)| (NodeId(from), NodeId(to))).into()
    }

    fn send(&mut self, by: NodeId, message: Message) {
        self.servers.get_mut(&by).unwrap().send(message);
    }

    fn receive(&mut self) -> Vec<(NodeId, Message)> {
        std::thread::sleep(Duration::from_millis(1));
        let mut arrived = Vec::new();
        for (id, server) in &self.servers {
            arrived.extend(server.take_messages().into_iter().map(|message| (*id, message)));
        }
        arrived
    }

    fn clock(&self) -> Duration {
        self.start.elapsed()
    }

    fn unknown_server(&self) -> Option<NodeId> {
        Some(NodeId(9))
    }

    fn endpoint(&mut self, id: NodeId) -> Option<TransportEndpoint<'_>> {
        let address = self.proxies.get(&id)?.address.to_string();
        let server = self.servers.get_mut(&id)?;
        Some(TransportEndpoint { address, disk: server.incarnation(), transport: server })
    }

    fn replace(&mut self, id: NodeId) -> bool {
        self.replaced = self.servers.remove(&id);
        let address = self.start_server(id);
        self.proxies[&id].target.send_replace(address);
        true
    }

    fn receive_replaced(&mut self) -> Vec<Message> {
        self.replaced.iter().flat_map(TestInbox::take_messages).collect()
    }
}

impl Network {
    fn new() -> Self {
        let certs = tempfile::tempdir().unwrap();
        let mut create = Command::new(env!("CARGO_BIN_EXE_raftkv"));
        let created = create.current_dir(&certs).args(["server", "certs", "certs", "--servers", "3"]).output().unwrap();
        assert!(created.status.success(), "{created:?}");

        let (servers, proxies, replaced, reserved) = Default::default();
        let runtime = Runtime::new().unwrap();
        let mut network = Self { servers, proxies, replaced, certs, reserved, runtime, start: Instant::now() };
        for id in [1, 2, 3].map(NodeId) {
            let address = network.start_server(id);
            network.proxies.insert(id, network.runtime.block_on(Proxy::start(address)));
        }
        network
    }

    /// Starts a server on a new port, and returns its address.
    fn start_server(&mut self, id: NodeId) -> SocketAddr {
        let port = TcpSocket::new_v4().unwrap();
        port.bind(([127, 0, 0, 1], 0).into()).unwrap();
        port.set_reuseaddr(true).unwrap();
        let address = port.local_addr().unwrap();
        // Only Linux lets a plain listener share the port with this socket.
        self.reserved.extend(cfg!(target_os = "linux").then_some(port));

        let options = RaftOptions::new(id, [(id, address)]);
        let tls = Tls::load(&self.certs.path().join("certs"), id.0).unwrap();
        let server = TestInbox::start(options, |inbox| Http::start(inbox, tls)).unwrap();
        self.servers.insert(id, server);
        address
    }
}

impl Proxy {
    async fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (target, current) = watch::channel(target);
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let target = *current.borrow();
                tokio::spawn(async move {
                    let mut server = TcpStream::connect(target).await?;
                    client.set_nodelay(true)?;
                    server.set_nodelay(true)?;
                    copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self { address, target }
    }
}
