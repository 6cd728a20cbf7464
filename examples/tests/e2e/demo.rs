//! `raftkv demo`.

use rustix::process::Signal;

use crate::support::{Cluster, Process, run_program, wait_until};

#[test]
fn the_demo_continues_after_a_server_is_killed() {
    let cluster = Cluster::new(3);
    let script = "put 'a' 1\nfailProcess 1\nput 'a' 2\nget 'a'\nservers\nstart 1\nget 'a'\nexit\n";
    let ran = run_program(&mut cluster.demo_command(), script).code(0);
    assert_eq!(ran.stdout.matches("success").count(), 2, "{}", ran.stdout);
    ran.prints(" leads").prints("block ").prints("server 1: not running");
}

#[test]
fn the_demo_continues_after_links_are_cut_and_servers_are_paused() {
    let cluster = Cluster::new(3);
    let script = "put 'a' 1\nfailLink 1 2\nfailLink 1 3\nput 'a' 2\nget 'a'\nfixLink 1 2\nfixLink 1 3\npause 2\nput 'a' 3\nresume 2\nget 'a'\n";
    let ran = run_program(&mut cluster.demo_command(), script).code(0);
    assert_eq!(ran.stdout.matches("success").count(), 3, "{}{}", ran.stdout, ran.stderr);
}

#[test]
fn the_servers_of_the_demo_end_when_it_is_killed() {
    let cluster = Cluster::new(3);
    let demo = Process::start(&mut cluster.demo_command());
    cluster.leader();
    demo.console("pause 2", |line| line == "server 2 is paused");
    demo.signal(Signal::KILL);
    wait_until("the servers' ports to be free again", || {
        let free = |id: u16| std::net::TcpListener::bind(("127.0.0.1", cluster.base_port + id)).is_ok();
        (1..=3).all(free)
    });
}

#[test]
fn a_link_stays_cut_when_its_server_restarts() {
    let cluster = Cluster::new(3);
    let script = format!("failLink 1 {}\nfailProcess 1\nstart 1\nprint brokenLinks 1\n", cluster.base_port + 2);
    run_program(&mut cluster.demo_command(), script).code(0).prints("server 1 is started\nserver 1:\nserver 2\n");
}

#[test]
fn c7_a_script_with_a_failed_command_ends_with_an_error() {
    let cluster = Cluster::new(3);
    let ran = run_program(&mut cluster.demo_command(), "failLink 1 9\nprint nothing\nput 1 2\n").code(1);
    ran.logs("no server 9").logs("2 of the commands failed").prints("success");
}

#[test]
fn the_demo_does_not_start_on_ports_that_are_in_use() {
    let cluster = Cluster::start(3);
    let ran = run_program(&mut cluster.demo_command(), "exit\n").code(1);
    assert!(ran.stderr.contains(&format!("port {} cannot be used", cluster.base_port + 1)), "{}", ran.stderr);
}

#[test]
fn each_command_of_the_demo_prints_what_it_did() {
    let script = "kill 1\nstart 1\ncut 1 2\nrestore 1 2\npause 3\nresume 3\n";
    run_program(&mut Cluster::new(3).demo_command(), script).code(0).prints(
        "server 1 is killed\nserver 1 is started\nthe link between servers 1 and 2 is cut\n\
         the link between servers 1 and 2 is restored\nserver 3 is paused\nserver 3 is resumed\n",
    );
}

#[test]
fn the_demo_names_the_data_directory_if_it_has_files_of_another_cluster() {
    let cluster = Cluster::new(5);
    run_program(&mut cluster.demo_command(), "").code(0);
    run_program(cluster.demo_command().arg("--servers=5"), "").code(1).logs("use --servers 3, or another --data-dir");
}

#[test]
fn n11_only_the_owner_can_use_the_files_of_the_demo() {
    let cluster = Cluster::new(1);
    let script = "umask 0; raftkv demo --servers 1 --base-port $RAFT_BASE_PORT < /dev/null >&2 && find data";
    let all = crate::command_line::shell(&cluster, script).code(0).prints("data/server-1.log").stdout;
    for name in all.lines() {
        let metadata = cluster.dir.path().join(name).metadata().unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&metadata) & 0o077, 0, "{name}");
    }
}
