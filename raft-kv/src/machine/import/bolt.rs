//! Reads a bbolt database that is followed by its SHA-256, which is the format of etcd's snapshots.
//!
//! A database has named, ordered maps, called *buckets*. Each is a B+ tree of pages. The diagram gives the sizes of the
//! fields in bytes; those without a name are not needed. All numbers are little-endian.
//!
//! ```text
//! page            id 8 | type 2 | number of elements 2 | number of overflow pages 4 | elements | keys and values
//! pages 0 and 1   header 16 | magic 4 | version 4 | page size 4 | 4 | root page 8 | 24 | transaction 8
//! branch element  8 | child page 8
//! leaf element    4 | offset of the key from this element 4 | key length 4 | value length 4
//! bucket          root page 8 | 8 | the only page, if the root page is 0
//! ```
//!
//! The buckets are the values of the root's tree. A valid file uses each byte at most once. The reader enforces that
//! for the totals, so its time and memory are linear in the size of the file, even with cycles or wrong lengths (fault
//! N1).

use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

use sha2::{Digest as _, Sha256};

use super::ImportError::{self, Damaged};

/// An open database whose checksum is verified. It reads one page at a time.
pub(super) struct BoltFile<'a, F> {
    file: F,
    /// The length without the checksum.
    len: u64,
    page_bytes: u64,
    /// The encoded buckets, by their names.
    buckets: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Invariant: at most twice `len`, because the file is read once for the checksum and once for the pages.
    bytes_read: u64,
    /// Receives `bytes_read` as a percentage of that maximum.
    progress: &'a mut dyn FnMut(u64),
}

impl<'a, F: Read + Seek> BoltFile<'a, F> {
    /// Verifies the checksum, and finds the buckets.
    pub(super) fn open(mut file: F, progress: &'a mut dyn FnMut(u64)) -> Result<Self, ImportError> {
        let mut first = Vec::new();
        file.by_ref().take(META_BYTES).read_to_end(&mut first)?;
        // Here and below, the offsets follow from the diagram at the top of this file.
        if number::<4>(&first, 16).ok() != Some(MAGIC) {
            return Err(ImportError::OtherFormat);
        }

        // A database consists of whole pages, so the length of the file shows whether a checksum follows it.
        let len = file.seek(SeekFrom::End(0))?.checked_sub(CHECKSUM_BYTES as u64).filter(|len| len % SECTOR_BYTES == 0);
        let len = len.ok_or(Damaged("it has no checksum, so it was cut, or copied from a data directory"))?;

        let page_bytes = number::<4>(&first, 24)?;
        let mut this = Self { file, len, page_bytes, buckets: BTreeMap::new(), bytes_read: 0, progress };
        this.verify_checksum()?;
        if number::<4>(&first, 20)? != VERSION || page_bytes < SECTOR_BYTES {
            return Err(Damaged("its version or page size is unknown"));
        }

        // bbolt writes its two meta pages alternately. The one with the higher transaction id is current.
        let second = this.read(page_bytes, META_BYTES)?;
        let is_second_newer = number::<8>(&second, 64)? > number::<8>(&first, 64)?;
        let newest = if is_second_newer { second } else { first };
        let root = this.read_page(number::<8>(&newest, 32)?)?;
        let mut buckets = BTreeMap::new();
        this.visit_tree(root, |name, bucket| {
            buckets.insert(name.to_vec(), bucket.to_vec());
            Ok(())
        })?;
        Ok(Self { buckets, ..this })
    }

    pub(super) fn has_bucket(&self, name: &str) -> bool {
        self.buckets.contains_key(name.as_bytes())
    }

    /// Passes the keys of a bucket with their values to `visit`, the highest first. A missing bucket is empty.
    pub(super) fn visit_backwards(
        &mut self,
        bucket: &str,
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        let Some(bucket) = self.buckets.get(bucket.as_bytes()) else { return Ok(()) };
        let root = match number::<8>(bucket, 0)? {
            // A small bucket has its only page inline, after its header.
            0 => bucket.get(16..).ok_or(INVALID_PAGE)?.to_vec(),
            id => self.read_page(id)?,
        };
        self.visit_tree(root, visit)
    }

    /// Passes the pairs in the tree below `page` to `visit`, the highest key first.
    fn visit_tree(
        &mut self,
        mut page: Vec<u8>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        // The ids of the pages that remain. A branch pushes its children in ascending order, so the highest is next. A
        // recursion could overflow the stack on a damaged file.
        let mut pending = Vec::new();
        loop {
            let elements = (0..number::<2>(&page, 10)?).map(|index| HEADER_BYTES + index * ELEMENT_BYTES);
            match number::<2>(&page, 8)? {
                BRANCH => {
                    for element in elements {
                        pending.push(number::<8>(&page, element + 8)?);
                    }
                }
                LEAF => {
                    let mut unvisited = &page[..];
                    for element in elements.rev() {
                        let (key, value) = take_last_pair(&mut unvisited, element)?;
                        visit(key, value)?;
                    }
                }
                _ => return Err(INVALID_PAGE),
            }
            let Some(next) = pending.pop() else { return Ok(()) };
            page = self.read_page(next)?;
        }
    }

    fn verify_checksum(&mut self) -> Result<(), ImportError> {
        let mut computed = Sha256::new();
        while self.bytes_read < self.len {
            computed.update(self.read(self.bytes_read, HASHED_PER_READ.min(self.len - self.bytes_read))?);
        }
        let mut stored = [0; CHECKSUM_BYTES];
        self.file.seek(SeekFrom::Start(self.len))?;
        self.file.read_exact(&mut stored)?;
        if computed.finalize() == stored { Ok(()) } else { Err(Damaged("its checksum is wrong")) }
    }

    /// Reads a page, with the overflow pages that continue it if its contents are larger than one page.
    fn read_page(&mut self, id: u64) -> Result<Vec<u8>, ImportError> {
        let offset = id.saturating_mul(self.page_bytes);
        let mut page = self.read(offset, self.page_bytes)?;
        if number::<8>(&page, 0)? != id {
            return Err(INVALID_PAGE);
        }
        let overflow_bytes = number::<4>(&page, 12)? * self.page_bytes;
        if overflow_bytes > 0 {
            page.extend(self.read(offset + self.page_bytes, overflow_bytes)?);
        }
        Ok(page)
    }

    /// Reads bytes of the database, and reports the progress. It checks `len` before it allocates, because that may
    /// come from a damaged file.
    fn read(&mut self, offset: u64, len: u64) -> Result<Vec<u8>, ImportError> {
        if offset.saturating_add(len) > self.len {
            return Err(Damaged("a page is outside of the file"));
        }

        // A cycle of pages would never end. It exceeds this total instead.
        let total = self.len.saturating_mul(2);
        self.bytes_read = self.bytes_read.saturating_add(len);
        if self.bytes_read > total {
            return Err(Damaged("a page is used twice"));
        }

        let mut bytes = vec![0; usize::try_from(len).map_err(|_| INVALID_PAGE)?];
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut bytes)?;
        (self.progress)(self.bytes_read.saturating_mul(100) / total.max(1));
        Ok(bytes)
    }
}

/// Returns the key and the value of the leaf element at this offset. It then cuts the page before that key, so that no
/// other pair can overlap them.
fn take_last_pair<'a>(page: &mut &'a [u8], element: u64) -> Result<(&'a [u8], &'a [u8]), ImportError> {
    let start = element + number::<4>(page, element + 4)?;
    let key_bytes = number::<4>(page, element + 8)?;
    let value_bytes = number::<4>(page, element + 12)?;
    let pair = (slice(page, start, key_bytes)?, slice(page, start + key_bytes, value_bytes)?);
    *page = slice(page, 0, start)?;
    Ok(pair)
}

/// Reads a little-endian number of `BYTES` bytes.
fn number<const BYTES: u64>(page: &[u8], offset: u64) -> Result<u64, ImportError> {
    Ok(slice(page, offset, BYTES)?.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn slice(page: &[u8], offset: u64, len: u64) -> Result<&[u8], ImportError> {
    let [start, end] = [offset, offset + len].map(|at| usize::try_from(at).unwrap_or(usize::MAX));
    page.get(start..end).ok_or(INVALID_PAGE)
}

const INVALID_PAGE: ImportError = Damaged("a page is invalid");

const MAGIC: u64 = 0xed0c_daed;
const VERSION: u64 = 2;

/// The types of pages.
const BRANCH: u64 = 1;
const LEAF: u64 = 2;

const HEADER_BYTES: u64 = 16;
const ELEMENT_BYTES: u64 = 16;
/// The beginning of a meta page (page 0 or 1), up to the end of its transaction id.
const META_BYTES: u64 = 72;
const CHECKSUM_BYTES: usize = 32;

/// Each page size is a multiple of this.
const SECTOR_BYTES: u64 = 512;

const HASHED_PER_READ: u64 = 1 << 18;
