//! Help, errors and Ctrl-C at the prompts.

use std::process::Command;

use rustix::process::Signal;

use crate::support::{Cluster, Process, run_program, wait_until};

#[test]
fn help_fits_one_screen_and_begins_with_the_first_commands_to_learn() {
    let cluster = Cluster::start(1);
    let client = |script| cluster.script(1, &["-o", "repr"], script).code(0);
    let demo = run_program(&mut Cluster::new(3).demo_command(), "help\n").code(0).stdout;
    let server = cluster.server(1).console("help", |line| line.starts_with("exit")).join("\n");
    for help in [&demo[demo.find("get <").unwrap()..], &client("help\n").stdout, &server] {
        assert!(help.lines().count() <= 22 && help.lines().all(|line| line.len() < 80), "{help}");
        let names = help.lines().filter(|line| line.contains("  ")).filter_map(|line| line.split(' ').next());
        assert!(names.take(5).eq(["get", "put", "failProcess", "failLink", "fixLink"]), "{help}");
    }
    client("help all\n").prints("lease grant");
    client("help put\n").prints("--ttl");
}

#[test]
fn an_error_begins_with_the_reason_why_the_cluster_is_unavailable() {
    let mut cluster = Cluster::start(5);
    cluster.converged();
    // The number of servers does not come from the options of the client.
    let expect = |cluster: &Cluster, cause: &str| {
        wait_until(cause, || {
            let lines = cluster.client(1, &["--servers=3", "--timeout=500ms", "get", "1"]).lines();
            lines[0]["error"].as_str().is_some_and(|error| error.starts_with(cause))
        });
    };
    cluster.kill(4);
    cluster.kill(5);
    for other in [2, 3] {
        cluster.server(1).send(format!("failLink {}", cluster.base_port + other));
    }
    expect(&cluster, "there is no leader: links between the servers are cut");
    cluster.server(1).signal(Signal::STOP);
    expect(&cluster, "2 of 5 servers respond; 3 are needed. Start or resume servers 1, 4, 5. Nothing was done");
    cluster.kill_all();
    expect(&cluster, "no server responds");
}

#[test]
#[ignore = "needs script, from util-linux"]
fn the_commands_after_an_interrupted_write_get_their_own_results() {
    let cluster = Cluster::start(1);
    let mut command = cluster.client_command(1);
    command.args(["--output=repr", "--timeout=10min"]);
    let client = in_terminal(&format!("exec {}", shell_words(&command)));
    let type_until = |input: &str, text: &str| {
        let before = client.output().len();
        client.send(input);
        wait_until(text, || client.output()[before..].iter().any(|line| line.contains(text)));
    };
    type_until("put 'a' 1", "success");
    cluster.server(1).signal(Signal::STOP);
    for (command, outcome) in [("put 'a' 2", "The write may have happened"), ("get 'a'", "Nothing was changed")] {
        type_until(command, "waiting");
        type_until("\x03", outcome);
    }
    cluster.server(1).signal(Signal::CONT);
    type_until("del 'b'", "KEY_DOES_NOT_EXIST");
    type_until("put 'a' 3", "success");
    type_until("scan", "'a': 3");
}

#[test]
#[ignore = "needs script, from util-linux"]
fn a_server_runs_in_the_background_and_reads_commands_after_fg() {
    let cluster = Cluster::new(1);
    let mut shell = in_terminal(&format!("set -m; {} & read line; fg", shell_words(&cluster.server_command(1))));
    cluster.client(1, &["put", "1", "2"]).ok();
    shell.send("this line is for the shell");
    shell.send("exit");
    assert!(shell.wait().success());
}

pub fn in_terminal(line: &str) -> Process {
    Process::start(Command::new("script").env("SHELL", "/bin/sh").args(["-qec", line, "/dev/null"]))
}

pub fn shell_words(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| format!("'{}' ", word.display())).collect()
}
