//! `watch` in `client` and in the demo.

use std::process::Command;

use rustix::process::Signal;

use crate::support::{Cluster, Process, wait_until};

#[test]
fn a_watch_has_no_gaps_and_no_repeats_while_servers_are_killed_and_paused() {
    let mut cluster = Cluster::start(3);
    // The cluster has no entry yet that sets its version.
    let watch = Process::start(cluster.client_command(2).args(["--timeout=10min", "watch 'n/' --prefix --limit 80"]));
    watch.wait_for_log("from revision 2");
    let write = |cluster: &Cluster, round: usize| {
        let script: String =
            (round * 20..round * 20 + 20).map(|n| format!("put 'n/{n}' {n}\nput 'other' {n}\n")).collect();
        cluster.script(1, &["--timeout=60s"], &script).code(0);
        wait_until("the events", || watch.output().len() >= round * 20 + 20);
    };
    // The watch begins on server 1, and continues on server 2.
    cluster.client(1, &["--timeout=60s", "transfer", "1"]).ok();
    write(&cluster, 0);
    cluster.kill(1);
    write(&cluster, 1);
    cluster.start_server(1);
    for (round, paused) in [(2, 2), (3, 3)] {
        cluster.converged();
        cluster.server(paused).signal(Signal::STOP);
        write(&cluster, round);
        cluster.server(paused).signal(Signal::CONT);
    }
    let mut events = watch.answers();
    assert_eq!((events.pop().unwrap()["next"].as_u64(), events.len()), (Some(161), 80));
    for (event, n) in events.iter().zip(0..) {
        assert!(event["revision"] == 2 + 2 * n && event["value"] == n.to_string().as_str(), "{n}: {event}");
    }
}

/// `script` runs the demo in a terminal, where Ctrl-C reaches a whole process group.
#[test]
#[ignore = "needs script, from util-linux"]
fn ctrl_c_ends_a_watch_and_a_lock_but_not_the_demo_or_its_servers() {
    let cluster = Cluster::new(1);
    let program = env!("CARGO_BIN_EXE_raftkv");
    let port = cluster.base_port;
    let dir = cluster.data_dir();
    let line =
        format!("exec {program} demo --servers=1 --base-port={port} --http={} --data-dir={}", port + 2, dir.display());
    let mut demo = Process::start(Command::new("script").args(["-qec", &line, "/dev/null"]));
    let type_until = |input: &str, text: &str| {
        demo.send(input);
        wait_until(text, || demo.output().iter().any(|line| line.contains(text)));
    };
    type_until("put 'a' 1", "success");
    type_until("watch 'a' --from 1", "revision 2: put 'a' 1");
    type_until("\x03", "use --from 3");
    type_until("lock job -- echo token $RAFT_LOCK_TOKEN; exec sleep 600", "token 3");
    demo.send("\x03");
    wait_until("the release", || cluster.client(1, &["history"]).ok()["revision"] == 4);
    type_until("get 'a' --details", "(created 2");
    demo.send("exit");
    assert!(demo.wait().success());
}
