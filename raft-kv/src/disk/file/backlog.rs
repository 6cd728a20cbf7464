//! The writes of one group that the journal has, and its own files don't have yet.
//!
//! They stay in memory until a checkpoint, so nobody has to read the journal while the host runs. A reader takes the
//! backlog *before* it reads a file. In the other order, a checkpoint in between would hide the bytes from both reads.

use std::sync::{Arc, Weak};

use super::FileDisk;
use super::journal::LogFile;
use super::queue::WriteQueue;

/// Writes in the order in which they must be applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    extents: Vec<Extent>,
}

/// Consecutive bytes of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub file: LogFile,
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// Gives another thread access to the journaled writes of an open disk. The default value has none.
#[derive(Clone, Debug, Default)]
pub struct JournaledWrites(Weak<WriteQueue>);

impl Backlog {
    /// Adds a write. Returns the number of older bytes that it has replaced.
    pub(super) fn add(&mut self, file: LogFile, offset: u64, bytes: &[u8]) -> usize {
        // Appends to a segment form one extent.
        if let Some(last) = self.extents.iter_mut().rfind(|extent| extent.file == file)
            && last.end() == offset
        {
            last.bytes.extend_from_slice(bytes);
            return 0;
        }

        // A seal is written in place again and again, and must not add up.
        let new = Extent { file, offset, bytes: bytes.to_vec() };
        let is_replaced = |old: &mut Extent| old.file == file && offset <= old.offset && old.end() <= new.end();
        let replaced = self.extents.extract_if(.., is_replaced).map(|old| old.bytes.len()).sum();
        self.extents.push(new);
        replaced
    }

    pub(super) fn extents(&self) -> &[Extent] {
        &self.extents
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// The number of bytes in all extents.
    pub(super) fn bytes(&self) -> usize {
        self.extents.iter().map(|extent| extent.bytes.len()).sum()
    }

    /// The offset of the first byte that the backlog has of this file.
    pub(super) fn start_in(&self, name: &str) -> Option<u64> {
        self.extents_in(name).map(|extent| extent.offset).min()
    }

    /// The offset after the last byte that the backlog has of this file, or 0.
    pub(crate) fn end_in(&self, name: &str) -> u64 {
        self.extents_in(name).map(Extent::end).max().unwrap_or(0)
    }

    /// Fills `buffer` from `offset` on, as if the file had the backlog. `read_file` fills a buffer from the file itself,
    /// at the same offset.
    pub(crate) fn read_at<E>(
        &self,
        name: &str,
        offset: u64,
        buffer: &mut [u8],
        read_file: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        // The file may be too short for the bytes at the end that the backlog has, so these aren't read.
        let mut file_end = offset.saturating_add(buffer.len() as u64);
        while let Some(extent) = self.extents_in(name).find(|it| it.offset < file_end && file_end <= it.end()) {
            file_end = extent.offset;
        }
        if let Some(from_file @ [_, ..]) = buffer.get_mut(..distance(offset, file_end)) {
            read_file(from_file)?;
        }

        for extent in self.extents_in(name) {
            let source = extent.bytes.get(distance(extent.offset, offset)..).unwrap_or_default();
            let target = buffer.get_mut(distance(offset, extent.offset)..).unwrap_or_default();
            target.iter_mut().zip(source).for_each(|(target, source)| *target = *source);
        }
        Ok(())
    }

    fn extents_in(&self, name: &str) -> impl Iterator<Item = &Extent> {
        let file = if self.is_empty() { None } else { LogFile::named(name) };
        self.extents.iter().filter(move |extent| Some(extent.file) == file)
    }
}

impl Extent {
    const fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

impl JournaledWrites {
    /// Returns the access to the journaled writes of this disk.
    #[must_use]
    pub fn of(disk: &FileDisk) -> Self {
        Self(Arc::downgrade(&disk.queue))
    }

    /// The writes that the files lack at this moment.
    pub(crate) fn backlog(&self) -> Arc<Backlog> {
        self.0.upgrade().and_then(|queue| queue.backlog()).unwrap_or_default()
    }
}

/// The number of bytes from one offset to another, or 0 if `to` comes first.
fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use std::io;

    use proptest::prelude::*;

    use super::*;
    use crate::block_log::SEAL;

    fn seal() -> LogFile {
        LogFile::named(SEAL).unwrap()
    }

    #[test]
    fn writes_in_place_do_not_add_up() {
        let mut backlog = Backlog::default();
        let replaced: Vec<_> = [0, 4, 0, 4, 0].map(|offset| backlog.add(seal(), offset, &[1; 6])).into();
        assert_eq!((replaced, backlog.bytes()), (vec![0, 0, 6, 6, 6], 12));
    }

    proptest! {
        #[test]
        fn a_read_returns_what_the_file_will_contain(
            file in prop::collection::vec(any::<u8>(), 0..12),
            writes in prop::collection::vec((0..12_usize, prop::collection::vec(any::<u8>(), 1..6)), 0..6),
        ) {
            let mut backlog = Backlog::default();
            let mut whole = file.clone();
            for (offset, bytes) in writes {
                // The log leaves no gap.
                let offset = offset.min(whole.len());
                whole.splice(offset..whole.len().min(offset + bytes.len()), bytes.clone());
                backlog.add(seal(), offset as u64, &bytes);
            }
            prop_assert_eq!(backlog.end_in(SEAL).max(file.len() as u64), whole.len() as u64);

            for (start, end) in (1..whole.len() + 2).flat_map(|end| (0..end).map(move |start| (start, end))) {
                let mut buffer = vec![0; end - start];
                let read_file = |buffer: &mut [u8]| io::Read::read_exact(&mut &file[start.min(file.len())..], buffer);
                let read = backlog.read_at(SEAL, start as u64, &mut buffer, read_file);
                prop_assert_eq!(read.ok().map(|()| buffer.as_slice()), whole.get(start..end));
            }
        }
    }
}
