//! Checks the system calls that make a backup durable (fault D4).

use raft_suite::internals::FileTrace;

use crate::support::{Command, three};

#[tokio::test(start_paused = true)]
#[ignore = "needs strace"]
async fn d4_a_backup_is_synced_before_its_rename_and_its_directory_afterwards() {
    let Some(mut trace) = FileTrace::start() else { return };
    let (_cluster, leader, _follower) = three().await;
    leader.write(Command::Push(1)).await.unwrap();
    std::fs::create_dir("backups").unwrap();
    trace.take();

    for (path, dir) in [("backups/first", "backups"), ("second", ".")] {
        leader.backup(path).await.unwrap();
        let operations = trace.take();
        // The temporary name is random.
        let temporary = operations[0].strip_prefix("create ").unwrap();
        let expected = [
            format!("create {temporary}"),
            format!("write {temporary}"),
            format!("sync {temporary}"),
            format!("create {path}"),
            format!("rename {temporary} {path}"),
            format!("sync {dir}"),
        ];
        assert_eq!(operations, expected);
    }
}
