//! A [`MemDisk`] that records how it is used, and creates the spare file when the test chooses.

use std::cell::RefCell;

use crate::disk::{Disk, DiskError, FileOperation, MemDisk};

/// Contract 7 of a disk allows any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Spares {
    #[default]
    AtOnce,
    /// When the next call makes all operations durable.
    Later,
    Never,
}

#[derive(Debug, Default)]
pub(crate) struct TracedDisk {
    pub(crate) mem: MemDisk,
    spares: Spares,
    wanted: Option<(String, u64)>,
    /// Does not count the operations that create the spare.
    pub(crate) submitted: u64,
    /// The disk before recovery, with all operations of recovery submitted.
    pub(crate) recovering_disk: Option<MemDisk>,
    pub(crate) write_bytes_max: usize,
    pub(crate) read_lengths: RefCell<Vec<usize>>,
    /// Only the next call of `durable` fails, which violates contract 5.
    pub(crate) fails_once: bool,
    pub(crate) other_groups: u64,
    /// `None` for a device without a limit.
    pub(crate) free_bytes: Option<u64>,
}

impl TracedDisk {
    pub(crate) fn new(mem: MemDisk, spares: Spares) -> Self {
        Self { mem, spares, ..Self::default() }
    }

    pub(crate) fn make_spare(&mut self) {
        if let Some((file, len)) = self.wanted.take() {
            self.mem.prepare(&file, len);
        }
    }
}

impl Disk for TracedDisk {
    delegate::delegate! {
        to self.mem {
            fn place(&self) -> String;
            fn files(&self) -> Vec<String>;
            fn holds(&self, file: &str) -> bool;
            fn len(&self, file: &str) -> Result<u64, DiskError>;
            fn reserve(&mut self, file: &str, len: u64);
        }
    }

    fn read_at(&self, file: &str, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.read_lengths.borrow_mut().push(buffer.len());
        self.mem.read_at(file, offset, buffer)
    }

    fn submit(&mut self, change: FileOperation<'_>) -> Result<u64, DiskError> {
        if let FileOperation::Write { bytes, .. } = change {
            self.write_bytes_max = self.write_bytes_max.max(bytes.len());
        }
        self.submitted = self.mem.submit(change)?;
        Ok(self.submitted)
    }

    fn durable(&mut self) -> Result<u64, DiskError> {
        if std::mem::take(&mut self.fails_once) {
            Err(DiskError::Io { what: "injected".into() })
        } else {
            self.mem.durable()
        }
    }

    fn prepare(&mut self, file: &str, len: u64) {
        self.wanted = (self.spares != Spares::Never).then(|| (file.into(), len));
        if self.spares == Spares::AtOnce {
            self.make_spare();
        }
    }

    fn has_space_for(&self, bytes: u64) -> bool {
        bytes <= self.unclaimed_bytes()
    }

    fn unclaimed_bytes(&self) -> u64 {
        self.free_bytes.unwrap_or(u64::MAX)
    }

    fn groups(&self) -> u64 {
        self.other_groups + 1
    }

    fn settle(&mut self, changes: &[FileOperation<'_>]) -> Result<(), DiskError> {
        let before = self.recovering_disk.get_or_insert_with(|| self.mem.clone());
        // Earlier calls are durable first. A rename to the same name is a barrier without an effect.
        if let Some(file) = before.files().first().filter(|_| before.unsynced() > 0) {
            before.submit(FileOperation::Rename { from: file, to: file })?;
        }
        for change in changes {
            before.submit(*change)?;
        }
        self.mem.settle(changes)
    }
}
