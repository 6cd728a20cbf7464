use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use raft_sim::{Failure, Report, Time};

use super::engine::SimEngine;
use super::interrupt::Interrupt;

#[derive(Clone, Debug, Default)]
pub(crate) struct FinishedRun {
    pub(crate) seed: u64,
    pub(crate) simulated: Time,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    pub(crate) steps: u64,
    pub(crate) operations: u64,
    pub(crate) committed: u64,
    pub(crate) fingerprint: u64,
    pub(crate) failure: Option<Failure>,
}

impl FinishedRun {
    fn new(seed: u64, report: Report) -> Self {
        let Report { simulated, faults, steps, operations, committed, fingerprint, failure, .. } = report;
        Self { seed, simulated, faults, steps, operations, committed, fingerprint, failure }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SeedRange {
    pub(crate) engine: SimEngine,
    pub(crate) seeds: Range<u64>,
    pub(crate) threads: usize,
    pub(crate) deadline: Option<Instant>,
    /// All lower seeds have started by then, and still run to their end.
    pub(crate) until_failure: bool,
}

pub(crate) fn work(work: &SeedRange, interrupt: &Interrupt, mut handle: impl FnMut(FinishedRun)) {
    let next = Arc::new(AtomicU64::new(work.seeds.start));
    let ended = Arc::new(AtomicBool::new(false));
    let (sender, receiver) = channel();
    for _ in 0..work.threads {
        let (work, next, ended) = (work.clone(), next.clone(), ended.clone());
        let (sender, interrupt) = (sender.clone(), interrupt.clone());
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

fn worker(work: &SeedRange, next: &AtomicU64, ended: &AtomicBool, sender: &Sender<FinishedRun>, interrupt: &Interrupt) {
    let continues = || !interrupt.is_set() && !ended.load(Ordering::Relaxed);
    while continues() && work.deadline.is_none_or(|deadline| Instant::now() < deadline) {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if !work.seeds.contains(&seed) {
            return;
        }
        let done = match work.engine.plan(seed) {
            Ok(plan) => FinishedRun::new(seed, work.engine.run(plan, false)),
            Err(failure) => FinishedRun { seed, failure: Some(failure), ..FinishedRun::default() },
        };
        if work.until_failure && done.failure.is_some() {
            ended.store(true, Ordering::Relaxed);
        }
        if sender.send(done).is_err() {
            return;
        }
    }
}

const INTERRUPT_CHECK: Duration = Duration::from_millis(100);
