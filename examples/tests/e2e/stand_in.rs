//! With `--servers`, a majority begins alone by making the promises of the absent servers (faults A7, M12).

use std::fs::File;

use raft_kv::internals::inspect::Inspection;
use rustix::process::Signal;

use crate::support::{Cluster, contents, run_program, wait_for, wait_until};

const CANNOT_BEGIN: &str = "waiting for all servers, because a majority cannot begin alone";

#[test]
fn a_majority_begins_alone_and_the_absent_server_joins_with_its_promised_disk() {
    // The lowest id would normally make the proposal, and the first promise.
    for (absent, [first, second]) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
        let mut cluster = Cluster::new(3);
        cluster.start_server(first);
        cluster.start_server(second);
        cluster.client(1, &["put", "'a'", "1"]).ok();
        let promised = Inspection::incarnation_of(&cluster.server_dir(absent)).expect("the directory was created");

        // Only a disk that the first configuration names can elect a leader together with one other server.
        cluster.converged();
        cluster.kill_all();
        cluster.start_server(second);
        cluster.start_server(absent);
        assert_eq!(cluster.client(1, &["get", "'a'"]).ok()["result"], "1");
        assert_eq!(Inspection::incarnation_of(&cluster.server_dir(absent)), Some(promised));
    }
}

#[test]
fn three_of_five_servers_stand_in_for_the_other_two_but_two_do_not() {
    let mut cluster = Cluster::new(5);
    [2, 4].into_iter().for_each(|id| cluster.start_server(id));
    cluster.server(2).wait_for_log("waiting for server 5: start it");
    assert!([1, 3, 5].iter().all(|id| !cluster.server_dir(*id).exists()));

    cluster.start_server(5);
    cluster.client(1, &["put", "'a'", "1"]).ok();
    assert!([1, 3].iter().all(|id| cluster.server_dir(*id).exists()));
}

#[test]
fn m12_one_lost_directory_founds_no_second_cluster_with_a_server_that_never_ran() {
    let mut cluster = Cluster::new(3);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["put", "'balance'", "100"]).ok();
    cluster.kill_all();
    cluster.delete_files(2);

    (2..=3).for_each(|id| cluster.start_server(id));
    cluster.server(2).wait_for_line(&[CANNOT_BEGIN, "start server 1"]);
    assert_are_empty(&cluster);

    cluster.start_server(1);
    assert_eq!(cluster.client(1, &["get", "'balance'"]).ok()["result"], "100");
}

#[test]
fn a7_a_log_in_the_absent_directory_prevents_it() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    shut_down(&mut cluster, 3);
    cluster.kill_all();
    (1..=2).for_each(|id| cluster.delete_files(id));
    assert_server_3_is_awaited(&mut cluster, "has the files of a cluster: start server 3");
}

#[test]
fn m12_another_promise_in_the_absent_directory_prevents_it() {
    let mut cluster = Cluster::new(3);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.leader();
    cluster.kill_all();
    (1..=2).for_each(|id| cluster.delete_files(id));
    assert_server_3_is_awaited(&mut cluster, "server 3 was part of an earlier start with other disks: start server 3");

    // This advice is only safe once all servers respond as empty.
    (1..=3).for_each(|id| cluster.start_server(id));
    cluster.server(1).wait_for_line(&["server 3 began a first start with other disks", "delete their directories"]);
}

#[test]
fn m12_the_option_join_in_the_absent_directory_prevents_it() {
    let mut cluster = Cluster::new(3);
    cluster.own_options.insert(3, vec!["--join".into()]);
    cluster.start_server(3);
    cluster.server(3).wait_for_log("run init");
    shut_down(&mut cluster, 3);
    assert_server_3_is_awaited(&mut cluster, "server 3 was started with the option join");
}

#[test]
fn a7_unreadable_files_in_the_absent_directory_prevent_it() {
    let mut cluster = Cluster::storing(3, "'a'", "1");
    cluster.converged();
    cluster.kill_all();
    (1..=2).for_each(|id| cluster.delete_files(id));
    for (name, bytes) in contents(&cluster.server_dir(3)) {
        std::fs::write(cluster.server_dir(3).join(name), vec![0x55; bytes.len()]).unwrap();
    }
    assert_server_3_is_awaited(&mut cluster, "server-3");
}

#[test]
fn a7_servers_in_different_parent_directories_wait_for_all() {
    let mut cluster = Cluster::new(3);
    let elsewhere = cluster.dir.path().join("elsewhere");
    cluster.own_options.insert(2, vec![format!("--data-dir={}", elsewhere.display())]);
    (1..=2).for_each(|id| cluster.start_server(id));
    for id in [1, 2] {
        cluster.server(id).wait_for_line(&[CANNOT_BEGIN, "keep their files in different directories"]);
        cluster.server(id).wait_for_log("waiting for server 3: start it");
    }
    assert_are_empty(&cluster);
    assert!(!cluster.server_dir(3).exists() && !elsewhere.join("server-3").exists());

    cluster.start_server(3);
    cluster.client(1, &["put", "'a'", "1"]).ok();
}

#[test]
fn a7_a_directory_with_the_right_name_but_another_disk_does_not_count() {
    let mut cluster = Cluster::new(3);
    cluster.start_server(2);
    cluster.kill(2);
    let elsewhere = cluster.dir.path().join("elsewhere");
    cluster.own_options.insert(2, vec![format!("--data-dir={}", elsewhere.display())]);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.server(1).wait_for_line(&[CANNOT_BEGIN, "keep their files in different directories"]);
    assert!(!cluster.server_dir(3).exists());
}

#[test]
fn a7_nobody_stands_in_for_a_server_in_peers() {
    let mut cluster = Cluster::new(3);
    cluster.peers = vec![cluster.peers_option(&[1, 2, 3])];
    (1..=2).for_each(|id| cluster.start_server(id));
    (1..=2).for_each(|id| cluster.server(id).wait_for_log("waiting for server 3: start it"));
    assert!(!cluster.client(1, &["--timeout=2s", "put", "'a'", "1"]).status.success());
    assert_are_empty(&cluster);
    assert!(!cluster.server_dir(3).exists());

    cluster.start_server(3);
    cluster.client(1, &["put", "'a'", "1"]).ok();
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc/locks")]
fn a_starting_server_waits_while_another_one_stands_in_for_it() {
    let mut cluster = Cluster::new(1);
    std::fs::create_dir_all(cluster.server_dir(1)).unwrap();
    let lock = |path| {
        let file = File::create(path).unwrap();
        file.lock().unwrap();
        file
    };
    let stand_in = lock(cluster.data_dir().join("stand-in.lock"));
    let directory = lock(cluster.server_dir(1).join("LOCK"));

    cluster.start_damaged_server(1);
    let server = &mut cluster.server_mut(1).child;
    let pid = server.id().to_string();
    wait_until("the server to wait for the lock", || {
        assert_eq!(server.try_wait().unwrap(), None);
        let locks = std::fs::read_to_string("/proc/locks").unwrap();
        locks.lines().any(|line| line.contains("->") && line.split_whitespace().any(|word| word == pid))
    });
    assert!(has_open_for_writing(&pid, "stand-in.lock"), "NFS would refuse the lock");
    directory.unlock().unwrap();
    stand_in.unlock().unwrap();
    cluster.client(1, &["put", "'a'", "1"]).ok();

    // A directory that a running server holds is still refused.
    cluster.change_ports();
    run_program(&mut cluster.server_command(1), "").code(1).logs("in use");
}

/// Whether a process has opened a file with this name for writing. The permissions of a link in `/proc/PID/fd` show the
/// descriptor's access mode.
fn has_open_for_writing(pid: &str, name: &str) -> bool {
    let mut links = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().map(|entry| entry.unwrap().path());
    let link = links.find(|link| link.read_link().is_ok_and(|target| target.ends_with(name))).unwrap();
    !link.symlink_metadata().unwrap().permissions().readonly()
}

/// Stops a server cleanly. After a crash, merely opening its log would bring the seal up to date.
fn shut_down(cluster: &mut Cluster, id: u16) {
    cluster.server(id).signal(Signal::TERM);
    assert!(cluster.wait_for_exit(id).success());
}

/// Starts servers 1 and 2, and checks that they give this reason for not standing in, and change no file of server 3.
#[track_caller]
fn assert_server_3_is_awaited(cluster: &mut Cluster, reason: &str) {
    let before = contents(&cluster.server_dir(3));
    (1..=2).for_each(|id| cluster.start_server(id));
    for id in [1, 2] {
        cluster.server(id).wait_for_line(&[CANNOT_BEGIN, reason]);
        cluster.server(id).wait_for_log("waiting for server 3: start it");
        // Server 3 may have acknowledged writes.
        assert_eq!(cluster.server(id).log_line_count("delete"), 0);
    }
    assert_are_empty(cluster);
    cluster.kill_all();
    assert!(contents(&cluster.server_dir(3)) == before, "the files have changed");
}

/// Checks that both running servers have an empty log.
#[track_caller]
fn assert_are_empty(cluster: &Cluster) {
    let statuses = wait_for("two statuses", || Some(cluster.statuses()).filter(|statuses| statuses.len() == 2));
    assert!(statuses.iter().all(|status| status["last"] == 0), "{statuses:?}");
}
