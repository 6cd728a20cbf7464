//! The directories of a host's groups.

use std::fs;

use raft_kv::log::OpenError;
use raft_net_tcp::{Application, BlockFiles, Group, GroupError, GroupId, Host, ServerError, TcpError, host, start};

use crate::cluster::PATIENCE;
use crate::embedding::CounterCommand::Add;
use crate::embedding::{Counter, options};
use crate::unreadable::files;

/// Creates a group of one server if `sum` is 1, or else opens it. Then it adds 1, checks the sum, and closes the group.
async fn count(host: &Host<BlockFiles>, group: u64, sum: u64) -> Result<(), ServerError> {
    let raft = if sum == 1 {
        host.create(group, [(1, host.address().unwrap())], Counter::default()).await?
    } else {
        host.open(group, Counter::default()).await?
    };
    let raft = raft.with_timeout(PATIENCE);
    assert_eq!(raft.write(Add(1)).await.unwrap(), sum);
    raft.shutdown().await
}

#[tokio::test]
async fn n3_a_misplaced_directory_is_refused_and_no_file_changes() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(90, &[1], &dir).remove(0);
    let [own, misplaced] = ["groups/1", "groups/2"].map(|below| options.files.dir.join(below));
    let host = host(options).await.unwrap();
    count(&host, 1, 1).await.unwrap();
    fs::rename(own, &misplaced).unwrap();
    for leftover in ["spare-9.new", "starting-over"] {
        fs::write(misplaced.join(leftover), "").unwrap();
    }
    let before = files(&misplaced);
    let Err(ServerError::Storage(cause)) = count(&host, 2, 0).await else { panic!() };
    assert!(matches!(cause.downcast_ref(), Some(OpenError::OtherGroup { found: GroupId(1), .. })), "{cause}");
    assert!(files(&misplaced) == before, "the files have changed");
}

#[tokio::test]
async fn one_group_is_restored_from_its_backup_and_the_others_stay_as_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(91, &[1], &dir).remove(0);
    let backup = dir.path().join("backup");
    let before = host(options.clone()).await.unwrap();
    tokio::try_join!(count(&before, 0, 1), count(&before, 1, 1), count(&before, 2, 1)).unwrap();
    before.force_delete(2).await.unwrap();
    let raft = before.open(1, Counter::default()).await.unwrap().with_timeout(PATIENCE);
    raft.backup(&backup).await.unwrap();
    raft.write(Add(10)).await.unwrap();
    before.shutdown().await.unwrap();

    fs::remove_dir_all(options.files.dir.join("groups/1")).unwrap();
    let mut of_group = options.clone();
    of_group.raft.group = GroupId(1);
    of_group.clone().restore(&backup, Counter::default(), &[]).await.unwrap();
    let Err(ServerError::Transport(cause)) = start(of_group, Counter::default()).await else { panic!() };
    assert!(matches!(cause.downcast_ref(), Some(TcpError::NeedsHost { .. })), "{cause}");
    let after = host(options).await.unwrap();
    assert_eq!(after.groups(), [0, 1].map(GroupId));
    tokio::try_join!(count(&after, 0, 2), count(&after, 1, 2)).unwrap();
    assert!(matches!(count(&after, 2, 1).await, Err(ServerError::Group(_))), "it stays deleted");
}

#[tokio::test]
async fn an_empty_group_refuses_another_type_until_it_is_named_or_deleted() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Other;
    impl Application for Other {
        type Command = ();
        type Reply = ();
        fn apply(&mut self, (): ()) {}
    }
    let dir = tempfile::tempdir().unwrap();
    let options = options(92, &[1], &dir).remove(0);
    let group_dir = options.files.dir.join("groups/1");
    let group = || Group::new(1);
    let first = host(options.clone()).await.unwrap();
    first.open(group(), Counter::default()).await.unwrap();
    first.shutdown().await.unwrap();

    let before = files(&group_dir);
    let host = host(options).await.unwrap();
    let Err(error @ ServerError::OtherType { .. }) = host.open(group(), Other).await else { panic!() };
    assert!(error.to_string().contains(r#".type_name("Counter")"#), "{error}");
    assert!(files(&group_dir) == before, "the files have changed");
    host.open(group().type_name("Counter"), Other).await.unwrap();
    host.force_delete(1).await.unwrap();
    host.open(group(), Other).await.unwrap();
    host.shutdown().await.unwrap();
}

#[tokio::test]
async fn m12_start_only_joins_a_deleted_group_0() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(93, &[1], &dir).remove(0);
    let host = host(options.clone()).await.unwrap();
    count(&host, 0, 1).await.unwrap();
    host.force_delete(0).await.unwrap();
    host.shutdown().await.unwrap();
    assert!(!options.files.dir.join("type").exists());
    let started = start(options.clone(), Counter::default()).await;
    assert!(matches!(started, Err(ServerError::Group(GroupError::Deleted { .. }))), "{started:?}");
    options.raft.join = true;
    start(options, Counter::default()).await.unwrap().shutdown().await.unwrap();
}
