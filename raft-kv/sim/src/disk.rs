//! The simulated directory of a server.
//!
//! ```text
//!            covered            durable            end of the running sync             submitted
//! 0 ───────────┴──────────────────┴──────────────────────┴───────────────────────────────┘
//!   bit rot is detected here        a crash keeps any part of these writes, in order
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core_sim::internals::chance;
use raft_core_sim::{Rng, SimulatedDisk};
use raft_kv::internals::{Disk, FileOperation, MemDisk};
use raft_kv::log::DiskError;
use rand::RngExt;

mod coverage;

use coverage::{Coverage, SEAL};

const FLIPPED_BITS_MAX: usize = 8;

const LOCAL_DAMAGE_BITS: u64 = 64;

const SECTOR: usize = 512;

const PAGE: usize = 4096;

/// A handle to a simulated directory.
#[derive(Clone, Debug)]
pub struct SimDisk {
    device: Rc<RefCell<SimDirectory>>,
}

#[derive(Debug, Default)]
struct SimDirectory {
    files: MemDisk,
    syncing: Option<u64>,
    failing: Option<DiskError>,
    failed: Option<DiskError>,
    failing_reads: Option<FailingReads>,
    writes: u64,
    is_written: bool,
    torn: (u64, u64),
    coverage: Coverage,
    unreserved_len: u64,
    /// How often all files were replaced by copies. It serves as their creation time.
    copies: u64,
}

#[derive(Debug)]
enum FailingReads {
    All,
    /// Reads that go beyond this offset of this file.
    Beyond(String, u64),
}

impl SimDisk {
    /// A disk with these files, all of them durable. None of their bytes are covered yet.
    #[must_use]
    pub fn holding(files: MemDisk) -> Self {
        let device = SimDirectory { files: files.reserving(), unreserved_len: u64::MAX, ..SimDirectory::default() };
        Self { device: Rc::new(RefCell::new(device)) }
    }

    /// The running sync, or else the next one, fails with this error. The disk then accepts no write until it is opened
    /// again (contract 5 of [`Disk`]).
    pub fn fail(&self, error: DiskError) {
        let mut device = self.device.borrow_mut();
        if device.failed.is_none() {
            device.failing.get_or_insert(error);
        }
    }

    /// A crash that keeps `unsynced` of the unsynced data, without the sectors for which `written` returns `false`; see
    /// [`MemDisk::crash`].
    pub fn crash_with(&self, unsynced: u64, written: impl FnMut(&str, u64) -> bool) {
        self.tear(unsynced, false, written);
    }

    fn tear(&self, kept: u64, looks_whole: bool, mut written: impl FnMut(&str, u64) -> bool) {
        let mut device = self.device.borrow_mut();
        let mut lost = 0;
        let written = |file: &str, sector| {
            let written = written(file, sector);
            lost += u64::from(!written);
            written
        };
        device.files =
            if looks_whole { device.files.crash_in_doubt(kept, written) } else { device.files.crash(kept, written) };
        device.torn = (kept, lost);
        device.syncing = None;
        device.failing = None;
        device.failed = None;
        device.is_written = false;
        device.coverage.crash();
    }

    /// Flips one to eight bits of a covered part of the log, or of the installed snapshot. Returns the file and the
    /// offset of the first flipped bit, or `None` if nothing is covered.
    ///
    /// Bytes that no later write covers are spared: there a block log cannot distinguish damage from a torn write, and
    /// would lose acknowledged entries.
    pub fn rot(&self, rng: &mut Rng) -> Option<(String, u64)> {
        let mut device = self.device.borrow_mut();
        let mut covered = device.coverage.covered();
        covered.extend(device.coverage.snapshot().map(|file| (file.clone(), device.files.bytes(&file).len() as u64)));
        let total: u64 = covered.iter().map(|(_, len)| len).sum();
        if total == 0 {
            return None;
        }
        let mut offset = rng.random_range(0..total);
        let contains_offset = |(_, len): &&(String, u64)| {
            let contains = offset < *len;
            offset = offset.saturating_sub(*len);
            contains
        };
        let (file, len) = covered.iter().find(contains_offset).cloned()?;
        let end = len.saturating_mul(8);
        let local_start = chance(rng, 500).then(|| rng.random_range(0..end));
        let range = local_start.map_or(0..end, |start| start..start.saturating_add(LOCAL_DAMAGE_BITS).min(end));
        let count = rng.random_range(1..=FLIPPED_BITS_MAX);
        // A set, because a bit that flips twice is undamaged.
        let bits: BTreeSet<u64> = (0..count).map(|_| rng.random_range(range.clone())).collect();
        device.files.corrupt(&file, |bytes| {
            for bit in &bits {
                if let Some(byte) = usize::try_from(bit / 8).ok().and_then(|at| bytes.get_mut(at)) {
                    *byte ^= 1 << (bit % 8);
                }
            }
        });
        bits.first().map(|bit| (file, bit / 8))
    }

    /// Fills a sector or a page with zeros or garbage (fault D15). It has a part of the sealed log, often its end, or of the
    /// installed snapshot or the seal. Returns the file, or `None` if no such part would change.
    ///
    /// The frames after the sealed end may be destroyed too, but never alone: that would look like a torn write.
    pub fn damage_sector(&self, rng: &mut Rng) -> Option<String> {
        let mut device = self.device.borrow_mut();
        let mut parts = device.coverage.sealed();
        let hits_end = chance(rng, 600);
        let (file, len) = if hits_end {
            parts.pop()?
        } else {
            let whole = device.coverage.snapshot().into_iter().chain([String::from(SEAL)]);
            parts.extend(whole.map(|file| (file.clone(), device.files.bytes(&file).len() as u64)));
            parts.swap_remove(rng.random_range(0..parts.len()))
        };
        let last = usize::try_from(len).ok()?.checked_sub(1)?;
        let size = if chance(rng, 500) { SECTOR } else { PAGE };
        let start = if hits_end { last } else { rng.random_range(0..=last) } / size * size;
        let mut fill = vec![0; size];
        if chance(rng, 500) {
            rng.fill(fill.as_mut_slice());
        }
        let part = device.files.bytes(&file).get(start..=last)?;
        if part.iter().zip(&fill).all(|(old, new)| old == new) {
            return None;
        }
        device.files.corrupt(&file, |bytes| bytes.iter_mut().skip(start).zip(fill).for_each(|(old, new)| *old = new));
        Some(file)
    }

    /// The amount of unsynced data: the bytes of all writes, and 1 for each other operation.
    #[must_use]
    pub fn unsynced(&self) -> u64 {
        self.device.borrow().files.unsynced()
    }

    /// The effect of the last crash: how much unsynced data was kept, and how many sectors of it were lost.
    #[must_use]
    pub fn torn(&self) -> (u64, u64) {
        self.device.borrow().torn
    }

    /// Whether a sync is running.
    #[must_use]
    pub fn is_syncing(&self) -> bool {
        self.device.borrow().syncing.is_some()
    }

    /// Whether a write or sync has failed since the disk was opened.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.device.borrow().failed.is_some()
    }

    /// The files as reads see them, durable or not.
    #[must_use]
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        self.device.borrow().files.contents()
    }
}

impl SimulatedDisk for SimDisk {
    fn new(name: String) -> Self {
        Self::holding(MemDisk::at(name))
    }

    fn begin_sync(&self) -> Option<u64> {
        let mut device = self.device.borrow_mut();
        let waiting = device.files.unsynced();
        if device.syncing.is_some() || device.failed.is_some() || waiting == 0 {
            return None;
        }
        device.syncing = Some(device.files.submitted());
        Some(waiting)
    }

    fn end_sync(&self) {
        let mut device = self.device.borrow_mut();
        let Some(ticket) = device.syncing.take() else { return };
        match device.failing.take() {
            Some(error) => device.failed = Some(error),
            None => {
                device.files.sync_to(ticket);
                device.coverage.sync(ticket);
            }
        }
    }

    fn writes(&self) -> u64 {
        self.device.borrow().writes
    }

    fn fail_sync(&self, message: String) {
        self.fail(DiskError::Io { what: message });
    }

    fn fail_reads(&self, fail: bool) {
        self.device.borrow_mut().failing_reads = fail.then_some(FailingReads::All);
    }

    /// Reads fail in the last sixteenth of the last segment: a sequential read of the log fails only near its end.
    fn fail_late_reads(&self) {
        let mut device = self.device.borrow_mut();
        let last = device.coverage.last_segment();
        device.failing_reads =
            Some(last.map_or(FailingReads::All, |(file, end)| FailingReads::Beyond(file, end - end / 16)));
    }

    /// Existing files keep their reserved space. A write that needs more fails, and the disk with it.
    fn set_full(&self, full: bool) {
        self.device.borrow_mut().files.set_full(full);
    }

    fn repair(&self) {
        let mut device = self.device.borrow_mut();
        device.files.set_full(false);
        device.failing_reads = None;
        device.failing = None;
    }

    /// Any part of the unsynced writes survives, and any of their sectors may be lost.
    fn crash(&self, rng: &mut Rng) {
        let unsynced = self.unsynced();
        let looks_whole = self.has_failed() && chance(rng, 500);
        let kept = match rng.random_range(0..4) {
            0 => 0,
            1 => unsynced,
            _ => rng.random_range(0..=unsynced),
        };
        let written = match rng.random_range(0..4) {
            0 => 1000,
            1 => 900,
            _ => rng.random_range(0..=1000),
        };
        self.tear(kept, looks_whole, |_, _| chance(rng, written));
    }

    fn crash_during_creation(&self, rng: &mut Rng) {
        let mut device = self.device.borrow_mut();
        let mut created = device.files.contents();
        // The seal is much longer than the first segment, which would otherwise hardly ever be torn.
        if chance(rng, 900) {
            created.remove(SEAL);
        }
        device.files = MemDisk::at(device.files.place()).reserving();
        // The segment comes before the seal. It gets its name when it is complete, and reserves space only after that.
        for (name, bytes) in created.iter().rev() {
            let is_segment = name != SEAL;
            let len = usize::try_from(device.unreserved_len).ok().filter(|_| is_segment);
            let bytes = len.and_then(|len| bytes.get(..len)).unwrap_or(bytes);
            let file = if is_segment { "partial-first-segment" } else { name };
            let write = [FileOperation::Create { file }, FileOperation::Write { file, offset: 0, bytes }];
            let rename = is_segment.then_some(FileOperation::Rename { from: file, to: name });
            write.into_iter().chain(rename).for_each(|change| drop(device.files.submit(change)));
        }
        device.coverage = Coverage::default();
        drop(device);
        self.crash(rng);
    }

    /// A sector is damaged, bits flip, or a file becomes empty (fault D12). After a crash, the last segment may be empty
    /// without damage, and a later one that is not durable may be lost.
    fn corrupt(&self, rng: &mut Rng) -> bool {
        if chance(rng, 500) && self.damage_sector(rng).is_some() {
            return true;
        }
        let Some((file, _)) = self.rot(rng) else { return false };
        let mut device = self.device.borrow_mut();
        if !device.coverage.may_be_last(&file) && chance(rng, 150) {
            device.files.corrupt(&file, Vec::clear);
        }
        true
    }

    fn wipe(&self) {
        let mut device = self.device.borrow_mut();
        device.files = MemDisk::at(device.files.place()).reserving();
        device.syncing = None;
        device.failing = None;
        device.failed = None;
        device.is_written = false;
        device.torn = (0, 0);
        device.coverage = Coverage::default();
    }

    fn copy_files(&self) -> bool {
        self.device.borrow_mut().copies += 1;
        true
    }
}

impl Disk for SimDisk {
    delegate::delegate! {
        to self.device.borrow().files {
            fn place(&self) -> String;
            fn files(&self) -> Vec<String>;
            fn holds(&self, file: &str) -> bool;
            fn len(&self, file: &str) -> Result<u64, DiskError>;
            fn lacks_space(&self) -> bool;
            fn has_space_for(&self, bytes: u64) -> bool;
        }
    }

    fn created(&self, _file: &str) -> Result<Option<SystemTime>, DiskError> {
        Ok(Some(UNIX_EPOCH + Duration::from_secs(self.device.borrow().copies)))
    }

    /// Refuses to read bytes that this run wrote and that are not durable (contract 4).
    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let device = self.device.borrow();
        let end = offset.saturating_add(buffer.len() as u64);
        let fails = match &device.failing_reads {
            None => false,
            Some(FailingReads::All) => true,
            Some(FailingReads::Beyond(late, from)) => late == file && end > *from,
        };
        if fails {
            let place = device.files.place_of(file);
            return Err(DiskError::Exhausted { what: format!("read {place} at {offset}: injected failure") });
        }
        device.files.read_at(file, offset, buffer)
    }

    fn submit(&mut self, change: FileOperation<'_>) -> Result<u64, DiskError> {
        let mut device = self.device.borrow_mut();
        device.check()?;
        let ticket = device.files.submit(change).map_err(|error| device.fail(error))?;
        device.is_written = true;
        device.writes = device.writes.saturating_add(1);
        device.coverage.submit(change, ticket);
        Ok(ticket)
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        let mut device = self.device.borrow_mut();
        device.check()?;
        let durable = device.files.durable()?;
        device.coverage.acknowledge(durable);
        Ok(durable)
    }

    fn prepare(&mut self, file: &str, len: u64) {
        let mut device = self.device.borrow_mut();
        if device.failed.is_none() {
            device.files.prepare(file, len);
        }
    }

    fn reserve(&mut self, file: &str, len: u64) {
        let mut device = self.device.borrow_mut();
        device.unreserved_len = device.files.len(file).unwrap_or(0);
        device.files.reserve(file, len);
    }

    fn settle(&mut self, changes: &[FileOperation<'_>]) -> Result<(), DiskError> {
        let mut device = self.device.borrow_mut();
        device.check()?;
        if let Some(error) = device.failing.take() {
            return Err(device.failed.insert(error).clone());
        }
        if device.is_written {
            let place = device.files.place();
            return Err(DiskError::Io { what: format!("settle {place}: there was a write since it was opened") });
        }
        device.files.settle(changes).map_err(|error| device.fail(error))?;
        device.coverage.settle(changes);
        Ok(())
    }
}

impl SimDirectory {
    fn check(&self) -> Result<(), DiskError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// After a refused write there is no other (contract 5), and the running sync has no effect.
    fn fail(&mut self, error: DiskError) -> DiskError {
        self.syncing = None;
        self.failed.insert(error).clone()
    }
}

#[cfg(test)]
mod tests;
