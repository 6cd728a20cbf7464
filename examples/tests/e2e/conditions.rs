//! A check that fails does not count as passed (fault C7).

use std::process::Stdio;

use redis::{Connection, RedisResult, cmd, pipe};
use rustix::process::Signal;

use crate::redis_clients::{cluster, connect};
use crate::support::{Cluster, program, run_program, wait_for, wait_until};
use crate::verdict::DEGRADED;

/// Returns `None` if a watched key has changed.
fn set_in_transaction(connection: &mut Connection, value: u32) -> RedisResult<Option<(String,)>> {
    pipe().atomic().cmd("SET").arg("balance").arg(value).query(connection)
}

#[track_caller]
fn assert_exec_fails(connection: &mut Connection) {
    cmd("MULTI").exec(connection).unwrap();
    cmd("SET").arg("balance").arg(0).exec(connection).unwrap();
    assert_eq!(cmd("EXEC").exec(connection).unwrap_err().code(), Some("EXECABORT"));
}

#[test]
fn c7_exec_fails_after_a_watch_without_a_leader() {
    let cluster = cluster();
    let mut connection = connect(cluster.redis_port(1)).unwrap();
    (2..=3).for_each(|id| cluster.server(id).signal(Signal::STOP));
    assert!(cmd("WATCH").arg("balance").exec(&mut connection).is_err());
    (2..=3).for_each(|id| cluster.server(id).signal(Signal::CONT));
    cluster.client(1, &["put", "b'balance'", "500"]).ok();
    assert_exec_fails(&mut connection);
    assert_eq!(wait_for("a read", || cmd("GET").arg("balance").query::<u32>(&mut connection).ok()), 500);
}

#[test]
fn c7_exec_fails_after_a_refused_watch() {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    cluster.enable_users(&[("default", raft_kv::users::Access::ReadWrite, "")]);
    let connection = &mut connect(cluster.redis_port(1)).unwrap();
    let watch = |keys: u32, connection: &mut Connection| cmd("WATCH").arg(Vec::from_iter(0..keys)).exec(connection);
    assert!(watch(1, connection).is_err());
    cmd("AUTH").arg("secret").exec(connection).unwrap();
    assert_exec_fails(connection);
    // No key, and too many for one transaction. A later success changes nothing.
    for (before, keys) in [(1, 0), (1000, 600)] {
        (0..4).for_each(|_| watch(before, connection).unwrap());
        assert!(watch(keys, connection).is_err());
        watch(1, connection).unwrap();
        assert_exec_fails(connection);
    }
    cmd("MULTI").exec(connection).unwrap();
    assert!(watch(1, connection).is_err());
    assert_eq!(cmd("EXEC").exec(connection).unwrap_err().code(), Some("EXECABORT"));
    assert_eq!(cmd("EXISTS").arg("balance").query(connection), Ok(0));

    assert!(watch(0, connection).is_err());
    cmd("UNWATCH").exec(connection).unwrap();
    assert!(set_in_transaction(connection, 1).unwrap().is_some());
}

#[test]
fn c7_exec_notices_a_watched_key_that_was_changed_back() {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    let [one, other] = &mut [1, 1].map(|id| connect(cluster.redis_port(id)).unwrap());
    cmd("WATCH").arg("balance").exec(one).unwrap();
    cmd("SET").arg("balance").arg(5).exec(other).unwrap();
    assert_eq!(cmd("GET").arg("balance").query(one), Ok(5));
    cmd("DEL").arg("balance").exec(other).unwrap();
    assert_eq!(set_in_transaction(one, 6), Ok(None));

    cmd("SET").arg("balance").arg(5).exec(other).unwrap();
    cmd("WATCH").arg("balance").exec(one).unwrap();
    pipe().cmd("DEL").arg("balance").cmd("SET").arg("balance").arg(5).exec(other).unwrap();
    assert_eq!(set_in_transaction(one, 6), Ok(None));
}

#[test]
fn c7_exec_notices_a_missing_key_that_this_connection_has_written() {
    let mut cluster = Cluster::new(1);
    cluster.redis = true;
    cluster.start_all();
    let [one, other] = &mut [1, 1].map(|id| connect(cluster.redis_port(id)).unwrap());
    for (is_created, write, commits) in [
        (false, "SET n 7", false),
        (false, "SET n 7 NX", false),
        (false, "MSET m 1 n 7", false),
        (false, "INCR n", false),
        (true, "SET n 7 GET", false),
        (true, "SET n 7 NX", false),
        (true, "DEL n", false),
        (false, "DEL n", true),
        (false, "SET n 7 XX", true),
        (false, "SET m 7", true),
    ] {
        cmd("WATCH").arg("n").exec(one).unwrap();
        if is_created {
            cmd("SET").arg("n").arg(5).exec(other).unwrap();
        }
        redis::Cmd::new().arg(Vec::from_iter(write.split(' '))).exec(one).unwrap();
        cmd("DEL").arg("n").exec(other).unwrap();
        assert_eq!(set_in_transaction(one, 6).unwrap().is_some(), commits, "{write}");
    }
}

#[test]
fn c7_a_restore_also_checks_members_that_only_the_backup_lists() {
    for has_snapshot in [false, true] {
        let mut cluster = Cluster::start_growable(2);
        cluster.start_server(2);
        cluster.client(1, &["--timeout=30s", "add", "2", &format!("127.0.0.1:{}", cluster.base_port + 2)]).ok();
        if has_snapshot {
            cluster.client(1, &["snapshot"]).ok();
            let has_file = |id| {
                let mut files = std::fs::read_dir(cluster.server_dir(id)).unwrap().flatten();
                files.any(|file| file.file_name().to_string_lossy().starts_with("snapshot-"))
            };
            wait_for("snapshots", || (has_file(1) && has_file(2)).then_some(()));
        }
        let backup = cluster.dir.path().join("backup").display().to_string();
        cluster.client(1, &["backup", &backup]).ok();
        cluster.kill(1);
        cluster.delete_files(1);
        run_program(cluster.server_command(1).args(["--restore", &backup]), "").code(1).logs("server 2");
        assert!(!cluster.server_dir(1).exists());
        cluster.kill(2);
        run_program(cluster.server_command(1).args(["--restore", &backup]), "").code(0);
    }
}

#[test]
fn c7_status_fails_if_a_server_refuses_another_one() {
    let mut cluster = Cluster::new(3);
    (1..=2).for_each(|id| cluster.start_server(id));
    cluster.client(1, &["--timeout=30s", "put", "1", "1"]).ok();
    cluster.options = vec!["--lease-drift-ms=20"];
    cluster.start_server(3);
    let status = || cluster.client(1, &["-o", "repr", "status"]);
    let shows_both = |text: &str| text.contains("is refused") && text.contains("\ndegraded");
    wait_for("a refusal", || Some(status()).filter(|status| shows_both(&status.stdout)))
        .code(DEGRADED)
        .prints("refuses");
}

#[test]
fn c7_a_server_that_cannot_be_reached_is_not_taken_for_stopped() {
    let mut cluster = Cluster::storing(2, "1", "2");
    let backup = cluster.dir.path().join("backup").display().to_string();
    cluster.client(1, &["backup", &backup]).ok();
    cluster.kill_all();
    // TCP cannot connect to a multicast address.
    cluster.options = vec![format!("--peers=1=127.0.0.1:{},2=224.0.0.1:8002", cluster.base_port + 1).leak()];
    for action in [&["--force-new-cluster"][..], &["--restore", &backup]] {
        let run = |options: &[&str]| run_program(cluster.server_command(1).args(action).args(options), "");
        run(&[]).code(1).logs("may still run").logs("--assume-stopped");
        run(&["--assume-stopped=2"]).code(0);
        cluster.delete_files(1);
    }
}

#[test]
fn c7_a_forced_recovery_checks_members_that_the_list_omits_or_misplaces() {
    let mut cluster = Cluster::storing(2, "1", "2");
    let address_book = cluster.server_dir(1).join("addresses");
    wait_until("the address book", || address_book.exists());
    cluster.converged();
    cluster.kill(1);
    let shortened = format!("--peers=1=127.0.0.1:{}", cluster.base_port + 1);
    let misplaced = format!("{shortened},2=127.0.0.1:1");
    let force = |options: &[&str]| run_program(cluster.server_command(1).arg("--force-new-cluster").args(options), "");
    force(&[&shortened]).code(1).logs("server 2 responds");
    force(&[&misplaced]).code(1).logs("server 2 responds");

    std::fs::remove_file(address_book).unwrap();
    force(&[&shortened]).code(1).logs("server 2 is a member without a known address").logs("--assume-stopped");
    force(&[&shortened, "--assume-stopped=2"]).code(0);
}

#[test]
fn c7_a_forced_recovery_also_checks_members_that_only_the_snapshot_lists() {
    let mut cluster = Cluster::start_growable(2);
    cluster.start_server(2);
    cluster.client(1, &["add", "2", &format!("127.0.0.1:{}", cluster.base_port + 2)]).ok();
    cluster.converged();
    cluster.client(1, &["snapshot"]).ok();
    wait_until("the snapshot to be installed", || {
        let mut files = std::fs::read_dir(cluster.server_dir(1)).unwrap().flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with("snapshot-"))
    });
    cluster.client(1, &["put", "1", "2"]).ok();
    cluster.kill(1);
    run_program(cluster.server_command(1).arg("--force-new-cluster"), "").code(1).logs("server 2 responds");
}

#[test]
fn c7_chain_verify_reports_damage_although_nobody_reads_its_output() {
    let mut cluster = Cluster::storing(1, "1", "2");
    cluster.kill(1);
    std::fs::write(cluster.server_dir(1).join("segment-0000000000000005"), "not a segment").unwrap();
    std::fs::write(cluster.server_dir(1).join("segment-0000000000000001"), "not a segment").unwrap();
    let (_, closed) = std::io::pipe().map(|(reader, writer)| (drop(reader), writer)).unwrap();
    let status =
        program("chain").arg("verify").arg(cluster.server_dir(1)).stdout(closed).stderr(Stdio::null()).status();
    assert_eq!(status.unwrap().code(), Some(1));
}
