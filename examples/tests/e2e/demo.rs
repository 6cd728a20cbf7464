//! `cluster`: the demo.

use std::process::Command;

use rustix::process::Signal;

use crate::support::{Cluster, Process, program, run_program, wait_until};

pub fn demo_command(cluster: &Cluster) -> Command {
    let mut command = program("cluster");
    command.arg("--data-dir").arg(cluster.data_dir()).arg(format!("--base-port={}", cluster.base_port));
    command
}

#[test]
fn the_demo_continues_after_a_server_is_killed() {
    let cluster = Cluster::new(3);
    let script = "put 'a' 1\nkill 1\nput 'a' 2\nget 'a'\nservers\nstart 1\nget 'a'\nexit\n";
    let ran = run_program(&mut demo_command(&cluster), script).code(0);
    assert_eq!(ran.stdout.matches("success").count(), 2, "{}", ran.stdout);
    ran.prints(" leads").prints("block ").prints("server 1: not running");
}

#[test]
fn the_demo_continues_after_links_are_cut_and_servers_are_paused() {
    let cluster = Cluster::new(3);
    let script = "put 'a' 1\ncut 1 2\ncut 1 3\nput 'a' 2\nget 'a'\nrestore 1 2\nrestore 1 3\npause 2\nput 'a' 3\nresume 2\nget 'a'\n";
    let ran = run_program(&mut demo_command(&cluster), script).code(0);
    assert_eq!(ran.stdout.matches("success").count(), 3, "{}{}", ran.stdout, ran.stderr);
}

#[test]
fn the_servers_of_the_demo_end_when_it_is_killed() {
    let cluster = Cluster::new(3);
    let demo = Process::start(&mut demo_command(&cluster));
    cluster.leader();
    demo.signal(Signal::KILL);
    wait_until("the servers' ports to be free again", || {
        let free = |id: u16| std::net::TcpListener::bind(("127.0.0.1", cluster.base_port + id)).is_ok();
        (1..=3).all(free)
    });
}

/// Server numbers are ignored, because another server may become the leader. The address and the hint appear only at a
/// terminal.
#[test]
fn the_transcript_in_the_readme_is_real() {
    let readme = include_str!("../../../README.md");
    let block = readme.split("```console\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    let commands = block.lines().filter_map(|line| line.strip_prefix("cluster> "));
    let shown = block
        .lines()
        .filter(|line| !["$ ", "cluster> ", "watch it ", "Try: "].iter().any(|start| line.starts_with(start)))
        .map(|line| line.replace(" ./data", " DIR"));
    let script: String = commands.map(|command| format!("{command}\n")).collect();
    let cluster = Cluster::new(3);
    let ran = run_program(&mut demo_command(&cluster), &script);
    let directory = cluster.data_dir().display().to_string();
    let printed = ran.stdout.lines().map(|line| line.replace(&directory, "DIR"));
    let without_numbers = |line: String| {
        let (result, origin) = line.split_at(line.find("(server").or(line.find("server")).unwrap_or(line.len()));
        result.to_owned() + &origin.replace(|c: char| c.is_ascii_digit(), "")
    };
    assert!(printed.map(without_numbers).eq(shown.map(without_numbers)), "{ran:?}");
}

#[test]
fn the_demo_does_not_start_on_ports_that_are_in_use() {
    let cluster = Cluster::start(3);
    let ran = run_program(&mut demo_command(&cluster), "exit\n").code(1);
    assert!(ran.stderr.contains(&format!("port {} cannot be used", cluster.base_port + 1)), "{}", ran.stderr);
}
