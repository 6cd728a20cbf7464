//! Creates the possible results of a crash, and checks that the log recovers from each.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::super::*;

#[derive(Clone, Debug)]
pub(super) struct TestRng(pub(super) u64);

impl TestRng {
    pub(super) fn below(&mut self, sides: u64) -> u64 {
        // SplitMix64.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % sides
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Effort {
    /// Random sector selections per prefix of the operations.
    pub(super) masks: usize,
    /// Positions inside the last operation at which the crash happens, per prefix.
    pub(super) cuts: usize,
    /// One in this number of images crashes again during recovery, and one continues with a snapshot.
    pub(super) every: u64,
}

#[derive(Debug)]
pub(super) struct PastWrites {
    pub(super) options: LogOptions,
    /// The contents after each write, and the operation that completes it. The first item is for the contents before
    /// all writes.
    pub(super) states: Vec<(LogModel, u64)>,
    /// The last state that was reported durable.
    pub(super) reported: usize,
}

#[derive(Debug)]
pub(super) struct Images {
    pub(super) effort: Effort,
    pub(super) rng: TestRng,
    seen: HashSet<u64>,
    pub(super) whole: u64,
    pub(super) torn: u64,
    pub(super) in_doubt: u64,
    pub(super) recovering: u64,
}

type Reached = dyn FnMut() -> bool;

impl Images {
    pub(super) fn new(effort: Effort, seed: u64) -> Self {
        Self { effort, rng: TestRng(seed), seen: HashSet::new(), whole: 0, torn: 0, in_doubt: 0, recovering: 0 }
    }

    pub(super) const fn count(&self) -> u64 {
        self.whole + self.torn + self.in_doubt + self.recovering
    }

    /// Crashes after each prefix of the operations that are not durable, with complete and with torn writes.
    pub(super) fn take_all(&mut self, disk: &mut MemDisk, past: &PastWrites) {
        let durable = disk.durable().unwrap();
        let each: Vec<u64> = disk.unsynced_each().collect();
        let mut units = 0;
        for (done, last) in (0..=each.len() as u64).zip([0].into_iter().chain(each)) {
            units += last;
            // Writes that reached the device completely are recovered, reported or not.
            let complete = past.states.iter().rposition(|(_, ticket)| *ticket <= durable + done).unwrap();
            if self.is_new(&disk.crash(units, |_, _| true), past) {
                self.whole += 1;
                self.check(disk.crash(units, |_, _| true), past, complete..=complete);
            }
            for (cut, mut reached) in ways(self.effort, self.rng.clone(), last) {
                self.take_torn(disk, past, units - cut, &mut *reached);
            }
            self.rng.below(2);
        }
    }

    fn take_torn(&mut self, disk: &MemDisk, past: &PastWrites, units: u64, reached: &mut Reached) {
        let all = past.reported..=past.states.len() - 1;
        let crashed = disk.crash(units, |_, _| reached());
        if self.is_new(&crashed, past) {
            self.torn += 1;
            self.check(crashed, past, all.clone());
        }
        let in_doubt = disk.crash_in_doubt(units, |_, _| reached());
        if self.is_new(&in_doubt, past) {
            self.in_doubt += 1;
            self.check(in_doubt, past, all);
        }
    }

    fn is_new(&mut self, disk: &MemDisk, past: &PastWrites) -> bool {
        let mut hasher = DefaultHasher::new();
        (disk.contents(), disk.crash(0, |_, _| true).contents(), past.reported).hash(&mut hasher);
        self.seen.insert(hasher.finish())
    }

    /// The log must have one of these states, and then accept writes.
    fn check(&mut self, image: MemDisk, past: &PastWrites, states: std::ops::RangeInclusive<usize>) {
        let mut log = recover(image, past);
        let found = LogModel::read(&log).unwrap();
        let is_allowed = |found: &LogModel| past.states[states.clone()].iter().any(|(state, _)| state == found);
        assert!(is_allowed(&found), "{found:?} is none of {:?}", &past.states[states.clone()]);
        // A crash may undo any part of the deletion of unneeded files.
        let deleted = self.rng.below(1 + log.disk().mem.unsynced());
        for unsynced in [0, deleted] {
            let again = log.disk().mem.crash(unsynced, |_, _| true);
            assert_eq!(LogModel::read(&recover(again, past)).unwrap(), found, "opened twice");
        }
        if self.rng.below(self.effort.every) == 0
            && let Some(recovering_disk) = log.disk_mut().recovering_disk.take()
        {
            self.crash_again(&recovering_disk, past, &is_allowed);
        }
        self.check_writes(log, found, past);
    }

    fn crash_again(&mut self, recovering_disk: &MemDisk, past: &PastWrites, is_allowed: &dyn Fn(&LogModel) -> bool) {
        let mut units = 0;
        for each in [0].into_iter().chain(recovering_disk.unsynced_each()) {
            units += each;
            let rng = TestRng(self.rng.below(u64::MAX));
            let fewer = Effort { masks: 1, cuts: 1, ..self.effort };
            let all: (u64, Box<Reached>) = (0, Box::new(|| true));
            for (cut, mut reached) in ways(fewer, rng, each).into_iter().chain([all]) {
                let crashed = recovering_disk.crash(units - cut, |_, _| reached());
                if self.is_new(&crashed, past) {
                    self.recovering += 1;
                    let found = LogModel::read(&recover(crashed, past)).unwrap();
                    assert!(is_allowed(&found), "{found:?} after a crash of recovery");
                }
            }
        }
    }

    fn check_writes(&mut self, mut log: BlockLog<TracedDisk>, found: LogModel, past: &PastWrites) {
        let mut steps = vec![LogOperation::Append(vec![(1, 20), (0, 700)]), LogOperation::HardState(99, 3)];
        if self.rng.below(self.effort.every) == 0 {
            let snapshot = LogOperation::Snapshot { back: 1, len: 500, chunks: 2, tail: 1 };
            steps.extend([snapshot, LogOperation::Append(vec![(0, 700)])]);
        }
        let mut writer = WriterModel::of(found);
        let mut states = vec![writer.model.clone()];
        for step in &steps {
            for op in writes(&log, step) {
                states.push(writer.write(&mut log, op).clone());
            }
        }
        let mem = &log.disk().mem;
        let mut rng = self.rng.clone();
        let torn = mem.crash(self.rng.below(mem.unsynced()), |_, _| rng.below(2) == 0);
        let found = LogModel::read(&recover(torn, past)).unwrap();
        assert!(states.contains(&found), "{found:?} is none of {states:?}");
        log.disk_mut().mem.sync();
        assert_eq!(log.persisted().unwrap(), WriteId(states.len() as u64 - 1));
        let after = log.disk().mem.crash(0, |_, _| true);
        assert_eq!(LogModel::read(&recover(after, past)).unwrap(), writer.model);
    }
}

fn recover(image: MemDisk, past: &PastWrites) -> BlockLog<TracedDisk> {
    open_or_create(TracedDisk::new(image, Spares::AtOnce), DISK, past.options).unwrap()
}

/// Returns the length of the missing end, and the lost sectors since the last barrier.
fn ways(effort: Effort, mut rng: TestRng, units: u64) -> Vec<(u64, Box<Reached>)> {
    if units < 2 {
        return Vec::new();
    }
    let nothing: Box<Reached> = Box::new(|| false);
    let mut ways = vec![(0, nothing)];
    // Loses each of the first four sectors, or writes only that one.
    for (place, alone) in (0..4).flat_map(|place| [(place, true), (place, false)]) {
        let mut at = 0;
        let reached: Box<Reached> = Box::new(move || {
            at += 1;
            (at - 1 == place) == alone
        });
        ways.push((0, reached));
    }
    for _ in 0..effort.masks {
        let mut rng = TestRng(rng.below(u64::MAX));
        ways.push((0, Box::new(move || rng.below(2) == 0)));
    }
    for _ in 0..effort.cuts {
        let cut = 1 + rng.below(units - 1);
        ways.push((cut, Box::new(|| true)));
        let mut rng = TestRng(rng.below(u64::MAX));
        ways.push((cut, Box::new(move || rng.below(2) == 0)));
    }
    ways
}
