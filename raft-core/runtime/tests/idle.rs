//! Counts the allocations of the whole process, so this test has a program of its own.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::alloc::System;
use std::time::Duration;

use alloc_tracker::{Allocator, Session};
use raft_runtime::{Application, RaftOptions};
use tokio::time::{Instant, sleep};

#[path = "it/hosts.rs"]
mod hosts;

use hosts::{Disks, Network};

#[global_allocator]
static ALLOCATOR: Allocator<System> = Allocator::system();

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl Application for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

/// A published status and a task for another thread would both allocate.
#[tokio::test(start_paused = true)]
async fn idle_groups_allocate_nothing() {
    let mut options = RaftOptions::new(1, (1..=3).map(|id| (id, id)));
    options.use_virtual_time(0);
    let election_timeout = options.election_timeout;
    let network = Network::new(options);
    let mut replicas = Vec::new();
    for id in 1..=3 {
        let host = network.start(id, &Disks::default()).await;
        for group in 1..=3 {
            replicas.push(host.create(group, (1..=3).map(|id| (id, id)), Nothing).await.unwrap());
        }
    }
    let patience = Duration::from_secs(60);
    replicas.first().unwrap().with_timeout(patience).write(()).await.unwrap();
    let start = Instant::now();
    while let count @ 1.. = allocations_within(election_timeout).await {
        assert!(start.elapsed() < patience, "{count} allocations");
    }
}

async fn allocations_within(time: Duration) -> u64 {
    let session = Session::new().no_stdout().no_file();
    let span = session.operation("idle").measure_process().iterations(1);
    sleep(time).await;
    drop(span);
    session.to_report().operations().map(|(_, operation)| operation.total_allocations_count()).sum()
}
