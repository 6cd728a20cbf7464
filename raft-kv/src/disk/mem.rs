//! A disk in memory, on which tests and the simulator decide what survives a crash.
//!
//! A real disk completes a write some time after it was submitted, and a crash in between can leave any part of it.
//! [`MemDisk`] makes that time explicit. A submitted operation waits in a queue until the test syncs it, and only then
//! changes the files. [`MemDisk::crash`] returns the disk that a restarted server would find:
//!
//! ```text
//!   durable │ pending, in the order of submission
//!   ────────┼──────────────────────────────┬───────────────┬───────────────
//!      ...  │ write   write   rename       │ write   wri   ┊ te   remove
//!           │ complete, up to the last     │ torn: any of  ┊ lost
//!           │ barrier that was reached     │ their sectors ┊
//!                                                          └ the crash
//! ```
//!
//! A *barrier* is any operation except a write. It is atomic, and begins only when everything before it is durable. The
//! moment of the crash is given in *units*: one per byte of a write, and one per barrier. A test can therefore try a
//! crash at each point. "Contract N" refers to the rules in the documentation of [`Disk`].

use std::collections::{BTreeMap, VecDeque};

use super::{Disk, DiskError, FileOperation};

/// The bytes that a device writes atomically. 512 is the smallest common sector size, so it tears writes the most.
const SECTOR_BYTES: u64 = 512;

/// A test double for [`FileDisk`](super::FileDisk): nothing becomes durable until the test calls [`sync`](Self::sync).
#[derive(Clone, Debug)]
pub struct MemDisk {
    /// The path of the directory, for error messages.
    place: String,
    /// The number of each file by its name, as if all submitted operations were complete.
    names: BTreeMap<String, u64>,
    /// The files as reads return them: durable data, and everything that existed when the disk was opened.
    visible: MemFiles,
    /// The files on the device, if they differ from `visible`. After a failed sync, the kernel may return data from its
    /// cache that never reached the device (fault D3). The next crash loses that data.
    on_device: Option<MemFiles>,
    /// The submitted operations that are not durable, oldest first. The first one has the ticket `durable + 1`.
    pending: VecDeque<MemOperation>,
    /// The ticket of the last durable operation, or 0.
    durable: u64,
    /// The number that the next new file gets.
    next_file: u64,
    /// The first failure. Once it is set, nothing more becomes durable (contract 5).
    failed: Option<DiskError>,
    reads_fail: bool,
    /// Whether `reserve` extends files. Otherwise it does nothing.
    reserves: bool,
    /// Whether the device has no free space, so that no file can be created or grow.
    is_full: bool,
    /// Whether the device was full when `prepare` or `reserve` last needed space.
    lacks_space: bool,
}

/// The contents of a directory. As with inodes, each file has a number that stays the same when it is renamed.
#[derive(Clone, Debug, Default)]
struct MemFiles {
    /// The number of each file by its name.
    names: BTreeMap<String, u64>,
    /// The bytes of each file by its number.
    files: BTreeMap<u64, Vec<u8>>,
}

/// A [`FileOperation`] that owns its data, so that it can wait in the queue. `file` is the number of the file.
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
            next_file: 0,
            failed: None,
            reads_fail: false,
            reserves: false,
            is_full: false,
            lacks_space: false,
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
            let number = disk.new_file_number();
            disk.visible.names.insert(name, number);
            disk.visible.files.insert(number, bytes);
        }
        disk.names.clone_from(&disk.visible.names);
        disk
    }

    /// Makes all submitted operations durable.
    pub fn sync(&mut self) {
        self.sync_to(self.submitted());
    }

    /// Makes the operations up to this ticket durable. Does nothing once the disk has failed.
    pub fn sync_to(&mut self, ticket: u64) {
        while self.failed.is_none() && self.durable < ticket {
            let Some(operation) = self.pending.pop_front() else { return };
            self.make_durable(&operation);
            self.durable = self.durable.saturating_add(1);
        }
    }

    /// The ticket of the last submitted operation, or 0 before the first.
    #[must_use]
    pub fn submitted(&self) -> u64 {
        self.durable.saturating_add(self.pending.len() as u64)
    }

    /// The amount of data that is not durable, in *units*: the bytes of writes, plus one per other operation.
    #[must_use]
    pub fn unsynced(&self) -> u64 {
        self.pending.iter().map(MemOperation::units).sum()
    }

    /// [`unsynced`](Self::unsynced) for each operation, in order.
    pub fn unsynced_each(&self) -> impl Iterator<Item = u64> + '_ {
        self.pending.iter().map(MemOperation::units)
    }

    /// Makes all pending and later operations fail. A disk that has already failed keeps its first error.
    pub fn fail(&mut self, error: DiskError) {
        self.failed.get_or_insert(error);
    }

    /// Makes reads fail, or work again.
    pub const fn fail_reads(&mut self, fail: bool) {
        self.reads_fail = fail;
    }

    /// Makes the device full, or not full again. Writes inside existing files still work.
    pub const fn set_full(&mut self, full: bool) {
        self.is_full = full;
    }

    /// The contents of a file, without pending writes; empty if it does not exist.
    #[must_use]
    pub fn bytes(&self, file: &str) -> &[u8] {
        self.visible_bytes(file).unwrap_or_default()
    }

    /// The contents of all files that are not in a subdirectory.
    #[must_use]
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        self.files().into_iter().map(|name| (name.clone(), self.bytes(&name).to_vec())).collect()
    }

    /// Changes the bytes that reads of a file return, like a faulty device. Does nothing if the file does not exist.
    pub fn corrupt(&mut self, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let Some(number) = self.names.get(file) else { return };
        if let Some(bytes) = self.visible.files.get_mut(number) {
            change(bytes);
        }
    }

    /// Returns the disk after a crash, when the first `unsynced` [units](Self::unsynced) of the pending operations have
    /// reached the device.
    ///
    /// Writes after the last barrier among them can be torn (contract 3). `written` is called with the name of the file
    /// and the number of each of their sectors, in order. A sector keeps its old contents if it returns `false`.
    #[must_use]
    pub fn crash(&self, unsynced: u64, written: impl FnMut(&str, u64) -> bool) -> Self {
        let directory = self.files_after_crash(unsynced, written);
        // A restart ends injected failures, and restarts the numbering of tickets. A full device stays full.
        Self {
            names: directory.names.clone(),
            visible: directory,
            next_file: self.next_file,
            reserves: self.reserves,
            is_full: self.is_full,
            ..Self::at(self.place.clone())
        }
    }

    /// Returns the disk after a sync has failed and the process has crashed, while the kernel has kept its cache.
    ///
    /// Reads return all pending writes up to the next barrier, but the device has only the data that a
    /// [`crash`](Self::crash) leaves of them. A second crash loses the rest, unless recovery has written it again.
    #[must_use]
    pub fn crash_in_doubt(&self, unsynced: u64, written: impl FnMut(&str, u64) -> bool) -> Self {
        // The next barrier waits for the sync that has failed, so neither it nor anything after it has begun.
        let cached_writes = self.pending.iter().take_while(|operation| !operation.is_barrier());
        let cached_units: u64 = cached_writes.map(MemOperation::units).sum();

        // The cache has everything that reads returned before, and each sector of these writes.
        let cache = Self { on_device: None, ..self.clone() };
        let restarted = cache.crash(cached_units, |_, _| true);

        let on_device = self.files_after_crash(unsynced.min(cached_units), written);
        Self { on_device: Some(on_device), ..restarted }
    }

    /// Returns the files on the device after a [`crash`](Self::crash) with these arguments.
    fn files_after_crash(&self, unsynced: u64, mut written: impl FnMut(&str, u64) -> bool) -> MemFiles {
        let mut directory = self.on_device.as_ref().unwrap_or(&self.visible).clone();
        let mut units_left = unsynced;
        // The writes since the last barrier, each with the number of bytes between its start and the crash.
        let mut unsynced_writes: Vec<(&MemOperation, u64)> = Vec::new();

        for operation in &self.pending {
            if operation.is_barrier() {
                // The crash comes before this barrier, so nothing after it has begun.
                if units_left == 0 {
                    break;
                }
                // The barrier was reached, so the writes before it were durable, and cannot be torn.
                for (write, _) in unsynced_writes.drain(..) {
                    directory.apply(write);
                }
                directory.apply(operation);
            } else if units_left > 0 {
                unsynced_writes.push((operation, units_left));
            }
            units_left = units_left.saturating_sub(operation.units());
        }

        // No barrier has followed these writes, so the device may have any subset of their sectors.
        for (write, bytes_max) in unsynced_writes {
            directory.apply_in_part(write, bytes_max, &mut written);
        }
        directory
    }

    /// Applies an operation to the files that reads return, and to those on the device.
    fn make_durable(&mut self, operation: &MemOperation) {
        self.visible.apply(operation);
        if let Some(on_device) = &mut self.on_device {
            on_device.apply(operation);
        }
    }

    /// Returns the first error, if the disk has failed.
    fn check_health(&self) -> Result<(), DiskError> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Fails if the operation needs space on a full device. Like each failure, this one is final (contract 5), so the
    /// block log must reserve space before it writes (fault D6).
    fn check_space(&mut self, operation: &FileOperation<'_>) -> Result<(), DiskError> {
        let (verb, file, needs_space) = match *operation {
            FileOperation::Create { file } => ("create", file, true),
            FileOperation::Write { file, offset, bytes } => {
                let end = offset.saturating_add(bytes.len() as u64);
                let extends_file = end > self.submitted_len(file);
                ("write", file, extends_file)
            }
            FileOperation::Rename { .. } | FileOperation::Remove { .. } => return Ok(()),
        };
        if self.is_full && needs_space {
            self.failed = Some(DiskError::Full { what: format!("{verb} {}", self.place_of(file)) });
        }
        self.check_health()
    }

    /// Returns the length that a file will have when all pending operations are complete, or 0 if it does not exist.
    fn submitted_len(&self, name: &str) -> u64 {
        let Some(number) = self.names.get(name) else { return 0 };
        let mut longest = self.visible.files.get(number).map_or(0, |bytes| bytes.len() as u64);
        for operation in &self.pending {
            let end = match operation {
                MemOperation::Write { file, offset, bytes, .. } if file == number => {
                    offset.saturating_add(bytes.len() as u64)
                }
                MemOperation::Create { file, len, .. } if file == number => *len,
                _ => continue,
            };
            longest = longest.max(end);
        }
        longest
    }

    /// Checks an operation, and returns it in the form of the queue. The names change at once (contract 1); the
    /// contents change when the caller makes the result durable.
    fn accept(&mut self, operation: FileOperation<'_>) -> Result<MemOperation, DiskError> {
        self.check_health()?;
        self.check_space(&operation)?;
        Ok(match operation {
            FileOperation::Create { file } => self.accept_create(file, 0),
            FileOperation::Write { file, offset, bytes } => {
                let number = self.number_of(file)?;
                MemOperation::Write { name: file.into(), file: number, offset, bytes: bytes.to_vec() }
            }
            FileOperation::Rename { from, to } => {
                let number = self.number_of(from)?;
                self.names.remove(from);
                self.names.insert(to.into(), number);
                MemOperation::Rename { file: number, from: from.into(), to: to.into() }
            }
            FileOperation::Remove { file } => {
                let number = self.number_of(file)?;
                self.names.remove(file);
                MemOperation::Remove { file: number, name: file.into() }
            }
        })
    }

    /// Lists a new file, and returns the operation that creates it with `len` zeros.
    fn accept_create(&mut self, name: &str, len: u64) -> MemOperation {
        let file = self.new_file_number();
        self.names.insert(name.into(), file);
        MemOperation::Create { name: name.into(), file, len }
    }

    fn new_file_number(&mut self) -> u64 {
        let number = self.next_file;
        self.next_file = number.saturating_add(1);
        number
    }

    fn number_of(&self, name: &str) -> Result<u64, DiskError> {
        self.names.get(name).copied().ok_or_else(|| DiskError::NoFile { place: self.place_of(name) })
    }

    /// Returns the bytes that reads see, or `None` if the file does not exist or its creation is still pending.
    fn visible_bytes(&self, name: &str) -> Option<&[u8]> {
        let number = self.names.get(name)?;
        self.visible.files.get(number).map(Vec::as_slice)
    }
}

impl Disk for MemDisk {
    fn place(&self) -> String {
        self.place.clone()
    }

    fn files(&self) -> Vec<String> {
        // Files in subdirectories are not listed (contract 1).
        self.names.keys().filter(|name| !name.contains('/')).cloned().collect()
    }

    fn holds(&self, file: &str) -> bool {
        self.names.contains_key(file)
    }

    fn len(&self, file: &str) -> Result<u64, DiskError> {
        let bytes = self.visible_bytes(file).ok_or_else(|| DiskError::NoFile { place: self.place_of(file) })?;
        Ok(bytes.len() as u64)
    }

    /// Fills `buffer` from `offset` on. Pending writes are invisible, so that tests find code that relies on them.
    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        let place = self.place_of(file);
        if self.reads_fail {
            return Err(DiskError::Io { what: format!("read {place} at {offset}: injected failure") });
        }
        let Some(bytes) = self.visible_bytes(file) else { return Err(DiskError::NoFile { place }) };
        let end = offset.saturating_add(buffer.len() as u64);
        let Some(wanted) = bytes.get(to_usize(offset)..to_usize(end)) else {
            return Err(DiskError::PastEnd { place, end });
        };
        buffer.copy_from_slice(wanted);
        Ok(())
    }

    fn submit(&mut self, operation: FileOperation<'_>) -> Result<u64, DiskError> {
        let accepted = self.accept(operation)?;
        self.pending.push_back(accepted);
        Ok(self.submitted())
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        self.check_health()?;
        Ok(self.durable)
    }

    fn prepare(&mut self, file: &str, len: u64) {
        if self.names.contains_key(file) || self.failed.is_some() {
            return;
        }
        // This work is optional (contract 7), so a lack of space is reported, but does not make the disk fail.
        self.lacks_space = self.is_full;
        if !self.is_full {
            let create = self.accept_create(file, len);
            self.pending.push_back(create);
        }
    }

    fn reserve(&mut self, file: &str, len: u64) {
        if !self.reserves {
            return;
        }
        let Some(number) = self.names.get(file) else { return };
        let len = to_usize(len);

        // The new length is durable at once, so the file also grows on the device, if that has its own copy.
        let directories = [Some(&mut self.visible), self.on_device.as_mut()];
        for directory in directories.into_iter().flatten() {
            let Some(bytes) = directory.files.get_mut(number) else { continue };
            // A file that is long enough needs no space, even on a full device.
            if bytes.len() >= len {
                continue;
            }
            self.lacks_space = self.is_full;
            if !self.is_full {
                bytes.resize(len, 0);
            }
        }
    }

    fn lacks_space(&self) -> bool {
        self.lacks_space
    }

    fn has_space_for(&self, _bytes: u64) -> bool {
        !self.is_full
    }

    fn settle(&mut self, operations: &[FileOperation<'_>]) -> Result<(), DiskError> {
        for operation in operations {
            let accepted = self.accept(*operation)?;
            self.make_durable(&accepted);
        }
        Ok(())
    }
}

impl MemFiles {
    /// Applies a whole operation.
    fn apply(&mut self, operation: &MemOperation) {
        self.apply_in_part(operation, u64::MAX, &mut |_, _| true);
    }

    /// Applies an operation that a crash may have interrupted. A write is cut after `bytes_max` bytes, and changes only
    /// the sectors for which `written` returns `true`. The other operations are atomic.
    fn apply_in_part(&mut self, operation: &MemOperation, bytes_max: u64, written: &mut impl FnMut(&str, u64) -> bool) {
        match operation {
            MemOperation::Create { name, file, len } => {
                self.names.insert(name.clone(), *file);
                self.files.insert(*file, vec![0; to_usize(*len)]);
            }
            MemOperation::Write { name, file, offset, bytes } => {
                if let Some(contents) = self.files.get_mut(file) {
                    let before_crash = bytes.get(..to_usize(bytes_max)).unwrap_or(bytes);
                    write_sectors(contents, *offset, before_crash, |sector| written(name, sector));
                }
            }
            MemOperation::Rename { file, from, to } => {
                self.remove_name(from, *file);
                let replaced = self.names.insert(to.clone(), *file);
                if let Some(replaced) = replaced {
                    self.files.remove(&replaced);
                }
            }
            MemOperation::Remove { file, name } => {
                self.remove_name(name, *file);
                self.files.remove(file);
            }
        }
    }

    /// Removes a name, unless it belongs to another file.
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

    /// The size of this operation in units: a crash can interrupt a write after any byte, but a barrier is atomic.
    const fn units(&self) -> u64 {
        match self {
            Self::Write { bytes, .. } => bytes.len() as u64,
            _ => 1,
        }
    }
}

/// Copies `bytes` into `contents` at `offset`, but skips each sector for whose number `written` returns `false`.
///
/// `written` is called once per sector, in ascending order. Callers draw random numbers in it, so another order would
/// change the run of each seed.
fn write_sectors(contents: &mut Vec<u8>, offset: u64, bytes: &[u8], mut written: impl FnMut(u64) -> bool) {
    // The file grows even if its new sectors are lost. They then contain zeros.
    let end = to_usize(offset).saturating_add(bytes.len());
    if contents.len() < end {
        contents.resize(end, 0);
    }

    let mut at = offset;
    let mut rest = bytes;
    while !rest.is_empty() {
        // The first and the last part may be shorter than a sector.
        let left_in_sector = to_usize(SECTOR_BYTES.saturating_sub(at % SECTOR_BYTES));
        let (part, later) = rest.split_at(left_in_sector.min(rest.len()));
        let part_end = at.saturating_add(part.len() as u64);

        let is_written = written(at / SECTOR_BYTES);
        if is_written && let Some(target) = contents.get_mut(to_usize(at)..to_usize(part_end)) {
            target.copy_from_slice(part);
        }
        at = part_end;
        rest = later;
    }
}

/// Converts an offset or a length. One that does not fit becomes `usize::MAX`, which is past the end of each file.
fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
