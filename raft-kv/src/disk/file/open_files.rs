//! A cache of the file descriptors of one directory, for `directory.rs`.
//!
//! A host with many groups has more files than it may keep open. So only the recently used ones are open, and the
//! others are opened again on demand. Closing a file has two risks, and this cache guards against both:
//!
//! * The kernel may forget that a write to a closed file has failed, and the next sync would succeed (fault D3). So a
//!   file stays open between a write and its sync.
//! * Somebody may replace a file while it is closed (fault D12). So a file that is opened again must have the same
//!   identity.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::system::FileId;

/// The files of one directory by their numbers, which stay the same when a file is renamed.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    /// All files, open or not.
    known: BTreeMap<u64, KnownFile>,
    /// The open files. The least recently used one comes first.
    open: Vec<OpenFile>,
}

/// The information that is needed to open a file again.
#[derive(Debug)]
struct KnownFile {
    path: PathBuf,
    /// The target of a rename in progress. The file may already have this path.
    next_path: Option<PathBuf>,
    /// The identity of the file when it was first opened; `None` until then.
    id: Option<FileId>,
}

#[derive(Debug)]
struct OpenFile {
    number: u64,
    file: Arc<File>,
    /// Whether the file was written since its last sync. Such a file stays open.
    is_unsynced: bool,
}

impl OpenFiles {
    /// Registers a file without opening it.
    pub(super) fn add(&mut self, number: u64, path: PathBuf) {
        self.known.insert(number, KnownFile { path, next_path: None, id: None });
    }

    /// Forgets a file, and drops its descriptor.
    pub(super) fn remove(&mut self, number: u64) {
        self.known.remove(&number);
        self.open.retain(|open| open.number != number);
    }

    /// Returns the descriptor of a file, and makes it the most recently used one. A file that is opened for a write
    /// stays open until it is [`synced`](Self::synced).
    pub(super) fn open(&mut self, number: u64, is_write: bool) -> io::Result<Arc<File>> {
        let mut open = match self.open.iter().rposition(|open| open.number == number) {
            Some(position) => self.open.remove(position),
            None => {
                let known = self.known.get_mut(&number).ok_or(ErrorKind::NotFound)?;
                OpenFile { number, file: Arc::new(known.open()?), is_unsynced: false }
            }
        };
        open.is_unsynced |= is_write;
        let file = Arc::clone(&open.file);
        self.open.push(open);
        Ok(file)
    }

    /// Records that the writes to a file are durable, so that it may be closed.
    pub(super) fn synced(&mut self, number: u64) {
        for open in self.open.iter_mut().filter(|open| open.number == number) {
            open.is_unsynced = false;
        }
    }

    /// Closes the least recently used files until at most `open_max` are open, or only unsynced ones are left.
    pub(super) fn close_unused(&mut self, open_max: u64) {
        while self.open.len() as u64 > open_max
            && let Some(position) = self.open.iter().position(|open| !open.is_unsynced)
        {
            self.open.remove(position);
        }
    }

    /// Records that a file is about to be renamed, so that it can be opened at either path meanwhile.
    pub(super) fn begin_rename(&mut self, from: &Path, to: &Path) {
        // The rename will delete the file that has the new path, if there is one. No name refers to it any more. It is
        // closed first, because not every file system of Windows can replace an open file.
        self.known.retain(|_, replaced| replaced.path != to);
        self.open.retain(|open| self.known.contains_key(&open.number));

        for known in self.known.values_mut().filter(|known| known.path == from) {
            known.next_path = Some(to.into());
        }
    }

    /// Records that a file has been renamed.
    pub(super) fn finish_rename(&mut self, from: &Path, to: &Path) {
        for known in self.known.values_mut().filter(|known| known.path == from) {
            known.path = to.into();
            known.next_path = None;
        }
    }
}

impl KnownFile {
    /// Opens the file. Fails with `NotFound` if another file has taken its path.
    fn open(&mut self) -> io::Result<File> {
        let open = |path| File::options().read(true).write(true).open(path);
        let file = match (open(&self.path), &self.next_path) {
            // A writer thread has renamed the file, and has not called `finish_rename` yet.
            (Err(error), Some(next_path)) if error.kind() == ErrorKind::NotFound => open(next_path)?,
            (opened, _) => opened?,
        };

        let id = FileId::of(&file)?;
        let first_id = *self.id.get_or_insert(id);
        if id == first_id { Ok(file) } else { Err(ErrorKind::NotFound.into()) }
    }
}
