//! A disk in memory that simulates crashes for tests.

use std::collections::{BTreeMap, VecDeque};

use super::{Disk, DiskError, FileOperation};

const SECTOR: u64 = 512;

/// A test double for [`FileDisk`](super::FileDisk): nothing becomes durable until the test calls [`sync`](Self::sync).
#[derive(Clone, Debug)]
pub struct MemDisk {
    place: String,
    /// File names as if all submitted operations were complete.
    names: BTreeMap<String, u64>,
    /// Durable data, and everything that existed when the disk was opened.
    visible: MemFiles,
    /// Set if the device has other data than reads return (fault D3).
    on_device: Option<MemFiles>,
    pending: VecDeque<MemOperation>,
    durable: u64,
    next: u64,
    failed: Option<DiskError>,
    reads_fail: bool,
    reserves: bool,
    full: bool,
    lacks_room: bool,
}

#[derive(Clone, Debug, Default)]
struct MemFiles {
    names: BTreeMap<String, u64>,
    files: BTreeMap<u64, Vec<u8>>,
}

#[derive(Clone, Debug)]
enum MemOperation {
    Create { name: String, file: u64, len: u64 },
    Write { name: String, file: u64, offset: u64, bytes: Vec<u8> },
    Rename { file: u64, from: String, to: String },
    Remove { file: u64, name: String },
}

impl Default for MemDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl MemDisk {
    /// An empty directory.
    #[must_use]
    pub fn new() -> Self {
        Self::at(String::from("memory"))
    }

    /// An empty directory with this path.
    #[must_use]
    pub const fn at(place: String) -> Self {
        Self {
            place,
            names: BTreeMap::new(),
            visible: MemFiles { names: BTreeMap::new(), files: BTreeMap::new() },
            on_device: None,
            pending: VecDeque::new(),
            durable: 0,
            next: 0,
            failed: None,
            reads_fail: false,
            reserves: false,
            full: false,
            lacks_room: false,
        }
    }

    /// Makes `reserve` extend files, as a real disk does.
    #[must_use]
    pub fn reserving(self) -> Self {
        Self { reserves: true, ..self }
    }

    /// A directory with these durable files.
    #[must_use]
    pub fn from_files(files: impl IntoIterator<Item = (String, Vec<u8>)>) -> Self {
        let mut disk = Self::new();
        for (name, bytes) in files {
            disk.visible.names.insert(name, disk.next);
            disk.visible.files.insert(disk.next, bytes);
            disk.next = disk.next.saturating_add(1);
        }
        disk.names.clone_from(&disk.visible.names);
        disk
    }

    /// Makes all submitted operations durable.
    pub fn sync(&mut self) {
        self.sync_to(self.submitted());
    }

    /// Makes the operations up to this ticket durable.
    pub fn sync_to(&mut self, ticket: u64) {
        while self.failed.is_none() && self.durable < ticket {
            let Some(step) = self.pending.pop_front() else { return };
            self.make_durable(&step);
            self.durable = self.durable.saturating_add(1);
        }
    }

    /// The last ticket.
    #[must_use]
    pub fn submitted(&self) -> u64 {
        self.durable.saturating_add(self.pending.len() as u64)
    }

    /// Amount of data that is not durable: the bytes of writes, plus one per other operation.
    #[must_use]
    pub fn unsynced(&self) -> u64 {
        self.pending.iter().map(MemOperation::units).sum()
    }

    /// [`unsynced`](Self::unsynced) for each operation, in order.
    pub fn unsynced_each(&self) -> impl Iterator<Item = u64> + '_ {
        self.pending.iter().map(MemOperation::units)
    }

    /// Makes the current operation and all later ones fail.
    pub fn fail(&mut self, error: DiskError) {
        self.failed.get_or_insert(error);
    }

    /// Makes reads fail, or work again.
    pub const fn fail_reads(&mut self, fail: bool) {
        self.reads_fail = fail;
    }

    /// Makes the device full, or not full again. Writes inside existing files still work.
    pub const fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// The contents of a file; empty if it does not exist.
    #[must_use]
    pub fn bytes(&self, file: &str) -> &[u8] {
        self.names.get(file).and_then(|file| self.visible.files.get(file)).map_or(&[], Vec::as_slice)
    }

    /// The contents of all files.
    #[must_use]
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        self.files().into_iter().map(|name| (name.clone(), self.bytes(&name).to_vec())).collect()
    }

    /// Changes a file like a faulty device.
    pub fn corrupt(&mut self, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(bytes) = self.names.get(file).and_then(|file| self.visible.files.get_mut(file)) {
            change(bytes);
        }
    }

    /// Returns the disk after a crash, when the first `unsynced` units of the submitted data have reached the device.
    ///
    /// Writes after the last barrier among them can be torn (contract 3): a sector keeps its old contents if `written`
    /// returns `false` for it.
    #[must_use]
    pub fn crash(&self, unsynced: u64, written: impl FnMut(&str, u64) -> bool) -> Self {
        let directory = self.after_crash(unsynced, written);
        let names = directory.names.clone();
        let reserves = self.reserves;
        let full = self.full;
        Self { names, visible: directory, next: self.next, reserves, full, ..Self::at(self.place.clone()) }
    }

    /// Returns the disk after a failed sync and a crash. Reads return everything up to the next barrier, but the device
    /// has only the data that a [`crash`](Self::crash) leaves.
    #[must_use]
    pub fn crash_in_doubt(&self, unsynced: u64, written: impl FnMut(&str, u64) -> bool) -> Self {
        let writes = self.pending.iter().take_while(|step| !step.is_barrier()).map(MemOperation::units).sum();
        let whole = Self { on_device: None, ..self.clone() }.crash(writes, |_, _| true);
        Self { on_device: Some(self.after_crash(unsynced.min(writes), written)), ..whole }
    }

    fn after_crash(&self, unsynced: u64, mut written: impl FnMut(&str, u64) -> bool) -> MemFiles {
        let mut directory = self.on_device.clone().unwrap_or_else(|| self.visible.clone());
        let mut left = unsynced;
        let mut reached = VecDeque::new();
        for step in &self.pending {
            if left < step.units() && step.is_barrier() {
                break;
            }
            if step.is_barrier() {
                reached.drain(..).for_each(|(step, _)| directory.apply(step));
                directory.apply(step);
            } else if left > 0 {
                reached.push_back((step, left));
            }
            left = left.saturating_sub(step.units());
        }
        for (step, len) in reached {
            directory.apply_in_part(step, len, &mut written);
        }
        directory
    }

    fn make_durable(&mut self, step: &MemOperation) {
        self.visible.apply(step);
        self.on_device.iter_mut().for_each(|files| files.apply(step));
    }

    fn health(&self) -> Result<(), DiskError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Fault D6: a write without space makes the disk fail for good (contract 5).
    fn check_space(&mut self, change: &FileOperation<'_>) -> Result<(), DiskError> {
        let (operation, file, needs_room) = match *change {
            FileOperation::Create { file } => ("create", file, true),
            FileOperation::Write { file, offset, bytes } => {
                ("write", file, offset.saturating_add(bytes.len() as u64) > self.submitted_len(file))
            }
            FileOperation::Rename { .. } | FileOperation::Remove { .. } => return Ok(()),
        };
        if self.full && needs_room {
            self.failed = Some(DiskError::Full { what: format!("{operation} {}", self.place_of(file)) });
        }
        self.health()
    }

    fn submitted_len(&self, file: &str) -> u64 {
        let Some(number) = self.names.get(file) else { return 0 };
        let shown = self.visible.files.get(number).map_or(0, |bytes| bytes.len() as u64);
        let written = self.pending.iter().filter_map(|step| match step {
            MemOperation::Write { file, offset, bytes, .. } if file == number => {
                Some(offset.saturating_add(bytes.len() as u64))
            }
            MemOperation::Create { file, len, .. } if file == number => Some(*len),
            _ => None,
        });
        written.fold(shown, u64::max)
    }

    fn create(&mut self, name: &str, len: u64) -> MemOperation {
        let file = self.next;
        self.next = self.next.saturating_add(1);
        self.names.insert(name.into(), file);
        MemOperation::Create { name: name.into(), file, len }
    }

    fn queue_entry(&mut self, operation: FileOperation<'_>) -> Result<MemOperation, DiskError> {
        self.health()?;
        self.check_space(&operation)?;
        let known =
            |file| self.names.get(file).copied().ok_or_else(|| DiskError::NoFile { place: self.place_of(file) });
        Ok(match operation {
            FileOperation::Create { file } => self.create(file, 0),
            FileOperation::Write { file, offset, bytes } => {
                let number = known(file)?;
                MemOperation::Write { name: file.into(), file: number, offset, bytes: bytes.to_vec() }
            }
            FileOperation::Rename { from, to } => {
                let number = known(from)?;
                self.names.remove(from);
                self.names.insert(to.into(), number);
                MemOperation::Rename { file: number, from: from.into(), to: to.into() }
            }
            FileOperation::Remove { file } => {
                let number = known(file)?;
                self.names.remove(file);
                MemOperation::Remove { file: number, name: file.into() }
            }
        })
    }
}

impl Disk for MemDisk {
    fn place(&self) -> String {
        self.place.clone()
    }

    fn files(&self) -> Vec<String> {
        self.names.keys().filter(|name| !name.contains('/')).cloned().collect()
    }

    fn holds(&self, file: &str) -> bool {
        self.names.contains_key(file)
    }

    fn len(&self, file: &str) -> Result<u64, DiskError> {
        let bytes = self.names.get(file).and_then(|file| self.visible.files.get(file));
        bytes.map(|bytes| bytes.len() as u64).ok_or_else(|| DiskError::NoFile { place: self.place_of(file) })
    }

    /// Refuses to read bytes that are not durable, so that tests find code that relies on them.
    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let place = self.place_of(file);
        if self.reads_fail {
            return Err(DiskError::Io { what: format!("read {place} at {offset}: injected failure") });
        }
        let bytes = self.names.get(file).and_then(|file| self.visible.files.get(file));
        let bytes = bytes.ok_or_else(|| DiskError::NoFile { place: place.clone() })?;
        let end = offset.saturating_add(buffer.len() as u64);
        let range = usize::try_from(offset).unwrap_or(usize::MAX)..usize::try_from(end).unwrap_or(usize::MAX);
        buffer.copy_from_slice(bytes.get(range).ok_or(DiskError::PastEnd { place, end })?);
        Ok(())
    }

    fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, DiskError> {
        let step = self.queue_entry(operation)?;
        self.pending.push_back(step);
        Ok(self.submitted())
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        self.health()?;
        Ok(self.durable)
    }

    fn prepare(&mut self, file: &str, len: u64) {
        if !self.names.contains_key(file) && self.failed.is_none() {
            self.lacks_room = self.full;
            if !self.full {
                let step = self.create(file, len);
                self.pending.push_back(step);
            }
        }
    }

    fn reserve(&mut self, file: &str, len: u64) {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let Some(number) = self.names.get(file).filter(|_| self.reserves) else { return };
        let files = &mut self.visible.files;
        let is_full = self.full;
        for directory in [Some(files), self.on_device.as_mut().map(|truth| &mut truth.files)].into_iter().flatten() {
            let Some(bytes) = directory.get_mut(number).filter(|bytes| bytes.len() < len) else { continue };
            self.lacks_room = is_full;
            if !is_full {
                bytes.resize(len, 0);
            }
        }
    }

    fn lacks_space(&self) -> bool {
        self.lacks_room
    }

    fn has_space_for(&self, _bytes: u64) -> bool {
        !self.full
    }

    fn settle(&mut self, operations: &[FileOperation<'_>]) -> Result<(), DiskError> {
        for operation in operations {
            let step = self.queue_entry(*operation)?;
            self.make_durable(&step);
        }
        Ok(())
    }
}

impl MemFiles {
    fn apply(&mut self, step: &MemOperation) {
        self.apply_in_part(step, u64::MAX, &mut |_, _| true);
    }

    /// Of a write, only the sectors for which `written` returns `true` are applied.
    fn apply_in_part(&mut self, step: &MemOperation, len: u64, written: &mut impl FnMut(&str, u64) -> bool) {
        match step {
            MemOperation::Create { name, file, len } => {
                self.names.insert(name.clone(), *file);
                self.files.insert(*file, vec![0; usize::try_from(*len).unwrap_or(usize::MAX)]);
            }
            MemOperation::Write { name, file, offset, bytes } => {
                if let Some(held) = self.files.get_mut(file) {
                    let bytes = bytes.get(..usize::try_from(len).unwrap_or(usize::MAX)).unwrap_or(bytes);
                    write_sectors(held, *offset, bytes, |sector| written(name, sector));
                }
            }
            MemOperation::Rename { file, from, to } => {
                self.remove_name(from, *file);
                if let Some(replaced) = self.names.insert(to.clone(), *file) {
                    self.files.remove(&replaced);
                }
            }
            MemOperation::Remove { file, name } => {
                self.remove_name(name, *file);
                self.files.remove(file);
            }
        }
    }

    fn remove_name(&mut self, name: &str, file: u64) {
        if self.names.get(name) == Some(&file) {
            self.names.remove(name);
        }
    }
}

impl MemOperation {
    const fn is_barrier(&self) -> bool {
        !matches!(self, Self::Write { .. })
    }

    const fn units(&self) -> u64 {
        match self {
            Self::Write { bytes, .. } => bytes.len() as u64,
            _ => 1,
        }
    }
}

fn write_sectors(held: &mut Vec<u8>, offset: u64, bytes: &[u8], mut written: impl FnMut(u64) -> bool) {
    let start = usize::try_from(offset).unwrap_or(usize::MAX);
    if held.len() < start.saturating_add(bytes.len()) {
        held.resize(start.saturating_add(bytes.len()), 0);
    }
    let mut at = offset;
    let mut rest = bytes;
    while !rest.is_empty() {
        let in_sector = usize::try_from(SECTOR.saturating_sub(at % SECTOR)).unwrap_or(usize::MAX);
        let (now, later) = rest.split_at(in_sector.min(rest.len()));
        let target = usize::try_from(at).ok().and_then(|at| held.get_mut(at..at.saturating_add(now.len())));
        if let Some(target) = target.filter(|_| written(at / SECTOR)) {
            target.copy_from_slice(now);
        }
        at = at.saturating_add(now.len() as u64);
        rest = later;
    }
}
