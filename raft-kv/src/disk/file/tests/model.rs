//! Random operations of several groups on a simulated device, and the contract of `Disk` as their oracle.

use std::sync::{OnceLock, Weak};

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};

use super::super::journal::JournalLimits;
use super::simulated::{Event, Image, SimulatedDevice, write_at};
use super::*;

/// Small enough for a short run to fill the journal several times.
pub(super) const SMALL: JournalLimits = JournalLimits {
    bytes: 8 << 10,
    backlog_bytes: 3 << 10,
    membership: Duration::from_hours(1),
    seal_delay: Duration::from_millis(2),
};

pub(super) const GROUPS: [u64; 3] = [1, 2, 3];

pub(super) const SEGMENT: &str = "segment-0000000000000001";
const NAMES: [&str; 4] = ["seal", SEGMENT, "segment-0000000000000002", "other"];

type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Create(&'static str),
    Write(&'static str, usize, Vec<u8>),
    Rename(&'static str, &'static str),
    Remove(&'static str),
    DeleteGroup,
}

/// A host with all operations that its groups have ever submitted.
pub(super) struct Run {
    pub device: Arc<SimulatedDevice>,
    pub disks: BTreeMap<u64, FileDisk>,
    pub host: Arc<HostDirectory>,
    pub history: History,
}

#[derive(Clone, Default)]
pub(super) struct History(BTreeMap<u64, Vec<Operation>>);

pub(super) fn rng(seed: u8) -> TestRng {
    TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32])
}

impl Run {
    /// Opens a host whose groups have a segment and a seal, and are members of the journal.
    pub(super) fn start(limits: JournalLimits) -> Self {
        let device = SimulatedDevice::with(Image::new());
        let mut run =
            Self { host: device.open_host(limits), device, disks: BTreeMap::new(), history: History::default() };
        GROUPS.into_iter().for_each(|group| run.open(group));
        for group in GROUPS {
            for operation in
                [Operation::Create("seal"), Operation::Create(SEGMENT), Operation::Write(SEGMENT, 0, vec![1])]
            {
                run.submit(group, operation);
            }
            let marker = Path::new("groups").join(group.to_string()).join(MARKER);
            let is_marked = |event: &Event| matches!(event, Event::Rename(_, to) if *to == marker);
            wait_until(|| run.device.events.lock().iter().any(is_marked));
        }
        run
    }

    /// Opens a group. The device records each durable ticket before the group could act on it.
    fn open(&mut self, group: u64) {
        let earlier = self.history.0.entry(group).or_default().len();
        let queue = Arc::new(OnceLock::<Weak<WriteQueue>>::new());
        let (device, of_disk) = (Arc::clone(&self.device), Arc::clone(&queue));
        let notify = move || {
            if let Some(Ok(ticket)) = of_disk.wait().upgrade().map(|queue| queue.durable()) {
                device.record(Event::Durable(group, earlier + ticket as usize));
            }
        };
        let disk = self.host.disk(GroupId(group), notify).unwrap();
        queue.set(Arc::downgrade(&disk.queue)).unwrap();
        self.disks.insert(group, disk);
    }

    /// Submits an operation, or closes the group for good if its disk has failed.
    pub(super) fn submit(&mut self, group: u64, operation: Operation) {
        let Some(disk) = self.disks.get_mut(&group) else { return };
        let submitted = disk.submit(match operation {
            Operation::Create(file) => FileOperation::Create { file },
            Operation::Write(file, offset, ref bytes) => write(file, offset as u64, bytes),
            Operation::Rename(from, to) => FileOperation::Rename { from, to },
            Operation::Remove(file) => FileOperation::Remove { file },
            Operation::DeleteGroup => panic!("the group is open"),
        });
        match submitted {
            Ok(_) => self.history.0.get_mut(&group).unwrap().push(operation),
            Err(_) => drop(self.disks.remove(&group)),
        }
    }

    pub(super) fn append(&mut self, group: u64, len: usize) {
        let end = self.history.files(group, usize::MAX)[SEGMENT].len();
        self.submit(group, Operation::Write(SEGMENT, end, vec![end as u8 | 1; len]));
    }

    /// Waits until all operations of a group are durable, and checks that reads return them.
    pub(super) fn complete(&mut self, group: u64) {
        let Some(disk) = self.disks.get_mut(&group) else { return };
        let submitted = disk.queue.submitted();
        wait_until(|| !disk.durable().is_ok_and(|durable| durable < submitted));
        if disk.durable().is_ok() {
            let expected = self.history.files(group, usize::MAX);
            assert!(files_of(disk) == expected, "the files of group {group}");
            for (name, bytes) in expected {
                // A checkpoint may fail at any time, and the check then returns that error.
                let checked = disk.check_file(&name, bytes.len() as u64);
                assert!(checked.is_ok() || checked == disk.durable().map(drop), "{checked:?}");
            }
            assert_eq!(disk.check_marker(), Ok(()));
            self.device.record(Event::Durable(group, self.history.0[&group].len()));
        }
    }

    pub(super) fn random_steps(&mut self, steps: usize, rng: &mut TestRng) {
        for _ in 0..steps {
            let group = GROUPS[rng.random_range(..GROUPS.len())];
            let name = NAMES[rng.random_range(..NAMES.len())];
            let len = self.history.files(group, usize::MAX).get(name).map(Vec::len);
            let mut bytes = vec![0; if rng.random_ratio(1, 20) { 4000 } else { rng.random_range(1..900) }];
            if rng.random_ratio(4, 5) {
                rng.fill(&mut bytes[..]);
            }

            match (len, rng.random_range(0..100)) {
                (None, _) => self.submit(group, Operation::Create(name)),
                (Some(len), 0..40) => self.submit(group, Operation::Write(name, len, bytes)),
                // Writes in place reveal a replay over newer bytes.
                (Some(len), 40..70) => {
                    self.submit(group, Operation::Write(name, len.min(rng.random_range(0..2) * 600), bytes))
                }
                (Some(_), 70..76) => {
                    let others: Vec<_> = NAMES.into_iter().filter(|other| *other != name).collect();
                    self.submit(group, Operation::Rename(name, others[rng.random_range(..others.len())]));
                }
                (Some(_), 76..79) => self.submit(group, Operation::Remove(name)),
                (Some(_), number @ 79..81) => self.reopen(group, number == 80),
                (Some(_), _) => self.complete(group),
            }
        }
        GROUPS.into_iter().for_each(|group| self.complete(group));
    }

    fn reopen(&mut self, group: u64, deletes: bool) {
        if self.disks.remove(&group).is_none_or(|disk| disk.shutdown().is_err()) {
            return;
        }
        let history = self.history.0.get_mut(&group).unwrap();
        self.device.record(Event::Durable(group, history.len()));
        if deletes {
            history.push(Operation::DeleteGroup);
            self.device.record(Event::Remove(Path::new("groups").join(group.to_string())));
            self.host.delete(GroupId(group)).unwrap();
        }
        self.open(group);
    }

    /// The number of operations that each group knew to be durable after `count` events.
    pub(super) fn durable_after(&self, count: usize) -> BTreeMap<u64, usize> {
        let mut durable = BTreeMap::from(GROUPS.map(|group| (group, 0)));
        for event in &self.device.events.lock()[..count] {
            if let Event::Durable(group, operations) = *event {
                durable.insert(group, operations.max(durable[&group]));
            }
        }
        durable
    }

    /// Restarts the host after a power failure that follows `count` events, and checks all groups.
    pub(super) fn check_crash(&self, count: usize, is_kept: impl FnMut() -> bool) {
        let host_device = SimulatedDevice::with(self.device.crash(count, is_kept));
        self.history.check_host(&host_device.open_host(SMALL), &self.durable_after(count));
    }
}

impl History {
    /// The files of a group after this many of its operations.
    fn files(&self, group: u64, count: usize) -> Files {
        let mut files = Files::new();
        self.0[&group].iter().take(count).for_each(|operation| operation.apply(&mut files));
        files
    }

    pub(super) fn check_host(&self, host: &Arc<HostDirectory>, durable: &BTreeMap<u64, usize>) {
        for (group, durable) in durable {
            self.check(*group, &host.disk(GroupId(*group), || ()).unwrap(), *durable);
        }
    }

    /// Checks contracts 2 and 3: the files have the `durable` operations, and all others up to some barrier. Of the writes
    /// between that barrier and the next one, they may have any bytes.
    pub(super) fn check(&self, group: u64, disk: &FileDisk, durable: usize) {
        let found = files_of(disk);
        let operations = &self.0[&group];
        let is_write = |operation: &&Operation| matches!(operation, Operation::Write(..));
        let is_possible_after = |count: usize| {
            let certain = self.files(group, count);
            let has_byte = |name: &str, at: usize, byte: u8| {
                let is_written = |operation: &Operation| {
                    matches!(operation, Operation::Write(file, offset, bytes)
                        if *file == name && at.checked_sub(*offset).and_then(|at| bytes.get(at)) == Some(&byte))
                };
                certain[name].get(at).unwrap_or(&0) == &byte
                    || operations[count..].iter().take_while(is_write).any(is_written)
            };
            let is_possible = |(name, bytes): (&String, &Vec<u8>)| {
                let has_all_bytes = || bytes.iter().enumerate().all(|(at, byte)| has_byte(name, at, *byte));
                *bytes == certain[name] || (bytes.len() >= certain[name].len() && has_all_bytes())
            };
            found.keys().eq(certain.keys()) && found.iter().all(is_possible)
        };
        let after_barriers = (durable..operations.len()).filter(|at| !is_write(&&operations[*at])).map(|at| at + 1);
        let is_possible = [durable].into_iter().chain(after_barriers).any(is_possible_after);
        assert!(is_possible, "group {group} breaks the contract, with {durable} durable operations");
    }
}

impl Operation {
    fn apply(&self, files: &mut Files) {
        match *self {
            Self::Create(name) => drop(files.insert(name.into(), Vec::new())),
            Self::Write(name, offset, ref bytes) => write_at(files.get_mut(name).unwrap(), offset, bytes),
            Self::Rename(from, to) => {
                let bytes = files.remove(from).unwrap();
                files.insert(to.into(), bytes);
            }
            Self::Remove(name) => drop(files.remove(name)),
            Self::DeleteGroup => files.clear(),
        }
    }
}

/// Reads all files, except for an incomplete marker, which the log deletes.
fn files_of(disk: &FileDisk) -> Files {
    let names = disk.files().into_iter().filter(|name| !name.starts_with("partial-"));
    names.map(|name| (name.clone(), read(disk, &name))).collect()
}
