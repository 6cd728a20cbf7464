//! Runs a range of seeds on worker threads, and passes each report to the calling thread.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use raft_kv_sim::Report;

use super::engine::SimEngine;
use super::interrupt::Interrupt;

#[derive(Clone, Debug)]
pub(crate) struct SeedRange {
    pub(crate) engine: SimEngine,
    pub(crate) seeds: Range<u64>,
    pub(crate) threads: usize,
    pub(crate) deadline: Option<Instant>,
    /// All lower seeds have started by then, and still run to their end.
    pub(crate) until_failure: bool,
}

pub(crate) fn work(work: &SeedRange, interrupt: &Interrupt, mut handle: impl FnMut(Report)) {
    let next = Arc::new(AtomicU64::new(work.seeds.start));
    let ended = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = channel();
    for _ in 0..work.threads {
        let work = work.clone();
        let next = next.clone();
        let ended = ended.clone();
        let sender = sender.clone();
        let interrupt = interrupt.clone();
        std::thread::spawn(move || worker(&work, &next, &ended, &sender, &interrupt));
    }
    drop(sender);
    while !interrupt.is_set() {
        match receiver.recv_timeout(INTERRUPT_CHECK) {
            Ok(done) => handle(done),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
    receiver.try_iter().for_each(handle);
}

fn worker(work: &SeedRange, next: &AtomicU64, ended: &AtomicBool, sender: &Sender<Report>, interrupt: &Interrupt) {
    let continues = || !interrupt.is_set() && !ended.load(Ordering::Relaxed);
    while continues() && work.deadline.is_none_or(|deadline| Instant::now() < deadline) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if !work.seeds.contains(&seed) {
            return;
        }
        let done = work.engine.run_seed(seed);
        if work.until_failure && done.failure.is_some() {
            ended.store(true, Ordering::Relaxed);
        }
        if sender.send(done).is_err() {
            return;
        }
    }
}

const INTERRUPT_CHECK: Duration = Duration::from_millis(100);
