//! The arguments of `raftkv`, `server` and `client`, as a shell passes them.

use std::process::Command;

use crate::support::{Cluster, ProgramOutput, built_programs, run_program, wait_until};

/// Runs a line in a shell that finds our programs, and whose clients use this cluster of one server.
pub fn shell(cluster: &Cluster, line: &str) -> ProgramOutput {
    let mut command = Command::new("bash");
    command.env("PATH", format!("{}:{}", built_programs().display(), std::env::var("PATH").unwrap()));
    command.env("RAFT_SERVERS", "1").env("RAFT_BASE_PORT", cluster.base_port.to_string());
    run_program(command.current_dir(cluster.dir.path()).args(["-c", line]), "")
}

#[test]
fn concurrent_clients_without_an_id_lose_no_write() {
    let cluster = Cluster::start(1);
    shell(&cluster, "for key in 1 2 3 4; do raftkv client put $key -$key & done; wait");
    assert_eq!(shell(&cluster, "client scan").stdout, "1: -1\n2: -2\n3: -3\n4: -4\n");
}

#[test]
fn a_client_without_an_id_takes_that_of_its_certificate() {
    let mut cluster = Cluster::new(1);
    cluster.create_certificates(2);
    cluster.start_all();
    for owner in ["client-2", "operator"] {
        shell(&cluster, &format!("raftkv client put 1 1 {}", cluster.tls_option(owner))).code(0);
    }
}

#[test]
fn options_of_the_client_may_follow_the_command() {
    let cluster = Cluster::start(1);
    wait_until("a healthy cluster", || shell(&cluster, "client status").status.success());
    for line in ["1 status -o json", "put 1 -2 --output=json --ttl 1h", "get -ojson 1", "1 -o json -- get -1"] {
        shell(&cluster, &format!("client {line}")).ok();
    }
    shell(&cluster, "client lock a --timeout 1min -- echo -o json --help").code(0).prints("-o json --help");
}

#[test]
fn the_command_that_an_error_suggests_works() {
    let cluster = Cluster::start(1);
    let error = shell(&cluster, "client 1 put 'a' 'b c' --ttl 1h").code(2).logs("the shell removes").stderr;
    shell(&cluster, &format!("client 1 {}", error.split_once(", as ").unwrap().1)).code(0);
    shell(&cluster, "client \"get 'a'\"").prints("'b c'");
}

#[test]
fn a_mistake_names_its_likely_cause() {
    let cluster = Cluster::new(1);
    for (line, cause) in [
        ("client put {'a': 1} 2", "the shell removes"),
        ("client put '1 2' ''", "an argument is empty"),
        ("client user add 'ann lee'", "with a space needs quotes"),
        ("client lock a ls -h", "usage: lock"),
        ("raftkv show data", "write raftkv chain show"),
        ("client put 1", "usage: put <key> <value>"),
        ("client 1 --server 5 get 1", "a similar argument exists: '--servers'"),
        ("client status -o", "a value is required"),
        ("client 127.0.0.1:8001 status", "use --peers"),
        ("client 1 bench", "write client bench"),
        ("raftkv client set 1 2", "`raftkv client help`"),
        ("client put 1 true", "write True"),
        ("client 'status -o json'", "outside of the quotes"),
        ("client status --json", "write -o json"),
        ("client failProcess", "a command of a server"),
        ("server 1 5", "a server takes one id"),
        ("server 1 certs tls", "certs comes first"),
        ("raftkv get 1", "write raftkv client get"),
        ("raftkv --servers 5", "the command comes first"),
        ("raftkv serve 1", "'server'"),
    ] {
        shell(&cluster, line).code(2).logs(cause);
    }
}

#[test]
fn the_short_help_fits_one_screen_and_names_the_typed_command() {
    let cluster = Cluster::new(1);
    let alone = ["server", "server certs", "client", "client bench"];
    let subcommands = ["demo", "chain", "completions"].iter().chain(&alone).map(|name| format!("raftkv {name}"));
    for command in subcommands.chain(alone.map(String::from)) {
        let help = shell(&cluster, &format!("{command} -h")).code(0).prints(&format!("Usage: {command} ")).stdout;
        assert!(help.lines().count() <= 24 && help.lines().all(|line| line.len() <= 100), "{help}");
    }
    shell(&cluster, "server --help").prints("Recovery:").prints("--force-new-cluster");
}

#[test]
fn completions_have_the_options_and_the_commands_of_the_client() {
    shell(&Cluster::new(1), "raftkv completions bash").code(0).prints("--data-dir").prints("stoppable");
}

#[tokio::test]
async fn the_status_of_an_embedded_group_fails_once_it_has_halted() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Divider;
    impl raft_net_tcp::Application for Divider {
        type Command = u32;
        type Reply = u32;
        fn apply(&mut self, divisor: u32) -> u32 {
            1 / divisor
        }
    }
    let cluster = Cluster::new(1);
    let options = raft_net_tcp::Options::new(1, [(1, "127.0.0.1:0")], cluster.data_dir());
    let host = raft_net_tcp::host(options).await.unwrap();
    let address = host.address().unwrap();
    let raft = host.create(7, [(1, address)], Divider).await.unwrap();
    let status = || cluster.client(1, &["--peers", address, "--cluster=raft", "--group=7", "status"]);
    wait_until("a leader", || status().status.success());
    raft.write(0).await.unwrap_err();
    wait_until("the failure", || status().stdout.contains("server 1 has halted"));
    status().code(3);
    host.shutdown().await.unwrap();
}
