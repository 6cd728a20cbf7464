//! Each kind of error tells the truth about the request.

use std::io;

use raft_core::error::Refusal;
use raft_core::{Bytes, MemStorage, Message};
use raft_runtime::{Error, Raft, RaftOptions, Rejection, ServerError, StorageContext, TestCluster};

use crate::support::{Command, Journal, PATIENCE, SHORT, isolate, journal, status, three, wait_until};

#[tokio::test(start_paused = true)]
async fn a_request_without_a_leader_is_not_applied() {
    let (cluster, _, follower) = three().await;
    isolate(&cluster, &follower).await;
    let hasty = follower.with_timeout(SHORT);
    assert!(matches!(hasty.write(Command::Push(1)).await, Err(Error::NotApplied(Rejection::Timeout))));
    assert!(matches!(hasty.read(|_| ()).await, Err(Error::NotApplied(Rejection::Timeout))));
    cluster.heal();
    assert_eq!(follower.write(Command::Push(2)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_refused_request_is_not_applied() {
    let (_cluster, _, follower) = three().await;
    let result = follower.write(Command::PushPadded(1, Bytes::from(vec![0; 8 << 20]))).await;
    assert!(matches!(result, Err(Error::NotApplied(_))), "{result:?}");
    let result = follower.transfer_leadership(Some(9.into())).await;
    assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::NotVoter { .. })))), "{result:?}");
    assert_eq!(follower.write(Command::Push(2)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_write_in_the_log_of_an_isolated_leader_has_an_unknown_outcome() {
    let (cluster, leader, _) = three().await;
    cluster.partition([leader.id()]);
    let result = leader.with_timeout(SHORT * 3).write(Command::Push(1)).await;
    assert!(matches!(result, Err(Error::OutcomeUnknown)), "{result:?}");
    cluster.heal();
    leader.write(Command::Push(2)).await.unwrap();
    assert_eq!(journal(&leader).await.last(), Some(&2));
}

/// The follower sends its write, receives nothing for a while, and then needs a snapshot.
#[tokio::test(start_paused = true)]
async fn a_write_that_arrives_within_a_snapshot_loses_its_reply() {
    let (cluster, leader, follower) = three().await;
    // Before its first write, a follower needs a response from the leader.
    follower.write(Command::Push(1)).await.unwrap();
    cluster.drop_messages_to(follower.id());
    let write = follower.write(Command::Push(0));
    wait_until("the leader has applied the write", async || journal(&leader).await == [1, 0]).await;
    let index = leader.inbox().inspect(|server| server.status().last_applied).await.unwrap();
    let compact = async || {
        for _ in 0..20 {
            leader.write(Command::Push(1)).await.unwrap();
        }
        leader.snapshot().await.unwrap();
        status(&leader).first_index > index
    };
    wait_until("the leader's log no longer has the write", compact).await;
    cluster.heal();
    let result = write.await;
    assert!(matches!(result, Err(Error::ReplyLost)), "{result:?}");
    assert_eq!(journal(&follower).await.iter().filter(|number| **number == 0).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_server_refuses_all_requests() {
    let (cluster, _, follower) = three().await;
    isolate(&cluster, &follower).await;
    let waiting = follower.write(Command::Push(1));
    follower.shutdown().await.unwrap();
    let errors = [
        waiting.await.err(),
        follower.write(Command::Push(2)).await.err(),
        follower.read(|_| ()).await.err(),
        follower.read_local(|_| ()).await.err(),
        follower.snapshot().await.err(),
        follower.remove_member(1).await.err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(Error::Stopped(ServerError::ShutDown)))), "{errors:?}");
    assert_eq!(*follower.status().borrow(), None);
}

#[tokio::test]
async fn a_timeout_holds_while_the_state_machine_is_busy() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await;
    let hasty = raft.with_timeout(SHORT);
    // On a busy machine, a write can time out before it is in the log, and a read can run before the command.
    wait_until("a write times out in the log", async || match hasty.write(Command::Sleep(10 * PATIENCE)).await {
        Err(Error::OutcomeUnknown) => true,
        Err(Error::NotApplied(Rejection::Timeout)) => false,
        other => panic!("{other:?}"),
    })
    .await;
    wait_until("a read times out", async || {
        matches!(hasty.read_local(|_| ()).await, Err(Error::NotApplied(Rejection::Timeout)))
    })
    .await;
    cluster.stop(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_query_that_panics_fails_alone() {
    let (_cluster, _, follower) = three().await;
    let (failed, other) = tokio::join!(follower.read::<()>(|_| panic!("my query")), follower.read(|it| it.0.len()));
    assert!(matches!(failed, Err(Error::NotApplied(Rejection::Panicked { message })) if message == "my query"));
    assert_eq!(other.unwrap(), 0);
    assert!(follower.read_local::<()>(|_| panic!("my query")).await.is_err());
    assert_eq!(follower.write(Command::Push(1)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn p5_a_command_that_panics_stops_the_server() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await.with_timeout(PATIENCE);
    assert!(matches!(raft.write(Command::Panic).await, Err(Error::OutcomeUnknown)));
    assert!(raft.stopped().await.panicked_step().is_some());
    assert!(matches!(raft.read_local(|_| ()).await, Err(Error::Stopped(cause)) if cause.panicked_step().is_some()));
}

#[tokio::test]
async fn a_start_error_keeps_its_cause() {
    let builder = || Raft::builder(RaftOptions::new(1, [(1, "here")]));
    let kind = |cause: &(dyn std::error::Error + 'static)| cause.downcast_ref::<io::Error>().map(io::Error::kind);
    let started = builder()
        .storage(|_: &StorageContext| Err::<MemStorage, _>(io::Error::from(io::ErrorKind::StorageFull).into()))
        .transport(|_| Ok(Vec::<Message>::new()))
        .start(Journal::default());
    let Err(ServerError::Storage(cause)) = started.await else { panic!("another result") };
    assert_eq!(kind(&*cause), Some(io::ErrorKind::StorageFull));
    let started = builder()
        .storage(|context: &StorageContext| Ok(MemStorage::new(context.configuration.clone(), context.incarnation)))
        .transport(|_| Err::<Vec<Message>, _>(io::Error::from(io::ErrorKind::AddrInUse).into()))
        .start(Journal::default());
    let Err(ServerError::Transport(cause)) = started.await else { panic!("another result") };
    assert_eq!(kind(&*cause), Some(io::ErrorKind::AddrInUse));
}
