//! Runs the conformance suite of `raft-core` for storages on the block log.

use std::time::Duration;

use raft_suite::StorageHarness;

use super::*;

/// Crashes at every byte, or at a sample of them: with all sectors before it written, or every other one.
struct InMemory {
    step: u64,
    options: LogOptions,
}

impl StorageHarness for InMemory {
    type Storage = BlockLog<MemDisk>;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> Self::Storage {
        assert_eq!(genesis, servers());
        open_or_create(MemDisk::new(), incarnation, self.options).unwrap()
    }

    fn advance(&mut self, log: &mut Self::Storage) {
        self.step += 1;
        let submitted = log.disk().submitted();
        let durable = log.disk_mut().durable().unwrap_or(submitted);
        let part = durable + (submitted - durable) * (self.step % 5) / 4;
        log.disk_mut().sync_to(if self.step.is_multiple_of(3) { submitted } else { part });
    }

    fn crash_points(&self, log: &Self::Storage) -> u64 {
        2 * (1 + log.disk().unsynced().div_ceil(raft_suite::internals::stride() as u64))
    }

    fn crash(&mut self, log: Self::Storage, point: u64) -> Result<Self::Storage, String> {
        let kept = (point / 2 * raft_suite::internals::stride() as u64).min(log.disk().unsynced());
        let disk = log.disk().crash(kept, |_, sector| point.is_multiple_of(2) || sector % 2 == 0);
        open(disk, self.options).map_err(|error| error.to_string())
    }

    fn fail(&mut self, log: &mut Self::Storage) -> bool {
        log.disk_mut().fail(DiskError::Io { what: String::from("injected") });
        true
    }

    fn seeds(&self) -> u64 {
        8_u64.div_ceil(raft_suite::internals::stride() as u64)
    }
}

#[test]
fn a_block_log_in_memory_passes() {
    // A sample takes only the first case. The last one archives a segment for each write.
    let cases = [segments_of(700), LogOptions::default(), LogOptions { segment_bytes: 0, archive: true }];
    for options in cases.into_iter().step_by(raft_suite::internals::stride()) {
        println!("{options:?}");
        raft_suite::storage(InMemory { step: 0, options });
    }
}

/// This disk violates the contract of `Disk`, but the log must still fulfil its own (fault D3).
struct OnRecoveringDisk;

impl StorageHarness for OnRecoveringDisk {
    type Storage = BlockLog<TracedDisk>;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> Self::Storage {
        assert_eq!(genesis, servers());
        open_or_create(TracedDisk::default(), incarnation, segments_of(700)).unwrap()
    }

    fn advance(&mut self, log: &mut Self::Storage) {
        log.disk_mut().mem.sync();
    }

    fn crash_points(&self, _: &Self::Storage) -> u64 {
        1
    }

    fn crash(&mut self, log: Self::Storage, _: u64) -> Result<Self::Storage, String> {
        let disk = TracedDisk::new(log.disk().mem.crash(0, |_, _| true), Spares::AtOnce);
        open(disk, segments_of(700)).map_err(|error| error.to_string())
    }

    fn fail(&mut self, log: &mut Self::Storage) -> bool {
        log.disk_mut().fails_once = true;
        true
    }

    fn seeds(&self) -> u64 {
        8_u64.div_ceil(raft_suite::internals::stride() as u64)
    }
}

#[test]
fn d3_a_block_log_on_a_disk_that_works_again_after_a_failure_passes() {
    raft_suite::storage(OnRecoveringDisk);
}

/// A crash is a process that ends after its last write: a power failure cannot be simulated here.
struct OnFiles(Vec<TestDir>);

impl StorageHarness for OnFiles {
    type Storage = BlockLog<FileDisk>;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> Self::Storage {
        assert_eq!(genesis, servers());
        self.0.push(TestDir::new(segments_of(2000)));
        let disk = FileDisk::open(self.0.last().unwrap().path(), || ()).unwrap();
        open_or_create(disk, incarnation, segments_of(2000)).unwrap()
    }

    fn advance(&mut self, _: &mut Self::Storage) {
        std::thread::sleep(Duration::from_micros(500));
    }

    fn crash_points(&self, _: &Self::Storage) -> u64 {
        1
    }

    fn crash(&mut self, log: Self::Storage, _: u64) -> Result<Self::Storage, String> {
        let dir = self.0.iter().find(|dir| dir.path() == log.disk().dir()).unwrap();
        close(log);
        dir.open().map_err(|error| error.to_string())
    }

    fn seeds(&self) -> u64 {
        8_u64.div_ceil(raft_suite::internals::stride() as u64)
    }
}

#[test]
fn a_block_log_on_real_files_passes() {
    raft_suite::storage(OnFiles(Vec::new()));
}
