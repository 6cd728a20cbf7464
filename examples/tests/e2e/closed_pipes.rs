//! Programs whose reader has closed the pipe, as `head` does.

use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::support::{Cluster, program, run_program, wait_for};

#[test]
fn c7_a_script_runs_to_its_end_although_nobody_reads_its_output() {
    let cluster = Cluster::start(1);
    for format in ["repr", "json"] {
        let script = format!("help\nput '{format}1' 1\nscan\nhistory '{format}1'\nput '{format}2' 2\n");
        assert_eq!(unread(cluster.client_command(1).args(["-o", format]), &script), 0);
        assert_eq!(cluster.client(1, &[&format!("scan '{format}' --count")]).ok()["result"], 2);
    }
}

#[test]
fn c7_a_failed_command_keeps_its_exit_code_although_nobody_reads_its_output() {
    let mut cluster = Cluster::storing(1, "1", "1");
    for (words, script, code) in [
        (&["cas 1 2 3"][..], "", 1),
        (&["put 1"], "", 2),
        (&["lock", "a", "--", "sh", "-c", "exit 7"], "", 7),
        (&[], "get 1\ncas 1 2 3\nput 2 2\n", 1),
        (&["--keep-going"], "get 1\ncas 1 2 3\nput 3 3\n", 1),
        (&["scan"], "", 0),
        (&["watch --from 1"], "", 0),
        (&[], "watch --from 1\n", 0),
    ] {
        assert_eq!(unread(cluster.client_command(1).args(words), script), code, "{words:?} {script}");
    }
    assert_eq!(cluster.client(1, &["-o", "repr", "scan"]).stdout, "1: 1\n3: 3\n");

    cluster.kill(1);
    assert_eq!(unread(cluster.client_command(1).args(["--timeout=1s", "status"]), ""), 3);
}

#[test]
fn a_script_waits_for_all_changes_of_its_watch_although_nobody_reads_them() {
    let cluster = Cluster::storing(1, "1", "1");
    let script = "watch --from 1 --limit 2\nput 2 2\n";
    // The second change never comes. On a busy machine, the timeout may also end the watch before it has begun.
    assert_ne!(unread(cluster.client_command(1).arg("--timeout=2s"), script), 0);
    assert_eq!(cluster.client(1, &["get 2"]).ok()["found"], false);
}

#[test]
fn c7_the_demo_runs_its_whole_script_although_nobody_reads_its_output() {
    let cluster = Cluster::new(1);
    let demo = || {
        let mut command = cluster.demo_command();
        command.args(["--servers=1", "--timeout=60s"]);
        command
    };
    assert_eq!(unread(&mut demo(), "help\nservers\nput 1 1\nput 2 2\nkill 9\n"), 1);
    run_program(&mut demo(), "scan\n").code(0).prints("1: 1\n2: 2\n");
}

#[test]
fn c7_chain_show_and_export_report_damage_although_nobody_reads_their_output() {
    let mut cluster = Cluster::storing(1, "1", "2");
    cluster.kill(1);
    let dir = cluster.server_dir(1);
    let codes = || ["show", "export"].map(|name| unread(program("chain").arg(name).arg(&dir), ""));
    assert_eq!(codes(), [0, 0]);
    std::fs::write(dir.join("segment-0000000000000005"), "not a segment").unwrap();
    assert_eq!(codes(), [1, 1]);
}

/// Runs a program whose standard output is a pipe without a reader, and returns its exit code.
fn unread(command: &mut Command, input: &str) -> i32 {
    let (_, writer) = std::io::pipe().unwrap();
    let mut child = command.stdin(Stdio::piped()).stdout(writer).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    wait_for("the program to end", || child.try_wait().unwrap()).code().unwrap()
}
