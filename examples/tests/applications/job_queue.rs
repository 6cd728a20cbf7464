//! The tests of `job_queue.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use axum::Extension;
use axum::extract::{Path, State};
use raft_core::error::Refusal;
use raft_net_tcp::{Application, Error, LogTime, Raft, Rejection, TestCluster};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;

use crate::job_queue::{self, Job, JobCommand, Jobs};

#[tokio::test(start_paused = true)]
async fn an_unfinished_job_returns_to_a_waiting_worker_after_a_failover() {
    let timeout = Duration::from_secs(1);
    let cluster = TestCluster::start(3, move || Jobs::new(timeout)).await;
    let leader = cluster.leader().await;
    let follower = cluster.server(raft_core::NodeId(leader.id().0 % 3 + 1)).with_timeout(PATIENCE);
    let take = || job_queue::take(State(follower.clone()), takes(), Path("video".into()));
    let mut waiting = Box::pin(take());
    assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    let job = follower.write(push("video", "encode")).await.unwrap();
    let before_take = Instant::now();
    assert_eq!(waiting.await.unwrap().0, job);
    cluster.stop(leader.id()).await;
    assert_eq!(take().await.unwrap().0, job);
    assert!(before_take.elapsed() >= timeout, "a timer is never early");
}

#[test]
fn a_finished_job_does_not_return() {
    let mut jobs = Jobs::new(PATIENCE);
    let [first, second] = ["first", "second"].map(|task| {
        jobs.apply(push("video", task));
        jobs.apply(JobCommand::Take { queue: "video".into() }).unwrap()
    });
    assert_eq!(jobs.apply(JobCommand::Finish { id: first.id }), Some(first));
    assert_eq!(jobs.next_deadline(), Some(PATIENCE));
    jobs.advance(LogTime { now: PATIENCE, ..LogTime::default() });
    assert_eq!(jobs.waiting["video"], [second]);
    assert_eq!(jobs.next_deadline(), None);
}

#[tokio::test(start_paused = true)]
async fn the_dispatcher_moves_with_the_leadership() {
    let cluster = TestCluster::start(3, || Jobs::new(Duration::from_secs(1))).await;
    let (sender, mut sent) = mpsc::unbounded_channel();
    for id in 1..=3 {
        let sender = sender.clone();
        let send = move |term, job: &Job| drop(sender.send((job.task.clone(), id, term)));
        tokio::spawn(job_queue::dispatch_while_leader(cluster.server(id), send));
    }
    let mut dispatched = async |task: &str| {
        cluster.leader().await.with_timeout(PATIENCE).write(push("mail", task)).await.unwrap();
        loop {
            let (sent_task, id, term) = tokio::time::timeout(PATIENCE, sent.recv()).await.unwrap().unwrap();
            if sent_task == task {
                return (id, term);
            }
        }
    };
    let (old_id, old_term) = dispatched("first").await;
    cluster.partition([old_id]);
    let (new_id, new_term) = dispatched("second").await;
    assert!(new_id != old_id && new_term > old_term);
    let mut is_done = cluster.server(new_id).watch(|jobs| jobs.waiting.is_empty() && jobs.taken.is_empty());
    tokio::time::timeout(PATIENCE, is_done.wait_for(|is_done| *is_done)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_job_causes_few_commands_however_many_workers_wait() {
    let cluster = TestCluster::start(3, || Jobs::new(PATIENCE)).await;
    let raft = cluster.server(1);
    raft.read(|_| ()).await.unwrap();
    let takes = takes();
    let take = |_| tokio::spawn(job_queue::take(State(raft.clone()), takes.clone(), Path("video".into())));
    let workers = Vec::from_iter((0..1000).map(take));
    tokio::time::sleep(Duration::from_secs(1)).await;
    raft.write(push("video", "encode")).await.unwrap();

    let answers = futures_util::future::try_join_all(workers).await.unwrap();
    assert_eq!(answers.into_iter().filter_map(|answer| answer.unwrap().0).count(), 1);
    let commands = raft.inbox().inspect(|server| server.applied_commands()).await.unwrap();
    assert!(commands < 2 * job_queue::TAKES_MAX as u64, "{commands} commands");
}

#[tokio::test(start_paused = true)]
async fn the_dispatcher_pauses_after_an_error_and_continues_after_a_skip() {
    let cluster = TestCluster::start(1, || Jobs::new(Duration::MAX)).await;
    let raft = cluster.server(1);
    let (sender, mut sent) = mpsc::unbounded_channel();
    let dispatcher =
        tokio::spawn(job_queue::dispatch_while_leader(raft.clone(), move |_, job| sender.send(job.id).unwrap()));
    tokio::time::sleep(Duration::from_secs(1)).await;

    // The deadline of a taken job overflows, so each `Take` panics.
    raft.write(push("mail", "first")).await.unwrap();
    let first = raft.stopped().await.panicked_step().unwrap();
    let halted_at = Instant::now();
    raft.skip(first).await.unwrap();
    let mut status = raft.status();
    let next_panic =
        status.wait_for(|status| status.as_ref().is_some_and(|it| it.last_applied > first.index && it.fault.is_some()));
    drop(tokio::time::timeout(PATIENCE, next_panic).await.unwrap());
    assert!(halted_at.elapsed() >= Duration::from_millis(500), "it has begun again at once");
    assert!(!dispatcher.is_finished() && sent.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn v1_a_rolling_upgrade_under_load_loses_no_job() {
    let configure = |options: &mut raft_net_tcp::RaftOptions| options.limits.snapshot_every_bytes = Some(4096);
    let mut cluster = TestCluster::start_with(3, |_| Jobs::new(PATIENCE), configure).await;
    let servers = watch::Sender::new([1, 2, 3].map(|id| cluster.server(id)));
    let acknowledged = Arc::new(watch::Sender::new(Vec::new()));
    let load = [0, 1, 2].map(|server| tokio::spawn(push_jobs(server, servers.subscribe(), acknowledged.clone())));
    let more_jobs = async || {
        let count = acknowledged.borrow().len();
        let mut jobs = acknowledged.subscribe();
        tokio::time::timeout(PATIENCE, jobs.wait_for(|jobs| jobs.len() >= count + 50)).await.unwrap().unwrap();
    };
    let purge = || NextCommand::Purge { queue: "spam".into() };
    let spam = cluster.server(1).with_timeout(PATIENCE).write(push("spam", "buy")).await.unwrap();

    let mut upgraded = Vec::new();
    for id in 1..=3 {
        more_jobs().await;
        let raft = cluster.restart_as(id, NextJobs(Jobs::new(PATIENCE))).await.with_timeout(PATIENCE);
        servers.send_replace([1, 2, 3].map(|id| cluster.server(id)));
        assert_eq!(refusal(raft.write(purge()).await), Refusal::InactiveVersion { version: 2 });
        if id == 2 {
            // The activation waits for server 3 until its timeout, so this handle has the default one.
            let blocked = Refusal::UnsupportedVersion { id: 3.into(), version: 2 };
            assert_eq!(refusal(cluster.server(id).activate(2).await), blocked);
        }
        upgraded.push(raft);
    }
    upgraded[0].activate(2).await.unwrap();
    assert_eq!(upgraded[1].write(purge()).await.unwrap(), spam);
    more_jobs().await;
    drop(servers);
    for task in load {
        task.await.unwrap();
    }

    for raft in upgraded {
        let waiting = raft.read(|jobs| jobs.0.waiting.clone()).await.unwrap();
        assert!(waiting.keys().eq(["video"]));
        let tasks: BTreeSet<_> = waiting["video"].iter().map(|job| &job.task).collect();
        assert_eq!(tasks.len(), waiting["video"].len(), "a job was pushed twice");
        assert!(acknowledged.borrow().iter().all(|job| tasks.contains(&job.task)));
    }
}

/// Pushes jobs through one server, until the sender of `servers` is dropped.
async fn push_jobs(
    server: usize,
    servers: watch::Receiver<[Raft<Jobs>; 3]>,
    acknowledged: Arc<watch::Sender<Vec<Job>>>,
) {
    for number in (0..).take_while(|_| servers.has_changed().is_ok()) {
        let written = servers.borrow()[server].write(push("video", &format!("{server} {number}")));
        match written.await {
            Ok(job) => acknowledged.send_modify(|jobs| jobs.extend(job)),
            Err(Error::NotApplied(Rejection::Refused(refusal))) => panic!("an old command is refused: {refusal}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    }
}

/// The next release of the job queue. Its state has the same encoding.
#[derive(Clone, Serialize, Deserialize)]
#[serde(transparent)]
struct NextJobs(Jobs);

#[derive(Serialize, Deserialize)]
enum NextCommand {
    Push { queue: String, task: String },
    Take { queue: String },
    Finish { id: u64 },
    Purge { queue: String },
}

impl Application for NextJobs {
    type Command = NextCommand;
    type Reply = Option<Job>;

    const VERSION: u32 = 2;

    fn version_of(command: &NextCommand) -> u32 {
        if matches!(command, NextCommand::Purge { .. }) { 2 } else { 1 }
    }

    fn apply(&mut self, command: NextCommand) -> Option<Job> {
        match command {
            NextCommand::Push { queue, task } => self.0.apply(JobCommand::Push { queue, task }),
            NextCommand::Take { queue } => self.0.apply(JobCommand::Take { queue }),
            NextCommand::Finish { id } => self.0.apply(JobCommand::Finish { id }),
            NextCommand::Purge { queue } => self.0.waiting.remove(&queue)?.pop_back(),
        }
    }

    fn advance(&mut self, time: LogTime) {
        self.0.advance(time);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.0.next_deadline()
    }
}

fn takes() -> Extension<Arc<Semaphore>> {
    Extension(Semaphore::new(job_queue::TAKES_MAX).into())
}

fn push(queue: &str, task: &str) -> JobCommand {
    JobCommand::Push { queue: queue.into(), task: task.into() }
}

#[track_caller]
fn refusal<T: std::fmt::Debug>(result: Result<T, Error>) -> Refusal {
    match result {
        Err(Error::NotApplied(Rejection::Refused(refusal))) => refusal,
        other => panic!("not refused: {other:?}"),
    }
}

/// Long enough for a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);
