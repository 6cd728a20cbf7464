//! Upgrades of the key-value store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::redis_keys::assert_transactions_work;
use crate::support::{Cluster, Process, run_program, wait_for, wait_until};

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
    for leader in ["1", "3"] {
        cluster.client(1, &["transfer", leader]).ok();
        healthy_status(&mut cluster, &new).prints("the releases differ: ").prints("-old on server 3; ");
        healthy_status(&mut cluster, &old);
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

fn status(cluster: &Cluster, id: u16) -> Value {
    cluster.statuses().into_iter().find(|status| status["server"] == id).unwrap_or_default()
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).filter(|path| !path.ends_with("LOCK"));
    paths.map(|path| (path.file_name().unwrap().into(), std::fs::read(path).unwrap())).collect()
}
