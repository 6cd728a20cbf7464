//! Each method of the handle works on a follower, and a server starts again after it has stopped.

use std::sync::Arc;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_core::status::{Readiness, RoleName};
use raft_core::{LogIndex, MemStorage, NodeId};
use raft_runtime::{Error, Raft, RaftOptions, Rejection, ServerError, StorageContext, TestCluster};

use crate::support::{
    Command, Journal, PATIENCE, SHORT, isolate, journal, next, paused_runtime, status, three, virtual_options,
    wait_until,
};

#[tokio::test(start_paused = true)]
async fn a_follower_writes_reads_and_compacts() {
    let (_cluster, leader, follower) = three().await;
    assert_eq!(follower.write(Command::Push(7)).await.unwrap(), 1);
    assert_eq!(follower.read_local(|journal| journal.0.clone()).await.unwrap(), [7]);
    assert_eq!(leader.write(Command::Push(8)).await.unwrap(), 2);
    assert_eq!(journal(&follower).await, [7, 8]);
    let applied = follower.inbox().inspect(|server| server.status().last_applied).await.unwrap();
    follower.snapshot().await.unwrap();
    assert!(status(&follower).snapshot_index >= applied);
    assert_eq!(status(&leader).snapshot_index, LogIndex(0));
    assert_eq!(follower.address(), Some(&*format!("memory:{}", follower.id())));
}

#[tokio::test(start_paused = true)]
async fn p7_a_follower_reports_whether_it_is_ready_and_may_be_stopped() {
    let (cluster, _, follower) = three().await;
    wait_until("the follower is ready", async || status(&follower).readiness == Readiness::Ready).await;
    wait_until("it may be stopped", async || follower.check_stoppable().await.is_ok()).await;
    cluster.stop(next(follower.id())).await;
    let error = follower.check_stoppable().await.unwrap_err().to_string();
    assert!(error.contains(&format!("server {} does not respond", next(follower.id()))), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_adds_promotes_and_removes_members() {
    let (mut cluster, _, follower) = three().await;
    follower.write(Command::Push(1)).await.unwrap();
    let fourth = cluster.start_joining().await;
    let fifth = cluster.start_joining().await;
    let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect::<Vec<_>>();
    let members = || {
        let configuration = status(&follower).configuration;
        (ids(configuration.voters()), ids(configuration.learners()))
    };
    follower.add_learner(4, fourth.address().unwrap()).await.unwrap();
    assert_eq!(members(), (vec![1, 2, 3], vec![4]));
    assert_eq!(fourth.with_timeout(PATIENCE).write(Command::Push(2)).await.unwrap(), 2, "a learner writes too");
    follower.promote(4).await.unwrap();
    assert_eq!(members(), (vec![1, 2, 3, 4], vec![]));
    follower.add_member(5, fifth.address().unwrap()).await.unwrap();
    assert_eq!(members(), (vec![1, 2, 3, 4, 5], vec![]));
    assert_eq!(journal(&fifth).await, [1, 2]);
    follower.remove_member(4).await.unwrap();
    assert_eq!(members(), (vec![1, 2, 3, 5], vec![]));
    assert!(matches!(tokio::time::timeout(PATIENCE, fourth.stopped()).await.unwrap(), ServerError::Removed));
}

#[tokio::test(start_paused = true)]
async fn one_call_replaces_several_members() {
    let (mut cluster, _, _) = three().await;
    let raft = cluster.server(1);
    raft.write(Command::Push(1)).await.unwrap();
    let fourth = cluster.start_joining().await;
    cluster.start_joining().await;
    let member = |id: u32| (id, cluster.server(id).address().unwrap().to_owned());

    let refused = raft.set_members([], [member(1)]).await;
    assert!(matches!(refused, Err(Error::NotApplied(Rejection::Refused(Refusal::EmptyVoters)))), "{refused:?}");
    for attempt in ["first", "repeated"] {
        raft.set_members([1, 4, 5].map(member), [member(2)]).await.unwrap();
        let members = status(&raft).configuration;
        assert_eq!(members.voters(), [1, 4, 5].map(NodeId), "{attempt}");
        assert_eq!(members.learners(), [NodeId(2)], "{attempt}");
    }
    assert_eq!(journal(&fourth).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn a8_a_shutdown_completes_the_accepted_writes() {
    let (mut cluster, leader, follower) = three().await;
    for raft in [follower, leader] {
        let writes = Vec::from_iter((0..32).map(|number| raft.write(Command::Push(number))));
        raft.shutdown().await.unwrap();
        for write in writes {
            write.await.unwrap();
        }
        assert_eq!(journal(&cluster.restart(raft.id()).await).await.last(), Some(&31));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_transfers_the_leadership() {
    let (cluster, _, follower) = three().await;
    let target = next(follower.id());
    follower.transfer_leadership(Some(target)).await.unwrap();
    assert_eq!(cluster.leader().await.id(), target);
    follower.transfer_leadership(Some(follower.id())).await.unwrap();
    assert_eq!(status(&follower).role, RoleName::Leader);
    cluster.server(target).transfer_leadership(None).await.unwrap();
    assert_ne!(cluster.leader().await.id(), follower.id());
}

#[tokio::test(start_paused = true)]
async fn a8_an_addition_succeeds_after_a_failed_one_and_when_it_is_repeated() {
    let mut cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await;
    raft.with_timeout(SHORT).add_member(9, "nowhere").await.unwrap_err();
    let new = cluster.add_server().await;
    raft.add_member(new.id(), new.address().unwrap()).await.unwrap();
    assert_eq!(status(&raft).configuration.voters(), [raft.id(), new.id()]);
}

#[tokio::test(start_paused = true)]
async fn a_follower_removes_the_leader() {
    let (cluster, leader, follower) = three().await;
    follower.remove_member(leader.id()).await.unwrap();
    assert_eq!(follower.write(Command::Push(1)).await.unwrap(), 1);
    assert_ne!(cluster.leader().await.id(), leader.id());
}

#[tokio::test(start_paused = true)]
async fn an_isolated_server_reads_only_locally_and_catches_up() {
    let (cluster, old, follower) = three().await;
    old.write(Command::Push(1)).await.unwrap();
    isolate(&cluster, &old).await;
    assert_ne!(cluster.leader().await.id(), old.id());
    follower.write(Command::Push(2)).await.unwrap();
    assert_eq!(old.read_local(|journal| journal.0.clone()).await.unwrap(), [1]);
    cluster.heal();
    assert_eq!(journal(&old).await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn restarted_servers_keep_their_data_and_need_join_only_once() {
    let mut cluster = TestCluster::start(1, Journal::default).await;
    cluster.leader().await.write(Command::Push(1)).await.unwrap();
    let second = cluster.add_server().await.with_timeout(PATIENCE);
    assert!(second.inbox().options().join);
    second.snapshot().await.unwrap();
    second.write(Command::Push(2)).await.unwrap();
    cluster.stop(1).await;
    let second = cluster.restart(2).await.with_timeout(PATIENCE);
    assert!(!second.inbox().options().join);
    cluster.restart(1).await;
    assert_eq!(second.write(Command::Push(3)).await.unwrap(), 3);
    assert_eq!(journal(&cluster.server(1)).await, [1, 2, 3]);
}

#[tokio::test]
async fn a_server_starts_directly_after_a_shutdown_or_a_drop() {
    start_again_and_again(RaftOptions::new(1, [(1, "here")])).await;
    tokio::time::pause();
    start_again_and_again(virtual_options(1, 1)).await;
}

/// The transport stands for a port that only one server can have.
async fn start_again_and_again(options: RaftOptions) {
    struct Exclusive(#[allow(dead_code, reason = "it is only counted")] Arc<()>);
    impl raft_core::Transport for Exclusive {
        fn send(&mut self, _: raft_core::Message) {}
    }
    let users = Arc::new(());
    for round in 0..6 {
        let user = Arc::downgrade(&users);
        let builder = Raft::builder(options.clone())
            .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation)))
            .transport(move |_| match user.strong_count() {
                1 => Ok(Exclusive(user.upgrade().unwrap())),
                _ => Err("the previous server still runs".into()),
            });
        let raft = builder.start(Journal::default()).await.unwrap();
        assert_eq!(raft.with_timeout(PATIENCE).write(Command::Push(round)).await.unwrap(), 1);
        if round % 2 == 0 {
            raft.shutdown().await.unwrap();
            assert_eq!(Arc::strong_count(&users), 1);
        }
    }
}

/// With the caller's time, the write would begin in the server's future, and its timeout would not expire.
#[tokio::test(start_paused = true)]
async fn a_paused_clock_of_the_caller_does_not_reach_a_server_with_threads() {
    let builder = Raft::builder(RaftOptions::new(1, [(1, "here"), (2, "nowhere")]))
        .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation)))
        .transport(|_| Ok(Vec::new()));
    let raft = builder.start(Journal::default()).await.unwrap();
    tokio::time::advance(10 * PATIENCE).await;
    let write = raft.with_timeout(SHORT).write(Command::Push(1));
    tokio::time::resume();
    tokio::time::timeout(PATIENCE, write).await.unwrap().unwrap_err();
}

#[test]
fn the_end_of_a_test_closes_its_servers_on_virtual_time() {
    let runtime = paused_runtime();
    let (cluster, leader, _) = runtime.block_on(three());
    drop((cluster, runtime));
    assert_eq!(*leader.status().borrow(), None);
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_leader_has_the_time_since_each_response() {
    let (cluster, leader, follower) = three().await;
    follower.write(Command::Push(1)).await.unwrap();
    cluster.stop(follower.id()).await;
    tokio::time::sleep(Duration::from_millis(10_500)).await;
    let since_response = status(&leader).since_response;
    assert_eq!(since_response.len(), 2);
    for (id, time) in since_response {
        assert_eq!(time.unwrap().as_secs(), if id == follower.id() { 10 } else { 0 }, "server {id}");
    }
}
