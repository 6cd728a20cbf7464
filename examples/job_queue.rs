//! A job queue behind an HTTP API, on three servers. Start it in three terminals:
//!
//! ```sh
//! cargo run --example job_queue 1     # 2 and 3 in the others
//! ```
//!
//! Every server accepts requests, also while one of the others is down:
//!
//! ```sh
//! curl localhost:7301/jobs -d 'send the newsletter'     # {"id":1,"task":"send the newsletter"}
//! curl localhost:7302/jobs                              # [{"id":1,"task":"send the newsletter"}]
//! curl localhost:7303/jobs/take -X POST                 # {"id":1,"task":"send the newsletter"}
//! ```

use std::collections::VecDeque;
use std::error::Error;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use raft_net_tcp::{Application, Options, Raft};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Job {
    id: u64,
    task: String,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Jobs {
    waiting: VecDeque<Job>,
    last_id: u64,
}

#[derive(Serialize, Deserialize)]
enum JobCommand {
    Push { task: String },
    Take,
}

impl Application for Jobs {
    type Command = JobCommand;
    /// The new job, or the job that was taken.
    type Reply = Option<Job>;

    fn apply(&mut self, command: JobCommand) -> Option<Job> {
        match command {
            JobCommand::Push { task } => {
                self.last_id += 1;
                self.waiting.push_back(Job { id: self.last_id, task });
                self.waiting.back().cloned()
            }
            JobCommand::Take => self.waiting.pop_front(),
        }
    }
}

type HttpError = (StatusCode, String);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let id: u32 = std::env::args().nth(1).ok_or("which server? 1, 2 or 3")?.parse()?;
    let members = [(1, "127.0.0.1:7201"), (2, "127.0.0.1:7202"), (3, "127.0.0.1:7203")];
    let raft = raft_net_tcp::start(Options::new(id, members, format!("data/jobs-{id}")), Jobs::default()).await?;
    let routes =
        Router::new().route("/jobs", get(list).post(push)).route("/jobs/take", post(take)).with_state(raft.clone());
    let listener = tokio::net::TcpListener::bind(format!("127.0.0.1:730{id}")).await?;
    println!("http://{}/jobs", listener.local_addr()?);
    let stop = async { drop(tokio::signal::ctrl_c().await) };
    axum::serve(listener, routes).with_graceful_shutdown(stop).await?;
    Ok(raft.shutdown().await?)
}

async fn push(State(raft): State<Raft<Jobs>>, task: String) -> Result<Json<Option<Job>>, HttpError> {
    raft.write(JobCommand::Push { task }).await.map(Json).map_err(failure)
}

async fn take(State(raft): State<Raft<Jobs>>) -> Result<Json<Option<Job>>, HttpError> {
    raft.write(JobCommand::Take).await.map(Json).map_err(failure)
}

async fn list(State(raft): State<Raft<Jobs>>) -> Result<Json<VecDeque<Job>>, HttpError> {
    raft.read(|jobs| jobs.waiting.clone()).await.map(Json).map_err(failure)
}

/// If the outcome is unknown, the job may have been pushed or taken.
fn failure(error: raft_net_tcp::Error) -> HttpError {
    let status = match error {
        raft_net_tcp::Error::NotApplied(_) | raft_net_tcp::Error::Stopped(_) => StatusCode::SERVICE_UNAVAILABLE,
        raft_net_tcp::Error::OutcomeUnknown | raft_net_tcp::Error::ReplyLost => StatusCode::GATEWAY_TIMEOUT,
    };
    (status, error.to_string())
}
