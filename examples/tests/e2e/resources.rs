//! Clients that ask for too much work, memory or disk space.

use std::io::{ErrorKind, Read as _};
use std::os::unix::fs::PermissionsExt as _;

use redis::{Connection, RedisResult, Value, cmd, pipe};
use rustix::process::Signal;

use crate::redis_clients::connect;
use crate::support::{Cluster, free_ports, http, wait_until};

fn start(mut cluster: Cluster) -> (Cluster, Connection) {
    cluster.redis = true;
    let leader = cluster.start_all();
    let connection = connect(cluster.redis_port(leader)).unwrap();
    (cluster, connection)
}

fn set(connection: &mut Connection, key: usize, bytes: usize) -> RedisResult<()> {
    cmd("SET").arg(key).arg(vec![7_u8; bytes]).exec(connection)
}

/// Writes the keys from 0 on, and returns the first one that is refused, with the error.
fn fill(connection: &mut Connection) -> (usize, String) {
    (0..999).find_map(|key| Some((key, set(connection, key, 500_000).err()?.to_string()))).unwrap()
}

fn delete(connection: &mut Connection, keys: std::ops::Range<usize>) {
    assert_eq!(cmd("DEL").arg(keys.clone().collect::<Vec<_>>()).query(connection), Ok(keys.len()));
}

#[test]
fn p6_a_transaction_of_scans_does_not_enter_the_log() {
    let (cluster, mut redis) = start(Cluster::new(3));
    for first in (0..5000).step_by(500) {
        cmd("MSET").arg((first..first + 500).map(|key| (key, 1)).collect::<Vec<_>>()).exec(&mut redis).unwrap();
    }
    // The digests of the state enter the log at any time.
    let logged_requests = || {
        let chain = cluster.server(1).chain("print blockchain", &cluster.converged()["head"]);
        chain.iter().filter(|line| line.contains(" * ")).count()
    };
    let before = logged_requests();
    let mut queued = pipe();
    queued.cmd("MULTI");
    (0..1023).for_each(|_| _ = queued.cmd("SCAN").arg(0).arg("COUNT").arg(4096));
    for expected in ["the replies are too large", "busy for too long"] {
        queued.exec(&mut redis).unwrap();
        let error = cmd("EXEC").exec(&mut redis).unwrap_err().to_string();
        assert!(error.contains(expected), "{error:.300}");
        queued.set(0, 2);
    }
    assert_eq!(pipe().atomic().get(0).cmd("DBSIZE").query(&mut redis), Ok((1, 5000)));
    assert!(before >= 10 && logged_requests() == before);

    // A transaction without writes still checks its watched keys.
    for (written, expected) in [(0, None), (1, Some((1,)))] {
        cmd("WATCH").arg(0).exec(&mut redis).unwrap();
        set(&mut redis, written, 1).unwrap();
        assert_eq!(pipe().atomic().get(2).query(&mut redis), Ok(expected));
    }
}

#[test]
fn d17_the_quota_refuses_each_write_that_adds_data_and_no_delete() {
    let mut cluster = Cluster::new(1);
    let port = free_ports(1);
    cluster.options = vec!["--quota-mib=2", format!("--http=127.0.0.1:{port}").leak()];
    let (cluster, mut redis) = start(cluster);
    (0..5).for_each(|key| set(&mut redis, key, 500_000).unwrap());
    let (keys, error) = fill(&mut redis);
    assert!(keys == 0 && error.contains("OOM") && error.contains("delete data"), "{keys}: {error}");
    cluster.client(1, &["put", "1", "1"]).code(1).prints("quota of 2097152 bytes");
    cluster.client(1, &["del", "1"]).ok();
    wait_until("the metrics to show the refusal", || {
        let metrics = std::io::read_to_string(http(port, "GET /metrics", "", "").unwrap()).unwrap();
        metrics.contains("raft_growth_is_refused 1") && metrics.contains("raft_state_quota_bytes 2097152")
    });
    redis.send_packed_command(&pipe().set(9, 9).exists(0).set(9, 9).get_packed_pipeline()).unwrap();
    let replies = [(); 3].map(|()| redis.recv_response().unwrap());
    assert!(matches!(replies, [Value::ServerError(_), Value::Int(1), Value::ServerError(_)]), "{replies:?}");
    let pipeline = pipe().del(9).set(9, 9).del(0).get_packed_pipeline();
    redis.send_packed_command(&pipeline).unwrap();
    let replies = [(); 3].map(|()| redis.recv_response().unwrap());
    assert!(matches!(replies, [Value::Int(0), Value::ServerError(_), Value::Int(1)]), "{replies:?}");
    wait_until("writes to work again", || set(&mut redis, 9, 9).is_ok());
}

#[test]
fn d17_short_commands_that_create_large_values_stop_near_the_quota() {
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--quota-mib=16"];
    let (cluster, mut redis) = start(cluster);
    let mut writers: Vec<_> = (0..60).map(|_| connect(cluster.redis_port(1)).unwrap()).collect();
    cluster.server(1).signal(Signal::STOP);
    for (key, writer) in writers.iter_mut().enumerate() {
        writer.send_packed_command(&cmd("SETRANGE").arg(key).arg(1_500_000).arg("x").get_packed_command()).unwrap();
    }
    cluster.server(1).signal(Signal::CONT);
    writers.iter_mut().for_each(|writer| drop(writer.recv_response().unwrap()));
    let keys: usize = cmd("DBSIZE").query(&mut redis).unwrap();
    assert!((5..20).contains(&keys), "{keys}");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn d17_the_memory_of_deleted_values_returns_to_the_system() {
    let (cluster, mut redis) = start(Cluster::new(1));
    let resident_mib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.server(1).child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
    };
    let batches = || (0..10_000).step_by(100).map(|first| first..first + 100);
    for keys in batches() {
        cmd("MSET").arg(keys.map(|key| (key, "v".repeat(10_000))).collect::<Vec<_>>()).exec(&mut redis).unwrap();
    }
    let full = resident_mib();
    batches().for_each(|keys| delete(&mut redis, keys));
    wait_until("most of the memory to be returned", || resident_mib() + 70 < full);
}

/// Three servers, each with a disk of its own. Server 3 has the small one.
fn with_disks(mib: u32, small_mib: u32) -> Cluster {
    let mut cluster = Cluster::new(3);
    let programs = cluster.dir.path().to_owned();
    let data = cluster.data_dir();
    std::fs::create_dir(&data).unwrap();
    let size = format!("$(($3 == 3 ? {small_mib} : {mib}))m");
    let mount = format!("mount -t tmpfs -o size={size} data {} && exec \"$@\"", data.display());
    let run = format!("{} \"$@\"", env!("CARGO_BIN_EXE_raftkv"));
    let script = format!("#!/bin/sh\n[ $1 = server ] || exec {run}\nexec unshare -rm sh -c '{mount}' sh {run}");
    std::fs::write(programs.join("raftkv"), script).unwrap();
    std::fs::set_permissions(programs.join("raftkv"), std::fs::Permissions::from_mode(0o700)).unwrap();
    cluster.programs = programs;
    cluster
}

#[test]
#[ignore = "needs user namespaces"]
fn k1_the_history_gives_way_on_a_nearly_full_disk() {
    let mut cluster = with_disks(400, 200);
    cluster.options = vec!["--history-seconds=600"];
    let (cluster, mut redis) = start(cluster);
    let history = |field: &str| cluster.client(1, &["history"]).ok()[field].as_u64().unwrap();
    set(&mut redis, 0, 1).unwrap();
    wait_until("the limits of the servers", || history("limit") > 8 << 20);
    (0..28).for_each(|_| set(&mut redis, 0, 500_000).unwrap());
    assert!(history("bytes") > 12 << 20);

    let filler = format!("/proc/{}/root{}/filler", cluster.server(3).child.id(), cluster.data_dir().display());
    let mut file = std::fs::File::create(filler).unwrap();
    let disk = rustix::fs::fstatvfs(&file).unwrap();
    let all_but_20_mib = disk.f_bavail * disk.f_frsize - (20 << 20);
    std::io::copy(&mut std::io::repeat(0).take(all_but_20_mib), &mut file).unwrap();
    cluster.server(3).wait_for_log("early compaction: the disk is nearly full");
    wait_until("a smaller history", || history("bytes") <= 8 << 20);
}

#[test]
#[ignore = "needs user namespaces"]
fn d17_a_follower_with_a_small_disk_catches_up_after_deletes() {
    let (cluster, _) = start(with_disks(400, 48));
    cluster.client(1, &["--timeout=30s", "transfer", "1"]).ok();
    let mut redis = connect(cluster.redis_port(1)).unwrap();
    (0..120).for_each(|key| wait_until("a write", || set(&mut redis, key, 500_000).is_ok()));
    wait_until("server 3 to report it", || cluster.statuses().iter().any(|status| status["disk_full"] == true));
    delete(&mut redis, 10..120);
    cluster.converged();
    wait_until("server 3 to accept writes", || set(&mut connect(cluster.redis_port(3)).unwrap(), 0, 1).is_ok());
}

#[test]
#[ignore = "needs user namespaces"]
fn d17_deletes_are_the_way_back_from_full_disks() {
    let (cluster, mut redis) = start(with_disks(64, 64));
    let (keys, error) = fill(&mut redis);
    assert!(keys > 20 && error.contains("disk is full"), "{keys}: {error}");
    delete(&mut redis, 0..keys);
    wait_until("writes to work again", || set(&mut redis, 0, 500_000).is_ok());

    // Another program fills the disks of both followers.
    let leader = cluster.leader();
    let mut redis = connect(cluster.redis_port(leader)).unwrap();
    let filler = |id| format!("/proc/{}/root{}/filler", cluster.server(id).child.id(), cluster.data_dir().display());
    let fillers: Vec<String> = (1..=3).filter(|id| *id != leader).map(filler).collect();
    wait_until("all disks to have space", || cluster.statuses().iter().all(|status| status["disk_full"] == false));
    cluster.converged();
    wait_until("the leader to refuse writes", || {
        // A compaction may still be running. The other program also takes the space that it frees.
        for filler in &fillers {
            let mut file = std::fs::File::options().create(true).append(true).open(filler).unwrap();
            assert_eq!(std::io::copy(&mut std::io::repeat(0), &mut file).unwrap_err().kind(), ErrorKind::StorageFull);
        }
        set(&mut redis, 1, 1).is_err()
    });
    delete(&mut redis, 0..1);
    fillers.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    wait_until("writes to work again", || set(&mut redis, 0, 500_000).is_ok());
}
