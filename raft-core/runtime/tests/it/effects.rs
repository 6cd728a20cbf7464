//! Watches, leadership and timers.

use std::pin::pin;
use std::time::Duration;

use raft_core::error::Refusal;
use raft_runtime::{Application, Error, LogTime, Raft, Rejection, ServerError, TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::support::{Command, Journal, PATIENCE, SHORT, isolate, journal, next, status, three, wait_until};

/// One timer, and how often it has fired.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Alarm {
    now: Duration,
    deadline: Option<Duration>,
    rings: u32,
}

impl Application for Alarm {
    type Command = Duration;
    type Reply = ();

    fn apply(&mut self, delay: Duration) {
        self.deadline = Some(self.now + delay);
    }

    fn advance(&mut self, time: LogTime) {
        self.now = time.now;
        self.rings += u32::from(self.deadline.take_if(|deadline| *deadline <= time.now).is_some());
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }
}

#[tokio::test(start_paused = true)]
async fn a8_a_watch_of_nan_waits_for_an_entry() {
    let cluster = TestCluster::start(1, Journal::default).await;
    let raft = cluster.leader().await.with_timeout(PATIENCE);
    raft.write(Command::Push(1)).await.unwrap();
    let mut watch = raft.watch(|journal| (f64::NAN, journal.0.len()));
    assert_eq!(watch.next().await.unwrap().1, 1);
    wait_until("the watch waits", async || timeout(SHORT, watch.next()).await.is_err()).await;
    raft.write(Command::Push(2)).await.unwrap();
    assert_eq!(timeout(PATIENCE, watch.next()).await.unwrap().unwrap().1, 2);
}

#[tokio::test(start_paused = true)]
async fn a_digest_entry_does_not_repeat_a_value_that_differs_from_itself() {
    let (_cluster, leader, _) = three().await;
    let mut watch = leader.watch(|_| f64::NAN);
    leader.write(Command::Push(1)).await.unwrap();
    // The reply may precede the signal to the watchers.
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(watch.next().await.unwrap().is_nan());
    let applied = async || leader.inbox().inspect(|server| server.status().last_applied).await.unwrap();
    let before = applied().await;
    assert!(timeout(Duration::from_secs(5), watch.next()).await.is_err());
    assert!(applied().await > before, "no digest entry has followed");
}

#[tokio::test(start_paused = true)]
async fn a_watch_yields_only_changes_and_ends_with_its_server() {
    let (_cluster, leader, follower) = three().await;
    let mut length = follower.watch(|journal| journal.0.len());
    assert_eq!(length.next().await.unwrap(), 0);
    leader.write(Command::Sleep(Duration::ZERO)).await.unwrap();
    assert!(timeout(SHORT, length.next()).await.is_err(), "the value is the same");
    for number in 0..3 {
        follower.write(Command::Push(number)).await.unwrap();
    }
    assert_eq!(length.next().await.unwrap(), 3, "a slow watcher skips values");
    let (result, _) = tokio::join!(length.next(), follower.shutdown());
    assert!(matches!(result, Err(Error::Stopped(ServerError::ShutDown))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_watch_sees_a_change_that_arrives_in_a_snapshot() {
    let (cluster, leader, follower) = three().await;
    let mut length = follower.watch(|journal| journal.0.len() as u64);
    assert_eq!(length.next().await.unwrap(), 0);
    isolate(&cluster, &follower).await;
    for number in 0..ENTRIES_BEYOND_THE_TAIL {
        leader.write(Command::Push(number)).await.unwrap();
    }
    leader.snapshot().await.unwrap();
    cluster.heal();
    assert_eq!(timeout(PATIENCE, length.next()).await.unwrap().unwrap(), ENTRIES_BEYOND_THE_TAIL);
    let has_snapshot = async || status(&follower).snapshot_index.0 >= ENTRIES_BEYOND_THE_TAIL;
    wait_until("the status shows the snapshot", has_snapshot).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_on_a_follower_begins_after_all_completed_writes() {
    let (_cluster, leader, follower) = three().await;
    for length in 1..=10 {
        // The leader stops announcing its commits to a follower that has had no watch for a while.
        tokio::time::sleep(Duration::from_secs(2)).await;
        leader.write(Command::Push(0)).await.unwrap();
        let mut watch = follower.watch(|journal| journal.0.len());
        let first = if length % 2 == 0 { watch.next().await } else { watch.wait_for(|_| true).await };
        assert_eq!(first.unwrap(), length);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_waits_for_a_leader_beyond_any_timeout_but_ends_with_its_server() {
    let (cluster, leader, follower) = three().await;
    isolate(&cluster, &follower).await;
    leader.write(Command::Push(1)).await.unwrap();
    let mut length = follower.with_timeout(SHORT).watch(|journal| journal.0.len());
    assert!(timeout(PATIENCE, length.next()).await.is_err());
    cluster.heal();
    assert_eq!(timeout(PATIENCE, length.next()).await.unwrap().unwrap(), 1);

    // Only the first value needs a leader.
    isolate(&cluster, &follower).await;
    assert_eq!(timeout(PATIENCE, length.wait_for(|_| true)).await.unwrap().unwrap(), 1);

    let mut new = follower.watch(|_| ());
    let (result, _) = tokio::join!(new.next(), follower.shutdown());
    assert!(matches!(result, Err(Error::Stopped(ServerError::ShutDown))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn the_write_of_a_deposed_leader_is_refused() {
    let (cluster, leader, follower) = three().await;
    let first = leader.leadership().await.unwrap();
    assert_eq!(first.write(Command::Push(1)).await.unwrap(), 1);
    assert!(timeout(SHORT, follower.leadership()).await.is_err() && timeout(SHORT, first.lost()).await.is_err());

    let third = cluster.server(next(follower.id()));
    let mut one = pin!(follower.leadership());
    let mut other = pin!(third.leadership());
    isolate(&cluster, &leader).await;
    timeout(PATIENCE, first.lost()).await.unwrap();
    let second = tokio::select! { second = &mut one => second, second = &mut other => second }.unwrap();
    assert!(second.term() > first.term());
    assert_eq!(second.write(Command::Push(2)).await.unwrap(), 2);

    cluster.heal();
    leader.transfer_leadership(Some(leader.id())).await.unwrap();
    for guard in [first, second] {
        let result = guard.write(Command::Push(3)).await;
        assert!(matches!(result, Err(Error::NotApplied(Rejection::Refused(Refusal::LeadershipLost)))), "{result:?}");
    }
    assert_eq!(journal(&follower).await, [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_stops_ends_the_wait_for_its_leadership() {
    let (_cluster, _, follower) = three().await;
    let (result, _) = tokio::join!(follower.leadership(), follower.shutdown());
    assert!(matches!(result, Err(Error::Stopped(ServerError::ShutDown))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_timer_fires_once_and_not_early_after_a_failover_and_a_restart() {
    let mut cluster = TestCluster::start(3, Alarm::default).await;
    let leader = cluster.leader().await.with_timeout(PATIENCE);
    let delay = Duration::from_secs(1);
    let start = Instant::now();
    leader.write(delay).await.unwrap();
    let restarted = cluster.restart(leader.id()).await;
    timeout(PATIENCE, restarted.watch(|alarm| alarm.rings).wait_for(|rings| *rings > 0)).await.unwrap().unwrap();
    assert!(start.elapsed() >= delay);
    for id in 1..=3 {
        assert_eq!(cluster.restart(id).await.with_timeout(PATIENCE).read(|alarm| alarm.rings).await.unwrap(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_test_advances_the_time_also_across_a_restart() {
    let mut cluster = TestCluster::start(1, Alarm::default).await;
    cluster.server(1).with_timeout(PATIENCE).write(Duration::from_secs(3600)).await.unwrap();
    for rings in [0, 1, 1] {
        cluster.advance(Duration::from_secs(1800)).await;
        assert_eq!(cluster.server(1).read_local(|alarm| alarm.rings).await.unwrap(), rings);
        cluster.restart(1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_advanced_time_reaches_a_state_without_a_timer_and_outlasts_the_leader() {
    let mut cluster = TestCluster::start(1, Alarm::default).await;
    let hour = Duration::from_secs(3600);
    for hours in 1..=2 {
        cluster.advance(hour).await;
        let raft = cluster.restart(1).await.with_timeout(PATIENCE);
        assert!(raft.read(|alarm| alarm.now).await.unwrap() >= hours * hour);
    }
}

const ENTRIES_BEYOND_THE_TAIL: u64 = crate::support::TAIL_ENTRIES + 10;

#[tokio::test(start_paused = true)]
async fn a5_watches_and_tasks_on_the_leader_wait_for_a_skip_but_end_with_their_server() {
    let (cluster, raft, _) = three().await;
    let servers = [1, 2, 3].map(|id| cluster.server(id));
    let watch_until = |length| {
        let watch =
            |server: Raft<Journal>| async move { server.watch(|it| it.0.len()).wait_for(|it| *it == length).await };
        servers.clone().map(|server| tokio::spawn(watch(server)))
    };
    let lead = || servers.clone().map(|server| tokio::spawn(async move { server.leadership().await.map(drop) }));
    let halt = async || {
        raft.write(Command::Panic).await.unwrap_err();
        for server in &servers {
            server.stopped().await;
        }
        raft.stopped().await.panicked_step().unwrap()
    };

    let watches = watch_until(1);
    let step = halt().await;
    let tasks = lead();
    tokio::time::sleep(PATIENCE).await;
    assert!(!tasks.iter().any(|task| task.is_finished()));
    raft.skip(step).await.unwrap();
    wait_until("a write succeeds", async || raft.write(Command::Push(1)).await.is_ok()).await;
    for watch in watches {
        assert_eq!(watch.await.unwrap().unwrap(), 1);
    }
    wait_until("a task leads", async || tasks.iter().any(|task| task.is_finished())).await;

    let watches = watch_until(2);
    halt().await;
    let tasks = lead();
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for (watch, task) in watches.into_iter().zip(tasks) {
        assert!(matches!(
            (watch.await.unwrap(), task.await.unwrap()),
            (Err(Error::Stopped(_)), Err(Error::Stopped(_)))
        ));
    }
}
