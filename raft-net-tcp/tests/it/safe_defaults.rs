//! The library has the protections of the program `server` (fault N11).

use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use raft_kv::internals::KvCommand;
use raft_net_kv::internals::serve_redis;
use raft_net_tcp::{Application, Options, Raft, ServerError, Tcp, TcpError, start};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Nothing;

impl Application for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

const EVERYWHERE: &str = "0.0.0.0:0";

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn n11_a_server_on_localhost_accepts_no_other_connections_and_has_private_files() {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("data");
    let port = TcpListener::bind(EVERYWHERE).unwrap().local_addr().unwrap().port();
    let options = Options::new(1, [(1, format!("localhost:{port}"))], &dir);
    let raft = start(options, Nothing).await.unwrap();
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
    let options = |id: u32, members: &[(u32, &str)]| Options::new(id, members.iter().copied(), &dir);
    let mut long_drift = options(1, &[(1, "127.0.0.1:0")]);
    long_drift.raft.lease_drift = Some(Duration::from_secs(20));
    let mut large_commands = options(1, &[(1, "127.0.0.1:0")]);
    large_commands.raft.limits.max_command_bytes = 16 << 20;
    for (options, expected) in [
        (large_commands, "max_command_bytes"),
        (options(1, &[(1, "db1.example:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "localhost.example:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "[::]:8001")]), "can be reached from other machines"),
        (options(1, &[(1, "127.0.0.1:1"), (2, "127.0.0.1:2"), (2, "127.0.0.1:3")]), "server 2 twice"),
        (options(0, &[(0, "127.0.0.1:1")]), "invalid id 0"),
        (options(1, &[(0, "127.0.0.1:1"), (1, "127.0.0.1:2")]), "invalid id 0"),
        (long_drift, "drift of leases"),
        (options(1, &[(1, "127.0.0.1:0"), (2, "no port")]), "not a valid address"),
    ] {
        let errors = [
            start(options.clone(), Nothing).await.err().unwrap().to_string(),
            options.clone().force_new_cluster(&[]).await.unwrap_err().to_string(),
            options.restore(parent.path(), Nothing, &[]).await.unwrap_err().to_string(),
        ];
        assert!(errors.iter().all(|error| error.contains(expected)), "{errors:?}");
        assert!(!dir.exists());
    }
}

#[tokio::test]
async fn n11_every_port_needs_tls_or_the_permission_to_be_insecure() {
    let start = async |listen: &str, insecure| {
        let dir = tempfile::tempdir().unwrap();
        let Options { raft, files, mut tcp, .. } = Options::new(1, [(1, listen)], dir.path());
        tcp.insecure = insecure;
        let with_redis = move |inbox: raft_net_tcp::Inbox| {
            let tcp = Tcp::new(tcp);
            let transport = tcp.open(inbox.clone())?;
            serve_redis(&tcp, &inbox, EVERYWHERE.parse().unwrap())?;
            Ok(transport)
        };
        Raft::builder(raft).storage(files).transport(with_redis).start(Nothing).await.map(drop)
    };
    for listen in [EVERYWHERE, "127.0.0.1:0"] {
        let Err(ServerError::Transport(cause)) = start(listen, false).await else { panic!("{listen}") };
        assert!(matches!(cause.downcast_ref(), Some(TcpError::Exposed { .. })), "{cause}");
    }
    start(EVERYWHERE, true).await.unwrap();
}

#[test]
fn n11_commands_have_an_owner_by_default() {
    let claim = <raft_typed::session::Sessions<raft_kv::KvMachine> as raft_core::StateMachine>::claim_command;
    let is_permitted = |client| claim(&mut KvCommand::OpenSession { client: 7, nonce: 0 }.encode(), client, 1);
    assert_eq!([7, 8].map(is_permitted), [true, false]);
}
