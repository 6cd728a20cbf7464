//! The library has the protections of the program `server` (fault N11).

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;

use raft_core::typed::Application;
use raft_core::{Configuration, Lease, MemStorage, NodeId};
use raft_kv::{KvCommand, KvMachine};
use raft_net_tcp::{BindError, Engine, Password, Raft, RaftOptions, Server, ServerConfig, Waker};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Nothing;

impl Application for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

const EVERYWHERE: &str = "0.0.0.0:0";

fn config(listen: &str) -> ServerConfig {
    let listen: SocketAddr = listen.parse().unwrap();
    ServerConfig::new(NodeId(1), [7; 16], listen, [(NodeId(1), listen)])
}

fn storage() -> MemStorage {
    MemStorage::new(Configuration::new([NodeId(1)]))
}

fn bind(config: ServerConfig) -> Result<Server<MemStorage, KvMachine>, BindError> {
    Server::bind(config, storage(), KvMachine::default(), Waker::new(), drop)
}

fn is_exposed<T>(result: Result<T, BindError>) -> bool {
    matches!(result, Err(BindError::Exposed { .. }))
}

#[tokio::test]
async fn n11_a_server_on_localhost_accepts_no_other_connections_and_has_private_files() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let port = TcpListener::bind(EVERYWHERE).unwrap().local_addr().unwrap().port();
    let options = RaftOptions::new(1, [(1, format!("localhost:{port}").parse().unwrap())], &dir);
    let raft = Raft::start(options, Nothing).await.unwrap();
    assert!(TcpStream::connect(("127.0.0.1", port)).is_ok());
    // Only a socket that listens on all addresses answers here.
    assert!(TcpStream::connect(("127.0.0.2", port)).is_err());
    raft.shutdown().await.unwrap();
    for path in std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).chain([dir]) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    }
}

#[tokio::test]
async fn n11_unsafe_options_are_refused_before_a_file_is_created() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let options = |id: u32, members: &[(u32, &str)]| {
        RaftOptions::new(id, members.iter().map(|(id, address)| (*id, address.parse().unwrap())), &dir)
    };
    let mut long_drift = options(1, &[(1, "127.0.0.1:0")]);
    long_drift.server.raft.lease = Some(Lease { drift_ticks: 1000 });
    for (options, expected) in [
        (options(1, &[(1, "db1.example:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "localhost.example:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "[::]:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "127.0.0.1:1"), (2, "127.0.0.1:2"), (2, "127.0.0.1:3")]), "server 2 twice"),
        (options(0, &[(0, "127.0.0.1:1")]), "invalid id 0"),
        (options(1, &[(0, "127.0.0.1:1"), (1, "127.0.0.1:2")]), "invalid id 0"),
        (long_drift, "drift_ticks"),
    ] {
        let errors = [
            Raft::start(options.clone(), Nothing).await.err().unwrap().to_string(),
            Engine::new(options.clone(), KvMachine::default).0.run().unwrap_err().to_string(),
            options.force_new_cluster().unwrap_err().to_string(),
            Raft::restore(&options, parent.path(), Nothing).unwrap_err().to_string(),
        ];
        assert!(errors.iter().all(|error| error.contains(expected)), "{errors:?}");
        assert!(!dir.exists());
    }
    assert!(options(4, &[(1, "db1.example:8001")]).server.listen.ip().is_loopback(), "a server that joins");
}

#[test]
fn n11_every_port_needs_tls_or_the_permission_to_be_insecure() {
    assert!(is_exposed(bind(config(EVERYWHERE))));
    let (local, listener) = (config("127.0.0.1:0"), TcpListener::bind(EVERYWHERE).unwrap());
    assert!(is_exposed(Server::with_listener(local, listener, storage(), KvMachine::default(), Waker::new(), drop)));
    let mut with_password = config("127.0.0.1:0");
    with_password.redis_password = Some(Password("secret".into()));
    assert!(is_exposed(bind(with_password).unwrap().with_redis(EVERYWHERE.parse().unwrap())));

    let mut insecure = config(EVERYWHERE);
    insecure.insecure = true;
    assert!(bind(insecure).unwrap().with_redis(EVERYWHERE.parse().unwrap()).is_ok());
}

#[test]
fn n11_commands_have_an_owner_by_default() {
    let owner = config("127.0.0.1:0").command_owner.unwrap();
    assert_eq!(owner(&KvCommand::OpenSession { client: 7, nonce: 0 }.encode()), Some(7));
}
