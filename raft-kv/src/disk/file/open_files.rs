//! The files of one directory by their numbers. Only the recently used ones are open.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    known: BTreeMap<u64, KnownFile>,
    /// The least recently used file comes first.
    open: Vec<OpenFile>,
}

#[derive(Debug)]
struct KnownFile {
    path: PathBuf,
    /// During a rename, the file may already have this path.
    next_path: Option<PathBuf>,
    /// `None` until the file was opened. Another file with the same name is then refused (fault D12).
    inode: Option<Inode>,
}

#[derive(Debug)]
struct OpenFile {
    number: u64,
    file: Arc<File>,
    /// Such a file stays open: the kernel may forget a failed write to a closed file, and the sync would succeed (fault D3).
    is_unsynced: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Inode {
    device: u64,
    number: u64,
    /// A file system reuses the number of a deleted file that is not open.
    created: Option<SystemTime>,
}

impl OpenFiles {
    pub(super) fn add(&mut self, number: u64, path: PathBuf) {
        self.known.insert(number, KnownFile { path, next_path: None, inode: None });
    }

    pub(super) fn remove(&mut self, number: u64) {
        self.known.remove(&number);
        self.open.retain(|open| open.number != number);
    }

    /// A file that is opened for a write stays open until it is [`synced`](Self::synced).
    pub(super) fn open(&mut self, number: u64, is_write: bool) -> io::Result<Arc<File>> {
        let mut open = match self.open.iter().rposition(|open| open.number == number) {
            Some(position) => self.open.remove(position),
            None => {
                let file = self.known.get_mut(&number).ok_or(ErrorKind::NotFound)?.open()?;
                OpenFile { number, file: Arc::new(file), is_unsynced: false }
            }
        };
        open.is_unsynced |= is_write;
        let file = Arc::clone(&open.file);
        self.open.push(open);
        Ok(file)
    }

    pub(super) fn synced(&mut self, number: u64) {
        self.open.iter_mut().filter(|open| open.number == number).for_each(|open| open.is_unsynced = false);
    }

    pub(super) fn close_unused(&mut self, open_max: u64) {
        while self.open.len() as u64 > open_max
            && let Some(position) = self.open.iter().position(|open| !open.is_unsynced)
        {
            self.open.remove(position);
        }
    }

    pub(super) fn begin_rename(&mut self, from: &Path, to: &Path) {
        self.known.values_mut().filter(|known| known.path == from).for_each(|known| known.next_path = Some(to.into()));
    }

    pub(super) fn finish_rename(&mut self, from: &Path, to: &Path) {
        self.known.retain(|_, replaced| replaced.path != to);
        self.open.retain(|open| self.known.contains_key(&open.number));
        for known in self.known.values_mut().filter(|known| known.path == from) {
            known.path = to.into();
            known.next_path = None;
        }
    }
}

impl KnownFile {
    fn open(&mut self) -> io::Result<File> {
        let open = |path| File::options().read(true).write(true).open(path);
        let file = match (open(&self.path), &self.next_path) {
            (Err(error), Some(next_path)) if error.kind() == ErrorKind::NotFound => open(next_path)?,
            (opened, _) => opened?,
        };
        let inode = Inode::of(&file.metadata()?);
        if *self.inode.get_or_insert(inode) == inode { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
    }
}

impl Inode {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), number: metadata.ino(), created: metadata.created().ok() }
    }
}
