//! Calls that must not wait for the next tick or heartbeat. Virtual time rarely delays a message for as long, so each
//! test counts the successes among many attempts.

use std::time::Duration;

use raft_core::Bytes;
use raft_runtime::{RaftOptions, TestCluster};
use tokio::time::{sleep, timeout};

use crate::support::{Command, Journal, journal, three};

const ATTEMPTS: u64 = 40;

/// Enough for a few messages, but much less than the heartbeat interval of 60 ms, and less than a tick.
const SOON: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn a_read_does_not_wait_for_the_round_of_an_earlier_one() {
    let (cluster, leader, _) = three().await;
    let mut in_time = 0;
    for _ in 0..ATTEMPTS {
        // The round of the first read is lost, so no response wakes the leader for the second one.
        cluster.partition([leader.id()]);
        let first = tokio::spawn({
            let leader = leader.clone();
            async move { journal(&leader).await }
        });
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        cluster.heal();
        in_time += u64::from(timeout(SOON * 3 / 4, journal(&leader)).await.is_ok());
        first.await.unwrap();
        sleep(Duration::from_millis(107)).await;
    }
    assert!(in_time > ATTEMPTS * 3 / 4, "{in_time}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_with_local_readers_applies_each_commit_at_once() {
    let (_cluster, leader, follower) = three().await;
    // A new server counts as watched for a while.
    sleep(Duration::from_secs(1)).await;
    let mut in_time = 0;
    for number in 0..ATTEMPTS {
        let length = leader.write(Command::Push(number)).await.unwrap();
        sleep(SOON).await;
        in_time += u64::from(follower.read_local(|journal| journal.0.len()).await.unwrap() == length);
        sleep(Duration::from_millis(107)).await;
    }
    assert!(in_time > ATTEMPTS * 3 / 4, "{in_time}");
}

#[tokio::test(start_paused = true)]
async fn p4_the_portions_of_a_bulk_load_do_not_wait_for_ticks() {
    // A tick lasts for four seconds.
    let slow_ticks = |options: &mut RaftOptions| options.election_timeout = Duration::from_secs(60);
    let cluster = TestCluster::start_with(1, |_| Journal::default(), slow_ticks).await;
    let leader = cluster.server(1);
    sleep(Duration::from_secs(200)).await;

    let padding = Bytes::from(vec![0; 1_000_000]);
    let writes: Vec<_> = (0..12).map(|number| leader.write(Command::PushPadded(number, padding.clone()))).collect();
    for (write, length) in writes.into_iter().zip(1..) {
        assert_eq!(timeout(Duration::from_millis(500), write).await.unwrap().unwrap(), length);
    }
}
