//! Callers that keep a result, or do not return (faults A6, A8, K3).

use raft_core::error::Refusal;
use raft_core::status::Readiness;
use raft_runtime::{Error, Rejection, ServerError, TestCluster};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::support::{Command, HangingRead, Journal, PATIENCE, next, status, wait_until};

#[tokio::test]
async fn a6_a_kept_status_does_not_block_the_server() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let mut status = leader.status();
    let applied = leader.inbox().applied();
    let kept = [status.wait_for(Option::is_some).await.unwrap(), status.borrow()];
    timeout(PATIENCE, leader.write(Command::Push(1))).await.unwrap().unwrap();
    timeout(PATIENCE, applied).await.unwrap();
    let later = status.wait_for(|now| kept.iter().all(|before| **before != *now));
    timeout(PATIENCE, later).await.unwrap().unwrap();
}

#[tokio::test]
async fn a6_a_read_that_hangs_on_the_leader_moves_the_leadership() {
    let cluster = TestCluster::start(3, Journal::default).await;
    let leader = cluster.leader().await;
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    let _read = HangingRead::begin(&leader).await;
    follower.write(Command::Push(1)).await.unwrap();
    wait_until("another server leads", async || status(&follower).leader.is_some_and(|id| id != leader.id())).await;
    assert_eq!(follower.write(Command::Push(2)).await.unwrap(), 2);
}

#[tokio::test]
async fn a8_a_read_ends_although_a_command_hangs() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.server(1);
    let patient = raft.with_timeout(PATIENCE);
    patient.write(Command::Push(1)).await.unwrap();
    let write = patient.write(Command::Sleep(10 * PATIENCE));
    wait_until("a read times out", async || {
        let read = timeout(PATIENCE, raft.read_local(|_| ())).await.unwrap();
        matches!(read, Err(Error::NotApplied(Rejection::Timeout)))
    })
    .await;
    drop(write);
    let (read, ()) = tokio::join!(biased; timeout(PATIENCE, patient.read_local(|_| ())), cluster.stop(1));
    assert!(matches!(read, Ok(Err(Error::Stopped(ServerError::ShutDown)))), "{read:?}");
}

#[tokio::test(start_paused = true)]
async fn a8_a_wait_for_a_status_ends_with_its_server() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let mut status = cluster.server(1).status();
    let (result, ()) = tokio::join!(timeout(PATIENCE, status.wait_for(|_| false)), cluster.stop(1));
    assert!(matches!(result, Ok(Err(ServerError::ShutDown))), "{result:?}");
    assert!(status.wait_for(Option::is_none).await.is_ok());
}

#[tokio::test]
async fn k3_a_server_whose_state_machine_hangs_refuses_remote_clients_until_it_continues() {
    let cluster = TestCluster::start(3, Journal::default).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let follower = cluster.server(next(leader.id())).with_timeout(PATIENCE);
    let read = HangingRead::begin(&follower).await;
    leader.write(Command::Push(1)).await.unwrap();
    // After a change of the leader, a server is not ready until it has caught up.
    leader.transfer_leadership(Some(next(follower.id()))).await.unwrap();
    let inbox = follower.inbox().clone();
    let (sender, errors) = oneshot::channel();
    follower.inbox().spawn(async move || {
        let (stream, waiting) = tokio::join!(inbox.unavailable(), inbox.query(b""));
        sender.send([stream, waiting.unwrap_err(), inbox.write(Vec::new()).await.unwrap_err()]).unwrap();
    });
    let expected = Rejection::Refused(Refusal::Unavailable(Readiness::CatchingUp));
    for error in timeout(PATIENCE, errors).await.unwrap().unwrap() {
        assert!(matches!(&error, Error::NotApplied(rejection) if *rejection == expected), "{error:?}");
    }
    drop(read);
    wait_until("the server is available", async || follower.inbox().check_available().is_ok()).await;
}
