//! A simulated device for a whole host. It records the operations of all threads, and returns the files that a power
//! failure would leave after any one of them.

use std::fs;

use parking_lot::{Mutex, RwLock};

use super::super::journal::JournalLimits;
use super::*;

/// The contents of files, by their paths below the host's directory.
pub(super) type Image = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Event {
    Create(PathBuf),
    Write(PathBuf, usize, Vec<u8>),
    Reserve(PathBuf, usize),
    Sync(PathBuf),
    /// The writes since the last sync never reach the device, although reads return them (fault D3).
    FailedSync(PathBuf),
    Rename(PathBuf, PathBuf),
    /// Removes a file, or a directory with its files.
    Remove(PathBuf),
    /// A group has learned that this many of its operations are durable.
    Durable(u64, usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The sync with this number fails.
    Sync(usize),
    /// From the sync with this number on, no file can be created or grow.
    Full(usize),
}

pub(super) struct SimulatedDevice {
    pub dir: tempfile::TempDir,
    initial: Image,
    pub events: Mutex<Vec<Event>>,
    pub fault: Mutex<Option<Fault>>,
    /// The syncs of the groups' own files wait while a test holds this lock.
    pub own_syncs: RwLock<()>,
    /// The same for the journal.
    pub journal_syncs: RwLock<()>,
}

/// Performs each change on real files too, because reads don't pass through a `FileSystem`.
struct SimulatedDirectory {
    real: Arc<Directory>,
    device: Arc<SimulatedDevice>,
}

impl SimulatedDevice {
    pub(super) fn with(initial: Image) -> Arc<Self> {
        // The real files only stand for the page cache, so they may be in memory.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        for (path, bytes) in &initial {
            fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            fs::write(dir.path().join(path), bytes).unwrap();
        }
        Arc::new(Self {
            dir,
            initial,
            events: Mutex::default(),
            fault: Mutex::default(),
            own_syncs: RwLock::default(),
            journal_syncs: RwLock::default(),
        })
    }

    pub(super) fn open_host(self: &Arc<Self>, limits: JournalLimits) -> Arc<HostDirectory> {
        let device = Arc::clone(self);
        let open =
            move |real| Arc::new(SimulatedDirectory { real, device: Arc::clone(&device) }) as Arc<dyn FileSystem>;
        let host = HostDirectory::open_with(self.dir.path(), limits, Box::new(open)).unwrap();
        assert!(host.resources.device.has_space_for(limits.bytes));
        host
    }

    pub(super) fn record(&self, event: Event) {
        self.events.lock().push(event);
    }

    pub(super) fn syncs(&self) -> usize {
        self.events.lock().iter().filter(|event| matches!(event, Event::Sync(_) | Event::FailedSync(_))).count()
    }

    /// The files after a power failure that follows `count` events. `is_kept` decides for each unsynced sector.
    pub(super) fn crash(&self, count: usize, mut is_kept: impl FnMut() -> bool) -> Image {
        let events = self.events.lock();
        // Each file has its durable contents, and its unsynced writes.
        let mut files: BTreeMap<_, (Vec<u8>, Vec<_>)> =
            self.initial.iter().map(|(path, bytes)| (path, (bytes.clone(), Vec::new()))).collect();
        for event in &events[..count] {
            match event {
                Event::Create(path) => drop(files.insert(path, Default::default())),
                Event::Write(path, offset, bytes) => files.get_mut(path).unwrap().1.push((*offset, bytes.as_slice())),
                Event::Reserve(path, len) => write_at(&mut files.get_mut(path).unwrap().0, *len, &[]),
                Event::Sync(path) => {
                    let (durable, unsynced) = files.get_mut(path).unwrap();
                    unsynced.drain(..).for_each(|(offset, bytes)| write_at(durable, offset, bytes));
                }
                Event::FailedSync(path) => files.get_mut(path).unwrap().1.clear(),
                Event::Rename(from, to) => {
                    let file = files.remove(from).unwrap();
                    files.insert(to, file);
                }
                Event::Remove(path) => files.retain(|other, _| !other.starts_with(path)),
                Event::Durable(..) => {}
            }
        }

        let mut image = Image::new();
        for (path, (mut content, unsynced)) in files {
            for (mut offset, mut bytes) in unsynced {
                while let Some(sector @ [_, ..]) = bytes.split_off(..bytes.len().min(SECTOR - offset % SECTOR)) {
                    if is_kept() {
                        write_at(&mut content, offset, sector);
                    }
                    offset += sector.len();
                }
            }
            image.insert(path.clone(), content);
        }
        image
    }
}

impl SimulatedDirectory {
    fn path(&self, name: &str) -> PathBuf {
        self.real.path.strip_prefix(self.device.dir.path()).unwrap().join(name)
    }

    /// Fails if the device is full, and the file is shorter than `len` or missing.
    fn check_space(&self, name: &str, len: u64) -> Result<(), DiskError> {
        let is_full = matches!(*self.device.fault.lock(), Some(Fault::Full(number)) if self.device.syncs() >= number);
        let fits = fs::metadata(self.real.path.join(name)).is_ok_and(|file| file.len() >= len);
        if is_full && !fits { Err(DiskError::Full { what: name.into() }) } else { Ok(()) }
    }
}

impl FileSystem for SimulatedDirectory {
    fn create(&self, file: u64, name: &str) -> Result<(), DiskError> {
        self.check_space(name, 0)?;
        self.real.create(file, name).map(|()| self.device.record(Event::Create(self.path(name))))
    }

    fn write(&self, file: u64, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.check_space(name, offset + bytes.len() as u64)?;
        let event = Event::Write(self.path(name), offset as usize, bytes.into());
        self.real.write(file, name, offset, bytes).map(|()| self.device.record(event))
    }

    fn reserve(&self, file: u64, name: &str, len: u64) -> Result<(), DiskError> {
        self.check_space(name, len)?;
        self.real.reserve(file, name, len).map(|()| self.device.record(Event::Reserve(self.path(name), len as usize)))
    }

    fn sync(&self, _: u64, name: &str) -> Result<(), DiskError> {
        let path = self.path(name);
        if path.starts_with(JOURNAL) {
            // A writer that forgot to wait for the journal would overtake it.
            std::thread::sleep(Duration::from_micros(300));
            drop(self.device.journal_syncs.read());
        } else {
            drop(self.device.own_syncs.read());
        }
        let fails = |fault: &mut Fault| matches!(fault, Fault::Sync(number) if self.device.syncs() >= *number);
        if self.device.fault.lock().take_if(fails).is_some() {
            self.device.record(Event::FailedSync(path));
            return Err(io("the sync has failed"));
        }
        self.device.record(Event::Sync(path));
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        self.real.rename(from, to).map(|()| self.device.record(Event::Rename(self.path(from), self.path(to))))
    }

    fn remove(&self, file: u64, name: &str) -> Result<(), DiskError> {
        self.real.remove(file, name).map(|()| self.device.record(Event::Remove(self.path(name))))
    }
}

/// Writes to the contents of a file, and extends them if necessary.
pub(super) fn write_at(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    content.resize(content.len().max(offset + bytes.len()), 0);
    content[offset..offset + bytes.len()].copy_from_slice(bytes);
}

pub(super) const SECTOR: usize = 512;
