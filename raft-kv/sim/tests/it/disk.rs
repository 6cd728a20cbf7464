//! The block log on a simulated disk: the conformance suite of `raft-core`, the faults D1 to D9, and random damage.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::error::StorageError;
use raft_core::storage::{HardState, Incarnation, SnapshotChunk, SnapshotMeta, Write, WriteId, WriteOp};
use raft_core::{Configuration, Digest, Entry, LogIndex, NodeId, Payload, Storage, Term};
use raft_kv::BlockLog;
use raft_kv::internals::MemDisk;
use raft_kv::log::{ClusterId, DiskError, Genesis, LogOptions, OpenError};
use raft_kv_sim::internals::{chance, rng};
use raft_kv_sim::{Rng, SimDisk, SimulatedDisk};
use raft_suite::StorageHarness;
use rand::RngExt;

type Log = BlockLog<SimDisk>;

fn genesis() -> Genesis {
    Genesis::new(ClusterId::from_name("simulated"), members())
}

fn members() -> Configuration {
    Configuration::new([1, 2, 3].map(NodeId))
}

const SHORT: u64 = 1_000;
const LONG: u64 = 1 << 14;

fn segments_of(bytes: u64) -> LogOptions {
    let mut options = LogOptions::default();
    options.segment_bytes = bytes;
    options
}

fn open(disk: &SimDisk) -> Result<Log, OpenError> {
    BlockLog::open(disk.clone(), genesis(), segments_of(SHORT))
}

fn sync(disk: &SimDisk) {
    let _ = disk.begin_sync();
    disk.end_sync();
}

fn io() -> DiskError {
    DiskError::Io { what: String::from("injected") }
}

fn damaged(opened: Result<Log, OpenError>) -> bool {
    matches!(opened, Err(OpenError::Storage(StorageError::Damaged { .. })))
}

enum Crashes {
    /// At every byte: either all sectors before it are written, or every other one.
    Everywhere,
    AtRandom(Box<Rng>),
}

struct Suite {
    crashes: Crashes,
    step: u64,
}

impl StorageHarness for Suite {
    type Storage = Log;

    fn create(&mut self, genesis: Configuration, incarnation: Incarnation) -> Log {
        assert_eq!(genesis, members());
        BlockLog::create(SimDisk::new(String::from("disk 1")), self::genesis(), incarnation, segments_of(SHORT))
            .unwrap()
    }

    fn advance(&mut self, log: &mut Log) {
        self.step += 1;
        log.disk().end_sync();
        let _ = log.disk().begin_sync();
        if self.step.is_multiple_of(3) {
            log.disk().end_sync();
        }
    }

    fn crash_points(&self, log: &Log) -> u64 {
        match self.crashes {
            Crashes::Everywhere => 2 * (1 + log.disk().unsynced()),
            Crashes::AtRandom(_) => 10,
        }
    }

    fn crash(&mut self, log: Log, point: u64) -> Result<Log, String> {
        let disk = log.into_disk();
        match &mut self.crashes {
            Crashes::Everywhere => {
                disk.crash_with(point / 2, |_, sector| point.is_multiple_of(2) || sector.is_multiple_of(2));
            }
            Crashes::AtRandom(_) if point == 0 => disk.crash_with(0, |_, _| true),
            Crashes::AtRandom(_) if point == 9 => disk.crash_with(u64::MAX, |_, _| true),
            Crashes::AtRandom(rng) => disk.crash(rng),
        }
        open(&disk).map_err(|error| error.to_string())
    }

    fn fail(&mut self, log: &mut Log) -> bool {
        log.disk().fail(io());
        true
    }

    fn seeds(&self) -> u64 {
        16_u64.div_ceil(raft_suite::internals::stride() as u64)
    }
}

#[test]
fn a_block_log_passes_the_suite_with_crashes_at_every_byte() {
    raft_suite::storage(Suite { crashes: Crashes::Everywhere, step: 0 });
}

#[test]
fn a_block_log_passes_the_suite_with_crashes_at_random() {
    raft_suite::storage(Suite { crashes: Crashes::AtRandom(Box::new(rng(1, "suite"))), step: 0 });
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Held {
    hard_state: HardState,
    snapshot: LogIndex,
    before: LogIndex,
    chain: Vec<Digest>,
}

impl Held {
    fn read(log: &Log) -> Self {
        let before = log.first_index().prev();
        let digest = |index| log.digest(LogIndex(index)).unwrap().unwrap();
        Self {
            hard_state: log.hard_state().unwrap(),
            snapshot: log.snapshot_meta().unwrap().last_included_index,
            before,
            chain: (before.0..=log.last_index().0).map(digest).collect(),
        }
    }
}

struct LogRun {
    disk: SimDisk,
    log: Log,
    held: Vec<Held>,
}

impl LogRun {
    fn new(options: LogOptions) -> Self {
        let disk = SimDisk::new(String::from("disk 1"));
        let log = BlockLog::create(disk.clone(), genesis(), Incarnation(7), options).unwrap();
        Self { disk, held: vec![Held::read(&log)], log }
    }

    fn with(payloads: &[usize]) -> Self {
        let mut run = Self::new(segments_of(LONG));
        for payload in payloads {
            run.append(&[*payload]).unwrap();
            sync(&run.disk);
            run.log.persisted().unwrap();
        }
        run
    }

    fn write(&mut self, op: WriteOp) -> Result<WriteId, StorageError> {
        let id = WriteId(self.held.len() as u64);
        self.log.write(Write { id, op })?;
        self.held.push(Held::read(&self.log));
        Ok(id)
    }

    fn append(&mut self, payloads: &[usize]) -> Result<WriteId, StorageError> {
        let last = self.log.last_index();
        let term = self.term();
        let entry = |(at, len): (u64, &usize)| Entry {
            index: LogIndex(last.0 + at),
            term,
            payload: Payload::Command(Bytes::from(vec![at as u8; *len])),
        };
        let entries: Arc<[Entry]> = (1..).zip(payloads).map(entry).collect();
        self.write(WriteOp::Append { entries, digests: None })
    }

    fn vote(&mut self, above: u64) -> Result<WriteId, StorageError> {
        let current_term = Term(self.log.hard_state().unwrap().current_term.0 + above);
        self.write(WriteOp::HardState(HardState { current_term, voted_for: Some(NodeId(2)), ..HardState::default() }))
    }

    fn term(&self) -> Term {
        let last = self.log.term(self.log.last_index()).unwrap();
        last.max(self.log.hard_state().unwrap().current_term)
    }

    fn snapshot(&mut self, rng: &mut Rng) {
        let first = self.log.snapshot_meta().unwrap().last_included_index.next();
        let last = self.log.last_index();
        if first > last {
            return;
        }
        let index = LogIndex(rng.random_range(first.0..=last.0));
        let meta = SnapshotMeta {
            last_included_index: index,
            last_included_term: self.log.term(index).unwrap(),
            digest: self.log.digest(index).unwrap(),
            configuration: members(),
            state: None,
            apply_state: raft_core::replica::ApplyState::new(),
        };
        for (offset, done) in [(0, false), (300, true)] {
            let data = Bytes::from(vec![9; 300]);
            let chunk = SnapshotChunk { meta: meta.clone(), offset, data, done };
            self.write(WriteOp::SnapshotChunk(Box::new(chunk))).unwrap();
        }
        let keep_from = chance(rng, 700).then(|| LogIndex(rng.random_range(self.log.first_index().0..=index.0 + 1)));
        self.write(WriteOp::InstallSnapshot { index, keep_from }).unwrap();
    }

    fn random_write(&mut self, rng: &mut Rng) {
        let snapshot = self.log.snapshot_meta().unwrap().last_included_index.0;
        let last = self.log.last_index().0;
        match rng.random_range(0..20) {
            0..4 => drop(self.vote(rng.random_range(1..3)).unwrap()),
            4..6 if last > snapshot => {
                let from = LogIndex(rng.random_range(snapshot + 1..=last));
                self.write(WriteOp::Truncate(from)).unwrap();
            }
            6 => self.snapshot(rng),
            _ => {
                let count = rng.random_range(1..4);
                let len_max = if chance(rng, 200) { 1500 } else { 40 };
                let lens: Vec<usize> = (0..count).map(|_| rng.random_range(0..len_max)).collect();
                self.append(&lens).unwrap();
            }
        }
    }

    fn random_steps(mut self, count: u32, crash_permille: u32, rng: &mut Rng) -> Self {
        for _ in 0..count {
            match rng.random_range(0..10) {
                0..5 => self.random_write(rng),
                5..7 => drop(self.disk.begin_sync()),
                7..9 => self.disk.end_sync(),
                9 if chance(rng, 400) => self.log.seal(LogIndex(0)),
                _ => drop(self.log.persisted().unwrap()),
            }
            if chance(rng, crash_permille) {
                self = self.crash(rng);
            }
        }
        self
    }

    /// The reopened log must have its content after some write, and nothing that was reported may be lost.
    fn crash(self, rng: &mut Rng) -> Self {
        let (disk, held, reported) = self.end();
        disk.crash(rng);
        let log = open(&disk).unwrap();
        let found = Held::read(&log);
        assert!(held[reported..].contains(&found), "{found:?} is none of {:?}", &held[reported..]);
        Self { disk, held: vec![found], log }
    }

    fn end(mut self) -> (SimDisk, Vec<Held>, usize) {
        let reported = self.log.persisted().map_or(0, |id| id.0 as usize);
        (self.disk, self.held, reported)
    }
}

fn is_found_in_snapshot(opened: Result<Log, OpenError>) -> bool {
    let Ok(log) = &opened else { return damaged(opened) };
    let index = log.snapshot_meta().unwrap().last_included_index;
    matches!(log.snapshot_chunk(index, 0, usize::MAX), Err(StorageError::Damaged { .. }))
}

fn holding(bytes: Vec<u8>) -> SimDisk {
    SimDisk::holding(MemDisk::from_files([(FIRST.into(), bytes)]))
}

const FIRST: &str = "segment-0000000000000001";

#[test]
fn d2_random_damage_is_always_found() {
    let mut rotten = 0;
    let mut crashed_first = 0;
    let mut of_snapshots = 0;
    let seeds = 3_000 / raft_suite::internals::stride() as u64;
    for seed in 0..seeds {
        let mut rng = rng(seed, "rot");
        let run = LogRun::new(if seed % 2 == 0 { segments_of(SHORT) } else { segments_of(LONG) });
        let (disk, ..) = run.random_steps(rng.random_range(5..60), 30, &mut rng).end();
        let crashes_first = chance(&mut rng, 500);
        if crashes_first {
            disk.crash(&mut rng);
        }
        let Some((file, at)) = disk.rot(&mut rng) else { continue };
        if !crashes_first {
            disk.crash(&mut rng);
        }
        rotten += 1;
        crashed_first += u64::from(crashes_first);
        let found = disk.contents();
        if file.starts_with("snapshot-") {
            of_snapshots += 1;
            assert!(is_found_in_snapshot(open(&disk)), "seed {seed}: rot at byte {at} of {file} is not found");
            continue;
        }
        assert!(damaged(open(&disk)), "seed {seed}: rot at byte {at} of {file} is not found");
        assert_eq!(disk.contents(), found, "seed {seed}: opening a damaged directory changes it");
        let reopened = BlockLog::open_or_create(disk, genesis(), Incarnation(8), segments_of(SHORT));
        assert!(damaged(reopened), "seed {seed}: a new log replaces the damaged one, rot at byte {at} of {file}");
    }
    assert!(
        rotten > seeds * 2 / 3 && of_snapshots > seeds / 30,
        "{rotten} damaged disks, {of_snapshots} with a damaged snapshot"
    );
    assert!(crashed_first.min(rotten - crashed_first) >= seeds * 7 / 30, "{crashed_first} of {rotten}");
}

#[test]
fn d15_a_bad_sector_in_a_sealed_log_is_always_found() {
    let mut found = BTreeSet::new();
    for seed in (0..1_000).step_by(raft_suite::internals::stride()) {
        let mut rng = rng(seed, "sector");
        let run = LogRun::new(if seed % 2 == 0 { segments_of(SHORT) } else { segments_of(LONG) });
        let (disk, held, reported) = run.random_steps(rng.random_range(5..60), 30, &mut rng).end();
        let Some(file) = disk.damage_sector(&mut rng) else { continue };
        disk.crash(&mut rng);
        let opened = open(&disk);
        let kind = file.split('-').next().unwrap();
        let is_right = match kind {
            "seal" => held[reported..].contains(&Held::read(&opened.unwrap())),
            "snapshot" => is_found_in_snapshot(opened),
            _ => damaged(opened),
        };
        assert!(is_right, "seed {seed}: damage in {file}");
        found.insert(String::from(kind));
    }
    assert_eq!(found.len(), 3, "{found:?}");
}

fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1
}

/// The random damage above spares the last frame, because damage there cannot be distinguished from a torn write.
#[test]
fn damage_in_the_last_frame_looks_like_a_torn_write() {
    let (disk, held, reported) = LogRun::with(&[10, 10, 10]).end();
    assert_eq!(reported, 3);
    let mut bytes = disk.contents().remove(FIRST).unwrap();
    let end = used(&bytes);
    bytes[end - 1] ^= 1;
    assert_eq!(Held::read(&open(&holding(bytes)).unwrap()), held[2]);
}

#[test]
fn d1_a_torn_tail_is_cut_and_nothing_acknowledged_is_lost() {
    let mut found = BTreeSet::new();
    let interrupted = || {
        let mut run = LogRun::with(&[10, 600, 30]);
        run.append(&[700, 20]).unwrap();
        let _ = run.disk.begin_sync();
        run.vote(1).unwrap();
        run
    };
    for (kept, pattern) in
        itertools::iproduct!((0..=interrupted().disk.unsynced()).rev().step_by(raft_suite::internals::stride()), 0..4)
    {
        let (disk, held, reported) = interrupted().end();
        assert_eq!(reported, 3);
        disk.crash_with(kept, |_, sector| pattern & (1 << (sector % 2)) != 0);
        let mut log = open(&disk).unwrap();
        let state = held[reported..].iter().position(|held| *held == Held::read(&log));
        found.insert(state.expect("a durable write is lost"));
        assert_eq!(disk.unsynced(), 0, "an open log contains data that is not durable");
        let vote = HardState { current_term: Term(9), ..HardState::default() };
        log.write(Write { id: WriteId(1), op: WriteOp::HardState(vote) }).unwrap();
        sync(&disk);
        assert_eq!(log.persisted(), Ok(WriteId(1)));
    }
    assert_eq!(found, BTreeSet::from([0, 1, 2]));
}

#[test]
fn d2_damage_in_the_middle_is_not_mistaken_for_the_end_of_the_log() {
    let run = LogRun::with(&[10, 200, 30]);
    let (disk, held, _) = run.end();
    let bytes = disk.contents().remove(FIRST).unwrap();
    let mut found = 0;
    let mut cut = 0;
    let end = used(&bytes);
    for at in 0..end {
        let mut bytes = bytes.clone();
        bytes[at] ^= 1 << (at % 8);
        match open(&holding(bytes)) {
            Ok(log) if Held::read(&log) == held[2] => cut += 1,
            opened => {
                assert!(damaged(opened), "byte {at}");
                found += 1;
            }
        }
    }
    assert_eq!((found, cut), (end - cut, 24 + 1 + 61 + 30), "more than the last frame was removed");
}

/// After a restart, the log has everything that was reported, and everything that it then has is durable.
#[test]
fn d3_a_failed_sync_is_final_until_the_log_is_opened_again() {
    for seed in (0..300).step_by(raft_suite::internals::stride()) {
        let mut rng = rng(seed, "d3");
        let mut run = LogRun::with(&[10, 20]);
        let failed = run.append(&[900, 900]).unwrap();
        run.disk.fail(io());
        let _ = run.disk.begin_sync();
        assert!(run.log.persisted().unwrap() < failed);
        run.disk.end_sync();
        let poisoned = |result: Result<WriteId, StorageError>| matches!(result, Err(StorageError::Poisoned { .. }));
        assert!(poisoned(run.log.persisted()) && poisoned(run.append(&[1])) && poisoned(run.vote(1)));
        sync(&run.disk);
        assert!(poisoned(run.log.persisted()));
        let mut restart = || {
            run.disk.crash(&mut rng);
            Held::read(&open(&run.disk).unwrap())
        };
        let found = restart();
        assert!(run.held[2..].contains(&found), "seed {seed}");
        assert_eq!(restart(), found, "seed {seed}: content of the opened log was not durable");
    }
}

#[test]
fn d5_a_write_is_reported_only_after_its_sync() {
    let mut run = LogRun::new(segments_of(LONG));
    assert_eq!(run.log.persisted(), Ok(WriteId(0)));
    run.append(&[10]).unwrap();
    assert_eq!(run.log.persisted(), Ok(WriteId(0)));
    assert!(run.disk.begin_sync().is_some());
    run.vote(1).unwrap();
    assert_eq!(run.log.persisted(), Ok(WriteId(0)));
    run.disk.end_sync();
    assert_eq!(run.log.persisted(), Ok(WriteId(1)));
    sync(&run.disk);
    assert_eq!(run.log.persisted(), Ok(WriteId(2)));
    let (disk, held, _) = run.end();
    disk.crash_with(0, |_, _| true);
    assert_eq!(Held::read(&open(&disk).unwrap()), held[2]);
}

/// After a write that does not fit into the reserved space, the log allows only reads until it is opened again.
#[test]
fn d6_a_write_without_free_space_fails() {
    let mut run = LogRun::with(&[10, 20]);
    run.disk.set_full(true);
    run.append(&[30]).unwrap();
    let refused = run.append(&[usize::try_from(LONG).unwrap()]).unwrap_err();
    assert!(refused.to_string().contains("no space left") && matches!(refused, StorageError::Poisoned { .. }));
    run.disk.set_full(false);
    assert!(matches!(run.append(&[30]), Err(StorageError::Poisoned { .. })));
    assert_eq!(run.log.entries(LogIndex(1), LogIndex(2), usize::MAX).unwrap().len(), 2);
    let (disk, held, _) = run.end();
    disk.crash_with(u64::MAX, |_, _| true);
    disk.set_full(true);
    assert!(held[2..].contains(&Held::read(&open(&disk).unwrap())));
}

#[test]
fn d8_lost_files_are_noticed_and_replaced_by_a_new_disk() {
    let (disk, ..) = LogRun::with(&[10]).end();
    disk.wipe();
    assert!(matches!(open(&disk), Err(OpenError::Missing { .. })));
    let log = BlockLog::open_or_create(disk, genesis(), Incarnation(8), segments_of(SHORT)).unwrap();
    assert_eq!((log.last_index(), log.incarnation()), (LogIndex(0), Incarnation(8)));
}

#[test]
fn d9_a_read_error_is_not_an_empty_result() {
    let run = LogRun::with(&[10, 20]);
    run.disk.fail_reads(true);
    let failed = |error: StorageError| matches!(error, StorageError::Exhausted { .. });
    assert!(failed(run.log.entries(LogIndex(1), LogIndex(2), usize::MAX).unwrap_err()));
    assert!(failed(run.log.digest(LogIndex(2)).unwrap_err()));
    assert_eq!(run.log.last_index(), LogIndex(2));
    let (disk, held, _) = run.end();
    disk.crash_with(0, |_, _| true);
    assert!(open(&disk).is_err());
    assert!(BlockLog::open_or_create(disk.clone(), genesis(), Incarnation(8), segments_of(SHORT)).is_err());
    disk.fail_reads(false);
    assert_eq!(Held::read(&open(&disk).unwrap()), held[2]);
}

#[test]
fn equal_seeds_give_equal_logs() {
    let lead = |seed| {
        let run = LogRun::new(segments_of(SHORT)).random_steps(200, 50, &mut rng(seed, "life"));
        (run.disk.contents(), run.disk.writes(), run.held)
    };
    assert_eq!(lead(1), lead(1));
    assert_ne!(lead(1).0, lead(2).0);
}
