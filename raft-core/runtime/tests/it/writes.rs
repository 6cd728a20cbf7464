//! The order of writes, and backpressure.

use std::time::Duration;

use raft_core::Bytes;
use raft_runtime::{RaftOptions, TestCluster};
use tokio::time::Instant;

use crate::support::{Command, DEFAULT_TIMEOUT, Journal, PATIENCE, SHORT, isolate, journal, next, three, wait_until};

#[tokio::test(start_paused = true)]
async fn writes_apply_in_the_order_of_their_calls() {
    let (_cluster, leader, follower) = three().await;
    for (raft, numbers) in [(&leader, 0..500), (&follower, 500..1000)] {
        let writes: Vec<_> = numbers.map(|number| (number, raft.write(Command::Push(number)))).collect();
        for (number, write) in writes.into_iter().rev() {
            assert_eq!(write.await.unwrap() as u64, number + 1);
        }
    }
    assert_eq!(journal(&leader).await, (0..1000).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn writes_apply_once_and_in_order_although_the_leader_crashes() {
    let (cluster, leader, follower) = three().await;
    let mut writes: Vec<_> = (0..100).map(|number| follower.write(Command::Push(number))).collect();
    cluster.stop(leader.id()).await;
    writes.extend((100..200).map(|number| follower.write(Command::Push(number))));
    for (write, length) in writes.into_iter().zip(1..) {
        assert_eq!(write.await.unwrap(), length);
    }
    assert_eq!(journal(&follower).await, (0..200).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_write_never_applies_after_a_later_one() {
    let (_cluster, _, follower) = three().await;
    for number in (0..200).step_by(2) {
        let cancelled = follower.write(Command::Push(number));
        // Cancels the write at different stages of its way.
        tokio::time::sleep(Duration::from_millis(number / 20)).await;
        drop(cancelled);
        follower.write(Command::Push(number + 1)).await.unwrap();
    }
    let applied = journal(&follower).await;
    assert!(applied.is_sorted_by(|earlier, later| earlier < later), "{applied:?}");
    assert_eq!(applied.iter().filter(|number| *number % 2 == 1).count(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_large_writes_is_slow_but_succeeds() {
    // Bytes take no virtual time. The burst is slow because a server has room for only one of its writes.
    let padding = Bytes::from(vec![7; 1000]);
    let configure = |options: &mut RaftOptions| options.limits.max_queued_bytes = padding.len();
    let cluster = TestCluster::start_with(3, |_| Journal::default(), configure).await;
    let follower = cluster.server(next(cluster.leader().await.id()));
    let start = Instant::now();
    let writes: Vec<_> = (0..1200).map(|number| follower.write(Command::PushPadded(number, padding.clone()))).collect();
    for (write, length) in writes.into_iter().zip(1..) {
        assert_eq!(write.await.unwrap(), length);
    }
    assert!(start.elapsed() > DEFAULT_TIMEOUT, "the burst takes only {:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn p8_a_bulk_load_enters_the_log_only_as_fast_as_it_commits() {
    let (cluster, leader, _) = three().await;
    cluster.partition([leader.id()]);
    let padding = Bytes::from(vec![7; 1 << 20]);
    let _writes: Vec<_> = (0..30).map(|number| leader.write(Command::PushPadded(number, padding.clone()))).collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    let in_log = leader.inbox().inspect(|server| server.status().uncommitted_bytes).await.unwrap() >> 20;
    assert!((2..=8).contains(&in_log), "{in_log} MiB");
}

/// The batch takes longer than the default timeout, and the last write waits behind it.
#[tokio::test]
async fn a_slow_batch_counts_as_progress() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await;
    let writes: Vec<_> = (0..60).map(|_| raft.write(Command::Sleep(Duration::from_millis(100)))).collect();
    assert_eq!(raft.write(Command::Push(1)).await.unwrap(), 1);
    for write in writes {
        write.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_writes_without_a_leader_do_not_pile_up() {
    let (cluster, _, follower) = three().await;
    isolate(&cluster, &follower).await;
    let padding = Bytes::from(vec![7; 100_000]);
    let queued = async || follower.inbox().inspect(|server| server.queued_commands().len()).await.unwrap();
    let write = |number| follower.write(Command::PushPadded(number, padding.clone()));
    let writes: Vec<_> = (0..300).map(write).collect();
    wait_until("the replica has some of the writes", async || queued().await > 0).await;
    drop(writes);
    wait_until("the writes are taken back", async || queued().await == 0).await;
    cluster.heal();
    assert_eq!(follower.write(Command::Push(300)).await.unwrap(), 1);
}

#[tokio::test]
async fn a_reader_does_not_starve_behind_slow_commands() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await.with_timeout(PATIENCE);
    assert_eq!(journal(&raft).await, [0_u64; 0]);
    // The two writers alternate, so that a batch is always waiting.
    let write = async || loop {
        raft.write(Command::Sleep(SHORT / 5)).await.unwrap();
    };
    let read = async {
        for _ in 0..10 {
            tokio::time::sleep(SHORT / 3).await;
            raft.read_local(|_| ()).await.unwrap();
        }
    };
    tokio::select! {
        () = read => {}
        _ = async { tokio::join!(write(), write()) } => unreachable!(),
    }
}
