//! Checking a configuration, the origins of settings in errors, and the log level.

use std::fs;

use crate::command_line::shell;
use crate::support::{Cluster, Process, run_program};

#[test]
fn the_check_refuses_a_configuration_with_the_error_of_a_start() {
    let cluster = Cluster::new(1);
    shell(&cluster, "server certs tls --servers 2").code(0);
    for (options, cause) in [
        ("1 --tls tls/missing.pem", "missing.pem"),
        ("1 --tls tls/server-2.pem", "use that of server 1"),
        ("1 --lease-drift-ms 900", "must not exceed"),
        ("1 --listen 0.0.0.0:1", "use --tls"),
        ("1 --http 0.0.0.0:1", "use --tls"),
        ("1 --client-listen 0.0.0.0 --resp-port 1", "use --client-tls"),
        ("1 --resp-port 9 --etcd-port 9", "--resp-port and --etcd-port both need port 9"),
        ("1 --listen 127.0.0.1:9 --http 127.0.0.1:9", "--listen and --http both need port 9"),
        ("2", "invalid id"),
        ("0", "invalid id"),
    ] {
        let checked = shell(&cluster, &format!("server {options} --log short --check-config")).code(1).logs(cause);
        assert_eq!(shell(&cluster, &format!("server {options} --log short")).code(1).stderr, checked.stderr);
        shell(&cluster, &format!("server {options} --print-config")).code(0);
    }
    shell(&cluster, "RAFT_QUOTA_MB=1 server 1 --check-config").code(0).prints("is valid").logs("is ignored");
    shell(&cluster, "server 1 --check-config --force-new-cluster").code(1).logs("only checks a normal start");
    assert!(!cluster.data_dir().exists());
    fs::write(cluster.data_dir(), "").unwrap();
    shell(&cluster, "server 1 --check-config").code(1).logs("is a file");
}

#[test]
fn the_check_works_beside_the_running_server() {
    let cluster = Cluster::storing(1, "1", "1");
    shell(&cluster, "server 1 --check-config").code(0);
    shell(&cluster, "server 1 --check-config --cluster orders").code(1).logs("another name than \"orders\"");
    cluster.client(1, &["put", "1", "2"]).ok();
}

#[test]
fn an_error_names_the_variable_or_the_line_of_its_setting() {
    let cluster = Cluster::new(1);
    for (name, settings) in [("value", "quota-mib = 'x'"), ("drift", "lease-drift-ms = 900"), ("name", "port = 1")] {
        fs::write(cluster.dir.path().join(name), format!("# a comment\r\n{settings}\r\n")).unwrap();
    }
    for (line, error) in [
        ("RAFT_TLS= server 1", "(--tls comes from RAFT_TLS, where its value is empty)"),
        (r"RAFT_JOIN=$'true\r' server 1", r"(--join comes from RAFT_JOIN, where its value ends with \r"),
        (r"RAFT_LOG=$'json\r' server 1", r"invalid value 'json\r'"),
        (r"RAFT_CLUSTER=$'\xff' server 1", "RAFT_CLUSTER, where its value is not UTF-8"),
        ("RAFT_ADVERTISE=localhost:9 server 1", "(--advertise comes from RAFT_ADVERTISE)"),
        ("RAFT_ADVERTISE=0.0.0.0:9 server 1 --check-config", "(--advertise comes from RAFT_ADVERTISE)"),
        ("RAFT_ID=one server", "(id comes from RAFT_ID)"),
        ("RAFT_CONFIG=missing server 1", "(--config comes from RAFT_CONFIG)"),
        ("RAFT_TLS=missing.pem RAFT_TLS_KEY=a server 1", "(--tls comes from RAFT_TLS)"),
        ("RAFT_TLS=missing.pem client status", "(--tls comes from RAFT_TLS)"),
        ("RAFT_TLS=missing.pem client bench", "(--tls comes from RAFT_TLS)"),
        ("RAFT_GROUP=x client status", "(--group comes from RAFT_GROUP)"),
        ("RAFT_PEERS=ann:secret@a:1/ client status", "(--peers comes from RAFT_PEERS)"),
        ("RAFT_TLS_KEY='PRIVATE KEY secret' client status", "(--tls-key comes from RAFT_TLS_KEY)"),
        ("RAFT_LISTEN='PRIVATE KEY secret' server 1", "(--listen comes from RAFT_LISTEN)"),
        ("server 1 --config value", "(--quota-mib comes from line 2 of value)"),
        ("RAFT_QUOTA_MIB=y server 1 --config value", "(--quota-mib comes from RAFT_QUOTA_MIB)"),
        ("server 1 --config drift", "(--lease-drift-ms comes from line 2 of drift)"),
        ("client --config name status", "name: line 2: there is no option port"),
    ] {
        let output = shell(&cluster, line).logs(error);
        assert!(!output.status.success() && !output.stderr.contains('\r'), "{output:?}");
        assert!(!output.stderr.contains("secret"), "{output:?}");
    }
    for typed in ["--quota-mib=x", "--quota-mib"] {
        let output = shell(&cluster, &format!("RAFT_QUOTA_MIB=1 server 1 {typed}")).code(2);
        assert!(!output.stderr.contains("comes from"), "{output:?}");
    }
}

#[test]
fn the_log_level_hides_less_severe_messages() {
    let cluster = Cluster::new(1);
    let log = |level: &str| {
        let mut command = cluster.server_command(1);
        run_program(command.env("RAFT_LOG_LEVEL", level).env("RAFT_UNKNOWN", "1"), "exit\n").code(0).stderr
    };
    for (level, expected) in [("info", [true, true]), ("WARN", [false, true]), ("error", [false, false])] {
        let log = log(level);
        assert_eq!([" INFO ", " WARN server 1: the variable"].map(|text| log.contains(text)), expected, "{log}");
    }
    Process::start(cluster.server_command(1).args(["--log-level=error", "--tls=missing"]))
        .wait_for_log("ERROR server 1");
}
