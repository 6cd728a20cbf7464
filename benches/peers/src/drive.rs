//! Measures a cluster. Payloads, number of batches in flight and clock are the same for all implementations.

use std::time::Duration;

use alloc_tracker::Session;
use rustix::time::{ClockId, clock_gettime};

use crate::cluster::{BenchCluster, Cell, payload};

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
}

impl Driven {
    pub(crate) fn new(cell: Cell, cluster: Box<dyn BenchCluster>) -> Self {
        Self { cell, cluster, proposed: 0 }
    }

    /// The pipeline is full at the start and at the end.
    pub(crate) fn pass(&mut self, duration: Duration) -> Pass {
        self.warm_up();
        let applied = self.cluster.applied();
        let messages = self.cluster.messages();
        let start = thread_time();
        let mut elapsed = Duration::ZERO;
        while elapsed < duration {
            self.run_rounds(self.entries_per_clock_read());
            elapsed = thread_time() - start;
        }
        let entries = (self.cluster.applied() - applied) as f64;
        let messages = (self.cluster.messages() - messages) as f64;
        self.drain();
        Pass { nanoseconds: elapsed.as_nanos() as f64 / entries, messages: messages / entries }
    }

    pub(crate) fn count_allocations(&mut self, entries: u64) -> f64 {
        self.warm_up();
        let session = Session::new().no_stdout().no_file();
        let applied = self.cluster.applied();
        let span = session.operation("pass").measure_thread();
        self.run_rounds(entries);
        drop(span.iterations(1));
        let entries = (self.cluster.applied() - applied) as f64;
        self.drain();
        session.to_report().operations().map(|(_, pass)| pass.total_allocations_count()).sum::<u64>() as f64 / entries
    }

    fn warm_up(&mut self) {
        self.run_rounds(4 * self.entries_per_clock_read());
    }

    /// Reading the clock is a system call, so it must be rare.
    const fn entries_per_clock_read(&self) -> u64 {
        if self.cell.batch > 256 { self.cell.batch as u64 } else { 256 }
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

    /// Panics if an entry was lost.
    fn drain(&mut self) {
        let mut ticks = 0;
        while self.cluster.applied() < self.proposed {
            self.cluster.tick();
            (0..20).for_each(|_| self.cluster.round());
            ticks += 1;
            assert!(ticks < IDLE_ROUNDS_MAX, "{} of {} are applied", self.cluster.applied(), self.proposed);
        }
        assert_eq!(self.cluster.applied(), self.proposed, "more was applied than proposed");
    }
}

/// Maximum number of batches in flight.
const WINDOW: u64 = 8;

const IDLE_ROUNDS_MAX: u32 = 100_000;

fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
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
        fn messages(&self) -> u64 {
            self.0.messages()
        }
    }

    fn drive(fault: fn(&mut Vec<Bytes>)) {
        Driven::new(CELL, Box::new(Faulty(Box::new(floor::cluster(CELL)), fault))).pass(Duration::from_millis(1));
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
