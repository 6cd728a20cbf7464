//! A server exits after a failed write, and its supervisor starts it again (fault D3).

use std::io::ErrorKind;
use std::process::Command;

use crate::support::{Cluster, Process, run, run_program, wait_until};

#[test]
fn d3_a_server_exits_after_a_failed_write_and_a_restart_cures_it() {
    let mut cluster = Cluster::new(3);
    cluster.server_prefix = |_| shell("true");
    let leader = cluster.start_all();
    cluster.put_numbers(10, &[]);
    fail_writes(cluster.server(leader));
    cluster.put_numbers(20, &[]);
    cluster.server(leader).wait_for_log("exiting after a failed write");
    assert_eq!(cluster.wait_for_exit(leader).code(), Some(1));

    // While the cause lasts, each start fails.
    cluster.server_prefix = |_| shell("ulimit -f 0");
    run_program(&mut cluster.server_command(leader), "").code(1).logs("File too large");

    cluster.server_prefix = |_| Vec::new();
    cluster.start_server(leader);
    cluster.converged();
    cluster.assert_stored("--timeout=30s", (0..20).map(|n| (n, n)));
}

#[test]
#[ignore = "needs user namespaces"]
fn d3_a_server_restarts_on_a_disk_that_is_still_full() {
    // This process keeps the disk mounted while no server runs.
    let mut cluster = Cluster::new(1);
    let mount = "mount -t tmpfs -o size=64m data /mnt && echo mounted >&2 && exec cat";
    let namespace = Process::start(Command::new("unshare").args(["-rm", "sh", "-c", mount]));
    namespace.wait_for_log("mounted");
    std::os::unix::fs::symlink(format!("/proc/{}/root/mnt", namespace.child.id()), cluster.data_dir()).unwrap();
    cluster.server_prefix = |_| shell("true");
    cluster.start_all();
    cluster.put_numbers(10, &[]);

    fail_writes(cluster.server(1));
    let writer = Process::start(cluster.client_command(1).args(["put", "'lost'", "1"]));
    assert_eq!(cluster.wait_for_exit(1).code(), Some(1));
    drop(writer);
    let filler = cluster.data_dir().join("filler");
    let filled = std::io::copy(&mut std::io::repeat(0), &mut std::fs::File::create(&filler).unwrap());
    assert_eq!(filled.unwrap_err().kind(), ErrorKind::StorageFull);

    // The server stays up, answers reads, and needs no further restart once there is space.
    cluster.start_all();
    cluster.server(1).wait_for_log("disk is full");
    cluster.assert_stored("--timeout=30s", (0..10).map(|n| (n, n)));
    std::fs::remove_file(filler).unwrap();
    wait_until("writes to work again", || cluster.client(1, &["put", "'a'", "1"]).status.success());
}

/// Runs `setup` and then the server. A write beyond its limit of file sizes returns an error, instead of killing it.
fn shell(setup: &str) -> Vec<String> {
    vec!["sh".into(), "-c".into(), format!("trap '' XFSZ && {setup} && exec \"$0\" \"$@\"")]
}

fn fail_writes(server: &Process) {
    run("prlimit", &format!("--pid={} --fsize=0", server.child.id()));
}
