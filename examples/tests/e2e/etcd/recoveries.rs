//! Restores and forced recoveries.

use super::*;
use crate::support::{Process, run_program};

#[tokio::test]
async fn k2_revisions_and_terms_grow_and_watches_fail_after_each_recovery() {
    let mut cluster = EtcdCluster::start(1, &[]);
    let backup = cluster.servers.data_dir().join("backup").display().to_string();
    let mut etcd = cluster.connect(1).await;
    etcd.put("kept", "v").await;
    cluster.servers.client(1, &["backup", &backup]).code(0);
    let mut own_watch = Process::start(cluster.servers.client_command(2).args(["--timeout=10min", "watch 'k'"]));
    own_watch.wait_for_log("from revision");
    for action in [&["--restore", &backup][..], &["--restore", &backup], &["--force-new-cluster"]] {
        let lease = etcd.grant(600).await;
        etcd.put("lost", "v").await;
        let old = etcd.range(prefix("kept")).await.header.unwrap();
        cluster.servers.kill(1);
        if action.contains(&"--restore") {
            cluster.servers.delete_files(1);
        }
        run_program(cluster.servers.server_command(1).args(action), "").code(0);
        cluster.servers.start_all();
        etcd = cluster.connect(1).await;
        let first = etcd.range(RangeRequest { serializable: true, ..prefix("kept") }).await;
        let new = first.header.unwrap();
        assert!(first.count == 1 && new.revision > old.revision && new.raft_term > old.raft_term);
        let ended = next_response(&mut etcd.watch("lost", old.revision + 1).await).await;
        assert_eq!((ended.canceled, ended.compact_revision), (true, new.revision));
        assert_ne!(etcd.grant(600).await, lease);
    }
    assert!(!own_watch.wait().success());
}
