//! Job queues behind an HTTP API, with a timer, long polling and a task on the leader. Start it in three terminals:
//!
//! ```sh
//! cargo run --example job_queue 1     # 2 and 3 in the others
//! ```
//!
//! Every server accepts requests, also while one of the others is down:
//!
//! ```sh
//! curl localhost:7301/jobs/video -d 'encode a.mp4'     # {"id":1,"queue":"video","task":"encode a.mp4"}
//! curl localhost:7302/jobs/video                       # lists the waiting jobs
//! curl localhost:7303/jobs/video/take -X POST          # waits up to 20 s for a job
//! curl localhost:7301/taken/1 -X DELETE                # finishes it; otherwise it returns to its queue after 30 s
//! curl localhost:7302/jobs/mail -d 'the newsletter'    # the leader takes the jobs of this queue, and prints them
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use raft_net_tcp::{Application, Cause, Error, Leadership, LogTime, Options, Raft};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Job {
    id: u64,
    queue: String,
    task: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    /// No queue is empty.
    waiting: BTreeMap<String, VecDeque<Job>>,
    /// Each job with the log time at which it returns to its queue, earliest first.
    taken: VecDeque<(Duration, Job)>,
    visibility_timeout: Duration,
    now: Duration,
    last_id: u64,
}

#[derive(Serialize, Deserialize)]
enum JobCommand {
    Push { queue: String, task: String },
    Take { queue: String },
    Finish { id: u64 },
}

impl Application for Jobs {
    type Command = JobCommand;
    /// The job that was pushed, taken or finished.
    type Reply = Option<Job>;

    fn apply(&mut self, command: JobCommand) -> Option<Job> {
        match command {
            JobCommand::Push { queue, task } => {
                self.last_id += 1;
                let job = Job { id: self.last_id, queue: queue.clone(), task };
                self.waiting.entry(queue).or_default().push_back(job.clone());
                Some(job)
            }
            JobCommand::Take { queue } => {
                let waiting = self.waiting.get_mut(&queue)?;
                let job = waiting.pop_front()?;
                if waiting.is_empty() {
                    self.waiting.remove(&queue);
                }
                self.taken.push_back((self.now + self.visibility_timeout, job.clone()));
                Some(job)
            }
            JobCommand::Finish { id } => {
                let position = self.taken.iter().position(|(_, job)| job.id == id)?;
                self.taken.remove(position).map(|(_, job)| job)
            }
        }
    }

    fn advance(&mut self, time: LogTime) {
        self.now = time.now;
        while let Some((_, job)) = self.taken.pop_front_if(|(deadline, _)| *deadline <= time.now) {
            self.waiting.entry(job.queue.clone()).or_default().push_back(job);
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.taken.front().map(|(deadline, _)| *deadline)
    }
}

#[tokio::main]
async fn main() -> Result<(), Cause> {
    let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3")?.parse()?;
    let members = [(1, "127.0.0.1:7201"), (2, "127.0.0.1:7202"), (3, "127.0.0.1:7203")];
    let jobs = Jobs { visibility_timeout: Duration::from_secs(30), ..Jobs::default() };
    let raft = raft_net_tcp::start(Options::new(id, members, format!("data/jobs-{id}")), jobs).await?;
    tokio::spawn(dispatch_while_leader(raft.clone(), |term, job| println!("term {term}: sending {}", job.task)));
    let routes = Router::new()
        .route("/jobs/{queue}", get(list).post(push))
        .route("/jobs/{queue}/take", post(take))
        .route("/taken/{id}", delete(finish))
        .with_state(raft.clone());
    let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:730{id}")).await?;
    println!("http://{}/jobs/video", listener.local_addr()?);
    let stop = async { drop(tokio::signal::ctrl_c().await) };
    axum::serve(listener, routes).with_graceful_shutdown(stop).await?;
    Ok(raft.shutdown().await?)
}

/// Runs on every server until it stops. A job is sent again if its leader fails between `send` and `Finish`. The receiver
/// recognizes that by the id, and a deposed leader by its lower term.
async fn dispatch_while_leader(raft: Raft<Jobs>, send: impl Fn(u64, &Job)) {
    while let Ok(leadership) = raft.leadership().await {
        tokio::select! {
            () = leadership.lost() => {}
            Err(error) = dispatch(&raft, &leadership, &send) => eprintln!("the dispatcher was interrupted: {error}"),
        }
    }
}

async fn dispatch(raft: &Raft<Jobs>, leadership: &Leadership<Jobs>, send: impl Fn(u64, &Job)) -> Result<(), Error> {
    loop {
        wait_for_job(raft, "mail").await?;
        // These writes fail once another server leads.
        if let Some(job) = leadership.write(JobCommand::Take { queue: "mail".into() }).await? {
            send(leadership.term().0, &job);
            leadership.write(JobCommand::Finish { id: job.id }).await?;
        }
    }
}

async fn wait_for_job(raft: &Raft<Jobs>, queue: &str) -> Result<(), Error> {
    raft.watch(|jobs| jobs.waiting.contains_key(queue)).wait_for(|has_job| *has_job).await.map(drop)
}

type HttpError = (StatusCode, String);
type JobResponse = Result<Json<Option<Job>>, HttpError>;

async fn push(raft: State<Raft<Jobs>>, Path(queue): Path<String>, task: String) -> JobResponse {
    raft.write(JobCommand::Push { queue, task }).await.map(Json).map_err(failure)
}

/// Long polling. Another worker may take the job first, so this can take several attempts.
async fn take(raft: State<Raft<Jobs>>, Path(queue): Path<String>) -> JobResponse {
    let deadline = Instant::now() + Duration::from_secs(20);
    while let Ok(waited) = timeout_at(deadline, wait_for_job(&raft, &queue)).await {
        waited.map_err(failure)?;
        if let Some(job) = raft.write(JobCommand::Take { queue: queue.clone() }).await.map_err(failure)? {
            return Ok(Json(Some(job)));
        }
    }
    Ok(Json(None))
}

async fn finish(raft: State<Raft<Jobs>>, Path(id): Path<u64>) -> JobResponse {
    raft.write(JobCommand::Finish { id }).await.map(Json).map_err(failure)
}

async fn list(raft: State<Raft<Jobs>>, Path(queue): Path<String>) -> Result<Json<VecDeque<Job>>, HttpError> {
    raft.read(|jobs| jobs.waiting.get(&queue).cloned().unwrap_or_default()).await.map(Json).map_err(failure)
}

/// If the outcome is unknown, the job may have been pushed, taken or finished.
fn failure(error: Error) -> HttpError {
    let status = match error {
        Error::NotApplied(_) | Error::Stopped(_) => StatusCode::SERVICE_UNAVAILABLE,
        Error::OutcomeUnknown | Error::ReplyLost | Error::Blocked(_) => StatusCode::GATEWAY_TIMEOUT,
    };
    (status, error.to_string())
}

#[cfg(test)]
#[path = "tests/applications/job_queue.rs"]
mod tests;
