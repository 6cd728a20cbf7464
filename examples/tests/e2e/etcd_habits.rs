//! A server that is run like etcd: with its options, its variables and its systemd unit.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::command_line::shell;
use crate::support::{Cluster, Process, run_program};

#[test]
fn an_option_of_etcd_gets_its_equivalent_instead_of_a_similar_one() {
    let cluster = Cluster::new(1);
    for (line, advice) in [
        ("server 1 --advertise-client-urls http://a:1", "use --etcd-advertise"),
        ("raftkv server 1 --trusted-ca-file=ca.pem", "use --client-tls-ca"),
        ("raftkv server --name a", "give this one's id"),
        ("server 1 --tls-min-version TLS1.3", "no equivalent"),
        ("client --cacert ca.pem status", "use --tls-ca"),
    ] {
        let output = shell(&cluster, line).code(2).logs(advice);
        assert!(!output.stderr.contains("similar"), "{line}");
    }
    shell(&cluster, "echo 'cert_file = \"a\"' > a.toml; server 1 --config a.toml").code(2).logs("use --client-tls ");
    shell(&cluster, "server 1 --quota-mb 5").code(2).logs("a similar argument exists: '--quota-mib'");
}

#[test]
fn ignored_variables_get_one_warning_each_except_those_of_kubernetes() {
    let cluster = Cluster::new(1);
    let mut command = cluster.server_command(1);
    command.envs([("ETCD_QUOTA_BACKEND_BYTES", "1"), ("ETCD_ROOT_PASSWORD", "secret"), ("RAFT_QUOTA_MB", "1")]);
    command.envs([("RAFT_USER", "a:b"), ("RAFT_PORT", "tcp://10.0.0.1:8001"), ("RAFT_PORT_8001_TCP_PORT", "8001")]);
    command.envs([("RAFT_SERVICE_HOST", "10.0.0.1"), ("ETCD_CLIENT_SERVICE_PORT_HTTP", "2379")]);
    command.env("RAFT_ETCD_PORT", "tcp://10.0.0.1:2379");
    let server = Process::start(&mut command);
    server.wait_for_line(&["RAFT_QUOTA_MB is ignored", "no such option"]);
    server.wait_for_line(&["ETCD_QUOTA_BACKEND_BYTES is ignored", "use --quota-mib"]);
    cluster.client(1, &["put", "1", "1"]).ok();
    assert_eq!([" is ignored", "secret"].map(|text| server.log_line_count(text)), [3, 0]);
}

#[test]
fn a_quota_in_bytes_is_refused_and_one_above_the_memory_gets_a_warning() {
    let cluster = Cluster::new(1);
    let refused = run_program(cluster.server_command(1).arg("--quota-mib=8589934592"), "");
    let error = refused.code(1).logs("for 8589934592 bytes, write 8192").stderr;
    let memory: u64 = error.split_once("times the ").unwrap().1.split_once(' ').unwrap().0.parse().unwrap();

    for (mib, warnings) in [(memory, 0), (memory + 1, 1)] {
        let server = Process::start(cluster.server_command(1).arg(format!("--quota-mib={mib}")));
        cluster.client(1, &["put", "1", "1"]).ok();
        assert_eq!(server.log_line_count("MiB of memory"), warnings);
    }
}

#[test]
fn systemd_is_told_once_the_server_is_ready() {
    let mut cluster = Cluster::new(2);
    let path = cluster.dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    let mut message = [0; 64];

    let _first = Process::start(cluster.server_command(1).env("NOTIFY_SOCKET", &path));
    manager.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    assert!(manager.recv(&mut message).is_err(), "one server of two is no majority");

    cluster.start_server(2);
    manager.set_read_timeout(Some(Duration::from_mins(1))).unwrap();
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");
}

#[test]
#[cfg(target_os = "linux")]
fn systemd_is_told_through_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::SocketAddr;

    let cluster = Cluster::new(1);
    // Abstract names are global, so use the unique name of the temporary directory.
    let name = cluster.dir.path().file_name().unwrap().to_str().unwrap();
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).unwrap()).unwrap();
    manager.set_read_timeout(Some(Duration::from_mins(1))).unwrap();

    let _server = Process::start(cluster.server_command(1).env("NOTIFY_SOCKET", format!("@{name}")));
    let mut message = [0; 64];
    let length = manager.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1\n");
}
