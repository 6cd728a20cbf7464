//! Groups that begin, move and lose replicas on the hosts of a `TestCluster`.

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_runtime::{BackupError, Error, GroupError, GroupId, Raft, Rejection, ServerError, TestCluster, TestHosts};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Command, DEFAULT_TIMEOUT, Journal, PATIENCE, SHORT, journal, status, wait_until};

const GROUP: GroupId = GroupId(7);

/// Creates a group of these members on the `creators`.
async fn create(hosts: &TestHosts, group: u64, creators: &[u32], members: &[u32]) -> Raft<Journal> {
    for id in creators {
        hosts.host(*id).create(group, hosts.members(members.iter().copied()), Journal::default()).await.unwrap();
    }
    hosts.host(creators[0]).get(group).unwrap().with_timeout(PATIENCE)
}

async fn open(hosts: &TestHosts, id: u32, group: u64) -> Raft<Journal> {
    hosts.host(id).open(group, Journal::default()).await.unwrap()
}

/// Starts hosts, the first three of which run `GROUP` with one write. Returns its handle on host 2.
async fn running(count: u32) -> (TestHosts, Raft<Journal>) {
    let hosts = TestCluster::start_hosts(count).await;
    let raft = create(&hosts, 7, &[2, 1, 3], &[1, 2, 3]).await;
    raft.write(Command::Push(1)).await.unwrap();
    wait_until("all are ready", async || (1..=3).all(|id| hosts.host(id).status().not_ready.is_empty())).await;
    (hosts, raft)
}

fn assert_no_member<T: std::fmt::Debug>(result: Result<T, Error>) {
    let expected = Rejection::Refused(Refusal::Unavailable(Readiness::NoMember));
    assert!(matches!(&result, Err(Error::NotApplied(rejection)) if *rejection == expected), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_group_begins_if_any_of_its_founders_only_open_it() {
    let hosts = TestCluster::start_hosts(4).await;
    for (group, creators) in (1..).zip([&[1, 2][..], &[2, 3], &[1, 3], &[3]]) {
        let raft = create(&hosts, group, creators, &[1, 2, 3]).await;
        for id in (1..=3).filter(|id| !creators.contains(id)) {
            open(&hosts, id, group).await;
        }
        raft.write(Command::Push(group)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn m12_replicas_that_are_only_opened_begin_no_group_without_init() {
    let hosts = TestCluster::start_hosts(3).await;
    let replicas = [open(&hosts, 1, 7).await, open(&hosts, 2, 7).await, open(&hosts, 3, 7).await];
    sleep(PATIENCE).await;
    assert_no_member(replicas[0].write(Command::Push(1)).await);
    replicas[1].init().await.unwrap();
    replicas[0].write(Command::Push(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn m12_a_deleted_id_is_free_only_if_its_group_has_never_begun() {
    let (mut hosts, _raft) = running(4).await;
    create(&hosts, 8, &[1, 2], &[1, 2, 9]).await;
    sleep(DEFAULT_TIMEOUT).await;
    // On this host, both groups are closed when they are deleted.
    hosts.restart(2).await;
    for (id, group) in [(1, 7), (1, 8), (2, 7), (2, 8)] {
        hosts.host(id).force_delete(group).await.unwrap();
    }
    // An empty replica doesn't erase the mark of an earlier one.
    hosts.stop(3).await;
    open(&hosts, 1, 7).await;
    hosts.host(1).force_delete(7).await.unwrap();
    hosts.restart(1).await;

    for id in [1, 2] {
        let created = hosts.host(id).create(7, hosts.members([1, 2]), Journal::default()).await;
        assert!(matches!(created, Err(ServerError::Group(GroupError::Deleted { .. }))), "{created:?}");
    }
    create(&hosts, 8, &[1, 2, 4], &[1, 2, 4]).await.write(Command::Push(1)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_wiped_host_lists_its_groups_as_missing_while_it_is_a_member() {
    let (mut hosts, raft) = running(4).await;
    // Neither a host that a founder greets nor a listed one misses a group.
    create(&hosts, 8, &[1], &[1, 4]).await;
    let wiped = hosts.wipe(3).await;
    wait_until("the group is missing", async || wiped.status().missing == [GROUP]).await;
    assert_eq!(wiped.status().to_string(), "open groups: 0, led by this server: 0, not ready: 7, missing: 7");
    assert_eq!(hosts.host(4).status().missing, []);

    open(&hosts, 3, 7).await;
    assert_eq!(wiped.status().missing, []);
    wait_until("the replica has rejoined", async || wiped.status().not_ready.is_empty()).await;

    let wiped = hosts.wipe(3).await;
    wait_until("the group is missing again", async || wiped.status().missing == [GROUP]).await;
    raft.remove_member(3).await.unwrap();
    sleep(DEFAULT_TIMEOUT).await;
    assert_eq!(wiped.status().not_ready, []);
}

#[tokio::test(start_paused = true)]
async fn a_replica_learns_of_a_move_that_it_has_missed() {
    for is_learner in [false, true] {
        let (mut hosts, raft) = running(6).await;
        if is_learner {
            raft.add_learner(1, hosts.host(1).address().unwrap()).await.unwrap();
            sleep(SHORT).await;
        }
        hosts.stop(1).await;
        for id in 4..=6 {
            open(&hosts, id, 7).await;
        }
        raft.set_members(hosts.members(4..=6), vec![]).await.unwrap();
        for id in [2, 3] {
            wait_until("the delete succeeds", async || hosts.host(id).delete(7).await.is_ok()).await;
        }

        let host = hosts.restart(1).await;
        let old = open(&hosts, 1, 7).await;
        wait_until("the removal is confirmed", async || host.status().removed == [GROUP]).await;
        assert_no_member(timeout(SHORT, old.read(|_| ())).await.unwrap());
        assert!(matches!(old.stopped().await, ServerError::Removed));
        assert_eq!(host.status().removed, [GROUP]);
        old.check_stoppable().await.unwrap();
        host.delete(7).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_replica_refuses_at_once_and_may_be_stopped() {
    let (hosts, raft) = running(3).await;
    raft.transfer_leadership(Some(1.into())).await.unwrap();
    raft.remove_member(1).await.unwrap();
    let removed = hosts.host(1).get::<Journal>(7).unwrap();
    wait_until("it has its removal", async || hosts.host(1).status().removed == [GROUP]).await;

    let start = Instant::now();
    assert_no_member(removed.write(Command::Push(2)).await);
    assert_no_member(removed.read(|_| ()).await);
    removed.check_stoppable().await.unwrap();
    assert!(start.elapsed() < SHORT);
    sleep(DEFAULT_TIMEOUT).await;
    assert_eq!(status(&removed).readiness, Readiness::NoMember);

    raft.add_member(1, removed.address().unwrap()).await.unwrap();
    wait_until("it's a member again", async || hosts.host(1).status().removed.is_empty()).await;
    assert_eq!(journal(&removed).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn an_empty_replica_shows_no_state_until_it_is_added() {
    let (hosts, raft) = running(4).await;
    let empty = open(&hosts, 4, 7).await;
    assert!(empty.read_local(|_| ()).await.unwrap_err().is_retryable());
    let start = Instant::now();
    assert_no_member(empty.read(|_| ()).await);
    assert!(start.elapsed() >= DEFAULT_TIMEOUT);
    assert_no_member(empty.check_stoppable().await);

    let mut watch = empty.watch(|journal| journal.0.clone());
    assert!(timeout(PATIENCE, watch.next()).await.is_err());
    let (value, added) = tokio::join!(watch.next(), raft.add_member(4, empty.address().unwrap()));
    added.unwrap();
    assert_eq!(value.unwrap(), [1]);
}

#[tokio::test(start_paused = true)]
async fn p7_a_host_is_stoppable_only_if_no_group_needs_it() {
    let (hosts, _raft) = running(4).await;
    create(&hosts, 8, &[1, 2, 4], &[1, 2, 4]).await.write(Command::Push(1)).await.unwrap();
    open(&hosts, 1, 9).await;
    wait_until("host 1 is stoppable", async || hosts.host(1).check_stoppable().await.is_ok()).await;
    hosts.stop(4).await;
    assert_eq!(hosts.host(1).check_stoppable().await.unwrap_err().group, GroupId(8));
    wait_until("host 3 is stoppable", async || hosts.host(3).check_stoppable().await.is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_a_host_only_gets_its_name_if_it_has_all_groups() {
    let dir = tempfile::tempdir().unwrap();
    let (hosts, _raft) = running(3).await;
    let other = create(&hosts, 8, &[1], &[1]).await;
    other.write(Command::Push(8)).await.unwrap();
    let host = hosts.host(1);
    let complete = dir.path().join("monday");
    assert_eq!(host.backup(&complete).await.unwrap().into_keys().collect::<Vec<_>>(), [GROUP, GroupId(8)]);
    assert!(matches!(host.backup(&complete).await, Err(BackupError::Exists)));

    other.shutdown().await.unwrap();
    let error = host.backup(dir.path().join("tuesday")).await.unwrap_err();
    let BackupError::Groups { failed, kept_in: Some(kept) } = &error else { panic!("{error}") };
    assert_eq!(failed.keys().collect::<Vec<_>>(), [&GroupId(8)]);
    assert!(kept.join("group-7.backup").exists() && !dir.path().join("tuesday").exists());

    let empty = TestCluster::start_hosts(3).await;
    for (group, values) in [(7, [1]), (8, [8])] {
        let path = complete.join(format!("group-{group}.backup"));
        let restored = empty.host(2).restore(group, path, Journal::default(), &[]).await.unwrap();
        assert_eq!(journal(&restored).await, values);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_replica_may_be_deleted_while_a_leader_denies_that_it_is_a_member() {
    let (mut hosts, raft) = running(4).await;
    let refuses = async |hosts: &TestHosts, id: u32, group: u64| {
        sleep(PATIENCE).await;
        matches!(hosts.host(id).delete(group).await, Err(ServerError::Group(GroupError::StillMember { .. })))
    };
    open(&hosts, 4, 8).await;
    assert!(refuses(&hosts, 4, 8).await, "the group has no leader");

    // It keeps waiting, however long that takes.
    let waiting = open(&hosts, 4, 7).await;
    sleep(PATIENCE).await;
    raft.add_learner(4, waiting.address().unwrap()).await.unwrap();
    assert!(refuses(&hosts, 4, 7).await, "it has been added");

    // This replica is removed before it can rejoin.
    hosts.wipe(4).await;
    raft.remove_member(4).await.unwrap();
    open(&hosts, 4, 7).await;
    assert!(!refuses(&hosts, 4, 7).await);
    assert_eq!(hosts.host(4).groups(), []);
}

#[tokio::test(start_paused = true)]
async fn m12_a_founder_that_returns_late_does_not_begin_the_group_again() {
    for restarts in [false, true] {
        let mut hosts = TestCluster::start_hosts(4).await;
        hosts.partition([1]);
        create(&hosts, 7, &[1], &[1, 2, 3]).await;
        create(&hosts, 7, &[4], &[4]).await.write(Command::Push(1)).await.unwrap();
        sleep(PATIENCE).await;

        if restarts {
            hosts.restart(1).await;
            open(&hosts, 1, 7).await;
        }
        hosts.heal();
        tokio::join!(open(&hosts, 2, 7), open(&hosts, 3, 7));
        sleep(PATIENCE).await;
        assert_no_member(hosts.host(1).get::<Journal>(7).unwrap().write(Command::Push(2)).await);
        hosts.host(1).delete(7).await.unwrap();
    }
}
