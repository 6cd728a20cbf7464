//! The load generator of `benches/compare threads`. It drives both etcd and our servers, and prints one line of JSON.
//!
//! An ordinary gRPC client needs about as much processor time as the server, and takes that time from a server on the
//! same machine. This one encodes its requests in advance, and decodes only the frame headers of the responses.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser as _;
use tokio::task::JoinSet;

use crate::connection::Connection;
use crate::workload::{CallKind, Workload};

mod connection;
mod frame;
mod workload;

/// Keep a server busy with calls of etcd's API. Fails if a call fails.
#[derive(clap::Parser)]
struct LightLoadArgs {
    kind: CallKind,
    /// Port of the server on 127.0.0.1
    #[arg(long)]
    port: u16,
    /// Number of keys that `load fill` has written
    #[arg(long)]
    keys: NonZeroUsize,
    /// Size of a value
    #[arg(long)]
    value_bytes: usize,
    /// Number of connections
    #[arg(long)]
    connections: usize,
    /// Concurrent calls per connection
    #[arg(long)]
    calls: NonZeroUsize,
    /// Threads of this program
    #[arg(long)]
    threads: NonZeroUsize,
    /// Time after which no further call starts
    #[arg(long)]
    seconds: f64,
}

fn main() -> Result<()> {
    let args = LightLoadArgs::parse();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(args.threads.get()).enable_all().build()?;
    runtime.block_on(measure(&args))
}

async fn measure(args: &LightLoadArgs) -> Result<()> {
    let workload = Arc::new(Workload::new(args.kind, args.keys.get(), args.value_bytes));
    let start = Instant::now();
    let end = start + Duration::try_from_secs_f64(args.seconds)?;
    let mut tasks = JoinSet::new();
    for number in 0..args.connections {
        // The connections start at different keys, so that they do not all use the same key at the same time.
        let first_request = number * args.keys.get() / args.connections;
        let connection = Connection::new(Arc::clone(&workload), first_request);
        tasks.spawn(connection.run(args.port, args.calls.get(), end));
    }
    let finished = tokio::time::timeout_at((end + RESPONSE_TIMEOUT).into(), tasks.join_all());
    let counts = finished.await.context("the server does not respond")?;
    let calls = counts.into_iter().sum::<Result<u64>>()?;
    println!(r#"{{"calls": {calls}, "seconds": {}}}"#, start.elapsed().as_secs_f64());
    Ok(())
}

/// The time for the last responses. Even a slow disk needs much less.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
