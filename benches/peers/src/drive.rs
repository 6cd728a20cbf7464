//! Measures a cluster. Payloads, number of batches in flight and clock are the same for all implementations.

use std::time::Duration;

use alloc_tracker::Session;
use nix::sys::resource::{UsageWho, getrusage};
use nix::time::ClockId;

use crate::cluster::{BenchCluster, COMPACT_EVERY, Cell, payload};

pub(crate) struct Driven {
    cell: Cell,
    cluster: Box<dyn BenchCluster>,
    proposed: u64,
}

/// Per entry, summed over all replicas.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pass {
    pub(crate) nanoseconds: f64,
    pub(crate) messages: f64,
    pub(crate) allocations: f64,
    /// Minor page faults, which are close to zero in the steady state.
    pub(crate) faults: f64,
}

impl Driven {
    /// Runs the cluster through two compactions. Until the second one, its logs may still grow into memory that the
    /// process has never touched, so a measurement would consist largely of page faults.
    pub(crate) fn warmed_up(cell: Cell, cluster: Box<dyn BenchCluster>) -> Self {
        let mut driven = Self { cell, cluster, proposed: 0 };
        driven.run_until_compacted();
        driven.run_until_compacted();
        driven
    }

    /// Measures for at least `duration`, from one compaction to a later one, so that every library pays for freeing as
    /// many entries as it appends. The pipeline is full at the start and at the end.
    pub(crate) fn pass(&mut self, duration: Duration) -> Pass {
        let session = Session::new().no_stdout().no_file();
        let applied = self.cluster.applied();
        let messages = self.cluster.messages();
        let faults = minor_faults();
        let span = session.operation("pass").measure_thread();
        let start = thread_time();
        let elapsed = loop {
            self.run_until_compacted();
            let elapsed = thread_time() - start;
            if elapsed >= duration {
                break elapsed;
            }
        };
        drop(span.iterations(1));

        let faults = minor_faults() - faults;
        let allocations: u64 = session.to_report().operations().map(|(_, pass)| pass.total_allocations_count()).sum();
        let entries = (self.cluster.applied() - applied) as f64;
        Pass {
            nanoseconds: elapsed.as_nanos() as f64 / entries,
            messages: (self.cluster.messages() - messages) as f64 / entries,
            allocations: allocations as f64 / entries,
            faults: faults as f64 / entries,
        }
    }

    /// Applies the entries in flight. Panics if an entry was lost.
    pub(crate) fn finish(mut self) {
        let mut ticks = 0;
        while self.cluster.applied() < self.proposed {
            self.cluster.tick();
            (0..20).for_each(|_| self.cluster.round());
            ticks += 1;
            assert!(ticks < IDLE_ROUNDS_MAX, "{} of {} are applied", self.cluster.applied(), self.proposed);
        }
        assert_eq!(self.cluster.applied(), self.proposed, "more was applied than proposed");
    }

    /// Runs until every replica has compacted its log once more. Panics if one of them doesn't.
    fn run_until_compacted(&mut self) {
        let log_starts = self.cluster.log_starts();
        let overdue = self.cluster.applied() + 2 * COMPACT_EVERY + WINDOW * self.cell.batch as u64;
        while self.cluster.log_starts().iter().zip(&log_starts).any(|(now, before)| now == before) {
            assert!(self.cluster.applied() < overdue, "a log is not compacted");
            self.run_rounds(ENTRIES_PER_CHECK);
        }
    }

    fn run_rounds(&mut self, entries: u64) {
        let mut applied = self.cluster.applied();
        let goal = applied + entries;
        let mut idle_rounds = 0;
        while applied < goal {
            if self.proposed - applied < WINDOW * self.cell.batch as u64 {
                self.propose();
            }
            self.cluster.round();
            let before = std::mem::replace(&mut applied, self.cluster.applied());
            idle_rounds = if applied > before { 0 } else { idle_rounds + 1 };
            assert!(idle_rounds < IDLE_ROUNDS_MAX, "{applied} of {} are applied", self.proposed);
        }
    }

    fn propose(&mut self) {
        let numbers = self.proposed..self.proposed + self.cell.batch as u64;
        self.proposed = numbers.end;
        self.cluster.propose(numbers.map(|number| payload(number, self.cell.payload)).collect());
    }
}

/// Maximum number of batches in flight.
const WINDOW: u64 = 8;

/// Some libraries take a lock to report the start of their log, so the check for a compaction must be rare.
const ENTRIES_PER_CHECK: u64 = 256;

const IDLE_ROUNDS_MAX: u32 = 100_000;

fn thread_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
}

fn minor_faults() -> i64 {
    getrusage(UsageWho::RUSAGE_SELF).unwrap().minor_page_faults()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::floor;

    const CELL: Cell = Cell { replicas: 3, batch: 16, payload: 16, encoded: false };

    struct Faulty(Box<dyn BenchCluster>, fn(&mut Vec<Bytes>));

    impl BenchCluster for Faulty {
        fn propose(&mut self, mut batch: Vec<Bytes>) {
            self.1(&mut batch);
            self.0.propose(batch);
        }
        fn round(&mut self) {
            self.0.round();
        }
        fn tick(&mut self) {
            self.0.tick();
        }
        fn applied(&self) -> u64 {
            self.0.applied()
        }
        fn log_starts(&self) -> Vec<u64> {
            self.0.log_starts()
        }
        fn messages(&self) -> u64 {
            self.0.messages()
        }
    }

    fn drive(fault: fn(&mut Vec<Bytes>)) {
        let mut driven = Driven::warmed_up(CELL, Box::new(Faulty(Box::new(floor::cluster(CELL)), fault)));
        driven.pass(Duration::from_millis(1));
        driven.finish();
    }

    #[test]
    fn a_correct_cluster_is_measured() {
        drive(|_| {});
    }

    #[test]
    #[should_panic(expected = "instead of")]
    fn a_lost_entry_fails_the_measurement() {
        drive(|batch| drop(batch.pop()));
    }

    #[test]
    #[should_panic(expected = "instead of")]
    fn a_changed_order_fails_the_measurement() {
        drive(|batch| batch.swap(3, 5));
    }

    #[test]
    #[should_panic(expected = "are applied")]
    fn a_stuck_cluster_fails_the_measurement() {
        drive(Vec::clear);
    }
}
