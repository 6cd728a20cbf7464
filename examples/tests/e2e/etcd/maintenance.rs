//! The routine jobs of an etcd installation.

use std::path::Path;
use std::process::Command;

use super::monitoring::{HEALTHY, get, metric};
use super::*;
use crate::support::{run_program, wait_until};

const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";
const REMOVE: &str = "/etcdserverpb.Cluster/MemberRemove";

fn restore(backup: &Path) -> EtcdCluster {
    let mut cluster = EtcdCluster::new(1);
    run_program(cluster.servers.server_command(1).arg("--restore").arg(backup), "").code(0);
    cluster.servers.start_all();
    cluster
}

#[tokio::test]
async fn d16_a_snapshot_that_was_saved_under_writes_and_compactions_is_restored() {
    let mut cluster = EtcdCluster::start(1, &["--snapshot-mib=1"]);
    let etcd = cluster.connect(1).await;
    for number in 0..5 {
        etcd.put(&format!("saved{number}"), &"v".repeat(1 << 20)).await;
    }
    let saved = etcd.range(prefix("saved")).await.kvs;
    etcd.0.call::<()>(DEFRAGMENT, &()).await.unwrap();
    let mut call = etcd.0.open(BACKUP).await.unwrap();
    call.send(&()).unwrap();
    let mut file = Vec::new();
    while let Some(SnapshotResponse { remaining_bytes, blob, version }) = in_time(call.next()).await.unwrap() {
        assert_eq!(version, "3.6.0");
        if file.len() % (1 << 19) < blob.len() {
            etcd.put("later", &"v".repeat(1 << 20)).await;
        }
        file.extend_from_slice(&blob);
        assert!(remaining_bytes > 0 || (blob.len(), file.len() % 512) == (32, 32));
    }
    assert!(metric(cluster.port(1), "etcd_disk_backend_commit_duration_seconds_count") > Some(0.0));
    cluster.servers.kill_all();
    let backup = cluster.servers.data_dir().join("backup");
    std::fs::write(&backup, file).unwrap();
    assert!(restore(&backup).connect(1).await.range(prefix("saved")).await.kvs == saved);
}

#[tokio::test]
async fn d16_a_server_without_a_leader_sends_no_snapshot() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "v").await;
    cluster.servers.kill(2);
    let serializable = RangeRequest { serializable: true, ..prefix("k") };
    in_time(async { while etcd.0.call::<()>(RANGE, &prefix("k")).await.is_ok() {} }).await;
    assert_eq!(etcd.range(serializable).await.kvs.len(), 1);

    let mut call = etcd.0.open(BACKUP).await.unwrap();
    call.send(&()).unwrap();
    let error = failure(in_time(call.next::<SnapshotResponse>()).await);
    assert!(error.starts_with("FailedPrecondition: ") && error.contains("`raftkv client backup`"), "{error}");
}

#[tokio::test]
async fn a_snapshot_has_no_overwritten_value() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    etcd.put("k", "overwritten").await;
    etcd.put("k", "current").await;
    let mut call = etcd.0.open(BACKUP).await.unwrap();
    call.send(&()).unwrap();
    let mut file = Vec::new();
    while let Some(SnapshotResponse { blob, .. }) = in_time(call.next()).await.unwrap() {
        file.extend_from_slice(&blob);
    }
    let text = String::from_utf8_lossy(&file);
    assert!(text.contains("current") && !text.contains("overwritten"));
}

#[tokio::test]
async fn a_job_is_checked_when_its_request_arrives() {
    let cluster = EtcdCluster::start(1, &[]);
    let etcd = cluster.connect(1).await;
    let open = async |method| etcd.0.open(method).await.unwrap();
    let calls = [open(BACKUP).await, open(REMOVE).await];
    etcd.put("k", "v").await;
    cluster.servers.script(1, &[], "user add root 'secret'\nuser grant root root\nauth enable\n").code(0);
    for mut call in calls {
        call.send(&MemberRef { id: 1 }).unwrap();
        assert_eq!(failure(in_time(call.next::<()>()).await), "InvalidArgument: etcdserver: user name is empty");
    }
}

#[tokio::test]
async fn the_cure_for_the_alarm_nospace_succeeds() {
    let cluster = EtcdCluster::start(1, &["--quota-mib=1"]);
    let etcd = cluster.connect(1).await;
    let revision = etcd.put("k", &"v".repeat(1 << 20)).await;
    let responds = |path, expected| wait_until(path, || get(cluster.port(1), path) == expected);
    responds("/health", r#"503 {"health":"false","reason":"ALARM NOSPACE"}"#);
    responds("/health?exclude=NOSPACE", HEALTHY);
    responds("/readyz", "200 ok\n");
    etcd.0.call::<()>(COMPACT, &CompactionRequest { revision }).await.unwrap();
    etcd.0.call::<()>(DEFRAGMENT, &()).await.unwrap();
    wait_until("the snapshot", || metric(cluster.port(1), "raft_snapshot_index") > Some(0.0));
    let disarm = AlarmRequest { action: AlarmAction::Deactivate as i32, alarm: AlarmType::NoSpace as i32 };
    etcd.0.call::<()>("/etcdserverpb.Maintenance/Alarm", &disarm).await.unwrap();
    etcd.0.call::<()>(DELETE, &DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    responds("/health", HEALTHY);
}

#[tokio::test]
async fn the_members_have_one_hash_per_revision() {
    let cluster = EtcdCluster::start(2, &[]);
    let [one, other] = [cluster.connect(1).await, cluster.connect(2).await];
    let hash = async |etcd: &Etcd, revision| {
        let response = etcd.0.call::<HashResponse>("/etcdserverpb.Maintenance/HashKV", &HashRequest { revision }).await;
        response.map(|it| (it.hash, it.compact_revision))
    };
    // The last key is not in the first slice.
    for key in ["a", "b", "c"] {
        one.put(key, &"v".repeat(1 << 20)).await;
    }
    let first = one.put("z", "v").await;
    let before = hash(&other, 0).await.unwrap();
    let revision = one.put("z", "v").await;
    assert_eq!(hash(&one, first).await.unwrap(), before);
    let (after, _) = hash(&one, 0).await.unwrap();
    assert_ne!(after, before.0);
    one.0.call::<()>(COMPACT, &CompactionRequest { revision }).await.unwrap();
    assert_eq!(hash(&other, revision).await.unwrap(), (after, revision));
    assert!(failure(hash(&other, first).await).ends_with("has been compacted"));
    assert!(failure(hash(&other, revision + 1).await).ends_with("is a future revision"));
}

#[tokio::test]
async fn changes_of_the_members_and_the_leader_have_the_errors_of_etcd() {
    let mut cluster = EtcdCluster::start(2, &[]);
    let [one, other] = [cluster.connect(1).await, cluster.connect(2).await];
    let move_leader = async |etcd: &Etcd, target_id| {
        etcd.0.call::<()>("/etcdserverpb.Maintenance/MoveLeader", &MoveLeaderRequest { target_id }).await
    };
    let change = async |method, id| one.0.call::<MemberListResponse>(method, &MemberRef { id }).await;
    let promote = async |id| change("/etcdserverpb.Cluster/MemberPromote", id).await;
    let add = async |url: &str| {
        let request = MemberAddRequest { peer_urls: vec![url.into()] };
        failure(one.0.call::<()>("/etcdserverpb.Cluster/MemberAdd", &request).await)
    };
    let url = change("/etcdserverpb.Cluster/MemberList", 0).await.unwrap().members[1].peer_urls[0].clone();
    assert_eq!(add(&url).await, "FailedPrecondition: etcdserver: Peer URLs already exists");
    assert!(add("http://new:2380").await.contains("`raftkv client add ID HOST:PORT`"));

    // The only voter stays the leader, however slow the machine is.
    cluster.servers.client(9, &["--timeout=60s", "add", "2", url.trim_start_matches("http://"), "learner"]).ok();
    one.put("k", "v").await;
    wait_until("server 1 to lead", || cluster.servers.leader() == 1);
    assert_eq!(failure(move_leader(&other, 1).await), "FailedPrecondition: etcdserver: not leader");
    for target in [2, 9, (1 << 32) + 1] {
        assert_eq!(failure(move_leader(&one, target).await), "FailedPrecondition: etcdserver: bad leader transferee");
    }
    move_leader(&one, 1).await.unwrap();
    assert_eq!(failure(change(REMOVE, (1 << 32) + 2).await), "NotFound: etcdserver: member not found");
    assert!(failure(change(REMOVE, 1).await).ends_with("not enough started members"));
    assert_eq!(failure(promote(1).await), "FailedPrecondition: etcdserver: can only promote a learner member");
    cluster.servers.kill(2);
    assert!(failure(promote(2).await).ends_with("which is in sync with leader"));
    cluster.servers.start_server(2);
    in_time(async { while promote(2).await.is_err() {} }).await;
    in_time(async { while move_leader(&one, 2).await.is_err() && cluster.servers.leader() != 2 {} }).await;
    let members = change(REMOVE, 1).await.unwrap().members;
    assert!(matches!(members[..], [Member { id: 2, is_learner: false, .. }]), "{members:?}");
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn etcdctl_runs_the_routine_jobs() {
    let mut cluster = EtcdCluster::start(3, &["--election-timeout-ms=1000"]);
    let [leader, successor, removed] = cluster.roles();
    let etcdctl = |words: &str| {
        let mut command = Command::new("etcdctl");
        command.current_dir(cluster.servers.data_dir()).arg("--command-timeout=60s");
        command.arg(format!("--endpoints=http://127.0.0.1:{}", cluster.port(leader)));
        run_program(command.args(words.split(' ')), "")
    };
    wait_until("all ports to be known", || etcdctl("member list").stdout.matches("http://").count() == 6);
    for job in ["put k v", "compact 2", "defrag --cluster", "alarm list", "alarm disarm", "snapshot save backup"] {
        etcdctl(job).code(0);
    }
    let output = etcdctl("endpoint hashkv --cluster").code(0).stdout;
    let hashes: Vec<_> = output.lines().map(|line| line.split_once(", ").unwrap().1).collect();
    assert_eq!(hashes, [hashes[0]; 3]);
    etcdctl(&format!("move-leader {successor}")).code(0);
    assert_eq!(cluster.servers.leader(), successor);
    etcdctl("member add new --peer-urls=http://127.0.0.1:2380").code(1).logs("raftkv client add");
    etcdctl(&format!("member remove {removed}")).code(0);
    assert_eq!(etcdctl("member list").stdout.lines().count(), 2);
    cluster.servers.kill_all();
    let restored = restore(&cluster.servers.data_dir().join("backup"));
    assert_eq!(restored.connect(1).await.range(prefix("k")).await.kvs[0].value, "v");
}

#[test]
#[ignore = "needs etcdctl"]
fn etcdctl_with_a_certificate_saves_snapshots_but_changes_members_only_as_root() {
    let mut cluster = EtcdCluster::new(2);
    cluster.servers.create_certificates(1);
    cluster.servers.start_all();
    let etcdctl = |words: &str| {
        let mut command = Command::new("etcdctl");
        command.current_dir(cluster.servers.certificates()).args(["--dial-timeout=60s", "--command-timeout=60s"]);
        command.arg(format!("--endpoints=https://127.0.0.1:{}", cluster.port(1)));
        command.args(["--cacert=ca.pem", "--cert=client-1.pem", "--key=client-1.key"]);
        run_program(command.args(words.split(' ')), "")
    };
    for change in ["member remove 2", "member promote 2"] {
        etcdctl(change).code(1).logs("only an operator");
    }
    for words in ["snapshot save first", "user add root:secret", "user grant-role root root", "auth enable"] {
        etcdctl(words).code(0);
    }
    for job in ["snapshot save second", "defrag", "endpoint hashkv", "member remove 2"] {
        assert!(!etcdctl(job).logs("permission denied").status.success());
        etcdctl(&format!("--user=root:secret {job}")).code(0);
    }
}
