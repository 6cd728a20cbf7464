//! A server that starts from an old copy of its directory (fault D10).

use rustix::process::Signal;

use crate::support::{Cluster, copy_directory};

#[test]
fn d10_an_old_copy_does_not_outvote_a_running_server() {
    let mut cluster = Cluster::storing(3, "'balance'", "50");
    cluster.converged();
    cluster.kill_all();
    let old_copy = cluster.dir.path().join("old-copy");
    copy_directory(&cluster.server_dir(2), &old_copy);

    // Only servers 1 and 2 get the next write. From now on, server 1 is the last one to campaign.
    cluster.own_options.insert(1, vec!["--election-timeout-ms=6000".into()]);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["put", "'balance'", "100"]).ok();
    cluster.converged();
    cluster.kill(2);
    cluster.delete_files(2);
    copy_directory(&old_copy, &cluster.server_dir(2));

    // These two are a majority. They wait an election timeout for a greeting, which must be enough on a busy machine.
    cluster.options = vec!["--election-timeout-ms=1500"];
    (2..=3).for_each(|id| cluster.start_server(id));
    assert_eq!(cluster.client(2, &["--timeout=60s", "get", "'balance'"]).ok()["result"], "100");
    assert!(cluster.converged()["fault"].is_null());
}

#[test]
fn d10_a_copied_directory_waits_for_the_server_that_is_down() {
    let mut cluster = Cluster::storing(3, "'balance'", "50");
    cluster.converged();
    cluster.kill_all();
    let old_copy = cluster.dir.path().join("old-copy");
    copy_directory(&cluster.server_dir(2), &old_copy);

    // Only servers 1 and 2 get the next write, and server 1 stops cleanly, so that it records the commit.
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["put", "'balance'", "100"]).ok();
    cluster.converged();
    cluster.server(1).signal(Signal::TERM);
    cluster.wait_for_exit(1);
    cluster.kill(2);
    cluster.delete_files(2);
    copy_directory(&old_copy, &cluster.server_dir(2));

    (2..=3).for_each(|id| cluster.start_server(id));
    cluster.server(2).wait_for_line(&["files are a copy", "these servers: 1.", "--assume-stopped"]);
    cluster.start_server(1);
    assert_eq!(cluster.client(2, &["--timeout=60s", "get", "'balance'"]).ok()["result"], "100");
    assert!(cluster.converged()["fault"].is_null());
}

#[test]
fn a_moved_server_starts_without_a_dead_voter_that_the_operator_names() {
    let mut cluster = Cluster::storing(3, "'balance'", "50");
    cluster.converged();
    cluster.kill_all();
    let moved = cluster.dir.path().join("moved");
    copy_directory(&cluster.server_dir(2), &moved);
    cluster.delete_files(2);
    copy_directory(&moved, &cluster.server_dir(2));

    cluster.own_options.insert(2, vec!["--assume-stopped=1".into()]);
    (2..=3).for_each(|id| cluster.start_server(id));
    assert_eq!(cluster.client(2, &["--timeout=60s", "get", "'balance'"]).ok()["result"], "50");
}
