//! `http_transport.rs`, from `init` to a restore.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use raft_core::config::SharedSettings;
use raft_core::internals::Greeting;
use raft_core::message::Body;
use raft_core::{Message, NodeId, Term};
use raft_net_tcp::codec;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::example;
use crate::support::{Cluster, Process, wait_for};

#[test]
#[ignore = "needs cargo build-examples"]
fn it_keeps_every_write_from_init_to_a_restore() {
    let service = Service::new();
    let mut servers = vec![service.start(1), service.start(2)];
    let refusal = ask(&servers[0], "init");
    assert!(refusal.contains("server 3 does not respond"), "{refusal}");
    servers.push(service.start(3));
    assert_eq!(ask(&servers[1], "init"), "created the cluster");
    assert_eq!(ask(&servers[0], "init"), "the cluster already exists");
    assert_eq!(ask(&servers[0], "1"), "the counter is 1");

    // The leader crashes.
    let leader = wait_for("a leader", || servers.iter().position(|server| ask(server, "status").starts_with("leader")));
    servers[leader].child.kill().unwrap();
    servers[leader].wait();
    assert_eq!(ask(&servers[(leader + 1) % 3], "10"), "the counter is 11");
    servers[leader] = service.start(u16::try_from(leader).unwrap() + 1);
    assert_eq!(ask(&servers[leader], "0"), "the counter is 11");

    // Server 3 loses its disk. It must vote again, because the next write has no other majority.
    servers.pop();
    std::fs::remove_dir_all(service.cluster.dir.path().join("data/http-3")).unwrap();
    servers.push(service.start(3));
    assert_eq!(ask(&servers[2], "init"), "the cluster already exists");
    servers[2].wait_for_log("member of the cluster again");
    servers[0].child.kill().unwrap();
    assert_eq!(ask(&servers[2], "100"), "the counter is 111");

    // A fourth member completes the majority of three, while server 1 is still down.
    let fourth = service.start_with(4, &["--address", &service.address(4)]);
    assert_eq!(ask(&fourth, "init"), "error: server 4 is not in its own list of servers");
    assert_eq!(ask(&servers[1], &format!("add 4 {}", service.address(4))), "added server 4");
    assert_eq!(ask(&fourth, "1000"), "the counter is 1111");
    assert_eq!(ask(&fourth, "backup counter.backup"), "saved counter.backup");
    assert_eq!(ask(&servers[1], "remove 4"), "removed server 4");
    fourth.wait_for_log("error: removed from the cluster");

    // Only the backup survives.
    drop((servers, fourth));
    std::fs::remove_dir_all(service.cluster.dir.path().join("data")).unwrap();
    let restored = service.start_with(1, &["--restore", "counter.backup"]);
    assert_eq!(ask(&restored, "0"), "the counter is 1111");
}

#[test]
#[ignore = "needs cargo build-examples"]
fn it_only_accepts_messages_from_servers_and_under_their_own_id() {
    let service = Service::new();
    let server = service.start(1);
    let mut settings = SharedSettings::default();
    settings.set("cluster", "another");
    let greeting = Greeting {
        is_response: true,
        is_empty: true,
        receiver: None,
        settings,
        committed: Default::default(),
        report: Err(raft_core::error::InitRefusal::Unusable(NodeId(3))),
        initial_state_hash: 0,
        proposal: None,
    };
    let body = codec::encode(&Message::new(NodeId(2), NodeId(1), Term(0), Body::Greeting(greeting.into())));
    let head = format!("POST /messages HTTP/1.1\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    let request = [head.as_bytes(), &body].concat();

    for (owner, reason) in [(None, "peer sent no certificates"), (Some("client-1"), "not a server's certificate")] {
        assert_eq!(service.send(owner, &request), "");
        server.wait_for_line(&["refused a connection", reason]);
    }

    // The message claims to be from server 2. It names another cluster, so the server logs who has sent it.
    assert!(service.send(Some("server-3"), &request).starts_with("HTTP/1.1 200"));
    server.wait_for_line(&["server 3", "another"]);
    assert_eq!(server.log_line_count("server 2"), 0);
}

fn ask(server: &Process, command: &str) -> String {
    server.console(command, |_| true).concat()
}

struct Service {
    /// It only provides the directory, the ports and the certificates.
    cluster: Cluster,
}

impl Service {
    fn new() -> Self {
        let mut cluster = Cluster::new(4);
        cluster.create_certificates(1);
        Self { cluster }
    }

    fn start(&self, id: u16) -> Process {
        self.start_with(id, &[])
    }

    fn start_with(&self, id: u16, options: &[&str]) -> Process {
        let peers = [1, 2, 3].map(|id| self.address(id)).join(",");
        let mut command = Command::new(example("http_transport"));
        command.arg(id.to_string()).args(["--peers", &peers]).arg("--certs").arg(self.cluster.certificates());
        let server = Process::start(command.args(options).current_dir(&self.cluster.dir));
        // The first reply shows that the server has started.
        ask(&server, "status");
        server
    }

    /// Sends a request to server 1 with the certificate of `owner`, and returns the response, if there is one.
    fn send(&self, owner: Option<&str>, request: &[u8]) -> String {
        let file = |name: &str| self.cluster.certificates().join(name);
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(file("ca.pem")).unwrap()).unwrap();
        #[allow(deprecated, reason = "`ring` has no post-quantum key exchange")]
        let builder = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = match owner {
            Some(owner) => {
                let chain = vec![CertificateDer::from_pem_file(file(&format!("{owner}.pem"))).unwrap()];
                let key = PrivateKeyDer::from_pem_file(file(&format!("{owner}.key"))).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        let tls = ClientConnection::new(Arc::new(config), "server-1".try_into().unwrap()).unwrap();
        let mut stream = StreamOwned::new(tls, TcpStream::connect(self.address(1)).unwrap());
        stream.write_all(request).and_then(|()| std::io::read_to_string(stream)).unwrap_or_default()
    }

    fn address(&self, id: u16) -> String {
        format!("127.0.0.1:{}", self.cluster.base_port + id)
    }
}
