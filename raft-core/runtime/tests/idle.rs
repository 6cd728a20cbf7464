//! Counts the allocations of the whole process, so this test has a program of its own.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::alloc::System;
use std::time::{Duration, Instant};

use alloc_tracker::{Allocator, Session};
use raft_runtime::Application;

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
#[tokio::test]
async fn idle_groups_allocate_nothing() {
    let election_timeout = Duration::from_millis(300);
    let network = Network::with_threads(election_timeout);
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
    while let count @ 1.. = allocations_within(election_timeout) {
        assert!(start.elapsed() < patience, "{count} allocations");
    }
}

fn allocations_within(time: Duration) -> u64 {
    let session = Session::new().no_stdout().no_file();
    let span = session.operation("idle").measure_process().iterations(1);
    std::thread::sleep(time);
    drop(span);
    session.to_report().operations().map(|(_, operation)| operation.total_allocations_count()).sum()
}
