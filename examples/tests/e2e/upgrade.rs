//! Upgrades of the key-value store, and of a host with many groups.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use raft_core::status::Notice;
use serde_json::{Value, json};

use crate::many_groups::{Clients, GROUPS, Hosts};
use crate::redis_keys::assert_transactions_work;
use crate::support::{Cluster, Process, contents, run_program, wait_for, wait_until};

#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn v2_a_rolling_upgrade_under_load_loses_no_write_and_can_be_undone_until_its_activation() {
    let [old, new] = releases();
    let mut cluster = Cluster::new(3);
    cluster.programs = old.clone();
    cluster.redis = true;
    cluster.start_all();
    cluster.client(1, &["put", "0", "0"]).ok();
    let mut put = cluster.client_command(2);
    let is_done = AtomicBool::new(false);
    put.arg("--timeout=60s");

    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let numbers = (1..10_000).take_while(|_| !is_done.load(Ordering::Relaxed));
            numbers.map(|n: u32| run_program(&mut put, format!("put {n} {n}\n")).code(0).lines()).count()
        });
        let version = restart(&mut cluster, 1, &new)["upgrade"]["version"].to_string();
        wait_until("the status to name the old servers", || {
            status(&cluster, 1)["upgrade"]["blocked_by"] == json!([2, 3])
        });
        assert_transactions_work(cluster.redis_port(1));
        cluster.client(1, &["activate", &version]).code(1).prints("does not support version");

        cluster.client(1, &["snapshot"]).ok();
        cluster.server(1).wait_for_log("snapshot");
        restart(&mut cluster, 1, &old);

        (1..=3).for_each(|id| drop(restart(&mut cluster, id, &new)));
        cluster.client(1, &["--timeout=60s", "activate", &version]).ok();
        is_done.store(true, Ordering::Relaxed);
        let written = writer.join().unwrap();
        assert_eq!(cluster.converged()["version"].to_string(), version);
        written
    });
    assert!(written > 0);
    cluster.assert_stored("--timeout=30s", (0..=written).map(|n| (n, n)));

    cluster.kill(1);
    cluster.programs = old;
    run_program(&mut cluster.server_command(1), "").code(1).logs("start a release that supports version");
    restart(&mut cluster, 1, &new);
    cluster.converged();
}

#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn old_clients_keep_their_login_their_lease_and_their_watch_through_an_upgrade_with_tls() {
    let [old, new] = releases();
    let mut cluster = Cluster::new(3);
    cluster.programs = old.clone();
    cluster.create_certificates(1);
    cluster.start_all();
    let users = "user add root 'secret'\nuser grant root root\nauth enable\n";
    cluster.script(1, &[], users).code(0);

    // These three processes of the old release run until the end. The holder of the lock renews its lease.
    let start = |words: &[&str]| {
        Process::start(cluster.client_command(1).args(["--user=root:secret", "--timeout=10min"]).args(words))
    };
    let writer = start(&[]);
    let watcher = start(&["watch", "'count'", "--from", "1"]);
    let mut holder = start(&["lock", "'job'", "--ttl", "20s", "--", "sh", "-c", "echo locked; read line"]);
    wait_until("the lock", || holder.output().iter().any(|line| line == "locked"));

    let mut count = 0;
    for (id, release) in [(1, &new), (2, &new), (2, &old), (2, &new), (3, &new)] {
        // The writer works through these lines while the server restarts.
        for _ in 0..200 {
            count += 1;
            writer.send(format!("put 'count' {count}"));
        }
        restart(&mut cluster, id, release);
        // So each release leads the other one.
        cluster.client(1, &["--user=root:secret", "transfer", &id.to_string()]).ok();
        wait_until("an event for each write", || watcher.output().len() >= count);
    }

    assert_eq!(writer.answers().iter().filter(|answer| answer["ok"] == true).count(), count);
    let value_of = |event: &String| serde_json::from_str::<Value>(event).unwrap()["value"].clone();
    let watched: Value = watcher.output().iter().map(value_of).collect();
    assert_eq!(watched, (1..=count).map(|n| n.to_string()).collect::<Value>());
    holder.send("release");
    assert!(holder.wait().success(), "the lock was lost: {holder:?}");
    // Users are still on. The certificate of the operator would need no login.
    cluster.client(1, &[&cluster.tls_option("client-1"), "get", "'count'"]).code(1).prints("permission denied");
}

#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn the_status_of_each_release_shows_the_servers_of_the_other() {
    let [old, new] = releases();
    let mut cluster = Cluster::new(3);
    cluster.programs = old.clone();
    cluster.start_all();
    let healthy_status = |cluster: &mut Cluster, client: &Path| {
        cluster.programs = client.into();
        let status = || cluster.client(1, &["-o", "repr", "status"]);
        wait_for("a healthy cluster", || Some(status()).filter(|ran| ran.status.success()))
    };
    assert!(!healthy_status(&mut cluster, &new).stdout.contains("releases differ"));

    (1..=2).for_each(|id| drop(restart(&mut cluster, id, &new)));
    let old_release = status(&cluster, 3)["release"].as_str().unwrap().to_owned();
    for leader in ["1", "3"] {
        cluster.client(1, &["transfer", leader]).ok();
        healthy_status(&mut cluster, &new).prints(&format!("the releases differ: {old_release} on server 3; "));
        healthy_status(&mut cluster, &old);
    }
}

#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn m10_a_lost_disk_rejoins_while_the_releases_are_mixed_and_a_rollback_keeps_all_data() {
    const OLD_SERVER: u16 = 1;
    const NEW_SERVER: u16 = 2;
    const LOST: u16 = 3;
    let [old, new] = releases();
    for (leader, on_new_disk) in [(OLD_SERVER, &old), (OLD_SERVER, &new), (NEW_SERVER, &old), (NEW_SERVER, &new)] {
        println!("server {leader} leads, and the new disk runs {}", on_new_disk.display());
        let mut cluster = Cluster::new(3);
        cluster.programs = old.clone();
        cluster.start_all();
        cluster.put_numbers(10, &[]);
        restart(&mut cluster, NEW_SERVER, &new);
        restart(&mut cluster, LOST, &new);
        make_leader(&cluster, leader);

        replace_disk(&mut cluster, LOST, on_new_disk);
        // The new disk is needed for a quorum.
        cluster.kill(leader);
        cluster.put_numbers(20, &[]);

        for id in [leader, NEW_SERVER, LOST] {
            restart(&mut cluster, id, &old);
        }
        assert_each_server_is_dispensable(&mut cluster, 20);
    }
}

#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn servers_of_both_releases_found_a_cluster_together() {
    let [old, new] = releases();
    // Server 1 proposes the first configuration.
    for releases in [[&old, &new, &new], [&new, &old, &old]] {
        let mut cluster = Cluster::new(3);
        // Without a list, a majority would found the cluster without waiting for the third server.
        cluster.peers = vec![cluster.peers_option(&[1, 2, 3])];
        for (id, release) in (1..).zip(releases) {
            cluster.programs = release.clone();
            cluster.start_server(id);
        }
        wait_until("a healthy cluster", || cluster.client(1, &["status"]).status.success());
    }
}

/// The host is the only voter of its groups, so no peer can hide a loss. The refusal is that of release 0.5.0: a later
/// one replays the journal instead.
#[test]
#[ignore = "needs the programs of two releases: run .ci/upgrade"]
fn a_host_with_many_groups_is_rolled_back_after_a_clean_stop_but_not_after_a_crash() {
    let [old, new] = releases().map(|programs| programs.join("many_groups"));
    let mut hosts = Hosts::new(1);
    let clients = hosts.clients();
    let start_and_check = |hosts: &mut Hosts, program: &Path| {
        hosts.start(1, program);
        hosts.wait_until_open(1);
        clients.assert_stored(1);
        (1..=GROUPS).for_each(|group| drop(wait_for("a write", || clients.write(1, group, 0))));
    };
    start_and_check(&mut hosts, &old);
    hosts.stop(1);

    // A clean stop moves the journaled writes to the files of the groups.
    start_and_check(&mut hosts, &new);
    write_to_journal(&hosts, &clients);
    hosts.stop(1);
    start_and_check(&mut hosts, &old);
    hosts.stop(1);

    // After a crash, those files are incomplete, and the old release must refuse each group.
    start_and_check(&mut hosts, &new);
    write_to_journal(&hosts, &clients);
    hosts.kill(&[1]);
    let mut refusing = Process::start(&mut hosts.command(1, &old));
    assert_eq!(refusing.wait().code(), Some(1), "{refusing:?}");
    refusing.wait_for_log("not all groups could be opened");
    for group in 1..=GROUPS {
        refusing.wait_for_line(&[&format!("group {group} cannot be opened"), "has format version 15"]);
    }

    // The new release replays the journal, which makes the rollback possible again.
    for program in [&new, &old] {
        start_and_check(&mut hosts, program);
        hosts.stop(1);
    }
}

/// Gives each group of host 1 an acknowledged write that is only stored in the journal.
fn write_to_journal(hosts: &Hosts, clients: &Clients) {
    for group in 1..=GROUPS {
        wait_until("a journaled write", || {
            clients.write(1, group, 0).is_some_and(|padding| hosts.is_only_journaled(1, group, &padding))
        });
    }
}

#[test]
fn a_server_refuses_files_of_the_previous_format() {
    let cluster = Cluster::new(3);
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../raft-kv/tests/golden/v13");
    let dir = cluster.server_dir(1);
    std::fs::create_dir_all(&dir).unwrap();
    let before = contents(&golden);
    before.iter().for_each(|(name, bytes)| std::fs::write(dir.join(name), bytes).unwrap());
    run_program(&mut cluster.server_command(1), "").code(1).logs("use the release that wrote it");
    assert!(contents(&dir) == before, "the files have changed");
}

#[test]
fn a_new_store_has_room_for_more_sessions_than_connections() {
    let cluster = Cluster::start(1);
    cluster.client(1, &["put", "0", "0"]).ok();
    assert_eq!(session_limit(&cluster, 1), 65_536);
}

/// Returns the limit on sessions in a new snapshot of this server.
fn session_limit(cluster: &Cluster, id: u16) -> u32 {
    const SESSIONS_MAGIC: &[u8] = b"session\x04";
    let applied = status(cluster, id)["applied"].as_u64().unwrap();
    let snapshot = wait_for("a current snapshot", || {
        cluster.client(1, &["snapshot"]);
        let paths = std::fs::read_dir(cluster.server_dir(id)).unwrap().map(|file| file.unwrap().path());
        let index_of = |path: &Path| path.file_name()?.to_str()?.strip_prefix("snapshot-")?.parse::<u64>().ok();
        paths.filter(|path| index_of(path) >= Some(applied)).find_map(|path| std::fs::read(path).ok())
    });
    let start = snapshot.windows(SESSIONS_MAGIC.len()).position(|bytes| bytes == SESSIONS_MAGIC).unwrap();
    u32::from_le_bytes(*snapshot[start + SESSIONS_MAGIC.len()..].first_chunk().unwrap())
}

/// The folders with the programs of the old release and of the new one.
fn releases() -> [PathBuf; 2] {
    ["OLD_PROGRAMS", "NEW_PROGRAMS"].map(|name| std::env::var_os(name).expect("set by .ci/upgrade").into())
}

/// Kills a server if it runs, and starts it with these programs. Returns its status once it has caught up.
fn restart(cluster: &mut Cluster, id: u16, programs: &Path) -> Value {
    let committed = cluster.statuses().iter().filter_map(|status| status["commit"].as_u64()).max();
    cluster.programs = programs.into();
    cluster.start_server(id);
    wait_for("the server to catch up", || {
        Some(status(cluster, id)).filter(|status| status["applied"].as_u64() >= committed)
    })
}

fn make_leader(cluster: &Cluster, id: u16) {
    wait_until("the transfer of leadership", || {
        cluster.client(1, &["transfer", &id.to_string()]);
        cluster.leader() == id
    });
}

/// Starts a server with an empty directory and these programs, and waits until it has rejoined.
fn replace_disk(cluster: &mut Cluster, id: u16, programs: &Path) {
    cluster.kill(id);
    cluster.delete_files(id);
    cluster.programs = programs.into();
    cluster.start_server(id);
    cluster.server(id).wait_for_log(&Notice::Rejoined.to_string());
}

/// Checks that any two of the three servers form a quorum, and have the numbers below `count`.
fn assert_each_server_is_dispensable(cluster: &mut Cluster, count: u32) {
    for id in 1..=3 {
        wait_until("a healthy cluster", || cluster.client(1, &["status"]).status.success());
        cluster.kill(id);
        cluster.client(1, &["put", "'without'", &id.to_string()]).ok();
        cluster.assert_stored("--timeout=30s", (0..count).map(|n| (n, n)));
        cluster.start_server(id);
    }
    cluster.converged();
}

fn status(cluster: &Cluster, id: u16) -> Value {
    cluster.statuses().into_iter().find(|status| status["server"] == id).unwrap_or_default()
}
